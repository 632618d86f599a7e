//! The table of a run, with one row per iteration.

use rlhf_lang::display::number;
use rlhf_plan::job::{Report, is_shown};

/// The column layout for one terminal width. No column is ever dropped. If the columns do not fit, long names in the
/// header are wrapped over several lines; if they still do not fit, each row takes several lines too.
#[derive(Clone, Debug)]
pub struct Table {
    /// The metrics, then [`TIMING`].
    columns: Vec<Column>,
    iterations: usize,
    /// The number of models that are trained.
    trained_models: usize,
    width: Option<usize>,
}

#[derive(Clone, Debug)]
struct Column {
    name: String,
    width: usize,
}

/// The last columns, with their widths.
const TIMING: [(&str, usize); 2] = [("tok/s", 6), ("seconds", 7)];

/// The space before a column.
const GAP: &str = "  ";

/// Suffixes of the metrics that every trained model reports, beside the program's own.
const AUTOMATIC_SUFFIXES: [&str; 6] = [".loss", ".grad_norm", ".lr", ".balance", ".drift", ".routing_drift"];

/// Minimum column width: four digits, the decimal point and the decimals.
const MIN_WIDTH: usize = 9;

/// Characters after the decimal point of every value.
const DECIMALS: usize = 4;

impl Table {
    /// Makes columns for the program's own metrics, taken from the first report. `width` is the terminal's, if that is known.
    pub fn new(first: &Report, iterations: usize, width: Option<usize>) -> Self {
        // `name_width` gives the width that a name needs: its full length, or that of its longest word if it is
        // wrapped.
        let lay_out = |name_width: fn(&str) -> usize| {
            let metrics = first.metrics.iter().filter(|(name, _)| is_program_metric(name) && is_shown(name, [first]));
            let metrics = metrics.map(|(name, value)| {
                // The first value may grow tenfold before it needs an exponent.
                let value = cell(*value, 2 * MIN_WIDTH).chars().count() + 1;
                (name.as_str(), name_width(name).max(value).max(MIN_WIDTH))
            });
            let columns = metrics.chain(TIMING).map(|(name, width)| Column { name: name.into(), width });
            let trained_models = first.seconds.keys().filter(|name| name.starts_with("train ")).count();
            Table { columns: columns.collect(), iterations, trained_models, width }
        };

        let wide = lay_out(|name| name.chars().count());
        if wide.lines().len() == 1 {
            return wide;
        }
        lay_out(|name| words(name).map(|word| word.chars().count()).max().unwrap_or(0))
    }

    /// The width of the terminal that it was made for.
    pub fn width(&self) -> Option<usize> {
        self.width
    }

    /// Formats the column names.
    pub fn header(&self) -> String {
        let mut lines = vec![];
        for (index, columns) in self.lines().into_iter().enumerate() {
            let mut names = Vec::from_iter(columns.iter().map(|column| column.stacked_name().into_iter()));
            for level in 0..names.iter().map(ExactSizeIterator::len).max().unwrap_or(0) {
                let is_first_line = index == 0 && level == 0;
                let counter = if is_first_line { "iter" } else { "" };
                lines.push(self.line(counter, &columns, names.iter_mut().map(|name| name.next().unwrap_or_default())));
            }
        }
        lines.join("\n")
    }

    /// Formats an iteration, followed by the times of as many calls as fit.
    pub fn row(&self, report: &Report) -> String {
        // A program that samples may pass the same responses to `answer`, so the two counts are not added.
        let tokens = match report.sampled_tokens {
            0 => report.answer_tokens as f64,
            sampled => sampled as f64,
        };
        let rate = if report.total_seconds > 0.0 { tokens / report.total_seconds } else { 0.0 };
        let metrics = self.columns[..self.columns.len() - TIMING.len()].iter();
        let metrics = metrics.map(|column| cell(report.metrics.get(&column.name).copied().flatten(), column.width));
        let mut cells = metrics.chain([format!("{rate:.0}"), format!("{:.1}", report.total_seconds)]);

        let counter = format!("{}/{}", report.iteration, self.iterations);
        let mut lines = vec![];
        for columns in self.lines() {
            let label = if lines.is_empty() { counter.as_str() } else { "" };
            lines.push(self.line(label, &columns, &mut cells));
        }
        self.with_call_times(lines.join("\n"), report)
    }

    /// Appends `= roll 3.1s + train 5.2s` to a row: the calls that took at least 1 % of the iteration, as far as they fit.
    fn with_call_times(&self, mut text: String, report: &Report) -> String {
        let mut used = text.lines().last().map_or(0, |line| line.chars().count());
        let calls = report.seconds.iter().filter(|(_, seconds)| **seconds >= 0.01 * report.total_seconds);
        for (index, (name, seconds)) in calls.enumerate() {
            let term = format!(" {} {} {seconds:.1}s", if index == 0 { '=' } else { '+' }, self.call(name));
            used += term.chars().count();
            // Two columns stay free for the ellipsis.
            if self.width.is_some_and(|width| used + 2 > width) {
                return if index == 0 { text } else { text + " …" };
            }
            text += &term;
        }
        text
    }

