//! Facts about a graph that the rules share: the provenance of log-probabilities, the users of each expression, and the
//! live values of each `train`.
//!
//! A value is *live* if the `train` block recomputes it, with gradients, for every update.
//!
//! A *value* is a named result of a graph node, and an *expression* computes with values. A *member* is a value that
//! belongs to a rollout, such as `roll.text`. The *users* of an expression are the expressions that have it as an
//! operand.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};

use super::ranges::Ranges;
use crate::graph::{
    Binary, Elem, ExprRef, Forward, ForwardOutput, Graph, Member, ModelId, Node, NodeId, NodeKind, Op, RolloutId,
    Selection, Train, Unary, ValueId,
};
use crate::source::{FileId, Sources, Span};

/// The provenance of a log-probability.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Logp {
    pub value: ValueId,
    pub model: ModelId,
    pub rollout: RolloutId,
    pub temperature: f64,
}

/// A graph with the indexes that the rules query.
pub(super) struct Analysis<'g> {
    pub graph: &'g Graph,
    pub sources: &'g Sources,
    /// Provenance by value.
    pub logps: BTreeMap<ValueId, Logp>,
    /// The model that sampled each rollout; absent for responses from a dataset.
    pub samplers: BTreeMap<RolloutId, ModelId>,
    /// The temperature a rollout was sampled at.
    pub temperatures: BTreeMap<RolloutId, f64>,
    /// The users of each expression.
    pub users: Vec<Vec<ExprRef>>,
    /// The node that produces each value.
    pub producers: BTreeMap<ValueId, NodeId>,
    ranges: OnceCell<Ranges>,
}

impl<'g> Analysis<'g> {
    pub(super) fn new(graph: &'g Graph, sources: &'g Sources) -> Self {
        let mut users = vec![vec![]; graph.exprs.len()];
        for (i, e) in graph.exprs.iter().enumerate() {
            for a in &e.args {
                users[a.0 as usize].push(ExprRef(i as u32));
            }
        }

        let mut analysis = Analysis {
            graph,
            sources,
            logps: BTreeMap::new(),
            samplers: BTreeMap::new(),
            temperatures: BTreeMap::new(),
            users,
            producers: BTreeMap::new(),
            ranges: OnceCell::new(),
        };

        // Record the sampling calls first, because `latest` may read a rollout before the call that samples it.
        graph
            .kinds()
            .filter(|kind| matches!(kind, NodeKind::Generate { .. }))
            .for_each(|kind| analysis.record_provenance(kind));
        for id in graph.dag.order() {
            let kind = &graph.dag.node(id).kind;
            analysis.record_provenance(kind);
            analysis.producers.extend(produced_values(kind).into_iter().map(|v| (v, id)));
        }
        analysis
    }

    /// Records which model, rollout and temperature a node's samples and log-probabilities come from.
    fn record_provenance(&mut self, kind: &NodeKind) {
        let passes = match kind {
            NodeKind::Generate { model, rollout, members, sampling, .. } => {
                self.samplers.insert(*rollout, *model);
                // Greedy responses carry their log-probability at temperature 1.
                let temperature = match sampling.temperature {
                    0.0 => 1.0,
                    t => t,
                };
                self.temperatures.insert(*rollout, temperature);
                for (_, value) in members.iter().filter(|(m, _)| *m == Member::Logp) {
                    let logp = Logp { value: *value, model: *model, rollout: *rollout, temperature };
                    self.logps.insert(*value, logp);
                }
                return;
            }
            NodeKind::Select { from, rollout, members, .. } => {
                let Some(model) = self.samplers.get(from).copied() else {
                    return;
                };
                self.samplers.insert(*rollout, model);
                let temperature = self.temperatures.get(from).copied().unwrap_or(1.0);
                self.temperatures.insert(*rollout, temperature);
                for (_, value) in members.iter().filter(|(m, _)| *m == Member::Logp) {
                    let logp = Logp { value: *value, model, rollout: *rollout, temperature };
                    self.logps.insert(*value, logp);
                }
                return;
            }
            NodeKind::Forward(pass) => std::slice::from_ref(pass),
            NodeKind::Train(t) => &t.forwards,
            _ => return,
        };

        for pass in passes {
            for (_, value) in pass.outputs.iter().filter(|(o, _)| *o == ForwardOutput::Logp) {
                let logp =
                    Logp { value: *value, model: pass.model, rollout: pass.rollout, temperature: pass.temperature };
                self.logps.insert(*value, logp);
            }
        }
    }

