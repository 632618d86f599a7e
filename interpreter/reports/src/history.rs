//! The history of a run: the run that it has branched from, and the changes on its way.

use rlhf_plan::job::Report;
use serde::{Deserialize, Serialize};

use crate::document;
use crate::metrics::Phase;
use crate::run::Run;

#[derive(Clone, Debug, Default)]
pub struct History {
    pub parent: Option<Parent>,
    /// The metrics of the parent and of its ancestors, also those after the branch point.
    pub parent_steps: Vec<Report>,
    pub parent_evals: Vec<Report>,
    /// The changes since the first ancestor began, oldest first.
    pub changes: Vec<Change>,
}

/// The state that a branch began with.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Parent {
    /// The run directory, as it was given.
    pub run: String,
    pub iteration: usize,
    /// The names of the params that the branch was given.
    #[serde(default)]
    pub overridden: Vec<String>,
}

/// Settings or inputs that changed at one time.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Change {
    pub after_iteration: usize,
    /// A phrase for each, such as "`lr` 1e-4 → 4e-6".
    pub items: Vec<String>,
    /// The first iteration whose evaluation cannot be compared with earlier ones, if the measure may have changed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub measured_from: Option<usize>,
    /// The first iteration whose evaluation has other rows. Only the unchanged rows can be compared with earlier evaluations.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub other_rows_from: Option<usize>,
}

impl History {
    /// The last of a phase's `reports`, between which nothing has changed that they measure.
    pub fn comparable<'r>(&self, phase: Phase, reports: &'r [Report]) -> &'r [Report] {
        self.since_change(phase, reports, reports.last().map_or(0, |last| last.iteration))
    }

    /// A phase's `reports` from the latest change that applies to `iteration`.
    pub(crate) fn since_change<'r>(&self, phase: Phase, reports: &'r [Report], iteration: usize) -> &'r [Report] {
        let starts = self.changes.iter().filter_map(|change| match phase {
            Phase::Evaluation => change.measured_from.max(change.other_rows_from),
            Phase::Training => Some(change.after_iteration.saturating_add(1)),
        });
        let start = starts.filter(|start| *start <= iteration).max();
        &reports[reports.partition_point(|report| Some(report.iteration) < start)..]
    }
}

impl Run {
    /// The reports of a phase that its summaries compare.
    pub fn comparable(&self, phase: Phase) -> &[Report] {
        self.history.comparable(phase, if phase == Phase::Training { &self.steps } else { &self.evals })
    }

    /// The evaluations whose rows can be paired. They have one measure, but some rows may have changed between them.
    pub(crate) fn paired_evaluations(&self) -> &[Report] {
        let last = self.evals.last().map_or(0, |report| report.iteration);
        let starts = self.history.changes.iter().filter_map(|change| change.measured_from);
        let start = starts.filter(|start| *start <= last).max();
        &self.evals[self.evals.partition_point(|report| Some(report.iteration) < start)..]
    }
}

/// The list of changes; empty for a run without a history.
pub fn section(history: &History) -> String {
    if history.changes.is_empty() {
        return String::new();
    }

    let origin = history.parent.as_ref().map_or(String::new(), |Parent { run, iteration, .. }| {
        format!("This is a branch of `{run}` after iteration {iteration}. Grey curves are the parent's. ")
    });
    let row = |change: &Change| {
        let items = if change.items.is_empty() { "nothing".into() } else { change.items.join("; ") };
        let baseline = match (change.measured_from, change.other_rows_from) {
            (Some(_), _) => "new baseline",
            (None, Some(_)) => "other rows",
            (None, None) => "",
        };
        vec![change.after_iteration.to_string(), document::prose(&items), baseline.into()]
    };
    let columns = [("after iteration", "n"), ("change", ""), ("evaluations", "")];
    let note = origin + "A vertical line marks each change. Training figures begin after the last one.";
    document::section("History", &note, &document::table(&columns, &Vec::from_iter(history.changes.iter().map(row))))
}
