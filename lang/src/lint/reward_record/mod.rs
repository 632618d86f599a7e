//! The pass that records the reward of each sampled rollout, and L021 where that is ambiguous.
//!
//! The reward is the first of these that has one number per response:
//!
//! 1. the value that the metric `reward` or `held_reward` averages, or else the step's metric `score`;
//! 2. the task's `score(roll)`, which lowering has noted;
//! 3. the judgement that a loss raises, or else the only one that training reads;
//! 4. the only judgement that the metrics read.
//!
//! No rule reads the name of a binding or the order of the statements.

mod judgements;

use std::collections::BTreeSet;

use super::analysis::Analysis;
use super::signs::{Sign, Signs};
use crate::diag::{Code, Diagnostic};
use crate::graph::{
    Edge, Elem, ExprRef, Graph, HELD_MEASURE, Metric, NodeId, NodeKind, Op, Reduce, RewardOrigin, RewardRecord,
    RolloutId, RolloutReward, Scope, Unary,
};
use crate::source::Sources;
use judgements::Judgements;

/// Replaces the calls of `score` that lowering has noted by the whole record. Returns a hint for each ambiguous reward.
pub(crate) fn record_rewards(graph: &mut Graph, sources: &Sources) -> Vec<Diagnostic> {
    let analysis = Analysis::new(graph, sources);
    let program = Program::new(&analysis);

    let mut rollouts = vec![];
    let mut hints = vec![];
    for call in graph.dag.order().filter_map(|node| SamplingCall::of(&program, node)) {
        match call.reward() {
            Ok(reward) => rollouts.extend(reward),
            Err(candidates) => hints.push(call.ambiguity(&candidates)),
        }
    }

    let evaluated = graph.evals.iter().flat_map(|eval| &eval.metrics);
    let is_score =
        |metric: &&Metric| program.averaged(metric).is_some_and(|id| program.judgements.is_about_content(id));
    let response_metrics = evaluated.filter(is_score).map(|metric| metric.name.clone()).collect();
    graph.reward_record = RewardRecord { rollouts, response_metrics };
    hints
}

/// The facts that the search needs for every rollout.
struct Program<'a> {
    analysis: &'a Analysis<'a>,
    judgements: Judgements<'a>,
    /// The losses, and the expressions that choose the responses for them.
    training_roots: Vec<ExprRef>,
    /// All that those are computed from.
    trained_parts: BTreeSet<ExprRef>,
}

impl<'a> Program<'a> {
    fn new(analysis: &'a Analysis) -> Self {
        let graph = analysis.graph;
        let mut training_roots = Vec::from_iter(analysis.trains().map(|(train, _)| train.loss));
        if !training_roots.is_empty() {
            let kinds = graph.order(Scope::Step).into_iter().map(|id| &graph.dag.node(id).kind);
            let choices = kinds.filter(|kind| matches!(kind, NodeKind::Select { .. } | NodeKind::Append(_)));
            training_roots.extend(choices.flat_map(NodeKind::exprs));
            training_roots.extend(analysis.trains().filter_map(|(train, _)| train.condition));
        }

        let trained_parts = training_roots.iter().flat_map(|root| graph.unfolded(*root)).collect();
        Program { analysis, judgements: Judgements::new(analysis), training_roots, trained_parts }
    }

    /// The expression that a metric reduces, with names replaced by their definitions, and the kind of reduction.
    fn reduced(&self, metric: &Metric) -> Option<(ExprRef, Reduce)> {
        let reduction = self.analysis.graph.expr(self.analysis.bound(metric.expr));
        let Op::Reduce { op, .. } = reduction.op else { return None };
        Some((self.analysis.bound(reduction.args[0]), op))
    }

    fn averaged(&self, metric: &Metric) -> Option<ExprRef> {
        self.reduced(metric).filter(|(_, op)| *op == Reduce::Mean).map(|(operand, _)| operand)
    }

    /// Whether training reads a reward. A logged one may be a total of which training reads only the parts.
    fn trains_on(&self, reward: ExprRef, origin: RewardOrigin) -> bool {
        let graph = self.analysis.graph;
        let is_input =
            |part: &ExprRef| matches!(graph.expr(*part).op, Op::Value(_)) && self.judgements.is_judgement(*part);
        let inputs = graph.unfolded(reward).into_iter().filter(is_input).filter(|_| origin == RewardOrigin::Logged);
        inputs.chain([reward]).any(|part| self.trained_parts.contains(&part))
    }