    /// The range of every expression over the whole run, computed on first use.
    pub(super) fn ranges(&self) -> &Ranges {
        self.ranges.get_or_init(|| Ranges::of_run(self))
    }

    /// Every `train` with the span of its statement.
    pub(super) fn trains(&self) -> impl Iterator<Item = (&'g Train, Span)> + '_ {
        self.graph.dag.order().filter_map(|id| {
            let node = self.graph.dag.node(id);
            match &node.kind {
                NodeKind::Train(t) => Some((t, node.span)),
                _ => None,
            }
        })
    }

    /// The values that a `train` recomputes for every update.
    pub(super) fn live_values(train: &Train) -> BTreeSet<ValueId> {
        let outputs = train.forwards.iter().flat_map(|f| &f.outputs);
        outputs.map(|(_, v)| *v).collect()
    }

    /// For every expression, whether it depends on a live value; `through_stop` also looks inside `stop`.
    pub(super) fn live(&self, train: &Train, through_stop: bool) -> Vec<bool> {
        self.graph.depends_on(&Self::live_values(train), |e| match e.op {
            Op::Stop if !through_stop => &[],
            _ => &e.args,
        })
    }

    /// For every expression, whether a gradient can flow through it to a live value.
    pub(super) fn differentiable(&self, train: &Train) -> Vec<bool> {
        self.graph.depends_on(&Self::live_values(train), |e| match e.op {
            // x - x is constant.
            Op::Binary(Binary::Sub) if e.args[0] == e.args[1] => &[],
            _ => e.differentiable_args(),
        })
    }

    /// The subexpressions of `root`, itself included, in ascending order.
    pub(super) fn parts(&self, root: ExprRef) -> BTreeSet<ExprRef> {
        let mut parts = BTreeSet::from([root]);
        let mut pending = vec![root];
        while let Some(e) = pending.pop() {
            let args = &self.graph.expr(e).args;
            pending.extend(args.iter().copied().filter(|a| parts.insert(*a)));
        }
        parts
    }

    /// The log-probability that an expression reads, ignoring sums, means and clamps.
    pub(super) fn logp(&self, e: ExprRef) -> Option<Logp> {
        let expr = self.graph.expr(e);
        match &expr.op {
            Op::Value(v) => self.logps.get(v).copied(),
            op if preserves_logp(op) => self.logp(expr.args[0]),
            _ => None,
        }
    }

    /// The numerator and denominator of a difference of log-probabilities.
    pub(super) fn log_ratio(&self, e: ExprRef) -> Option<(Logp, Logp)> {
        let expr = self.graph.expr(e);
        match &expr.op {
            Op::Binary(Binary::Sub) => Some((self.logp(expr.args[0])?, self.logp(expr.args[1])?)),
            Op::Unary(Unary::Neg) => {
                let (a, b) = self.log_ratio(expr.args[0])?;
                Some((b, a))
            }
            op if preserves_logp(op) => self.log_ratio(expr.args[0]),
            _ => None,
        }
    }

    /// The numerator and denominator of a probability ratio, ignoring clamps.
    pub(super) fn ratio(&self, e: ExprRef) -> Option<(Logp, Logp)> {
        let expr = self.graph.expr(e);
        match &expr.op {
            Op::Unary(Unary::Exp) => self.log_ratio(expr.args[0]),
            Op::Clamp => self.ratio(expr.args[0]),
            _ => None,
        }
    }

    /// A span in the main file for an expression: its own, else that of a user or of a subexpression.
    pub(super) fn program_span(&self, e: ExprRef) -> Span {
        let own_span = self.graph.expr(e).span;
        if own_span.file == FileId(0) {
            return own_span;
        }

        let user_span = self.users[e.0 as usize].iter().map(|u| self.graph.expr(*u).span).find(|s| s.file == FileId(0));
        let part_span = || {
            let parts = self.parts(e);
            let spans = parts.iter().rev().map(|p| self.graph.expr(*p));
            spans
                .filter(|p| !p.args.is_empty() || matches!(p.op, Op::Value(_)))
                .map(|p| p.span)
                .find(|s| s.file == FileId(0))
        };
        user_span.or_else(part_span).unwrap_or(own_span)
    }

    /// The transitive inputs of `root`, back to data and models: the values that it reads, the values that their nodes
    /// read, and so on.
    pub(super) fn origins(&self, root: ExprRef) -> BTreeSet<ValueId> {
        self.origins_of(self.values_in(root))
    }

    fn origins_of(&self, values: Vec<ValueId>) -> BTreeSet<ValueId> {
        let mut seen = BTreeSet::new();
        let mut pending = values;
        while let Some(v) = pending.pop() {
            if !seen.insert(v) {
                continue;
            }
            let Some(id) = self.producers.get(&v) else {
                continue;
            };
            for e in node_reads(&self.graph.dag.node(*id).kind) {
                pending.extend(self.values_in(e));
            }
        }
        seen
    }

    /// The values among the subexpressions of `root`.
    pub(super) fn values_in(&self, root: ExprRef) -> Vec<ValueId> {
        let parts = self.parts(root);
        let value = |e: ExprRef| match self.graph.expr(e).op {
            Op::Value(v) => Some(v),
            _ => None,
        };
        parts.into_iter().filter_map(value).collect()
    }

    /// Whether a loss reads a reward, be it bound to a name or not. A condition that only selects rows does not count.
    fn reads_reward(&self, loss: ExprRef) -> bool {
        let mut seen = BTreeSet::new();
        let mut values = vec![];
        let mut pending = vec![loss];
        while let Some(e) = pending.pop() {
            if !seen.insert(e) {
                continue;
            }
            let expr = self.graph.expr(e);
            match expr.op {
                Op::Value(v) => values.push(v),
                Op::Restrict(_) => pending.extend(&expr.args[..1]),
                _ => pending.extend(&expr.args),
            }
        }
        seen.into_iter().any(|e| self.reads_text(e)) || self.origins_of(values).into_iter().any(|v| self.is_reward(v))
    }

    /// Whether a value is a reward: an external one, a score, or a rule over text.
    pub(super) fn is_reward(&self, v: ValueId) -> bool {
        let Some(id) = self.producers.get(&v) else {
            return false;
        };
        match &self.graph.dag.node(*id).kind {
            NodeKind::Map { expr, .. } => self.parts(*expr).into_iter().any(|e| self.reads_text(e)),
            kind => kind.scorer(self.graph, v).is_some(),
        }
    }

    /// The rollout and member that a value belongs to.
    pub(super) fn member(&self, v: ValueId) -> Option<(RolloutId, Member)> {
        let kind = &self.graph.dag.node(*self.producers.get(&v)?).kind;
        let (member, _) = kind.members().iter().find(|(_, value)| *value == v)?;
        Some((kind.rollout()?, *member))
    }

    /// The forward pass that produces a value, and the kind of output.
    pub(super) fn output(&self, v: ValueId) -> Option<(&'g Forward, ForwardOutput)> {
        let mut passes = self.graph.kinds().flat_map(NodeKind::forwards);
        passes.find_map(|pass| Some((pass, pass.outputs.iter().find(|(_, value)| *value == v)?.0)))
    }

    /// The source text of an expression; `None` inside a library function or a built-in one.
    pub(super) fn source_text(&self, e: ExprRef) -> Option<&'g str> {
        let span = self.graph.expr(e).span;
        // The expressions inside an inlined function have the span of the call, and so share it with their users.
        let is_inner = self.users[e.0 as usize]
            .iter()
            .map(|user| self.graph.expr(*user))
            .any(|user| user.span == span && !matches!(user.op, Op::Restrict(_) | Op::Regroup(_) | Op::AtSteps));
        (!is_inner && span.file == FileId(0)).then(|| self.sources.get(span.file).slice(span))
    }

