//! Data dependencies of nodes, and the results that are logged.
//!
//! The graph's edges say which results a node reads. A rank that did not compute everything also needs the lengths of axes:
//! per-token values mean nothing without the rollout whose tokens they belong to.

use std::collections::{BTreeMap, BTreeSet};

use rlhf_graph::{AxisId, Edge, ExprRef, Graph, Member, NodeId, NodeKind, Op, RolloutId, Scope, ValueId};

use crate::merged_calls;

/// The dependencies of a graph's nodes, by node.
#[derive(Debug)]
pub struct Needs {
    /// The nodes whose results a node reads.
    inputs: Vec<Vec<NodeId>>,
    /// The nodes that give a node's results their axis lengths; a receiver needs them too.
    lengths: Vec<Vec<NodeId>>,
    /// The nodes that are logged, for the step and for each evaluation.
    reported: Vec<Vec<NodeId>>,
}

impl Needs {
    /// Analyses a graph.
    pub fn of(graph: &Graph) -> Needs {
        let producers = Producers::of(graph);
        let nodes: Vec<NodeId> = graph.dag.order().collect();
        let mut needs =
            Needs { inputs: vec![vec![]; nodes.len()], lengths: vec![vec![]; nodes.len()], reported: vec![] };

        let mut earlier = BTreeSet::new();
        for id in nodes {
            let node = graph.dag.node(id);
            let earlier_in_scope = |candidates: BTreeSet<NodeId>| -> Vec<NodeId> {
                let is_in_scope = |n: &NodeId| graph.dag.node(*n).scope == node.scope;
                let candidates = candidates.into_iter().filter(|n| earlier.contains(n));
                candidates.filter(is_in_scope).collect()
            };

            let values = node.kind.values();
            let axes = values.iter().flat_map(|v| &graph.value(*v).ty.axes);
            let rollout = node.kind.rollout().map(|r| producers.axes_of(r));
            let axes = axes.copied().chain(rollout.into_iter().flatten()).collect();
            let mut lengths = producers.lengths(axes);
            // Responses are sent without the text of their prompts.
            if let NodeKind::Generate { prompt, .. } = &node.kind {
                lengths.extend(producers.read(*prompt));
            }

            let edges =
                [id].into_iter().chain(merged_calls::followers(graph, id)).flat_map(|call| graph.dag.inputs(call));
            let data_edges = edges.filter(|(_, edge)| !matches!(edge, Edge::Version(_)));
            let mut inputs: BTreeSet<NodeId> = data_edges.map(|(from, _)| from).collect();
            for root in node.kind.exprs() {
                inputs.extend(producers.read(root));
            }
            inputs.extend(&lengths);

            needs.inputs[id.0 as usize] = earlier_in_scope(inputs);
            needs.lengths[id.0 as usize] = earlier_in_scope(lengths);
            earlier.insert(id);
        }

        needs.reported = scopes(graph).map(|scope| producers.reported(scope)).collect();
        needs
    }

    /// The nodes whose results a node reads.
    pub fn inputs(&self, id: NodeId) -> &[NodeId] {
        &self.inputs[id.0 as usize]
    }

    /// The nodes that a receiver of a node's results needs for their axis lengths.
    pub fn lengths(&self, id: NodeId) -> &[NodeId] {
        &self.lengths[id.0 as usize]
    }

    /// The nodes whose results are reported: logged metrics, training statistics, and the responses that
    /// are stored, with their prompts and rewards.
    pub fn reported(&self, scope: Scope) -> &[NodeId] {
        match scope {
            Scope::Step => &self.reported[0],
            Scope::Eval(index) => &self.reported[index as usize + 1],
        }
    }
}

/// The step, then the evaluations.
pub(crate) fn scopes(graph: &Graph) -> impl Iterator<Item = Scope> {
    let evals = (0..graph.evals.len()).map(|i| Scope::Eval(i as u32));
    std::iter::once(Scope::Step).chain(evals)
}

