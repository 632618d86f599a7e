//! A loss prepared for trials: its expressions in the order of evaluation, and the inputs that a batch must supply.
//!
//! A *trial* evaluates the loss and its gradient on a small synthetic batch. A *signal* is an expression that scores
//! responses, such as a reward. A model output is *live* if `train` recomputes it, with gradients, for every update.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};

use super::shape::{Dim, DimKind, Shape};
use super::signals::{Signal, SignalKind, Signals};
use crate::diag::{Code, Diagnostic};
use crate::graph::{
    AxisId, Elem, ExprRef, ForwardOutput, Graph, Init, Member, ModelId, ModelKind, NodeKind, Op, RolloutId, Selection,
    Train, ValueId,
};
use crate::lint::analysis::Analysis;
use crate::lint::ranges::run_length;
use crate::source::Span;

/// Limits on the elements of one evaluation, and of all evaluations of a loss. They bound the time of a check.
const MAX_ELEMENTS: usize = 100_000;
const MAX_WORK: usize = 1_000_000;

pub(super) struct Loss<'a> {
    pub analysis: &'a Analysis<'a>,
    pub signals: &'a Signals<'a>,
    pub train: &'a Train,
    pub span: Span,
    /// The expressions of the loss and of its selections; operands precede their users.
    pub parts: BTreeMap<ExprRef, Part>,
    /// The order of evaluation. Live values come last, since they have only the rows of `train … over`.
    pub order: Vec<ExprRef>,
    /// The number of assumptions: yes-or-no guesses about values that only a run knows. Trials try both answers.
    pub assumptions: usize,
    pub iterations: f64,
    /// The shape of each axis of the graph.
    pub axes: Vec<Shape>,
    /// The number of elements in one evaluation.
    elements: usize,
    /// The number of elements evaluated so far.
    work: Cell<usize>,
}

/// One subexpression of a loss.
pub(super) struct Part {
    pub role: Role,
    pub operands: Vec<ExprRef>,
    pub shape: Shape,
    /// The axes that the expression reduces.
    pub reduced: Shape,
}

/// The source of an expression's values. A `usize` is the index of an assumption.
pub(super) enum Role {
    /// Computed from its operands. The batch supplies the values for all other roles.
    Computed,
    Signal(Signal, usize),
    /// A boolean whose value is assumed.
    Condition(usize),
    Output(Output),
    /// A member that identifies the turn or step.
    Turn,
    /// Any other input, such as a column, a length or a state.
    Unknown,
}

/// An output of a model.
pub(super) struct Output {
    pub kind: ForwardOutput,
    pub model: ModelId,
    /// The rollout that the responses come from, before any selection such as `pick` or `top`.
    pub source: RolloutId,
    /// The selections that were applied to `source`, last first.
    pub selections: Vec<Selection>,
    /// Whether the `train` block recomputes it for every update, so that it has a gradient.
    pub is_live: bool,
    /// Whether it equals the trained model's own output before the first update.
    pub is_copy: bool,
}

/// The sampled responses that a loss trains on, and the output that it moves.
#[derive(Clone, Copy, PartialEq)]
pub(super) struct Subject {
    pub rollout: RolloutId,
    pub output: ForwardOutput,
    pub rows: Dim,
    /// The axis along which responses are compared: the innermost group, or else the rows.
    pub group: Dim,
}

impl<'a> Loss<'a> {
    /// `None` if the loss is too large to try.
    pub fn new(analysis: &'a Analysis, signals: &'a Signals, train: &'a Train, statement: Span) -> Option<Self> {
        let graph = analysis.graph;
        let mut loss = Loss {
            analysis,
            signals,
            train,
            span: analysis.loss_span(train, statement),
            parts: BTreeMap::new(),
            order: vec![],
            // Assumption 0 is whether unknown numbers are large.
            assumptions: 1,
            iterations: run_length(analysis).point().unwrap_or(100.0),
            axes: (0..graph.axes.len() as u32).map(|axis| Shape::of_axis(graph, AxisId(axis))).collect(),
            elements: 0,
            work: Cell::new(0),
        };

        let mut roles = BTreeMap::new();
        let mut pending = Vec::from_iter(train.condition.into_iter().chain([train.loss]));
        while let Some(e) = pending.pop() {
            roles.entry(e).or_insert_with(|| {
                let role = loss.role(e);
                pending.extend(loss.operands(e, &role));
                role
            });
        }
        for (e, role) in roles {
            loss.add(e, role)?;
        }

        let is_live = |part: &Part| matches!(&part.role, Role::Output(output) if output.is_live);
        let live = loss.dependents(|_, part| is_live(part));
        loss.order = loss.parts.keys().filter(|e| !live.contains(e)).chain(&live).copied().collect();
        Some(loss)
    }