    /// Whether an expression computes a non-text value from a text.
    pub(super) fn reads_text(&self, e: ExprRef) -> bool {
        let expr = self.graph.expr(e);
        let text = |a: &ExprRef| self.graph.expr(*a).ty.elem == Elem::Text;
        expr.ty.elem != Elem::Text && expr.args.iter().any(text)
    }

    /// Whether a value is a member of a rollout that a model sampled.
    pub(super) fn is_sampled(&self, v: ValueId) -> bool {
        let producer = self.producers.get(&v).map(|id| &self.graph.dag.node(*id).kind);
        matches!(producer, Some(NodeKind::Generate { .. } | NodeKind::Select { .. }))
    }

    /// The number of updates that a `train` makes on one rollout.
    pub(super) fn updates(&self, train: &Train) -> usize {
        match (self.graph.trained_rows(train), train.minibatch) {
            (Some(batch), Some(n)) if n > 0 => train.epochs * (batch / n).max(1),
            _ => train.epochs,
        }
    }

    /// The log-probabilities p and q of an estimator of KL(p‖q) in one of the usual forms.
    pub(super) fn kl(&self, e: ExprRef) -> Option<(Logp, Logp)> {
        let expr = self.graph.expr(e);
        let is_one = |e: ExprRef| matches!(self.graph.expr(e).op, Op::Number(v) if v == 1.0);
        match &expr.op {
            // (p - q)^2, with or without a factor of one half; symmetric in p and q.
            Op::Binary(Binary::Pow) => self.log_ratio(expr.args[0]),
            Op::Binary(Binary::Sub) if is_one(expr.args[1]) => {
                let inner = self.graph.expr(expr.args[0]);
                let a = inner.args.first().copied()?;
                let b = inner.args.get(1).copied()?;
                match inner.op {
                    // exp(q - p) - (q - p) - 1
                    Op::Binary(Binary::Sub) => {
                        let (q, p) = self.exponent(a)?;
                        (self.log_ratio(b)? == (q, p)).then_some((p, q))
                    }
                    // exp(-(p - q)) + (p - q) - 1
                    Op::Binary(Binary::Add) => {
                        let (exp, x) = match self.exponent(a) {
                            Some(ratio) => (ratio, b),
                            None => (self.exponent(b)?, a),
                        };
                        let (q, p) = exp;
                        (self.log_ratio(x)? == (p, q)).then_some((p, q))
                    }
                    _ => None,
                }
            }
            _ => None,
        }
    }