/// The rollouts that `values` are computed from. The search follows data edges backwards, through selections, and stops
/// at `generate` calls.
pub fn source_rollouts(graph: &Graph, values: impl IntoIterator<Item = ValueId>) -> BTreeSet<RolloutId> {
    let mut sources = BTreeSet::new();
    let mut seen = BTreeSet::new();
    let mut stack = vec![];
    for value in values {
        let Some(id) = graph.node_of(value) else { continue };
        // A `train` node may run several forward passes. For an output of one, start from that pass's rollout alone.
        let mut forwards = graph.dag.node(id).kind.forwards().iter();
        match forwards.find(|forward| forward.outputs.iter().any(|(_, output)| *output == value)) {
            Some(forward) => {
                stack.extend(graph.dag.order().find(|id| graph.dag.node(*id).kind.rollout() == Some(forward.rollout)))
            }
            None => stack.push(id),
        }
    }

    while let Some(id) = stack.pop() {
        let kind = &graph.dag.node(id).kind;
        sources.extend(kind.rollout());
        if seen.insert(id) && !matches!(kind, NodeKind::Generate { .. }) {
            stack.extend(
                graph.dag.inputs(id).filter(|(_, edge)| !matches!(edge, Edge::Version(_))).map(|(input, _)| input),
            );
        }
    }
    sources
}

/// The first rollout whose text the arguments of a reward read.
pub fn scored_rollout(graph: &Graph, args: &[ExprRef]) -> Option<RolloutId> {
    let mut stack = Vec::from_iter(args.iter().rev().copied());
    while let Some(expr_id) = stack.pop() {
        let expr = graph.expr(expr_id);
        stack.extend(expr.args.iter().rev());

        let Op::Value(value) = expr.op else { continue };
        match graph.node_of(value).map(|id| &graph.dag.node(id).kind) {
            Some(NodeKind::Map { expr, .. }) => stack.push(*expr),
            Some(
                NodeKind::Generate { members, rollout, .. }
                | NodeKind::Answer { members, rollout, .. }
                | NodeKind::Select { members, rollout, .. },
            ) if members.iter().any(|(member, member_value)| {
                *member_value == value && (member.is_text() || *member == Member::Chat)
            }) =>
            {
                return Some(*rollout);
            }
            _ => {}
        }
    }
    None
}

/// The node that produces each value, rollout and axis.
struct Producers<'g> {
    graph: &'g Graph,
    values: BTreeMap<ValueId, NodeId>,
    rollouts: BTreeMap<RolloutId, NodeId>,
    /// The node that loads the rows along each row axis.
    loads: BTreeMap<AxisId, NodeId>,
    /// The nodes that create each token axis, and each other axis that a selection introduces.
    tokens: BTreeMap<AxisId, Vec<NodeId>>,
    /// For each axis made by `rows … where` or `top`, the values that decide which elements it keeps.
    parts: BTreeMap<AxisId, BTreeSet<ValueId>>,
}