    /// The columns on each line of a row.
    fn lines(&self) -> Vec<Vec<&Column>> {
        let room = self.width.unwrap_or(usize::MAX).saturating_sub(self.counter_width());
        let mut lines: Vec<Vec<&Column>> = vec![];
        for column in &self.columns {
            let needed = |line: &[&Column]| line.iter().chain([&column]).map(|c| GAP.len() + c.width).sum::<usize>();
            match lines.last_mut() {
                Some(line) if needed(line) <= room => line.push(column),
                _ => lines.push(vec![column]),
            }
        }
        lines
    }

    fn line(&self, counter: &str, columns: &[&Column], cells: impl Iterator<Item = String>) -> String {
        let mut line = format!("{counter:>0$}", self.counter_width());
        for (column, cell) in columns.iter().zip(cells) {
            line += &format!("{GAP}{cell:>0$}", column.width);
        }
        line.trim_end().into()
    }

    fn counter_width(&self) -> usize {
        (2 * self.iterations.to_string().len() + 1).max(5)
    }

    /// Shortens `train MODEL` to `train` if only one model is trained.
    fn call<'a>(&self, name: &'a str) -> &'a str {
        if name.starts_with("train ") && self.trained_models == 1 { "train" } else { name }
    }
}

impl Column {
    /// The name in lines that fit the column.
    fn stacked_name(&self) -> Vec<String> {
        let mut lines: Vec<String> = vec![];
        for word in words(&self.name) {
            match lines.last_mut() {
                Some(line) if line.chars().count() + word.chars().count() <= self.width => *line += word,
                _ => lines.push(word.into()),
            }
        }
        lines
    }
}

/// The words of a name, each with the separator after it.
fn words(name: &str) -> impl Iterator<Item = &str> {
    name.split_inclusive(['.', '/', '_'])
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
        line.extend(report.standard_error(name).map(|error| format!(" ± {}", number::number(error))));
    }
    line + &format!("  ({})", number::duration(report.total_seconds))
}

/// Whether the program logs a metric itself, rather than training adding it.
pub fn is_program_metric(name: &str) -> bool {
    !AUTOMATIC_SUFFIXES.iter().any(|ending| name.ends_with(ending)) && !rlhf_reports::is_health_sign(name)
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
    fn row_aligns_with_the_header() {
        let table = Table::new(&report(), 60, None);
        let (header, row) = (table.header(), table.row(&report()));
        assert_eq!(header, " iter     reward         kl   tok/s  seconds");
        assert_eq!(row, " 1/60     0.0156          –     100      8.3 = roll 3.1s + train 5.2s");
    }

    #[test]
    fn cell_aligns_decimal_points() {
        let values = [0.0, -0.0, 9.01e-4, 0.235, -12.5, 4e-6, 123_456.0, 3e-12];
        assert_eq!(
            values.map(|x| format!("{:>9}", cell(Some(x), 9))),
            ["   0.0000", "   0.0000", "   0.0009", "   0.2350", " -12.5000", "   4.0e-6", "   1.23e5", "    3e-12"]
        );
    }

    #[test]
    fn token_rate_counts_answer_tokens_if_nothing_is_sampled() {
        let rate = |sampled_tokens| {
            let report = Report { sampled_tokens, answer_tokens: 1660, ..report() };
            let row = Table::new(&report, 60, None).row(&report);
            row.split_whitespace().nth(3).map(String::from)
        };
        assert_eq!([rate(0), rate(830)], [Some("200".into()), Some("100".into())]);
    }

    #[test]
    fn row_leaves_out_the_calls_that_do_not_fit() {
        let row = Table::new(&report(), 60, Some(60)).row(&report());
        assert_eq!(row, " 1/60     0.0156          –     100      8.3 = roll 3.1s …");
    }

    #[test]
    fn table_keeps_five_rewards_at_any_width() {
        let mut report = report();
        let rewards = ["correctness", "integer", "strict", "soft", "xmlcount"];
        for (value, name) in (1..).zip(rewards) {
            report.metrics.insert(format!("score.{name}_reward_func"), Some(f64::from(value)));
        }

        for width in 30..200 {
            let table = Table::new(&report, 60, Some(width));
            let header = table.header();
            let row = table.row(&report);
            assert!(header.lines().chain(row.lines()).all(|line| line.chars().count() <= width), "{header}\n{row}");
            assert!(rewards.iter().all(|name| header.contains(name)), "{header}");

            let cells = Vec::from_iter(row.split_whitespace());
            assert_eq!(cells[3..10], ["1.0000", "2.0000", "3.0000", "4.0000", "5.0000", "100", "8.3"]);
            assert!(width < 110 || row.lines().count() == 1, "{row}");
        }
    }
}
