//! The warnings and errors of runs, at the top of their pages.

use std::collections::BTreeMap;

use rlhf_graph::diag::Level;
use rlhf_graph::display::markup::escaped;
use serde::{Deserialize, Serialize};

use crate::document::{prose, section};
use crate::iteration::distinct;
use crate::run::Run;
use crate::variant::Variant;

/// A warning or an error of a run: a line of `diagnostics.jsonl`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunDiagnostic {
    /// Iterations that were finished when it was reported.
    pub iteration: usize,
    /// Warning or error.
    pub level: Level,
    /// The code that `rlhf explain` takes; empty if it has no page.
    pub code: String,
    /// One line.
    pub message: String,
    /// Suggested remedy.
    pub help: Option<String>,
    /// The name of the source file that it points into.
    pub file: Option<String>,
    /// The line of that file, from 1.
    pub line: Option<usize>,
    /// The task of a mixture whose progress it is about.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub task: Option<String>,
}

/// The section of one run, with the errors of its earlier launches.
pub fn of_run(run: &Run) -> String {
    let moment = |iteration| match iteration {
        0 => "at the start".into(),
        _ => format!("after iteration {iteration}"),
    };
    let occasion = |diagnostic: &RunDiagnostic| {
        let outcome = if run.has_passed(diagnostic) { "; its cause had passed by the end of the run" } else { "" };
        let task = diagnostic.task.as_ref().map_or(String::new(), |task| format!("in {task} "));
        task + &moment(diagnostic.iteration) + outcome
    };
    list(run.diagnostics.iter().map(|diagnostic| (diagnostic, occasion(diagnostic))))
}

/// The section of several runs: their warnings, each with the variants that had it.
pub fn of_variants(variants: &[Variant]) -> String {
    list(variants.iter().flat_map(|variant| {
        let diagnostics = variant.runs.iter().flat_map(|run| &run.diagnostics);
        diagnostics
            .filter(|diagnostic| diagnostic.level == Level::Warning)
            .map(|diagnostic| (diagnostic, format!("in {}", variant.name)))
    }))
}

/// Renders the section from diagnostics that each come with an occasion, such as "after iteration 3". Those with the
/// same level, code and source line are merged into one item, which has the message of the first and the occasions of
/// all. Errors come before warnings.
fn list<'d>(occurrences: impl Iterator<Item = (&'d RunDiagnostic, String)>) -> String {
    const MAX_OCCASIONS: usize = 6;
    let mut kinds = BTreeMap::new();
    for (diagnostic, occasion) in occurrences {
        let kind = if diagnostic.code.is_empty() { &diagnostic.message } else { &diagnostic.code };
        let key = (std::cmp::Reverse(diagnostic.level), kind, &diagnostic.file, diagnostic.line);
        let (_, occasions) = kinds.entry(key).or_insert((diagnostic, vec![]));
        occasions.push(occasion);
    }

    let item = |(diagnostic, occasions): &(&RunDiagnostic, Vec<String>)| {
        let occasions = distinct(occasions.iter().map(String::as_str));
        let mut when = occasions[..occasions.len().min(MAX_OCCASIONS)].join(", ");
        if occasions.len() > MAX_OCCASIONS {
            when += &format!(" and {} more", occasions.len() - MAX_OCCASIONS);
        }

        let file = diagnostic.file.as_deref().and_then(|file| file.rsplit('/').next());
        let location = file.zip(diagnostic.line).map(|(file, line)| format!("{file}:{line}, ")).unwrap_or_default();
        format!(
            "<li><b>{} {}</b> {}<p>{}\n{}</p></li>\n",
            match diagnostic.level {
                Level::Error => "Error",
                Level::Warning => "Warning",
                Level::Hint => "Hint",
            },
            escaped(&diagnostic.code),
            prose(&diagnostic.message),
            escaped(&(location + &when)),
            prose(diagnostic.help.as_deref().unwrap_or_default())
        )
    };

    let items: String = kinds.values().map(item).collect();
    if items.is_empty() {
        items
    } else {
        section("Diagnostics", "", &format!("<ul class=\"diagnostics\">\n{items}</ul>\n"))
    }
}