    /// The two sides of the log-ratio in `exp(log_ratio)`.
    fn exponent(&self, e: ExprRef) -> Option<(Logp, Logp)> {
        let expr = self.graph.expr(e);
        match expr.op {
            Op::Unary(Unary::Exp) => self.log_ratio(expr.args[0]),
            _ => None,
        }
    }

    /// Whether a loss has a trust region: a clamp, min or max over a live value.
    pub(super) fn is_clipped(&self, train: &Train) -> bool {
        let live = self.live(train, false);
        self.parts(train.loss).into_iter().any(|e| {
            let expr = self.graph.expr(e);
            let is_limit = match &expr.op {
                Op::Clamp | Op::Binary(Binary::Min | Binary::Max) => true,
                // A soft clip.
                Op::Unary(Unary::Sigmoid | Unary::LogSigmoid | Unary::Tanh) => true,
                _ => false,
            };
            let limits_live_value = is_limit && expr.args.iter().any(|a| live[a.0 as usize]);

            // A KL to the model at the start of the iteration is a trust region too.
            let is_kl_to_self = || live[e.0 as usize] && self.kl(e).is_some_and(|(p, q)| p.model == q.model);
            limits_live_value || is_kl_to_self()
        })
    }

    /// Whether a model has sampled a rollout, or one of its roles.
    pub(super) fn is_sampler(&self, model: ModelId, rollout: RolloutId) -> bool {
        self.samplers.get(&rollout) == Some(&model)
            || self.graph.maker(rollout).is_some_and(|kind| kind.other_models().contains(&model))
    }

