//! The last pass: removes dead code, renumbers the rest and adds the edges.

use std::collections::{BTreeMap, BTreeSet};

use crate::graph::{
    AxisId, Case, Edge, ExprRef, Forward, ForwardOutput, Graph, Metric, ModelId, Node, NodeId, NodeKind, Op, Priority,
    RolloutId, Scope, StandardError, ValueId,
};
use crate::sema::Sema;
use crate::sema::rollouts::roles::prefer_trained;

use super::inspection::{KeptIds, keep_bindings};

/// The inputs of a node or a metric.
#[derive(Default)]
pub(super) struct Reads {
    pub values: BTreeSet<ValueId>,
    pub rollouts: BTreeSet<RolloutId>,
}

impl Reads {
    pub fn overlaps(&self, other: &Reads) -> bool {
        !self.values.is_disjoint(&other.values) || !self.rollouts.is_disjoint(&other.rollouts)
    }
}

impl Sema<'_> {
    /// The finished graph. Must be called only when there are no errors.
    pub(crate) fn finish(mut self) -> (Graph, crate::source::Sources) {
        self.keep_demonstrations_whole();
        let mut nodes = std::mem::take(&mut self.draft.nodes);
        let graph = &mut self.graph;
        prefer_trained(&mut nodes);
        assign_tokenizers(&mut nodes, graph);

        let kept = live_nodes(&mut nodes, graph);
        // `--inspect` still shows unused bindings, so it needs the expressions of the `Map` nodes that are removed.
        let dead_maps = BTreeMap::from_iter(nodes.iter().zip(&kept).filter_map(|(node, is_kept)| match node.kind {
            NodeKind::Map { expr, value } if !is_kept => Some((value, expr)),
            _ => None,
        }));

        let nodes: Vec<Node> = nodes.into_iter().zip(kept).filter_map(|(n, keep)| keep.then_some(n)).collect();
        let nodes = compact(nodes, graph, &dead_maps);
        connect(nodes, graph);
        (self.graph, self.sources)
    }
}

/// Chooses the model whose tokenizer each `answer` uses, among the models that read its rollout.
///
/// A model with a `template:` is preferred, then a trained model if the program has images, then a model with
/// `image_tokens:`. Among equals, the first reader wins.
fn assign_tokenizers(nodes: &mut [Node], graph: &Graph) {
    let prefer = |chosen: &mut ModelId, other: ModelId| {
        let trains_on_images = |id| graph.declares_images() && graph.model(id).optim.is_some();
        let preference = |id| [graph.template(id).is_some(), trains_on_images(id), graph.image_tokens(id).is_some()];
        if preference(*chosen) < preference(other) {
            *chosen = other;
        }
    };

    let mut readers: BTreeMap<RolloutId, ModelId> = BTreeMap::new();
    for node in nodes.iter() {
        if let NodeKind::Generate { model, start, .. } = &node.kind
            && let Some(source) = start.source()
        {
            prefer(readers.entry(source).or_insert(*model), *model);
        }
        for forward in node.kind.forwards() {
            prefer(readers.entry(forward.rollout).or_insert(forward.model), forward.model);
        }
    }

    // A model that reads a selection also reads its source rollout.
    for node in nodes.iter().rev() {
        if let NodeKind::Select { from, rollout, .. } = &node.kind
            && let Some(model) = readers.get(rollout).copied()
        {
            prefer(readers.entry(*from).or_insert(model), model);
        }
    }

    for node in nodes {
        if let NodeKind::Answer { model, rollout, .. } = &mut node.kind {
            *model = readers.get(rollout).copied().unwrap_or(*model);
        }
    }
}

