//! The table of a run, with one row per iteration.

use rlhf_lang::display::number;
use rlhf_plan::job::{Report, is_shown};

/// Column layout, fixed for the whole run.
#[derive(Clone, Debug)]
pub struct Table {
    metrics: Vec<(String, usize)>,
    count: usize,
    calls: usize,
}

/// Suffixes of the metrics that every trained model reports, beside the program's own.
const GENERIC: [&str; 5] = [".loss", ".grad_norm", ".lr", ".balance", ".drift"];

/// Minimum column width, which keeps the columns easy to scan.
const NARROWEST: usize = 7;

impl Table {
    /// Makes columns for the program's own metrics, taken from the first report.
    pub fn new(first: &Report, iterations: usize) -> Self {
        let own = first
            .metrics
            .keys()
            .filter(|name| is_own(name) && is_shown(name, [first]));
        let trainings = first.seconds.keys().filter(|n| n.starts_with("train "));
        Table {
            metrics: own
                .map(|name| (name.clone(), name.chars().count().max(NARROWEST)))
                .collect(),
            count: iterations.to_string().len(),
            calls: trainings.count(),
        }
    }

    /// Formats the column names.
    pub fn header(&self) -> String {
        let mut line = format!("{:>1$}", "iter", (2 * self.count + 1).max(5));
        for (name, width) in &self.metrics {
            line += &format!("  {name:>width$}");
        }
        line + "   tok/s  seconds"
    }

    /// Formats an iteration, truncated to the terminal's `width` if that is known.
    pub fn row(&self, report: &Report, iterations: usize, width: Option<usize>) -> String {
        let counter = format!("{}/{iterations}", report.iteration);
        let mut line = format!("{counter:>0$}", (2 * self.count + 1).max(5));
        for (name, columns) in &self.metrics {
            let value = number::metric(report.metrics.get(name).copied().flatten());
            line += &format!("  {value:>columns$}");
        }
        let rate = if report.total_seconds > 0.0 {
            report.sampled_tokens as f64 / report.total_seconds
        } else {
            0.0
        };
        line += &format!("  {rate:>6.0}  {:.1}", report.total_seconds);
        let calls: Vec<String> = report
            .seconds
            .iter()
            .filter(|(_, seconds)| **seconds >= 0.01 * report.total_seconds)
            .map(|(name, seconds)| format!("{} {seconds:.1}s", self.call(name)))
            .collect();
        if !calls.is_empty() {
            line += &format!(" = {}", calls.join(" + "));
        }
        match width {
            Some(width) => line.chars().take(width).collect(),
            None => line,
        }
    }

    /// Shortens `train MODEL` to `train` if only one model is trained.
    fn call<'a>(&self, name: &'a str) -> &'a str {
        if name.starts_with("train ") && self.calls == 1 {
            "train"
        } else {
            name
        }
    }
}

/// Formats an evaluation on one line.
pub fn evaluation(report: &Report) -> String {
    let mut line = format!("eval {}", report.iteration);
    for (name, value) in report.metrics.iter().filter(|m| is_shown(m.0, [report])) {
        line += &format!("  {name} {}", number::metric(*value));
    }
    line + &format!("  ({})", number::duration(report.total_seconds))
}

/// Whether the program logs a metric itself, rather than training adding it.
pub fn is_own(name: &str) -> bool {
    !GENERIC.iter().any(|ending| name.ends_with(ending))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report() -> Report {
        Report {
            iteration: 1,
            metrics: [
                ("reward".to_string(), Some(0.0156)),
                ("kl".to_string(), None),
                ("exact/failed".to_string(), Some(0.0)),
                ("policy.loss".to_string(), Some(0.1)),
            ]
            .into(),
            seconds: [
                ("roll".to_string(), 3.1),
                ("r".to_string(), 0.001),
                ("train policy".to_string(), 5.2),
            ]
            .into(),
            total_seconds: 8.3,
            sampled_tokens: 830,
            moved_bytes: 0,
            ..Report::default()
        }
    }

    #[test]
    fn columns_stand_under_their_names() {
        let table = Table::new(&report(), 60);
        let (header, row) = (table.header(), table.row(&report(), 60, None));
        assert_eq!(header, " iter   reward       kl   tok/s  seconds");
        assert_eq!(
            row,
            " 1/60   0.0156        –     100  8.3 = roll 3.1s + train 5.2s"
        );
    }

    #[test]
    fn a_narrow_terminal_cuts_the_end() {
        let table = Table::new(&report(), 60);
        assert_eq!(table.row(&report(), 60, Some(12)), " 1/60   0.01");
    }
}