impl<'g> Producers<'g> {
    fn of(graph: &'g Graph) -> Producers<'g> {
        let mut producers = Producers {
            graph,
            values: BTreeMap::new(),
            rollouts: BTreeMap::new(),
            loads: BTreeMap::new(),
            tokens: BTreeMap::new(),
            parts: BTreeMap::new(),
        };

        for id in graph.dag.order() {
            let kind = &graph.dag.node(id).kind;
            producers.values.extend(kind.values().into_iter().map(|v| (v, id)));
            if let NodeKind::Load { axis, .. } = kind {
                producers.loads.insert(*axis, id);
            }
            if let Some(rollout) = kind.rollout() {
                producers.rollouts.insert(rollout, id);
                let tokens = graph.rollout(rollout).tokens;
                let mut new_axes = vec![tokens];
                if let NodeKind::Select { from, .. } = kind {
                    let rows = graph.rollout(rollout).rows;
                    new_axes.extend([rows].into_iter().chain(graph.steps(rows)));
                    new_axes
                        .retain(|axis| !producers.axes_of(*from).contains(axis) && !producers.loads.contains_key(axis));
                }
                new_axes.into_iter().for_each(|axis| producers.tokens.entry(axis).or_default().push(id));
            }
        }

        for expr in &graph.exprs {
            let part = match expr.op {
                Op::Restrict(part) => part,
                Op::Top { into, .. } => into,
                _ => continue,
            };
            if let Some(selector) = expr.args.get(1) {
                let (values, _) = producers.values_and_axes(*selector);
                producers.parts.entry(part).or_default().extend(values);
            }
        }
        producers
    }

    /// The values and the axes that occur in an expression.
    fn values_and_axes(&self, root: ExprRef) -> (BTreeSet<ValueId>, BTreeSet<AxisId>) {
        let mut values = BTreeSet::new();
        let mut axes = BTreeSet::new();
        let mut seen = BTreeSet::from([root]);
        let mut stack = vec![root];
        while let Some(expr_id) = stack.pop() {
            let expr = self.graph.expr(expr_id);
            axes.extend(&expr.ty.axes);
            if let Op::Value(value) = expr.op {
                values.insert(value);
            }
            stack.extend(expr.args.iter().copied().filter(|a| seen.insert(*a)));
        }
        (values, axes)
    }

    /// The nodes that an expression reads.
    fn read(&self, root: ExprRef) -> BTreeSet<NodeId> {
        let (values, axes) = self.values_and_axes(root);
        let mut nodes = self.lengths(axes);
        nodes.extend(values.iter().filter_map(|v| self.values.get(v)));
        nodes
    }

    fn axes_of(&self, rollout: RolloutId) -> Vec<AxisId> {
        let r = self.graph.rollout(rollout);
        [r.axes(), vec![r.tokens]].concat()
    }

    /// The nodes that give axes their lengths.
    fn lengths(&self, axes: BTreeSet<AxisId>) -> BTreeSet<NodeId> {
        let mut nodes = BTreeSet::new();
        let mut stack: Vec<AxisId> = axes.iter().copied().collect();
        let mut seen = axes;
        while let Some(id) = stack.pop() {
            let axis = self.graph.axis(id);
            nodes.extend(self.loads.get(&id));
            nodes.extend(self.tokens.get(&id).into_iter().flatten());
            let selectors = self.parts.get(&id).into_iter().flatten();
            nodes.extend(selectors.filter_map(|v| self.values.get(v)));
            let parents = axis.parents.iter().copied().chain(axis.of);
            stack.extend(parents.filter(|a| seen.insert(*a)));
        }
        nodes
    }

    fn reported(&self, scope: Scope) -> Vec<NodeId> {
        let mut nodes: BTreeSet<NodeId> = self.graph.metrics_in(scope).iter().flat_map(|m| self.read(m.expr)).collect();
        // The ranks that update a model check the assertions. Without any, the ranks that report do.
        if self.graph.kinds().all(|kind| kind.changes().is_none()) {
            nodes.extend(self.graph.assertions.iter().flat_map(|assertion| self.read(assertion.condition)));
        }

        let order = self.graph.order(scope);
        for id in &order {
            match &self.graph.dag.node(*id).kind {
                // Each task's share of the trained rows is logged.
                NodeKind::Train(train) if self.graph.mixture.is_some() => {
                    nodes.insert(*id);
                    nodes.extend(self.lengths(train.over.into_iter().collect()));
                }
                // A reward may report details beside its scores.
                NodeKind::Train(_) | NodeKind::Load { .. } | NodeKind::Reward { .. } => {
                    nodes.insert(*id);
                }
                NodeKind::Generate { prompt, rollout, .. } => {
                    nodes.insert(*id);
                    nodes.extend(self.read(*prompt));
                    nodes.extend(self.graph.reward_of(*rollout).into_iter().flat_map(|reward| self.read(reward.expr)));
                }
                // Under every plan the step counts the tokens of its answers, and an evaluation stores them.
                NodeKind::Answer { .. } => {
                    nodes.insert(*id);
                }
                _ => {}
            }
        }
        order.into_iter().filter(|id| nodes.contains(id)).collect()
    }
}