/// Marks nodes that a `train` or a metric needs, and drops their outputs that nothing reads.
pub(super) fn live_nodes(nodes: &mut [Node], graph: &Graph) -> Vec<bool> {
    let mut reads = Reads::default();
    let evals = graph.evals.iter().flat_map(|e| &e.metrics);
    for metric in graph.metrics.iter().chain(evals) {
        add_expr_reads(graph, metric.expr, &mut reads);
    }
    reads.values.extend(asserted_values(graph));
    reads.values.extend(graph.refill.map(|refill| refill.condition));

    // Walk backwards, so that a node's readers are visited before it.
    let mut kept = vec![false; nodes.len()];
    for (node, keep) in nodes.iter_mut().zip(&mut kept).rev() {
        // A `Load` reads its own columns in `where`, `by` and `weight`, so those reads count before its columns are
        // pruned.
        if let NodeKind::Load { .. } = node.kind {
            add_node_reads(graph, &node.kind, &mut reads);
        }
        let is_read = |v: &ValueId| reads.values.contains(v);
        *keep = match &mut node.kind {
            NodeKind::Load { columns, .. } => {
                columns.retain(|(_, v)| is_read(v));
                true
            }
            NodeKind::Generate { members, rollout, .. }
            | NodeKind::Answer { members, rollout, .. }
            | NodeKind::Select { members, rollout, .. } => {
                members.retain(|(_, v)| is_read(v));
                !members.is_empty() || reads.rollouts.contains(rollout)
            }
            NodeKind::Forward(forward) => {
                forward.outputs.retain(|(_, v)| is_read(v));
                !forward.outputs.is_empty()
            }
            NodeKind::Served(served) => {
                served.outputs.retain(|(_, v)| is_read(v));
                if served.outputs.iter().all(|(output, _)| *output != ForwardOutput::Distribution) {
                    served.top_k = 0;
                }
                !served.outputs.is_empty()
            }
            NodeKind::Reward { value, .. } | NodeKind::Latest { value, .. } | NodeKind::Map { value, .. } => {
                is_read(value)
            }
            NodeKind::Train(train) => {
                // The outputs of a `train` are read only within its block.
                let mut block_reads = Reads::default();
                train.roots().for_each(|root| add_expr_reads(graph, root, &mut block_reads));
                for forward in &mut train.forwards {
                    forward.outputs.retain(|(_, v)| block_reads.values.contains(v));
                }
                train.forwards.retain(|forward| !forward.outputs.is_empty());
                true
            }
            NodeKind::Next { .. } | NodeKind::Append(_) | NodeKind::EmaUpdate { .. } => true,
        };
        if *keep {
            add_node_reads(graph, &node.kind, &mut reads);
        }
    }
    kept
}

/// The conditions of the step's assertions.
fn asserted_values(graph: &Graph) -> BTreeSet<ValueId> {
    let mut reads = Reads::default();
    graph.assertions.iter().for_each(|assertion| add_expr_reads(graph, assertion.condition, &mut reads));
    reads.values
}

pub(super) fn add_node_reads(graph: &Graph, kind: &NodeKind, reads: &mut Reads) {
    for e in kind.exprs() {
        add_expr_reads(graph, e, reads);
    }
    reads.rollouts.extend(kind.start().source());
    reads.rollouts.extend(kind.scorings().map(|(rollout, _)| rollout));
    if let NodeKind::Select { from, .. } = kind {
        reads.rollouts.insert(*from);
    }
    if let NodeKind::Append(append) = kind {
        reads.rollouts.extend(append.rollouts.iter().map(|(_, r)| r));
    }
}

/// Adds the values an expression reads, and the rollouts whose lengths it needs.
pub(super) fn add_expr_reads(graph: &Graph, root: ExprRef, reads: &mut Reads) {
    let mut pending = vec![root];
    let mut seen = BTreeSet::new();
    while let Some(id) = pending.pop() {
        let expr = graph.expr(id);
        match expr.op {
            Op::Value(v) => {
                reads.values.insert(v);
            }
            Op::Index(axis) | Op::AtLast(axis) | Op::Regroup(axis) => {
                reads.rollouts.extend(rollout_of(graph, axis));
            }
            _ => {}
        }
        pending.extend(expr.args.iter().copied().filter(|arg| seen.insert(*arg)));
    }
}

/// The rollout that has a ragged axis as its tokens or its steps.
fn rollout_of(graph: &Graph, axis: AxisId) -> Option<RolloutId> {
    let mut axis = axis;
    loop {
        if let Some(index) = graph.rollouts.iter().position(|r| r.tokens == axis || graph.steps(r.rows) == Some(axis)) {
            return Some(RolloutId(index as u32));
        }
        // The token axis of a selection belongs to the source rollout.
        axis = graph.axis(axis).of?;
    }
}

