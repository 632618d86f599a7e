//! M121: a reward that no loss reads.

use super::analysis::Analysis;
use crate::diag::{Code, Diagnostic};
use std::collections::BTreeSet;

use crate::graph::{ForwardOutput, NodeKind, Scope, ValueId};

pub(super) fn check(analysis: &Analysis) -> Vec<Diagnostic> {
    let graph = analysis.graph;
    if analysis.trains().next().is_none() {
        return vec![];
    }

    // The values that reach a loss, or are carried to a later iteration.
    let mut reached: BTreeSet<ValueId> = BTreeSet::new();
    for (train, _) in analysis.trains() {
        reached.extend(analysis.origins(train.loss));
        reached.extend(train.condition.iter().flat_map(|e| analysis.origins(*e)));
        // Values that select the trained responses also reach the loss.
        for pass in &train.forwards {
            reached.extend(analysis.selection_inputs(pass.rollout));
        }
    }
    for id in graph.dag.order() {
        if graph.dag.node(id).kind.carries() {
            reached.extend(graph.dag.node(id).kind.exprs().into_iter().flat_map(|e| analysis.origins(e)));
        }
    }

    let mut diagnostics = vec![];
    for id in graph.dag.order() {
        let node = graph.dag.node(id);
        if node.scope != Scope::Step {
            continue;
        }
        let value = match &node.kind {
            NodeKind::Reward { value, .. } => Some(*value).filter(|v| analysis.is_reward(*v)),
            NodeKind::Forward(pass) => pass.outputs.iter().find(|(o, _)| *o == ForwardOutput::Score).map(|(_, v)| *v),
            NodeKind::Generate { rollout, .. } => {
                // An episode's reward can be read as a total, per token, per turn or from a selection of the rollout.
                // Using any of these is enough, so prefer one that reaches a loss.
                let views = graph
                    .kinds()
                    .filter(|kind| kind.rollout().and_then(|view| graph.maker(view)?.rollout()) == Some(*rollout));
                let rewards = views.flat_map(NodeKind::members).filter(|(member, _)| member.is_reward());
                rewards.map(|(_, v)| *v).max_by_key(|v| reached.contains(v))
            }
            _ => None,
        };
        let Some(value) = value.filter(|v| !reached.contains(v)) else {
            continue;
        };

        diagnostics.push(
            Diagnostic::warning(
                Code::UnusedReward,
                graph.value(value).span,
                format!("`{}` is computed and never reaches a loss", analysis.value_name(value)),
            )
            .help("use it in an advantage, or move it to an `eval` if it is only monitored"),
        );
    }
    diagnostics
}