    /// The expression that reads a definition by its name, so that a run need not compute it again.
    fn named(&self, definition: ExprRef) -> ExprRef {
        let graph = self.analysis.graph;
        let is_name = |id: &ExprRef| matches!(graph.expr(*id).op, Op::Value(value) if self.analysis.definition(value) == Some(definition));
        (0..graph.exprs.len() as u32).map(ExprRef).find(is_name).unwrap_or(definition)
    }
}

/// A `generate` call whose reward is sought.
struct SamplingCall<'a> {
    program: &'a Program<'a>,
    node: NodeId,
    rollout: RolloutId,
    scope: Scope,
    /// The rollouts whose scores it may earn: its own, and in the step also those that continue or revise it.
    earning: BTreeSet<RolloutId>,
}

/// Expressions with their names replaced by their definitions.
type Candidates = BTreeSet<ExprRef>;

impl<'a> SamplingCall<'a> {
    fn of(program: &'a Program, node: NodeId) -> Option<Self> {
        let graph = program.analysis.graph;
        let NodeKind::Generate { rollout, .. } = graph.dag.node(node).kind else { return None };
        let scope = graph.dag.node(node).scope;
        let earning = if scope == Scope::Step { derived_rollouts(graph, node) } else { BTreeSet::from([rollout]) };
        Some(SamplingCall { program, node, rollout, scope, earning })
    }

    /// The reward, if there is one. Fails with the candidates if training follows several.
    fn reward(&self) -> Result<Option<RolloutReward>, Candidates> {
        let program = self.program;
        let Some((expr, origin)) = self.find()? else { return Ok(None) };
        let averages = self.metrics().filter(|metric| program.averaged(metric) == Some(expr));
        Ok(Some(RolloutReward {
            rollout: self.rollout,
            expr: program.named(expr),
            origin,
            is_trained_on: self.scope == Scope::Step && program.trains_on(expr, origin),
            metrics: averages.map(|metric| metric.name.clone()).collect(),
        }))
    }

    fn find(&self) -> Result<Option<(ExprRef, RewardOrigin)>, Candidates> {
        if let Some(logged) = self.logged() {
            return Ok(Some((logged, RewardOrigin::Logged)));
        }
        if let Some(score) = only(&self.task_scores()) {
            return Ok(Some((score, RewardOrigin::Score)));
        }

        if self.scope == Scope::Step {
            let mut candidates = self.raised_by_losses();
            if candidates.is_empty() {
                candidates = self.outermost_verdicts(self.program.training_roots.iter().copied());
            }
            if !candidates.is_empty() {
                return only(&candidates).map(|reward| Some((reward, RewardOrigin::Loss))).ok_or(candidates);
            }
        }

        // `measure=` stands in for a reward only where the program judges the responses in no other way.
        let graph = self.program.analysis.graph;
        let (measures, others): (Vec<&Metric>, Vec<&Metric>) =
            self.metrics().partition(|metric| graph.written_name(&metric.name) == HELD_MEASURE);
        let verdicts = [others, measures].map(|metrics| self.outermost_verdicts(metrics.iter().map(|m| m.expr)));
        let candidates = verdicts.into_iter().find(|candidates| !candidates.is_empty()).unwrap_or_default();

        // Of a score and of what the metrics derive from it, the score is the reward.
        let is_common_part = |part: &&ExprRef| candidates.iter().all(|other| graph.unfolded(*other).contains(part));
        let judgement = candidates.iter().find(is_common_part).copied();
        Ok(judgement.map(|reward| (reward, RewardOrigin::OnlyJudgement)))
    }

    /// The value that the program logs as the reward.
    fn logged(&self) -> Option<ExprRef> {
        let graph = self.program.analysis.graph;
        let is_step = self.scope == Scope::Step;
        let names: &[&str] = if is_step { &["reward", "held_reward", "score"] } else { &["held_reward", "reward"] };
        names.iter().find_map(|name| {
            let (value, _) =
                self.program.reduced(self.metrics().find(|metric| graph.written_name(&metric.name) == *name)?)?;
            let rollouts = &self.program.judgements.inputs(value).rollouts;
            let is_earned = !rollouts.is_disjoint(&self.earning) || (rollouts.is_empty() && is_step);
            (is_earned && self.has_number_per_response(value)).then_some(value)
        })
    }