/// Removes the expressions and values that nothing reaches any more, and renumbers the rest without gaps.
pub(super) fn compact(mut nodes: Vec<Node>, graph: &mut Graph, dead_maps: &BTreeMap<ValueId, ExprRef>) -> Vec<Node> {
    let mut roots: Vec<ExprRef> = nodes.iter().flat_map(|n| n.kind.exprs()).collect();
    roots.extend(graph.models.iter().filter_map(|m| m.optim.as_ref()).map(|optim| optim.lr));
    roots.extend(graph.metrics.iter().map(|m| m.expr));
    roots.extend(graph.evals.iter().flat_map(|e| &e.metrics).map(|m| m.expr));
    roots.extend(graph.assertions.iter().map(|assertion| assertion.condition));
    let mut seen: BTreeSet<ExprRef> = roots.iter().copied().collect();
    while let Some(e) = roots.pop() {
        let args = &graph.expr(e).args;
        roots.extend(args.iter().copied().filter(|a| seen.insert(*a)));
    }

    let new_expr: BTreeMap<ExprRef, ExprRef> = seen.iter().enumerate().map(|(i, e)| (*e, ExprRef(i as u32))).collect();
    let produced: BTreeSet<ValueId> = nodes.iter().flat_map(|n| n.kind.values()).collect();
    let new_value: BTreeMap<ValueId, ValueId> =
        produced.iter().enumerate().map(|(i, v)| (*v, ValueId(i as u32))).collect();
    keep_bindings(graph, &KeptIds { exprs: &new_expr, values: &new_value }, dead_maps);

    // Both maps hold every reference that is left: `seen` is closed over operands, and a value that
    // an expression reads is made by a kept node.
    let renumber_expr = |e: &mut ExprRef| *e = new_expr.get(e).copied().unwrap_or(*e);
    let renumber_value = |v: &mut ValueId| *v = new_value.get(v).copied().unwrap_or(*v);
    let exprs = seen.iter().map(|e| {
        let mut e = graph.expr(*e).clone();
        e.args.iter_mut().for_each(renumber_expr);
        if let Op::Value(v) = &mut e.op {
            renumber_value(v);
        }
        e
    });
    graph.exprs = exprs.collect();
    graph.values = produced.iter().map(|v| graph.value(*v).clone()).collect();

    for node in &mut nodes {
        renumber(&mut node.kind, &renumber_expr, &renumber_value);
    }
    let renumber_metrics = |list: &mut Vec<Metric>| list.iter_mut().for_each(|m| renumber_expr(&mut m.expr));
    graph.refill.iter_mut().for_each(|refill| renumber_value(&mut refill.condition));
    graph.assertions.iter_mut().for_each(|assertion| renumber_expr(&mut assertion.condition));
    graph.reward_record.rollouts.retain(|score| new_expr.contains_key(&score.expr));
    graph.reward_record.rollouts.iter_mut().for_each(|score| renumber_expr(&mut score.expr));
    graph.standard_errors.retain(|error| new_expr.contains_key(&error.expr) && new_expr.contains_key(&error.sample));
    graph.standard_errors.iter_mut().flat_map(StandardError::exprs).for_each(renumber_expr);
    renumber_metrics(&mut graph.metrics);
    graph.evals.iter_mut().for_each(|e| renumber_metrics(&mut e.metrics));
    for m in &mut graph.models {
        if let Some(optim) = &mut m.optim {
            renumber_expr(&mut optim.lr);
        }
    }
    nodes
}

/// Applies `on_expr` to every expression id of a node, and `on_value` to every value that it produces.
pub(crate) fn renumber(kind: &mut NodeKind, on_expr: &impl Fn(&mut ExprRef), on_value: &impl Fn(&mut ValueId)) {
    let on_forward = |forward: &mut Forward| forward.outputs.iter_mut().for_each(|(_, value)| on_value(value));
    match kind {
        NodeKind::Load { columns, filter, priority, .. } => {
            if let Some(Priority::Score(expr) | Priority::Weight(expr)) = priority {
                on_expr(expr);
            }
            filter.iter_mut().for_each(on_expr);
            columns.iter_mut().for_each(|(_, value)| on_value(value));
        }
        NodeKind::Generate { prompt, members, with, start, cases, .. } => {
            cases.iter_mut().flat_map(Case::operands).for_each(on_expr);
            start.operands().for_each(on_expr);
            with.iter_mut().flat_map(|with| &mut with.args).for_each(on_expr);
            on_expr(prompt);
            members.iter_mut().for_each(|(_, value)| on_value(value));
        }
        NodeKind::Answer { prompt, text, end, members, .. } => {
            end.iter_mut().for_each(on_expr);
            on_expr(prompt);
            on_expr(text);
            members.iter_mut().for_each(|(_, value)| on_value(value));
        }
        NodeKind::Select { by, members, .. } => {
            by.operand().into_iter().for_each(on_expr);
            members.iter_mut().for_each(|(_, value)| on_value(value));
        }
        NodeKind::Append(append) => {
            on_expr(&mut append.condition);
            append.values.iter_mut().for_each(|(_, expr, _)| on_expr(expr));
        }
        NodeKind::Next { expr, .. } => on_expr(expr),
        NodeKind::EmaUpdate { rate, .. } => on_expr(rate),
        NodeKind::Forward(forward) => on_forward(forward),
        NodeKind::Served(served) => served.outputs.iter_mut().for_each(|(_, value)| on_value(value)),
        NodeKind::Latest { otherwise, value, .. } => {
            otherwise.iter_mut().for_each(on_expr);
            on_value(value);
        }
        NodeKind::Reward { args, condition, value, .. } => {
            args.iter_mut().chain(condition).for_each(on_expr);
            on_value(value);
        }
        NodeKind::Map { expr, value } => {
            on_expr(expr);
            on_value(value);
        }
        NodeKind::Train(train) => {
            on_expr(&mut train.loss);
            train.condition.iter_mut().for_each(on_expr);
            train.metrics.iter_mut().for_each(|m| on_expr(&mut m.expr));
            train.assertions.iter_mut().for_each(|assertion| on_expr(&mut assertion.condition));
            train.forwards.iter_mut().for_each(on_forward);
        }
    }
}

