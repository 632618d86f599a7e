//! P207: tensor parallelism across machines.

use super::analysis::Analysis;
use crate::diag::{Code, Diagnostic};

pub(super) fn check(analysis: &Analysis) -> Vec<Diagnostic> {
    let Some(place) = &analysis.graph.place else {
        return vec![];
    };
    let gpus = place.cluster.gpus;
    let wide = analysis.placed().filter(|call| call.tp > gpus);
    wide.map(|call| {
        let nodes = call.tp.div_ceil(gpus);
        Diagnostic::warning(
            Code::TpAcrossNodes,
            call.at("tp"),
            format!("`tp: {}` spans {nodes} nodes of {gpus}; its all-reduces use the slower network", call.tp),
        )
        .label(place.cluster.span, format!("{gpus} devices per node"))
        .help(format!("`tp: {gpus}` stays within a node; `pp` splits further"))
    })
    .collect()
}
