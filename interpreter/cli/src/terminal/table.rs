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
const GENERIC: [&str; 6] = [".loss", ".grad_norm", ".lr", ".balance", ".drift", ".routing_drift"];

/// Minimum column width: four digits, the decimal point and the decimals.
const NARROWEST: usize = 9;

/// Characters after the decimal point of every value.
const DECIMALS: usize = 4;

impl Table {
    /// Makes columns for the program's own metrics, taken from the first report.
    pub fn new(first: &Report, iterations: usize) -> Self {
        let own = first.metrics.keys().filter(|name| is_own(name) && is_shown(name, [first]));
        let trainings = first.seconds.keys().filter(|n| n.starts_with("train "));
        let width = |name: &String| {
            // The first value may grow tenfold before it needs an exponent.
            let value = cell(first.metrics[name], 2 * NARROWEST).chars().count() + 1;
            name.chars().count().max(value).max(NARROWEST)
        };
        Table {
            metrics: own.map(|name| (name.clone(), width(name))).collect(),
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
            let value = cell(report.metrics.get(name).copied().flatten(), *columns);
            line += &format!("  {value:>columns$}");
        }
        // A program that samples may pass the same responses to `answer`, so the two counts are not added.
        let tokens = match report.sampled_tokens {
            0 => report.answer_tokens as f64,
            sampled => sampled as f64,
        };
        let rate = if report.total_seconds > 0.0 { tokens / report.total_seconds } else { 0.0 };
        line += &format!("  {rate:>6.0}  {:>7.1}", report.total_seconds);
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
        if name.starts_with("train ") && self.calls == 1 { "train" } else { name }
    }
}

/// Formats a value with [`DECIMALS`] characters after the point, so that right-aligned values line up. A value that is too
/// small for that, or too wide for the column, has an exponent among those characters.
fn cell(value: Option<f64>, width: usize) -> String {
    let Some(x) = value.filter(|x| x.is_finite()) else {
        return number::metric(None);
    };
    // Adding 0 turns −0 into 0.
    let fixed = format!("{:.DECIMALS$}", x + 0.0);
    if fixed.len() <= width && (x == 0.0 || x.abs() >= 1e-4) {
        return fixed;
    }
    let is_aligned = |text: &String| text.split_once('.').is_some_and(|(_, after)| after.len() == DECIMALS);
    let aligned = [format!("{x:.2e}"), format!("{x:.1e}")].into_iter().find(is_aligned);
    aligned.unwrap_or_else(|| format!("{x:.0e}"))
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
            seconds: [("roll".to_string(), 3.1), ("r".to_string(), 0.001), ("train policy".to_string(), 5.2)].into(),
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
        assert_eq!(header, " iter     reward         kl   tok/s  seconds");
        assert_eq!(row, " 1/60     0.0156          –     100      8.3 = roll 3.1s + train 5.2s");
    }

    #[test]
    fn decimal_points_line_up() {
        let values = [0.0, -0.0, 9.01e-4, 0.235, -12.5, 4e-6, 123_456.0, 3e-12];
        assert_eq!(
            values.map(|x| format!("{:>9}", cell(Some(x), 9))),
            ["   0.0000", "   0.0000", "   0.0009", "   0.2350", " -12.5000", "   4.0e-6", "   1.23e5", "    3e-12"]
        );
    }

    #[test]
    fn a_run_that_does_not_sample_shows_the_rate_of_its_answers() {
        let rate = |sampled_tokens| {
            let report = Report { sampled_tokens, answer_tokens: 1660, ..report() };
            let row = Table::new(&report, 60).row(&report, 60, None);
            row.split_whitespace().nth(3).map(String::from)
        };
        assert_eq!([rate(0), rate(830)], [Some("200".into()), Some("100".into())]);
    }

    #[test]
    fn a_narrow_terminal_truncates_the_row() {
        let table = Table::new(&report(), 60);
        assert_eq!(table.row(&report(), 60, Some(12)), " 1/60     0.");
    }
}
