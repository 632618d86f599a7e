//! P205: two independent calls that share devices while others are idle.

use super::analysis::Analysis;
use crate::diag::{Code, Diagnostic};
use crate::graph::{NodeId, NodeKind, Placed, WrittenPlan};

pub(super) fn check(analysis: &Analysis) -> Vec<Diagnostic> {
    // Without the step, devices may be idle that the plan has for training.
    let place = analysis.graph.place.as_ref().filter(|_| !analysis.graph.only_evaluates());
    place.map_or(vec![], |place| conflicts(analysis, place))
}

fn conflicts(analysis: &Analysis, place: &WrittenPlan) -> Vec<Diagnostic> {
    let graph = analysis.graph;
    let calls: Vec<(NodeId, &Placed)> = place
        .calls
        .iter()
        .filter_map(|call| {
            let id = graph.dag.order().find(|id| graph.dag.node(*id).name == call.name)?;
            // Rewards are not computed on the devices.
            let is_reward = matches!(graph.dag.node(id).kind, NodeKind::Reward { .. });
            (!is_reward).then_some((id, call))
        })
        .collect();

    let mut diagnostics = vec![];
    for (i, (a, first)) in calls.iter().enumerate() {
        for (b, second) in calls.iter().skip(i + 1) {
            // The two calls share the devices `lo..hi`.
            let lo = first.lo.max(second.lo);
            let hi = first.hi.min(second.hi);
            let used_devices = (first.hi - first.lo) + (second.hi - second.lo) - hi.saturating_sub(lo);
            let same_scope = graph.dag.node(*a).scope == graph.dag.node(*b).scope;
            if lo >= hi || used_devices >= place.cluster.devices() || !same_scope {
                continue;
            }
            if analysis.precedes(*a, *b) || analysis.precedes(*b, *a) {
                continue;
            }

            diagnostics.push(
                Diagnostic::warning(
                    Code::MeshConflict,
                    second.devices,
                    format!(
                        "`{}` and `{}` could run together but share gpus {lo} to {}",
                        first.name,
                        second.name,
                        hi - 1
                    ),
                )
                .label(first.devices, format!("`{}` runs here", first.name))
                .help("move one of them to devices that neither uses"),
            );
        }
    }
    diagnostics
}