    /// The policy-gradient pass of a `train`: live log-probabilities of the model's own samples, in a loss that reads a
    /// reward. Of several, it is that of the earliest rollout, so the order of the block's lines does not matter.
    pub(super) fn policy_pass<'t>(&self, train: &'t Train) -> Option<&'t Forward> {
        let scores_own_samples = |pass: &&Forward| {
            let has_logp = pass.outputs.iter().any(|(o, _)| *o == ForwardOutput::Logp);
            has_logp && self.is_sampler(train.model, pass.rollout)
        };
        let earliest = train.forwards.iter().filter(scores_own_samples).min_by_key(|pass| pass.rollout);
        earliest.filter(|_| self.reads_reward(train.loss))
    }

    /// The passes of a policy gradient over stale samples, each with the call that sampled.
    pub(super) fn stale_passes<'t>(&self, train: &'t Train) -> Vec<(&'t Forward, &'g Node)> {
        let graph = self.graph;
        let loss_inputs = self.values_in(train.loss);
        let with_sampler = |pass: &'t Forward| {
            let sampled_rollout = graph.maker(pass.rollout)?.rollout();
            let node =
                graph.dag.order().map(|id| graph.dag.node(id)).find(|node| node.kind.rollout() == sampled_rollout)?;
            let is_read =
                pass.outputs.iter().any(|(output, v)| *output == ForwardOutput::Logp && loss_inputs.contains(v));
            (is_read && graph.staleness(node).oldest > 0 && self.policy_pass(train).is_some()).then_some((pass, node))
        };
        train.forwards.iter().filter_map(with_sampler).collect()
    }

    /// The prompt of every call that has one.
    pub(super) fn prompts(&self) -> impl Iterator<Item = (&'g Node, ExprRef)> + use<'g> {
        let graph = self.graph;
        graph.dag.order().map(|id| graph.dag.node(id)).filter_map(|node| match node.kind {
            NodeKind::Generate { prompt, .. }
            | NodeKind::Answer { prompt, .. }
            | NodeKind::Select { by: Selection::Prompt { prompt, .. }, .. } => Some((node, prompt)),
            _ => None,
        })
    }

    /// Follows a name to the expression that it is bound to.
    pub(super) fn bound(&self, e: ExprRef) -> ExprRef {
        self.graph.definition(e).map_or(e, |definition| self.bound(definition))
    }

    /// The columns and the results of calls that an expression is computed from.
    pub(super) fn leaves(&self, root: ExprRef) -> BTreeSet<ValueId> {
        self.graph
            .unfolded(root)
            .into_iter()
            .filter_map(|e| match self.graph.expr(e).op {
                Op::Value(v) if self.definition(v).is_none() => Some(v),
                _ => None,
            })
            .collect()
    }

    pub(super) fn is_column(&self, v: ValueId) -> bool {
        self.producers.get(&v).is_some_and(|id| matches!(self.graph.dag.node(*id).kind, NodeKind::Load { .. }))
    }

    /// The placed calls of the program's plan.
    pub(super) fn placed(&self) -> impl Iterator<Item = &'g crate::graph::Placed> + use<'g> {
        let graph: &'g Graph = self.graph;
        graph.place.iter().flat_map(|p| &p.calls)
    }

    /// The defining expression of a bound value.
    pub(super) fn definition(&self, v: ValueId) -> Option<ExprRef> {
        match &self.graph.dag.node(*self.producers.get(&v)?).kind {
            NodeKind::Map { expr, .. } => Some(*expr),
            _ => None,
        }
    }

    /// The values that the selection of a rollout's responses depends on.
    pub(super) fn selection_inputs(&self, r: RolloutId) -> BTreeSet<ValueId> {
        let mut inputs = BTreeSet::new();
        for id in self.graph.dag.order() {
            if let NodeKind::Select { from, by, rollout, .. } = &self.graph.dag.node(id).kind
                && *rollout == r
            {
                let mut by = *by;
                inputs.extend(by.operand().into_iter().flat_map(|e| self.origins(*e)));
                inputs.extend(self.selection_inputs(*from));
            }
        }
        inputs
    }

    /// Whether `b` depends on `a`, directly or transitively.
    pub(super) fn precedes(&self, a: NodeId, b: NodeId) -> bool {
        let mut seen = BTreeSet::from([b]);
        let mut pending = vec![b];
        while let Some(id) = pending.pop() {
            if id == a {
                return true;
            }
            let inputs = self.graph.dag.inputs(id).map(|(from, _)| from);
            pending.extend(inputs.filter(|i| seen.insert(*i)));
        }
        false
    }

    /// The span of a word within a span of the program.
    pub(super) fn word(&self, span: Span, word: &str) -> Option<Span> {
        let text = self.sources.get(span.file).slice(span);
        let is_word = |c: char| c.is_alphanumeric() || c == '_';
        let (at, _) = text.match_indices(word).find(|(at, _)| {
            let before = text[..*at].chars().next_back();
            let after = text[at + word.len()..].chars().next();
            !before.is_some_and(is_word) && !after.is_some_and(is_word)
        })?;
        let lo = span.lo as usize + at;
        Some(Span::new(span.file, lo, lo + word.len()))
    }

    /// The span of an operand within a statement. An expression shared with earlier lines is located by its name.
    pub(super) fn operand(&self, e: ExprRef, statement: Span) -> Option<Span> {
        let span = self.graph.expr(e).span;
        let is_inside = span.file == statement.file && statement.lo <= span.lo && span.hi <= statement.hi;
        match self.graph.expr(e).op {
            _ if is_inside => Some(span),
            Op::Value(v) => self.word(statement, self.value_name(v)),
            _ => None,
        }
    }

    /// The span of the loss within a `train` statement, or of `minimize` if the expression is shared with earlier
    /// lines.
    pub(super) fn loss_span(&self, train: &Train, statement: Span) -> Span {
        let loss = self.program_span(train.loss);
        let keyword = self.word(statement, "minimize").unwrap_or(statement);
        let is_inside = loss.file == keyword.file && keyword.hi <= loss.lo && loss.hi <= statement.hi;
        if is_inside { loss } else { keyword }
    }

    /// The span of a statement's head, such as `train policy`.
    pub(super) fn head_span(&self, span: Span, name: &str) -> Span {
        let word = self.word(span, name);
        word.map_or(span, |w| Span { lo: span.lo, ..w })
    }

    pub(super) fn model_name(&self, m: ModelId) -> &str {
        &self.graph.model(m).name
    }

    pub(super) fn value_name(&self, v: ValueId) -> &str {
        &self.graph.value(v).name
    }

    /// A span's text in backticks for a message, or "this" if it is empty, long or has several lines.
    pub(super) fn quote(&self, span: Span) -> String {
        let text = self.sources.get(span.file).slice(span);
        if text.is_empty() || text.len() > 48 || text.contains('\n') {
            return "this".into();
        }
        format!("`{text}`")
    }
}

