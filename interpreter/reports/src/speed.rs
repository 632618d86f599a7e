//! The FLOP/s that a run has achieved in sampling, scoring and training.

use rlhf_graph::display::markup::escaped;
use rlhf_graph::display::number::percent;
use rlhf_plan::job::{Flops, Report};

use crate::document;

const NOTE: &str = "The FLOPs of matmuls and attention, divided by the time of the calls on all their ranks. Recomputed \
                    activations do not count. Sampling is usually bound by memory bandwidth, so its share is low.";

/// The section of a report; empty for a run that has not counted its FLOPs.
pub fn section(steps: &[Report]) -> String {
    let row = |(kind, flops): (&str, Flops)| {
        let share = flops.share_of_peak.map_or("unknown".into(), percent);
        vec![escaped(kind), with_prefix(flops.total) + "FLOP", with_prefix(flops.per_second) + "FLOP/s", share]
    };
    let rows = Vec::from_iter(totals(steps).into_iter().map(row));
    if rows.is_empty() {
        return String::new();
    }

    let columns = [("Work", ""), ("In all", "n"), ("Per rank", "n"), ("Share of the peak", "n")];
    document::section("Speed", NOTE, &document::table(&columns, &rows))
}

/// The line of a summary: `sampling 9.1 TFLOP/s (0.9 % of the peak), training 402 TFLOP/s (41 % of the peak)`.
pub fn speed_line(steps: &[Report]) -> Option<String> {
    let part = |(kind, flops): (&str, Flops)| {
        let share = flops.share_of_peak.map(|share| format!(" ({} of the peak)", percent(share)));
        format!("{kind} {}FLOP/s{}", with_prefix(flops.per_second), share.unwrap_or_default())
    };
    let parts = Vec::from_iter(totals(steps).into_iter().map(part));
    (!parts.is_empty()).then(|| parts.join(", "))
}

/// The figures of all iterations, by the kind of work.
fn totals(steps: &[Report]) -> Vec<(&'static str, Flops)> {
    let total =
        |kind| Some((kind, steps.iter().filter_map(|step| step.flops.get(kind)).copied().reduce(Flops::merged)?));
    ["sampling", "scoring", "training"].into_iter().filter_map(total).collect()
}

/// A number with its SI prefix, which a unit follows: `91.4 G`.
fn with_prefix(number: f64) -> String {
    let prefixes = [("E", 1e18), ("P", 1e15), ("T", 1e12), ("G", 1e9)];
    let (prefix, unit) = prefixes.into_iter().find(|(_, unit)| number >= *unit).unwrap_or(("M", 1e6));
    let decimals = usize::from(number < 100.0 * unit);
    format!("{:.decimals$} {prefix}", number / unit)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn speed_line_weights_iterations_by_their_time() {
        let step = |total, seconds, peak| Report {
            flops: [("training".into(), Flops::new(total, seconds, peak))].into(),
            ..Report::default()
        };
        let on_gpu = [step(1e14, 1.0, Some(1e15)), step(15e14, 3.0, Some(1e15))];
        assert_eq!(speed_line(&on_gpu).unwrap(), format!("training 400 TFLOP/s ({} of the peak)", percent(0.4)));
        assert_eq!(speed_line(&[step(9e10, 2.0, None)]).unwrap(), "training 45.0 GFLOP/s");
        assert_eq!(speed_line(&[Report::default()]), None);
    }
}
