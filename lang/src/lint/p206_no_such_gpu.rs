//! P206: devices that the cluster does not have.

use super::analysis::Analysis;
use crate::diag::{Code, Diagnostic};

pub(super) fn check(analysis: &Analysis) -> Vec<Diagnostic> {
    let Some(place) = &analysis.graph.place else {
        return vec![];
    };
    let total = place.cluster.devices();
    let beyond = analysis.placed().filter(|call| call.hi > total);
    let devices = if total == 1 { "device" } else { "devices" };
    beyond
        .map(|call| {
            Diagnostic::error(
                Code::NoSuchGpu,
                call.devices,
                format!("`gpus({}, {})` reaches past the {total} {devices} of the cluster", call.lo, call.hi),
            )
            .label(place.cluster.span, format!("{total} devices, 0 to {}", total - 1))
            .help("the second number is one past the last device")
        })
        .collect()
}
