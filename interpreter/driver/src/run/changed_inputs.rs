//! The inputs that have changed since a run last read them, and what that means for its results.
//!
//! The ranks warn of changed data and weights, since only they know which rows and weights they read.
//!
//! Paths in params are relative to the working directory. A `command` reads its files on every call, so after an edit
//! of one, the gain gets a new baseline and the choice of the best checkpoint starts over.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};

use rlhf_base::disk;
use rlhf_lang::diag::{Diagnostic, NO_CODE};
use rlhf_lang::graph::{DataId, Graph, RewardColumns, RewardSource, Scope};
use rlhf_plan::job::{BEST, EARLIER_BEST, Job, UNKEPT_SCORE};
use rlhf_reports::{Change, Input, InputKind};

use super::dependencies::Dependencies;
use super::reporter::Reporter;
use super::validate::Validated;
use crate::error::as_warning;
use crate::run_dir::inputs;
use crate::run_dir::manifest::Manifest;

/// The inputs as they were before a launch.
#[derive(Default)]
pub struct LaunchInputs {
    pub current: BTreeSet<Input>,
    /// The difference from the previous launch, until the manifest has it.
    change: Change,
    /// The first evaluation of this launch.
    next_evaluation: usize,
    /// The checksum of each file of code after the previous iteration, by path.
    latest_digests: BTreeMap<String, String>,
}

impl LaunchInputs {
    /// Hashes the inputs, and warns of changed code and configurations. Tells the `job` which stored values they make outdated.
    pub fn compare(
        run: &Validated,
        job: &mut Job,
        manifest: &mut Manifest,
        reporter: &mut Reporter,
    ) -> io::Result<Self> {
        // If the previous launch was killed, the files that its workers imported are not yet in the manifest.
        manifest.record_inputs(job, &BTreeSet::new())?;
        inputs::forget_imports(Path::new(&job.out));

        let checkpoints = Vec::from_iter(job.checkpoints.iter().map(PathBuf::from));
        let current = inputs::current(&run.graph, &run.program.folder, &checkpoints, &manifest.inputs);
        let changed = Input::changed(current.iter().chain(&manifest.inputs));
        changed.iter().filter_map(|input| resumed_warning(input)).for_each(|warning| reporter.diagnostic(warning));
        let Some(earlier) = run.resumed() else {
            return Ok(LaunchInputs { current, ..LaunchInputs::default() });
        };

        // A resumed run keeps the template that it began with.
        let after_edits = |mut edited: Vec<&Input>| {
            edited.retain(|input| input.kind != InputKind::Template);
            Dependencies::after_edits(&run.graph, &run.program.folder, &edited)
        };
        let edited_since_state = manifest.edited_since(earlier.iteration, &current);
        if !edited_since_state.is_empty() {
            let outdated = after_edits(edited_since_state).compare_stored_values(&mut job.outdated).anew;
            if !outdated.is_empty() {
                reporter.notice(format!("these depend on the edited files, and begin anew: {}", outdated.join("; ")));
            }
        }

        let has_unknown_changes = !manifest.has_cells_ids && has_edited_reward_cells(&run.graph, job, &changed);
        let has_new_measure =
            has_unknown_changes || (!changed.is_empty() && after_edits(changed.clone()).changes_evaluations());
        if has_new_measure {
            reporter.notice(
                "the gain counts from the next evaluation; `rlhf run --from` would evaluate a baseline at once",
            );
        }
        job.keep.restarts_best = has_new_measure;

        let next_evaluation = earlier.iteration + usize::from(earlier.is_evaluated());
        let change = Change {
            after_iteration: earlier.iteration,
            items: changed.into_iter().map(Input::edit_item).collect(),
            measured_from: has_new_measure.then_some(next_evaluation),
            other_rows_from: None,
        };
        Ok(LaunchInputs { current, change, next_evaluation, latest_digests: BTreeMap::new() })
    }

    /// Notes that the ranks have found other held-out rows than before.
    pub fn note_other_rows(&mut self) {
        self.change.other_rows_from = Some(self.next_evaluation);
        if self.change.items.is_empty() {
            self.change.items.push("the held-out rows were edited".into());
        }
    }

    /// Records the inputs, once the ranks have loaded them.
    pub fn record(&mut self, job: &Job, manifest: &mut Manifest) -> io::Result<()> {
        let change = std::mem::take(&mut self.change);
        manifest.change_history.extend(Some(change).filter(|change| !change.items.is_empty()));
        manifest.record_inputs(job, &self.current)
    }

    /// Warns of each file of code that was edited during an iteration.
    pub fn report_edits(
        &mut self,
        job: &Job,
        iteration: usize,
        manifest: &mut Manifest,
        reporter: &mut Reporter,
    ) -> io::Result<()> {
        let out = Path::new(&job.out);
        let folder = Path::new(&job.base);
        let has_commands = job.graph.rewards.iter().any(|reward| matches!(reward.source, RewardSource::Command { .. }));

        for code in manifest.inputs.iter().filter(|input| input.kind == InputKind::Code) {
            let Some(digest) = inputs::current_digest(code, folder) else { continue };
            let previous = self.latest_digests.insert(code.path.clone(), digest.clone());
            if digest == *previous.as_ref().unwrap_or(&code.sha256) {
                continue;
            }

            let help = if !has_commands && inputs::imported(out, folder).contains(code) {
                "the run keeps the code that it began with, until it is resumed; `rlhf run --from` branches with the new code"
            } else {
                let dependencies = Dependencies::after_edits(&job.graph, folder, &[code]);
                let measured_from = dependencies.changes_evaluations().then_some(iteration);
                let items = vec![code.edit_item()];
                let change = Change { after_iteration: iteration - 1, items, measured_from, other_rows_from: None };
                manifest.change_history.push(change);
                manifest.save(out)?;
                if measured_from.is_some() && out.join(UNKEPT_SCORE).exists() {
                    std::fs::remove_file(out.join(UNKEPT_SCORE))?;
                }
                if measured_from.is_some() && out.join(BEST).exists() {
                    std::fs::rename(out.join(BEST), disk::unused_path(out, EARLIER_BEST))?;
                }
                "the edit may take effect at once, as it does in a command, so the gain and any checkpoint-best start again"
            };
            reporter.diagnostic(as_warning(
                Diagnostic::bare(NO_CODE, format!("{code} was edited during the run, by iteration {iteration}"))
                    .help(help),
            ));
        }
        Ok(())
    }
}

/// Whether a held-out file has changed from which rewards take columns. An evaluation from before format 8 does not record
/// those cells, so its rows cannot be paired with later ones.
fn has_edited_reward_cells(graph: &Graph, job: &Job, changed: &[&Input]) -> bool {
    let mut evaluated = (0..graph.evals.len() as u32).flat_map(|eval| graph.loads(Scope::Eval(eval)));
    evaluated.any(|(DataId(index), ..)| {
        let name = inputs::data_name(&graph.data[index as usize]);
        job.reward_columns[index as usize] != RewardColumns::default()
            && changed.iter().any(|input| input.kind == InputKind::Data && input.path == name)
    })
}

fn resumed_warning(input: &Input) -> Option<Diagnostic> {
    let help = match input.kind {
        InputKind::Code => {
            "the run resumes with the code as it is now, so its rewards may mean something else from here on"
        }
        InputKind::Config => "the run resumes with these files as they are now, so its prompts may differ from here on",
        InputKind::Data | InputKind::Weights | InputKind::Template => return None,
    };
    Some(as_warning(Diagnostic::bare(NO_CODE, format!("{input} has changed since the run read it")).help(help)))
}