    pub fn warning(&self, message: &str) -> Diagnostic {
        Diagnostic::warning(Code::FailedTrial, self.span, message)
    }

    /// Accounts for one evaluation; `None` once the limit is reached.
    pub fn spend(&self) -> Option<()> {
        self.work.set(self.work.get() + self.elements);
        (!self.is_exhausted()).then_some(())
    }

    /// Whether the work limit stopped an evaluation. It might have refuted a finding, so none is reported.
    pub fn is_exhausted(&self) -> bool {
        self.work.get() > MAX_WORK
    }

    pub fn outputs(&self) -> impl Iterator<Item = (ExprRef, &Output)> {
        self.parts.iter().filter_map(|(e, part)| match &part.role {
            Role::Output(output) => Some((*e, output)),
            _ => None,
        })
    }

    pub fn all_signals(&self) -> impl Iterator<Item = Signal> {
        self.parts.values().filter_map(|part| match part.role {
            Role::Signal(signal, _) => Some(signal),
            _ => None,
        })
    }

    /// The signals that can tell a subject's responses apart.
    pub fn signals_of(&self, subject: Subject) -> impl Iterator<Item = Signal> {
        self.all_signals().filter(move |signal| {
            self.parts[&signal.expr].shape.0.contains(&subject.group)
                && self.signals.follows(signal.expr, subject.rollout)
        })
    }

    /// The signals that a batch must change together with `signal`, itself included. For an environment's reward these
    /// are all rewards of the same episodes, such as `.reward` and `.turn_reward`.
    pub fn linked(&self, signal: Signal) -> impl Iterator<Item = Signal> {
        let episodes =
            |other: Signal| (other.kind == SignalKind::Episode).then(|| &self.signals.inputs(other.expr).rollouts);
        let views =
            self.all_signals().filter(move |other| episodes(*other).is_some() && episodes(*other) == episodes(signal));
        views.chain([signal])
    }

    /// One subject for each sampled rollout and each kind of its live outputs, log-probabilities or critic values.
    pub fn subjects(&self) -> Vec<Subject> {
        let mut subjects = vec![];
        for (_, output) in self.outputs().filter(|(_, output)| output.is_live) {
            let dims = self.shape(&self.analysis.graph.rollout(output.source).axes()).0;
            let group = dims.iter().rfind(|dim| dim.kind == DimKind::Group && dim.size > 1).unwrap_or(&dims[0]);
            let subject = Subject { rollout: output.source, output: output.kind, rows: dims[0], group: *group };
            if matches!(output.kind, ForwardOutput::Logp | ForwardOutput::Value)
                && self.analysis.samplers.contains_key(&output.source)
                && !subjects.contains(&subject)
            {
                subjects.push(subject);
            }
        }
        subjects
    }

    /// The parts that satisfy `is_root`, and all parts computed from them. A selection of rows counts as depending on
    /// the selected value, but not on its condition.
    pub fn dependents(&self, is_root: impl Fn(ExprRef, &Part) -> bool) -> BTreeSet<ExprRef> {
        let mut dependents = BTreeSet::new();
        for (e, part) in &self.parts {
            let followed_operands = if let Op::Restrict(_) = self.analysis.graph.expr(*e).op { 1 } else { usize::MAX };
            if is_root(*e, part)
                || part.operands.iter().take(followed_operands).any(|operand| dependents.contains(operand))
            {
                dependents.insert(*e);
            }
        }
        dependents
    }

    fn shape(&self, axes: &[AxisId]) -> Shape {
        Shape(axes.iter().flat_map(|axis| &self.axes[axis.0 as usize].0).copied().collect())
    }

    /// Records an expression as a part, with its shape. Returns `None` if an operand is missing or the loss becomes too
    /// large.
    fn add(&mut self, e: ExprRef, role: Role) -> Option<()> {
        let expr = self.analysis.graph.expr(e);
        let operands = self.operands(e, &role);
        let mut vocabulary = None;
        for operand in &operands {
            vocabulary = vocabulary.or(self.parts.get(operand)?.shape.find(DimKind::Vocabulary));
        }

        let mut shape = self.shape(&expr.ty.axes);
        let mut reduced = Shape::default();
        match &expr.op {
            _ if !matches!(role, Role::Computed) => {}
            Op::Reduce { axes, .. } | Op::Keyed { axes, .. } => reduced = self.shape(axes),
            Op::OverVocabulary(_, axis) | Op::Top { axis, .. } => reduced = self.shape(&[*axis]),
            Op::Vocabulary(axis) => shape.0.extend(self.shape(&[*axis]).0),
            _ => shape.0.extend(vocabulary),
        }

        self.elements = self.elements.saturating_add(shape.count().saturating_mul(reduced.count()));
        self.parts.insert(e, Part { role, operands, shape, reduced });
        (self.elements <= MAX_ELEMENTS).then_some(())
    }

