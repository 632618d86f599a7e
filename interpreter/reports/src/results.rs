//! The first screen of a run's page: its models and params, then evaluations and reward as large figures.
//!
//! A metric's name does not say whether higher is better, so a change is shown without a colour or a verdict.

use rlhf_graph::display::markup::escaped;

use crate::metrics::{Phase, Series};
use crate::run::Run;

/// Characters of a value after which it is truncated, so that a long prompt leaves room for the results.
const MAX_VALUE_CHARS: usize = 120;

/// The models and the params that all `runs` have in common.
pub fn setup(runs: &[&Run]) -> String {
    let line = |title: &str, entries_of: fn(&Run) -> &[(String, String)]| {
        let entries: String = (runs.iter().take(1).flat_map(|run| entries_of(run)))
            .filter(|entry| runs.iter().all(|run| entries_of(run).contains(entry)))
            .map(|(name, value)| {
                let name = escaped(name);
                let value = escaped(&shortened(value));
                format!("<span>{name} <b><bdi>{value}</bdi></b></span> ")
            })
            .collect();
        if entries.is_empty() { entries } else { format!("<dt>{title}</dt><dd>{entries}</dd>\n") }
    };

    match line("Models", |run| &run.models) + &line("Params", |run| &run.params) {
        lines if lines.is_empty() => lines,
        lines => format!("<dl class=\"setup\">\n{lines}</dl>\n"),
    }
}

fn shortened(value: &str) -> String {
    match value.char_indices().nth(MAX_VALUE_CHARS) {
        Some((end, _)) => format!("{}…", &value[..end]),
        None => value.into(),
    }
}

/// The values of a series at the start and at the end, with the iterations that they come from.
pub fn figures(series: &Series) -> String {
    let summary = series.summary();
    format!("<p class=\"change\">{summary}</p><p class=\"basis\">{}</p>", summary.basis())
}

/// One result. `figures` and `plot` are markup.
pub fn card(phase: Phase, name: &str, figures: &str, plot: &str) -> String {
    let phase = match phase {
        Phase::Evaluation => "evaluation",
        Phase::Training => "training",
    };
    format!(
        "<figure class=\"curve\"><figcaption><b>{}</b> <span>{phase}</span>{figures}</figcaption>\n{plot}</figure>\n",
        escaped(name)
    )
}

/// The row of cards, with `footer` (markup) below it; empty without cards.
pub fn row(cards: &str, footer: &str) -> String {
    match cards {
        "" => String::new(),
        cards => format!("<div class=\"results\">\n{cards}</div>\n{footer}"),
    }
}
