//! The responses that a call has to compute: those that a loss, a metric, an assertion or another call reads.
//!
//! A *selected* row is one that `rows … where` and `top` leave. A response of such a row is *skipped* if a known factor or
//! condition hides its outputs, as an advantage of 0 does. It keeps its place in every denominator, with *placeholders* as outputs.

use std::collections::BTreeSet;

use rlhf_comm::{Combine, Group};
use rlhf_graph::{
    AxisId, ExprRef, Forward, ForwardOutput, Graph, NodeId, NodeKind, Op, RolloutId, Scope, TextOp, Train, ValueId,
};
use rlhf_plan::micro_batch::Lengths;
use tch::{Kind, Tensor};

use super::outputs;
use crate::expr::{self, Demand, Env, Factors, ResponseMask, always_read};
use crate::fault::Result;
use crate::frame::{Frame, Rollout};
use crate::inspect;
use crate::model::Model;
use crate::setup::Setup;
use crate::sizes::SIZES;

/// The outputs that a call requests.
type Requested = [(ForwardOutput, ValueId)];

/// The part of a rollout that a forward call computes.
#[derive(Clone, Debug)]
pub struct Needed {
    /// The prompts of the selected rows, ascending.
    pub prompts: Vec<usize>,
    /// For each response of the rollout, whether it is read.
    pub responses: Vec<bool>,
}

impl Needed {
    pub fn all(rollout: &Rollout) -> Needed {
        Needed { prompts: (0..rollout.prompts()).collect(), responses: vec![true; rollout.infos.len()] }
    }

    /// The other responses of the selected rows; `None` if there are none.
    pub fn skipped(&self, rollout: &Rollout) -> Option<Needed> {
        let responses = Vec::from_iter(self.responses.iter().map(|is_read| !is_read));
        rollout.responses_of(&self.prompts).any(|r| responses[r]).then(|| Needed { responses, ..self.clone() })
    }
}

/// Whether a run skips responses. With fake peers, the rewards are not those of a real run.
pub fn skips_responses(setup: &Setup) -> bool {
    inspect::has_real_values(setup) && !SIZES.is_exhaustive
}

/// The factors that can hide a response from a model's update. A balance loss reads every response.
pub fn factors_for(model: &Model) -> Factors {
    if model.config.balance().is_some() { Factors::Ignored } else { Factors::All }
}

/// What each forward call of a minibatch computes. Collective.
pub fn in_update(
    graph: &Graph,
    train: &Train,
    env: &Env,
    rollouts: &[Rollout],
    factors: Factors,
) -> Result<Vec<Needed>> {
    let mut env = env.clone();
    env.values.retain(|value, _| {
        !train.forwards.iter().flat_map(|forward| output_values(&forward.outputs)).any(|output| output == *value)
    });
    let roots = Vec::from_iter(train.roots());
    let calls = || train.forwards.iter().zip(rollouts);

    let mut needed = vec![];
    for (forward, rollout) in calls() {
        let per_row = rollout.prompts() / env.shapes.length(graph.rollout(forward.rollout).rows)?.max(1);
        let rows = selected_rows(graph, &roots, forward, &env)?.into_iter();
        needed.push(Needed {
            prompts: rows.flat_map(|row| row * per_row..(row + 1) * per_row).collect(),
            ..Needed::all(rollout)
        });
    }
    let always = always_read(graph, train.roots());
    if factors == Factors::Ignored || train.forwards.iter().all(|forward| is_among(&forward.outputs, &always)) {
        return Ok(needed);
    }

    let mut demand = Demand::new(graph, &env, factors);
    demand.add(&roots, &ResponseMask::All, &ResponseMask::All)?;
    if demand.products().is_empty()
        || demand.holds_for(&with_placeholders(
            graph,
            &env,
            calls().map(|(forward, rollout)| (&forward.outputs[..], rollout)),
        )?)?
    {
        for (needed, forward) in needed.iter_mut().zip(&train.forwards) {
            needed.responses = flags(&demand, &forward.outputs, &graph.rollout(forward.rollout).axes(), &env)?;
        }
    }
    Ok(needed)
}