    /// The expressions to evaluate before `e`. For a model output, these are the indices and keys that select its
    /// responses.
    fn operands(&self, e: ExprRef, role: &Role) -> Vec<ExprRef> {
        let expr = self.analysis.graph.expr(e);
        let chooser = |selection: &Selection| match *selection {
            Selection::Pick { index: e, .. } | Selection::Top { by: e, .. } => Some(e),
            _ => None,
        };
        match (role, &expr.op) {
            (Role::Computed, Op::Value(v)) => Vec::from_iter(self.analysis.definition(*v)),
            (Role::Computed, _) => expr.args.clone(),
            (Role::Output(output), _) => output.selections.iter().filter_map(chooser).collect(),
            _ => vec![],
        }
    }

    /// Decides where an expression's values come from, and allocates an assumption for a signal or a condition.
    fn role(&mut self, e: ExprRef) -> Role {
        let expr = self.analysis.graph.expr(e);
        let signal = self.signals.get(e);
        if signal.is_some() || self.signals.is_condition(e) {
            let assumption = self.assumptions;
            self.assumptions += 1;
            return signal.map_or(Role::Condition(assumption), |signal| Role::Signal(signal, assumption));
        }

        match expr.op {
            Op::Value(v) if self.analysis.definition(v).is_none() => match self.signals.member(e) {
                Some(Member::Turn | Member::Step | Member::Observation) => Role::Turn,
                _ => self.output(v).map_or(Role::Unknown, Role::Output),
            },
            Op::Value(_) | Op::Restrict(_) | Op::Regroup(_) => Role::Computed,
            Op::State(_) | Op::Uniform(_) | Op::OnText(_) | Op::Len(_) | Op::Iteration => Role::Unknown,
            _ if expr.ty.elem == Elem::Text => Role::Unknown,
            _ => Role::Computed,
        }
    }

    fn output(&self, v: ValueId) -> Option<Output> {
        let analysis = self.analysis;
        let (kind, model, rollout, temperature) = match analysis.output(v) {
            Some((pass, kind)) => (kind, pass.model, pass.rollout, pass.temperature),
            None => {
                analysis.logps.get(&v).map(|logp| (ForwardOutput::Logp, logp.model, logp.rollout, logp.temperature))?
            }
        };

        let source = self.signals.source(rollout);
        let trained = self.train.forwards.iter().find(|pass| self.signals.source(pass.rollout) == source);
        let has_same_input = trained
            .is_none_or(|pass| pass.temperature == temperature && self.prompt(pass.rollout) == self.prompt(rollout));

        Some(Output {
            kind,
            model,
            source,
            selections: self.signals.selections(rollout).map(|(_, by)| by).collect(),
            is_live: Analysis::live_values(self.train).contains(&v),
            is_copy: has_same_input && starts_as(analysis.graph, model, self.train.model),
        })
    }

    /// A rollout's prompt, and whether the chat template applies to it.
    fn prompt(&self, rollout: RolloutId) -> Option<(ExprRef, bool)> {
        let replaced = self.signals.selections(rollout).find_map(|(_, by)| match by {
            Selection::Prompt { prompt, chat, .. } => Some((prompt, chat)),
            _ => None,
        });
        replaced.or_else(|| match *self.analysis.graph.maker(rollout)? {
            NodeKind::Generate { prompt, chat, .. } | NodeKind::Answer { prompt, chat, .. } => Some((prompt, chat)),
            _ => None,
        })
    }
}

/// Whether a model computes the same function as the trained one until that is updated.
fn starts_as(graph: &Graph, model: ModelId, trained: ModelId) -> bool {
    let candidate = graph.model(model);
    let target = graph.model(trained);
    let is_plain = [candidate, target].iter().all(|model| model.init == Init::Checkpoint && model.lora.is_none());
    let is_reloaded =
        is_plain && candidate.kind.checkpoint() == target.kind.checkpoint() && candidate.dtype == target.dtype;
    model == trained || candidate.kind == ModelKind::Frozen(trained) || is_reloaded && !graph.changes(model)
}