/// Adds the nodes to the DAG, with an edge for each dependency.
pub(super) fn connect(nodes: Vec<Node>, graph: &mut Graph) {
    let mut value_producers: BTreeMap<ValueId, NodeId> = BTreeMap::new();
    let mut rollout_producers: BTreeMap<RolloutId, NodeId> = BTreeMap::new();
    let mut readers: Vec<(ModelId, Scope, NodeId)> = vec![];
    let mut updates: Vec<(ModelId, NodeId)> = vec![];
    let mut ema_updates: Vec<(ModelId, NodeId)> = vec![];
    let mut edges: Vec<(NodeId, NodeId, Edge)> = vec![];

    for node in nodes {
        let kind = node.kind.clone();
        let scope = node.scope;
        let id = graph.dag.add(node);

        let mut reads = Reads::default();
        add_node_reads(graph, &kind, &mut reads);
        let data = reads.values.iter().filter_map(|v| Some((*value_producers.get(v)?, Edge::Data(*v))));
        let rollouts = reads.rollouts.iter().filter_map(|r| Some((*rollout_producers.get(r)?, Edge::Rollout(*r))));
        edges.extend(data.chain(rollouts).map(|(from, edge)| (from, id, edge)));

        value_producers.extend(kind.values().into_iter().map(|v| (v, id)));
        match &kind {
            NodeKind::Generate { model, rollout, .. } => {
                rollout_producers.insert(*rollout, id);
                readers.push((*model, scope, id));
                readers.extend(kind.other_models().into_iter().map(|other| (other, scope, id)));
            }
            NodeKind::Answer { rollout, .. } | NodeKind::Select { rollout, .. } => {
                rollout_producers.insert(*rollout, id);
            }
            NodeKind::EmaUpdate { model, toward, .. } => {
                updates.push((*model, id));
                ema_updates.push((*toward, id));
            }
            NodeKind::Forward(forward) => readers.push((forward.model, scope, id)),
            NodeKind::Train(t) => updates.push((t.model, id)),
            _ => {}
        }
    }

    // An update waits for all assertions, also for those that are written after it.
    for value in asserted_values(graph) {
        edges.extend(updates.iter().map(|(_, update)| (value_producers[&value], *update, Edge::Data(value))));
    }

    // An EMA update reads the weights at the end of the iteration.
    for (toward, ema_update) in ema_updates {
        let target_updates = updates.iter().filter(|(m, _)| *m == toward);
        edges.extend(target_updates.map(|(m, from)| (*from, ema_update, Edge::Version(*m))));
    }

    for (model, train) in updates {
        for (_, scope, reader) in readers.iter().filter(|(m, ..)| *m == model) {
            // The step reads the weights before the update, an evaluation those after it.
            let (from, to) = match scope {
                Scope::Step => (*reader, train),
                Scope::Eval(_) => (train, *reader),
            };
            edges.push((from, to, Edge::Version(model)));
        }
    }

    for (from, to, edge) in edges {
        let added = graph.dag.connect(from, to, edge);
        // `connect` refuses only an edge that closes a cycle, and lowering has rejected the programs that would have
        // one.
        debug_assert!(added);
    }
}
