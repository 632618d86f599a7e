//! What is left to say when a run is over.

use std::path::Path;

use rlhf_lang::display::number;
use rlhf_plan::job::{BEST, RESUME, Report, is_shown};

use super::{History, table};
use crate::shell;

/// The summary, one line an entry.
pub fn lines(history: &History, dir: &Path, seconds: f64) -> Vec<String> {
    let mut head = format!(
        "{} in {}",
        number::count(history.steps.len() - history.earlier, "iteration"),
        number::duration(seconds)
    );
    if let Some(peak) = history.peak_memory {
        head += &format!(" · peak memory {}", number::bytes(peak));
        if history.ranks > 1 {
            head += " on rank 0";
        }
    }
    if history.stopped {
        head += " · stopped early";
    }
    let mut rows = vec![];
    for name in names(&history.steps).filter(|name| table::is_own(name)) {
        let (first, last) = ends(&history.steps, &name);
        let (of_first, of_last) = parts(history.steps.len());
        let row = format!(
            "{} → {}  (means: first {of_first} → last {of_last})",
            number::metric(first),
            number::metric(last)
        );
        rows.push((name, row));
    }
    for name in names(&history.evals) {
        // Evaluations may run at iterations of their own.
        let reports = history.evals.iter();
        let mut values = reports.filter_map(|r| *r.metrics.get(&name)?);
        let first = values.next();
        let row = match values.next_back() {
            Some(last) => format!(
                "{} → {}  (eval: first → last)",
                number::metric(first),
                number::metric(last)
            ),
            None => format!("{}  (eval: only one)", number::metric(first)),
        };
        rows.push((name, row));
    }
    let last = history.steps.last().map_or(0, |r| r.iteration);
    for path in &history.checkpoints {
        let of = match history.saved {
            Some(saved) if saved < last => format!("  (of iteration {saved})"),
            _ => String::new(),
        };
        rows.push(("checkpoint".into(), format!("{path}{of}")));
    }
    if history.checkpoints.is_empty() {
        let metrics: Vec<String> = names(&history.steps).collect();
        let trained = metrics
            .iter()
            .filter_map(|name| name.strip_suffix(".grad_norm"));
        // A run that resumes has those of its earlier start until it saves anew.
        let earlier =
            |model: &str| Some(dir.join(model)).filter(|p| p.join("config.json").exists());
        rows.extend(trained.map(|model| {
            let said = match earlier(model) {
                Some(path) => format!("{}  (of an earlier start)", path.display()),
                None => "none was saved".into(),
            };
            ("checkpoint".into(), said)
        }));
    }
    for (what, file) in [
        ("best", BEST),
        ("metrics", "metrics.jsonl"),
        ("samples", "samples.jsonl"),
        ("curves", "curves.svg"),
    ] {
        let path = dir.join(file);
        if path.exists() {
            rows.push((what.into(), path.display().to_string()));
        }
    }
    if dir.join(RESUME).exists() {
        let dir = shell::quoted(&dir.display().to_string());
        let command = format!("rlhf run --resume {dir}");
        rows.push(("go on".into(), command));
    }
    let width = rows.iter().map(|(n, _)| n.chars().count()).max();
    let width = width.unwrap_or(0);
    let rows = rows.iter().map(|(n, text)| format!("  {n:width$}  {text}"));
    std::iter::once(head).chain(rows).collect()
}

/// How many of the first and of the last values a summary compares: 5 and 10, of a short run half.
fn parts(values: usize) -> (usize, usize) {
    let half = (values / 2).max(1).min(values);
    (half.min(5), half.min(10))
}

/// The means of the first and of the last values of a metric.
pub fn ends(steps: &[Report], name: &str) -> (Option<f64>, Option<f64>) {
    let values: Vec<f64> = steps.iter().filter_map(|r| *r.metrics.get(name)?).collect();
    let mean = |part: &[f64]| {
        let count = part.len() as f64;
        (!part.is_empty()).then(|| part.iter().sum::<f64>() / count)
    };
    let (first, last) = parts(values.len());
    (mean(&values[..first]), mean(&values[values.len() - last..]))
}

/// The names of the metrics that are shown, in the order of the first report.
pub fn names(reports: &[Report]) -> impl Iterator<Item = String> + use<> {
    let all = reports.iter().take(1).flat_map(|r| r.metrics.keys());
    let shown = all.filter(|name| is_shown(name, reports)).cloned();
    Vec::from_iter(shown).into_iter()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn steps(values: &[f64]) -> Vec<Report> {
        let report = |(i, value): (usize, &f64)| Report {
            iteration: i + 1,
            metrics: [("reward".to_string(), Some(*value))].into(),
            ..Report::default()
        };
        values.iter().enumerate().map(report).collect()
    }

    #[test]
    fn the_summary_compares_the_first_five_with_the_last_ten() {
        let values: Vec<f64> = (0..30).map(f64::from).collect();
        assert_eq!(ends(&steps(&values), "reward"), (Some(2.0), Some(24.5)));
        assert_eq!(ends(&steps(&[1.0]), "reward"), (Some(1.0), Some(1.0)));
        let short = steps(&[1.0, 5.0, 3.0]);
        assert_eq!(ends(&short, "reward"), (Some(1.0), Some(3.0)));
        assert_eq!(ends(&[], "reward"), (None, None));
    }
}