/// Whether each response of its `input` has to be scored by a forward node or a served one, as far as the values before it tell.
/// Collective over its `mesh`.
pub fn responses_read(
    setup: &Setup,
    id: NodeId,
    input: &Rollout,
    frame: &Frame,
    mesh: &dyn Group,
) -> Result<Vec<bool>> {
    let graph = setup.graph;
    let all = vec![true; input.infos.len()];
    let Some((rollout, outputs)) = graph.dag.node(id).kind.scorings().next() else { return Ok(all) };
    if !skips_responses(setup) || !may_skip(graph, id, outputs) || all.is_empty() {
        return Ok(all);
    }

    // The analysis looks ahead. If an expression fails, it does so on the whole section, and its own node reports that.
    let responses = match tch::no_grad(|| read_in(graph, graph.dag.node(id).scope, rollout, outputs, frame)) {
        Err(fault) if fault.lost.is_none() => all,
        responses => responses?,
    };

    // The sections of a mesh may know different values.
    let votes = Tensor::from_slice(&responses).to_kind(Kind::Int64);
    mesh.all_reduce(&votes, Combine::Max)?;
    Ok(Vec::try_from(votes.gt(0))?)
}

/// The positions of a minibatch's selected rows, by forward call.
pub fn positions_by_forward(graph: &Graph, train: &Train, env: &Env) -> Result<Vec<BTreeSet<usize>>> {
    let roots = Vec::from_iter(train.roots());
    let computed_by = |forward: &Forward| {
        let axis = graph.rollout(forward.rollout).rows;
        let positions = env.shapes.positions(axis, graph.origin(axis))?;
        Ok(selected_rows(graph, &roots, forward, env)?.into_iter().map(|row| positions[row]).collect())
    };
    train.forwards.iter().map(computed_by).collect()
}

/// Whether the loss reads no row of any forward call, because all of its rows were filtered out.
pub fn reads_nothing(graph: &Graph, train: &Train, env: &Env) -> Result<bool> {
    for forward in &train.forwards {
        if !selected_rows(graph, &[train.loss], forward, env)?.is_empty() {
            return Ok(false);
        }
    }
    Ok(true)
}

/// The rows of a forward call that the selections in `roots` leave.
fn selected_rows(graph: &Graph, roots: &[ExprRef], forward: &Forward, env: &Env) -> Result<Vec<usize>> {
    let mut demand = Demand::new(graph, env, Factors::Ignored);
    demand.add(roots, &ResponseMask::All, &ResponseMask::All)?;
    let is_read = flags(&demand, &forward.outputs, &[graph.rollout(forward.rollout).rows], env)?;
    Ok((0..is_read.len()).filter(|row| is_read[*row]).collect())
}

/// Whether the program leaves any chance that a response of a forward node is not read.
fn may_skip(graph: &Graph, id: NodeId, outputs: &Requested) -> bool {
    // Before the condition of `rounds:`, the batch is not complete.
    let scope = graph.dag.node(id).scope;
    let order = graph.order(scope);
    let condition = graph.refill.and_then(|refill| graph.node_of(refill.condition));
    if !order.iter().rev().take_while(|later| Some(**later) != condition).any(|later| *later == id) {
        return false;
    }

    let readers = order.iter().flat_map(|id| match &graph.dag.node(*id).kind {
        NodeKind::Map { .. } => vec![],
        NodeKind::Train(Train { over: Some(rows), .. }) if graph.origin(*rows) != *rows => vec![],
        kind => kind.exprs(),
    });
    !is_among(outputs, &always_read(graph, readers.chain(reported(graph, scope))))
}

/// The expressions that the step or an evaluation logs or asserts, and the rewards that its samples show.
fn reported(graph: &Graph, scope: Scope) -> Vec<ExprRef> {
    let (metrics, assertions) = match scope {
        Scope::Step => (&graph.metrics, &graph.assertions[..]),
        Scope::Eval(index) => (&graph.evals[index as usize].metrics, &[][..]),
    };
    let shown = graph.rewards_in(scope).map(|reward| reward.expr);
    let asserted = assertions.iter().map(|assertion| assertion.condition);
    metrics.iter().map(|metric| metric.expr).chain(asserted).chain(shown).collect()
}

