//! The table of the tokens that each call has computed.

use rlhf_graph::display::markup::escaped;
use rlhf_graph::display::number::{number, percent};
use rlhf_plan::counts::CallTokens;
use rlhf_plan::job::Report;

use crate::document;

const NOTE: &str = "Means per iteration. The batch counts every response with its own copy of the prompt. A call computes a \
                    shared prefix once, skips responses that nothing reads, and may compute a later call of the same model.";

/// The section of a report; empty for a run that has not counted them.
pub fn section(steps: &[Report]) -> String {
    let Some(last) = steps.last().filter(|last| !last.tokens.is_empty()) else { return String::new() };
    let row = |call: &String| {
        let counts = Vec::from_iter(steps.iter().filter_map(|step| step.tokens.get(call)));
        let mean = |of: fn(&CallTokens) -> u64| {
            counts.iter().map(|tokens| of(tokens) as f64).sum::<f64>() / counts.len() as f64
        };
        let batch = mean(|tokens| tokens.batch);
        let computed = mean(|tokens| tokens.computed);
        let share = if batch > 0.0 { percent(computed / batch) } else { "–".into() };
        vec![escaped(call), number(batch.round()), number(computed.round()), share]
    };

    let columns = [("Call", ""), ("In the batch", "n"), ("Computed", "n"), ("Share", "n")];
    document::section("Tokens", NOTE, &document::table(&columns, &Vec::from_iter(last.tokens.keys().map(row))))
}