/// Operations after which a log-probability still counts as one.
fn preserves_logp(op: &Op) -> bool {
    match op {
        Op::Stop | Op::Clamp | Op::Restrict(_) | Op::Regroup(_) => true,
        Op::Reduce { op, .. } => op.properties().is_linear,
        _ => false,
    }
}

/// The values that a node produces for other nodes.
fn produced_values(kind: &NodeKind) -> Vec<ValueId> {
    match kind {
        NodeKind::Load { columns, .. } => columns.iter().map(|(_, v)| *v).collect(),
        NodeKind::Generate { members, .. } | NodeKind::Answer { members, .. } | NodeKind::Select { members, .. } => {
            members.iter().map(|(_, v)| *v).collect()
        }
        NodeKind::Forward(_) | NodeKind::Served(_) => kind.values(),
        NodeKind::Reward { value, .. } | NodeKind::Map { value, .. } | NodeKind::Latest { value, .. } => vec![*value],
        NodeKind::Train(_) | NodeKind::Next { .. } | NodeKind::Append(_) | NodeKind::EmaUpdate { .. } => vec![],
    }
}

/// The expressions that a node reads.
fn node_reads(kind: &NodeKind) -> Vec<ExprRef> {
    match kind {
        NodeKind::Train(_) | NodeKind::Load { .. } => vec![],
        other => other.exprs(),
    }
}