/// For each response of a forward node, whether the rest of its scope reads it.
fn read_in(graph: &Graph, scope: Scope, rollout: RolloutId, outputs: &Requested, frame: &Frame) -> Result<Vec<bool>> {
    let kinds = Vec::from_iter(graph.order(scope).into_iter().map(|id| &graph.dag.node(id).kind));
    let in_updates = kinds.iter().filter(|kind| matches!(kind, NodeKind::Train(_))).flat_map(|kind| kind.exprs());
    let mut env = frame.env.clone();
    env.values.extend(frame.read_ahead.clone());
    bind_names(graph, in_updates, &mut env)?;

    let axes = graph.rollout(rollout).axes();
    let demand = demand_in(graph, scope, &env, Factors::ElementWise)?;
    if !demand.products().is_empty() {
        let passes = kinds.iter().flat_map(|kind| kind.forwards());
        let passes = passes.filter_map(|call| Some((&call.outputs[..], frame.input(graph, call).ok()?)));
        let served = kinds.iter().filter_map(|kind| kind.served());
        let served = served.filter_map(|call| Some((&call.outputs[..], frame.rollout(graph, call.rollout).ok()?)));
        let mut placeholders = with_placeholders(graph, &env, passes.chain(served))?;
        bind_names(graph, demand.products(), &mut placeholders)?;
        if demand.products().iter().any(|product| joins_texts(graph, *product)) || !demand.holds_for(&placeholders)? {
            return flags(&demand_in(graph, scope, &env, Factors::Conditions)?, outputs, &axes, &env);
        }
    }
    flags(&demand, outputs, &axes, &env)
}

/// The reads of all nodes, metrics and assertions of a scope.
fn demand_in<'a>(graph: &'a Graph, scope: Scope, env: &'a Env, factors: Factors) -> Result<Demand<'a>> {
    let all = &ResponseMask::All;
    let mut demand = Demand::new(graph, env, factors);
    demand.add(&reported(graph, scope), all, all)?;

    for id in graph.order(scope).into_iter().rev() {
        match &graph.dag.node(id).kind {
            NodeKind::Map { expr, value } => demand.add(&[*expr], &demand.of(*value), all)?,
            NodeKind::Train(train @ Train { over: Some(rows), .. }) if env.shapes.part(*rows).is_some() => {
                let trained = all.in_parent(*rows, graph.origin(*rows), &env.shapes)?;
                demand.add(&Vec::from_iter(train.roots()), all, &trained)?;
            }
            kind => demand.add(&kind.exprs(), all, all)?,
        }
    }
    Ok(demand)
}

/// Computes the bound names that `roots` read ahead of their nodes, where their inputs are known.
fn bind_names(graph: &Graph, roots: impl IntoIterator<Item = ExprRef>, env: &mut Env) -> Result<()> {
    let nodes =
        BTreeSet::from_iter(roots.into_iter().flat_map(|root| graph.unfolded_values(root)).map(|(_, node)| node));
    for id in graph.dag.order().filter(|id| nodes.contains(id)) {
        if let NodeKind::Map { expr, value } = graph.dag.node(id).kind
            && !env.values.contains_key(&value)
            && env.knows(graph, expr)
            && !joins_texts(graph, expr)
        {
            let computed = expr::eval_kept(graph, expr, env)?;
            env.values.insert(value, computed);
            env.settle(graph)?;
        }
    }
    Ok(())
}

/// Whether an expression can fail on one rank alone, whose texts may become too long.
fn joins_texts(graph: &Graph, root: ExprRef) -> bool {
    let mut ops = expr::subexpressions(graph, root).into_iter().map(|id| &graph.expr(id).op);
    ops.any(|op| matches!(op, Op::OnText(TextOp::Concat | TextOp::Join) | Op::JoinAlong(_)))
}

/// `env` with placeholders for the missing outputs of some calls, except distributions.
fn with_placeholders<'c>(
    graph: &Graph,
    env: &Env,
    calls: impl Iterator<Item = (&'c Requested, &'c Rollout)>,
) -> Result<Env> {
    let mut env = env.clone();
    for (requested, rollout) in calls {
        for (output, id) in requested {
            if *output != ForwardOutput::Distribution && !env.values.contains_key(id) {
                let placeholder = outputs::placeholder(*output, rollout, Kind::Double);
                env.values.insert(*id, outputs::value(graph, *id, &placeholder, &env.shapes)?);
            }
        }
    }
    Ok(env)
}

/// For each element over `axes`, whether any output of a call is read.
fn flags(demand: &Demand, outputs: &Requested, axes: &[AxisId], env: &Env) -> Result<Vec<bool>> {
    let union =
        output_values(outputs).try_fold(ResponseMask::Nothing, |union, value| union.or(&demand.of(value), &env.shapes));
    union?.flags(axes, &env.shapes)
}

fn is_among(outputs: &Requested, values: &BTreeSet<ValueId>) -> bool {
    output_values(outputs).any(|value| values.contains(&value))
}

fn output_values(outputs: &Requested) -> impl Iterator<Item = ValueId> {
    outputs.iter().map(|(_, value)| *value)
}