    fn task_scores(&self) -> Candidates {
        let analysis = self.program.analysis;
        let noted = analysis.graph.reward_record.rollouts.iter().filter(|score| score.rollout == self.rollout);
        let is_known_outside_train =
            |id: &ExprRef| analysis.values_in(*id).iter().all(|value| analysis.producers.contains_key(value));
        let scores = noted.map(|score| analysis.bound(score.expr));
        scores.filter(|id| self.has_number_per_response(*id)).filter(is_known_outside_train).collect()
    }

    /// The judgements that a loss raises, without those that are only a term of another.
    fn raised_by_losses(&self) -> Candidates {
        let analysis = self.program.analysis;
        let weights = analysis.trains().flat_map(|(train, _)| Signs::new(analysis, train).weights);
        let raised = weights.filter(|(_, sign)| *sign == Sign::Minus).map(|(id, _)| analysis.bound(id));
        let mut candidates = Candidates::from_iter(raised.filter(|id| self.is_judged_by(*id)));

        for outer in candidates.clone() {
            let terms = analysis.graph.unfolded(outer);
            candidates.retain(|candidate| *candidate == outer || !terms.contains(candidate));
        }
        candidates
    }

    /// The verdicts on these responses that are nearest to the `roots`.
    fn outermost_verdicts(&self, roots: impl Iterator<Item = ExprRef>) -> Candidates {
        let analysis = self.program.analysis;
        let mut verdicts = Candidates::new();
        let mut seen = BTreeSet::new();
        let mut pending = Vec::from_iter(roots);

        while let Some(id) = pending.pop().map(|id| analysis.bound(id)) {
            let expr = analysis.graph.expr(id);
            let has_verdict = self.program.judgements.inputs(id).has_verdict;
            // `argmax(r)` and `argmax(-r)` rank by the same value.
            if has_verdict && self.is_judged_by(id) && expr.op != Op::Unary(Unary::Neg) {
                verdicts.insert(id);
            } else if seen.insert(id) {
                pending.extend(&expr.args);
            }
        }
        verdicts
    }

    fn is_judged_by(&self, id: ExprRef) -> bool {
        let judgements = &self.program.judgements;
        judgements.is_judgement(id)
            && judgements.inputs(id).rollouts.is_subset(&self.earning)
            && self.has_number_per_response(id)
    }

    fn has_number_per_response(&self, id: ExprRef) -> bool {
        let graph = self.program.analysis.graph;
        let ty = &graph.expr(id).ty;
        ty.axes == graph.rollout(self.rollout).axes() && matches!(ty.elem, Elem::Float | Elem::Int | Elem::Bool)
    }

    fn metrics(&self) -> impl Iterator<Item = &'a Metric> + use<'a> {
        self.program.analysis.graph.metrics_in(self.scope).iter()
    }

    fn ambiguity(&self, candidates: &Candidates) -> Diagnostic {
        let analysis = self.program.analysis;
        let node = analysis.graph.dag.node(self.node);
        let message = format!(
            "training follows {} separate scores of `{}`, so none of them is recorded as its reward",
            candidates.len(),
            node.name
        );
        let help = "name one with `log reward: mean(…)`; the samples, the test for cheats and the warnings about a stalled run need it";

        let hint = Diagnostic::hint(Code::AmbiguousReward, node.span, message).help(help);
        candidates.iter().fold(hint, |hint, id| hint.label(analysis.program_span(*id), "one of the scores"))
    }
}

fn only(candidates: &Candidates) -> Option<ExprRef> {
    candidates.first().copied().filter(|_| candidates.len() == 1)
}

/// The rollout of a node, and those that are made from its results.
fn derived_rollouts(graph: &Graph, sampler: NodeId) -> BTreeSet<RolloutId> {
    let mut readers = BTreeSet::from([sampler]);
    for id in graph.dag.order() {
        if graph.dag.inputs(id).any(|(input, edge)| !matches!(edge, Edge::Version(_)) && readers.contains(&input)) {
            readers.insert(id);
        }
    }
    readers.into_iter().filter_map(|id| graph.dag.node(id).kind.rollout()).collect()
}
