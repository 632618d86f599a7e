//! P210: replicas for which an update has no response.

use super::analysis::Analysis;
use crate::diag::Diagnostic;
use crate::graph::{NodeKind, Placed, idle_replicas};

pub(super) fn check(analysis: &Analysis) -> Vec<Diagnostic> {
    analysis.placed().filter_map(|call| check_call(analysis, call)).collect()
}

fn check_call(analysis: &Analysis, call: &Placed) -> Option<Diagnostic> {
    let node = analysis.graph.dag.order().map(|id| analysis.graph.dag.node(id)).find(|n| n.name == call.name)?;
    // P217 reports a layout whose product differs from the number of devices.
    if call.dp.saturating_mul(call.tp).saturating_mul(call.pp) != call.hi - call.lo {
        return None;
    }

    let NodeKind::Train(train) = &node.kind else {
        return None;
    };
    let responses = analysis.graph.responses_per_update(train)?;
    // With context parallelism, `cp` replicas work on the same responses, so the batch is split fewer ways.
    let shares = call.dp / call.int("cp").unwrap_or(1).max(1);
    idle_replicas(call.at("dp"), call.dp, shares, responses)
}
