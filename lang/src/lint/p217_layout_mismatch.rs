//! P217: a layout whose product differs from the number of devices.

use super::analysis::Analysis;
use crate::diag::{Code, Diagnostic};
use crate::graph::Placed;

pub(super) fn check(analysis: &Analysis) -> Vec<Diagnostic> {
    let Some(place) = &analysis.graph.place else {
        return vec![];
    };
    // P206 covers devices that do not exist.
    let within_cluster = analysis.placed().filter(|call| call.hi <= place.cluster.devices());
    within_cluster.filter_map(mismatch).collect()
}

fn mismatch(call: &Placed) -> Option<Diagnostic> {
    let count = call.hi - call.lo;
    let product = call.dp.saturating_mul(call.tp).saturating_mul(call.pp);
    if product == count {
        return None;
    }
    Some(
        Diagnostic::error(
            Code::LayoutMismatch,
            call.devices,
            format!(
                "`{}` is split into dp {} · tp {} · pp {} = {product} pieces on {count} device{}",
                call.name,
                call.dp,
                call.tp,
                call.pp,
                if count == 1 { "" } else { "s" }
            ),
        )
        .help("dp · tp · pp must equal the number of devices"),
    )
}
