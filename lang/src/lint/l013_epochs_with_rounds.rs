//! L013: `epochs:` counts iterations as if each read one batch, and `rounds:` reads more.

use super::analysis::Analysis;
use crate::diag::{Code, Diagnostic};
use crate::graph::Schedule;

pub(super) fn check(analysis: &Analysis) -> Vec<Diagnostic> {
    let graph = analysis.graph;
    let (Schedule::Epochs(epochs), Some(refill)) = (graph.schedule, graph.refill.filter(|r| r.rounds > 1)) else {
        return vec![];
    };
    let message = format!(
        "with `rounds: {}`, `epochs: {epochs}` reads each row up to {} times",
        refill.rounds,
        refill.rounds.saturating_mul(epochs)
    );
    let help = "`epochs:` assumes one batch per iteration; use `iterations:` to set the run's length directly";
    vec![Diagnostic::hint(Code::EpochsWithRounds, graph.axis(refill.rows).span, message).help(help)]
}
