//! The last pass: removes dead code, renumbers the rest and adds the edges.

use std::collections::{BTreeMap, BTreeSet};

use crate::graph::{
    AxisId, Edge, ExprRef, Forward, Graph, Metric, ModelId, Node, NodeId, NodeKind, Op, Priority, RolloutId, Scope,
    ValueId,
};

use super::Sema;
use super::inspection::{KeptIds, keep_bindings};

/// The inputs of a node or a metric.
#[derive(Default)]
struct Reads {
    values: BTreeSet<ValueId>,
    rollouts: BTreeSet<RolloutId>,
}

impl Sema<'_> {
    /// The finished graph. Must be called only when there are no errors.
    pub(crate) fn finish(mut self) -> (Graph, crate::source::Sources) {
        let mut nodes = std::mem::take(&mut self.nodes);
        let graph = &mut self.graph;
        super::roles::prefer_trained(&mut nodes);
        assign_tokenizers(&mut nodes, graph);
        let kept = live_nodes(&mut nodes, graph);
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

/// Assigns each `answer` the tokenizer of the first model that scores it, preferring one with a `template:`. With images, it then
/// prefers a trained model, and one with `image_tokens:`.
fn assign_tokenizers(nodes: &mut [Node], graph: &Graph) {
    let prefer = |chosen: &mut ModelId, other: ModelId| {
        let trains_on_images = |id| graph.declares_images() && graph.model(id).optim.is_some();
        let settings = |id| [graph.template(id).is_some(), trains_on_images(id), graph.image_tokens(id).is_some()];
        if settings(*chosen) < settings(other) {
            *chosen = other;
        }
    };
    let mut reader: BTreeMap<RolloutId, ModelId> = BTreeMap::new();
    for node in nodes.iter() {
        if let NodeKind::Generate { model, start, .. } = &node.kind
            && let Some(source) = start.source()
        {
            prefer(reader.entry(source).or_insert(*model), *model);
        }
        for f in node.kind.forwards() {
            prefer(reader.entry(f.rollout).or_insert(f.model), f.model);
        }
    }
    // A model that reads a selection also reads its source rollout.
    for node in nodes.iter().rev() {
        if let NodeKind::Select { from, rollout, .. } = &node.kind
            && let Some(model) = reader.get(rollout).copied()
        {
            prefer(reader.entry(*from).or_insert(model), model);
        }
    }
    for node in nodes {
        if let NodeKind::Answer { model, rollout, .. } = &mut node.kind {
            *model = reader.get(rollout).copied().unwrap_or(*model);
        }
    }
}

/// Marks nodes that a `train` or a metric needs, and drops their outputs that nothing reads.
fn live_nodes(nodes: &mut [Node], graph: &Graph) -> Vec<bool> {
    let mut reads = Reads::default();
    let evals = graph.evals.iter().flat_map(|e| &e.metrics);
    for m in graph.metrics.iter().chain(evals) {
        read(graph, m.expr, &mut reads);
    }
    reads.values.extend(asserted_values(graph));
    reads.values.extend(graph.refill.map(|refill| refill.condition));
    let mut kept = vec![false; nodes.len()];
    for (node, keep) in nodes.iter_mut().zip(&mut kept).rev() {
        if let NodeKind::Load { .. } = node.kind {
            node_reads(graph, &node.kind, &mut reads);
        }
        let used = |v: &ValueId| reads.values.contains(v);
        *keep = match &mut node.kind {
            NodeKind::Load { columns, .. } => {
                columns.retain(|(_, v)| used(v));
                true
            }
            NodeKind::Generate { members, rollout, .. }
            | NodeKind::Answer { members, rollout, .. }
            | NodeKind::Select { members, rollout, .. } => {
                members.retain(|(_, v)| used(v));
                !members.is_empty() || reads.rollouts.contains(rollout)
            }
            NodeKind::Forward(f) => {
                f.outputs.retain(|(_, v)| used(v));
                !f.outputs.is_empty()
            }
            NodeKind::Reward { value, .. } | NodeKind::Latest { value, .. } | NodeKind::Map { value, .. } => {
                used(value)
            }
            NodeKind::Train(t) => {
                // The outputs of a `train` are read only within its block.
                let mut own = Reads::default();
                t.roots().for_each(|root| read(graph, root, &mut own));
                for f in &mut t.forwards {
                    f.outputs.retain(|(_, v)| own.values.contains(v));
                }
                t.forwards.retain(|f| !f.outputs.is_empty());
                true
            }
            NodeKind::Next { .. } | NodeKind::Append(_) | NodeKind::EmaUpdate { .. } => true,
        };
        if *keep {
            node_reads(graph, &node.kind, &mut reads);
        }
    }
    kept
}

/// The conditions of the step's assertions.
fn asserted_values(graph: &Graph) -> BTreeSet<ValueId> {
    let mut reads = Reads::default();
    graph.assertions.iter().for_each(|assertion| read(graph, assertion.condition, &mut reads));
    reads.values
}

fn node_reads(graph: &Graph, kind: &NodeKind, reads: &mut Reads) {
    for e in kind.exprs() {
        read(graph, e, reads);
    }
    reads.rollouts.extend(kind.start().source());
    for f in kind.forwards() {
        reads.rollouts.insert(f.rollout);
    }
    if let NodeKind::Select { from, .. } = kind {
        reads.rollouts.insert(*from);
    }
    if let NodeKind::Append(append) = kind {
        reads.rollouts.extend(append.rollouts.iter().map(|(_, r)| r));
    }
}

/// Adds the values an expression reads, and the rollouts whose lengths it needs.
fn read(graph: &Graph, root: ExprRef, reads: &mut Reads) {
    let mut open = vec![root];
    let mut seen = BTreeSet::new();
    while let Some(e) = open.pop() {
        let expr = graph.expr(e);
        match expr.op {
            Op::Value(v) => {
                reads.values.insert(v);
            }
            Op::Index(a) | Op::AtLast(a) | Op::Regroup(a) => {
                reads.rollouts.extend(rollout_of(graph, a));
            }
            _ => {}
        }
        open.extend(expr.args.iter().copied().filter(|a| seen.insert(*a)));
    }
}

fn rollout_of(graph: &Graph, axis: AxisId) -> Option<RolloutId> {
    let mut axis = axis;
    loop {
        if let Some(at) = graph.rollouts.iter().position(|r| r.tokens == axis || graph.steps(r.rows) == Some(axis)) {
            return Some(RolloutId(at as u32));
        }
        // The token axis of a selection belongs to the source rollout.
        axis = graph.axis(axis).of?;
    }
}

/// Renumbers expressions and values densely.
fn compact(mut nodes: Vec<Node>, graph: &mut Graph, dead_maps: &BTreeMap<ValueId, ExprRef>) -> Vec<Node> {
    let mut roots: Vec<ExprRef> = nodes.iter().flat_map(|n| n.kind.exprs()).collect();
    roots.extend(graph.models.iter().filter_map(|m| m.optim.as_ref()).map(|o| o.lr));
    roots.extend(graph.metrics.iter().map(|m| m.expr));
    roots.extend(graph.evals.iter().flat_map(|e| &e.metrics).map(|m| m.expr));
    roots.extend(graph.assertions.iter().map(|assertion| assertion.condition));
    let mut seen: BTreeSet<ExprRef> = roots.iter().copied().collect();
    while let Some(e) = roots.pop() {
        let args = &graph.expr(e).args;
        roots.extend(args.iter().copied().filter(|a| seen.insert(*a)));
    }
    let new_expr: BTreeMap<ExprRef, ExprRef> = seen.iter().enumerate().map(|(i, e)| (*e, ExprRef(i as u32))).collect();
    let made: BTreeSet<ValueId> = nodes.iter().flat_map(|n| n.kind.values()).collect();
    let new_value: BTreeMap<ValueId, ValueId> = made.iter().enumerate().map(|(i, v)| (*v, ValueId(i as u32))).collect();
    keep_bindings(graph, &KeptIds { exprs: &new_expr, values: &new_value }, dead_maps);

    // Both maps hold every reference that is left: `seen` is closed over operands, and a value that
    // an expression reads is made by a kept node.
    let expr = |e: &mut ExprRef| *e = new_expr.get(e).copied().unwrap_or(*e);
    let value = |v: &mut ValueId| *v = new_value.get(v).copied().unwrap_or(*v);
    let exprs = seen.iter().map(|e| {
        let mut e = graph.expr(*e).clone();
        e.args.iter_mut().for_each(expr);
        if let Op::Value(v) = &mut e.op {
            value(v);
        }
        e
    });
    graph.exprs = exprs.collect();
    graph.values = made.iter().map(|v| graph.value(*v).clone()).collect();
    for node in &mut nodes {
        renumber(&mut node.kind, &expr, &value);
    }
    let metrics = |list: &mut Vec<Metric>| list.iter_mut().for_each(|m| expr(&mut m.expr));
    graph.refill.iter_mut().for_each(|refill| value(&mut refill.condition));
    graph.assertions.iter_mut().for_each(|assertion| expr(&mut assertion.condition));
    metrics(&mut graph.metrics);
    graph.evals.iter_mut().for_each(|e| metrics(&mut e.metrics));
    for m in &mut graph.models {
        if let Some(o) = &mut m.optim {
            expr(&mut o.lr);
        }
    }
    nodes
}

pub(super) fn renumber(kind: &mut NodeKind, expr: &impl Fn(&mut ExprRef), value: &impl Fn(&mut ValueId)) {
    let pass = |f: &mut Forward| f.outputs.iter_mut().for_each(|(_, v)| value(v));
    match kind {
        NodeKind::Load { columns, filter, priority, .. } => {
            if let Some(Priority::Score(e) | Priority::Weight(e)) = priority {
                expr(e);
            }
            filter.iter_mut().for_each(expr);
            columns.iter_mut().for_each(|(_, v)| value(v));
        }
        NodeKind::Generate { prompt, members, with, start, .. } => {
            start.operands().for_each(expr);
            with.iter_mut().flat_map(|with| &mut with.args).for_each(expr);
            expr(prompt);
            members.iter_mut().for_each(|(_, v)| value(v));
        }
        NodeKind::Answer { prompt, text, end, members, .. } => {
            end.iter_mut().for_each(expr);
            expr(prompt);
            expr(text);
            members.iter_mut().for_each(|(_, v)| value(v));
        }
        NodeKind::Select { by, members, .. } => {
            by.operand().into_iter().for_each(expr);
            members.iter_mut().for_each(|(_, v)| value(v));
        }
        NodeKind::Append(append) => {
            expr(&mut append.condition);
            append.values.iter_mut().for_each(|(_, e, _)| expr(e));
        }
        NodeKind::Next { expr: e, .. } => expr(e),
        NodeKind::EmaUpdate { rate, .. } => expr(rate),
        NodeKind::Forward(f) => pass(f),
        NodeKind::Latest { otherwise, value: v, .. } => {
            otherwise.iter_mut().for_each(expr);
            value(v);
        }
        NodeKind::Reward { args, condition, value: v, .. } => {
            args.iter_mut().chain(condition).for_each(expr);
            value(v);
        }
        NodeKind::Map { expr: e, value: v } => {
            expr(e);
            value(v);
        }
        NodeKind::Train(t) => {
            expr(&mut t.loss);
            t.condition.iter_mut().for_each(expr);
            t.metrics.iter_mut().for_each(|m| expr(&mut m.expr));
            t.assertions.iter_mut().for_each(|assertion| expr(&mut assertion.condition));
            t.forwards.iter_mut().for_each(pass);
        }
    }
}

/// Adds the nodes to the DAG, with an edge for each dependency.
fn connect(nodes: Vec<Node>, graph: &mut Graph) {
    let mut maker: BTreeMap<ValueId, NodeId> = BTreeMap::new();
    let mut origin: BTreeMap<RolloutId, NodeId> = BTreeMap::new();
    let mut readers: Vec<(ModelId, Scope, NodeId)> = vec![];
    let mut trains: Vec<(ModelId, NodeId)> = vec![];
    let mut blends: Vec<(ModelId, NodeId)> = vec![];
    let mut wires: Vec<(NodeId, NodeId, Edge)> = vec![];
    for node in nodes {
        let kind = node.kind.clone();
        let scope = node.scope;
        let id = graph.dag.add(node);
        let mut reads = Reads::default();
        node_reads(graph, &kind, &mut reads);
        let data = reads.values.iter().filter_map(|v| Some((*maker.get(v)?, Edge::Data(*v))));
        let rollouts = reads.rollouts.iter().filter_map(|r| Some((*origin.get(r)?, Edge::Rollout(*r))));
        wires.extend(data.chain(rollouts).map(|(from, edge)| (from, id, edge)));
        maker.extend(kind.values().into_iter().map(|v| (v, id)));
        match &kind {
            NodeKind::Generate { model, rollout, .. } => {
                origin.insert(*rollout, id);
                readers.push((*model, scope, id));
                readers.extend(kind.other_models().into_iter().map(|other| (other, scope, id)));
            }
            NodeKind::Answer { rollout, .. } | NodeKind::Select { rollout, .. } => {
                origin.insert(*rollout, id);
            }
            NodeKind::EmaUpdate { model, toward, .. } => {
                trains.push((*model, id));
                blends.push((*toward, id));
            }
            NodeKind::Forward(f) => readers.push((f.model, scope, id)),
            NodeKind::Train(t) => trains.push((t.model, id)),
            _ => {}
        }
    }

    // An update waits for all assertions, also for those that are written after it.
    for value in asserted_values(graph) {
        wires.extend(trains.iter().map(|(_, update)| (maker[&value], *update, Edge::Data(value))));
    }

    // An EMA update reads the weights at the end of the iteration.
    for (toward, blend) in blends {
        let makers = trains.iter().filter(|(m, _)| *m == toward);
        wires.extend(makers.map(|(m, from)| (*from, blend, Edge::Version(*m))));
    }
    for (model, train) in trains {
        for (_, scope, reader) in readers.iter().filter(|(m, ..)| *m == model) {
            // The step reads the weights before the update, an evaluation those after it.
            let (from, to) = match scope {
                Scope::Step => (*reader, train),
                Scope::Eval(_) => (train, *reader),
            };
            wires.push((from, to, Edge::Version(model)));
        }
    }
    for (from, to, edge) in wires {
        let added = graph.dag.connect(from, to, edge);
        // Sources precede their targets in the walk, and versions follow it.
        debug_assert!(added);
    }
}
