//! The inputs that have changed since a run last read them, and what that means for its results.
//!
//! The ranks warn of changed data and weights, since only they know which rows and weights they read.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};

use rlhf_base::disk;
use rlhf_lang::diag::{Diagnostic, NO_CODE};
use rlhf_lang::graph::{Graph, NodeKind, RewardSource, Scope};
use rlhf_plan::job::{BEST, EARLIER_BEST, Job};
use rlhf_reports::{Change, Input, InputKind};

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
    change: Option<Change>,
    /// Whether the best checkpoint so far was chosen by another measure, or on other rows.
    pub restarts_best: bool,
    /// The checksum of each file of code after the previous iteration, by path.
    latest_digests: BTreeMap<String, String>,
}

impl LaunchInputs {
    /// Hashes the inputs, and warns of changed code and configurations.
    pub fn compare(run: &Validated, job: &Job, manifest: &mut Manifest, reporter: &mut Reporter) -> io::Result<Self> {
        // If the previous launch was killed, the files that its workers imported are not yet in the manifest.
        manifest.record_inputs(job, &BTreeSet::new())?;
        inputs::forget_imports(Path::new(&job.out));

        let checkpoints = Vec::from_iter(job.checkpoints.iter().map(PathBuf::from));
        let current = inputs::current(&run.graph, &run.program.folder, &checkpoints, &manifest.inputs);
        let changed = Input::changed(current.iter().chain(&manifest.inputs));
        changed.iter().filter_map(|input| resumed_warning(input)).for_each(|warning| reporter.diagnostic(warning));
        let Some(earlier) = run.earlier.as_ref().filter(|_| !changed.is_empty()) else {
            return Ok(LaunchInputs { current, ..LaunchInputs::default() });
        };

        let has_new_measure = changed.iter().any(|input| may_change_measure(&run.graph, input));
        if has_new_measure {
            reporter.notice(
                "the gain counts from the next evaluation; `rlhf run --from` would evaluate a baseline at once",
            );
        }
        let has_new_rows = changed.iter().any(|input| is_held_out(&run.graph, input));
        let restarts_best = (has_new_measure || has_new_rows) && Path::new(&job.out).join(BEST).exists();
        if restarts_best {
            reporter.notice(format!(
                "{BEST} was chosen before this change, so it starts again; that one becomes {EARLIER_BEST}-N"
            ));
        }

        let change = Some(Change {
            after_iteration: earlier.iteration,
            items: changed.into_iter().map(edit_item).collect(),
            measured_from: has_new_measure.then_some(earlier.iteration + usize::from(earlier.is_evaluated())),
        });
        Ok(LaunchInputs { current, change, restarts_best, latest_digests: BTreeMap::new() })
    }

    /// Records the inputs, once the ranks have loaded them.
    pub fn record(&mut self, job: &Job, manifest: &mut Manifest) -> io::Result<()> {
        manifest.change_history.extend(self.change.take());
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
                let measured_from = may_change_measure(&job.graph, code).then_some(iteration);
                let change = Change { after_iteration: iteration - 1, items: vec![edit_item(code)], measured_from };
                manifest.change_history.push(change);
                manifest.save(out)?;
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

/// The entry of a changed input in a [`Change`].
pub fn edit_item(input: &Input) -> String {
    format!("{input} was edited")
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

/// Whether evaluations may depend on an input other than their rows. Any reward may import any file.
fn may_change_measure(graph: &Graph, input: &Input) -> bool {
    let mut evaluated = graph.dag.order().map(|id| graph.dag.node(id)).filter(|node| node.scope != Scope::Step);
    match input.kind {
        InputKind::Code => evaluated
            .any(|node| matches!(node.kind, NodeKind::Reward { .. } | NodeKind::Generate { with: Some(_), .. })),
        InputKind::Weights | InputKind::Config => !graph.evals.is_empty(),
        InputKind::Data | InputKind::Template => false,
    }
}

fn is_held_out(graph: &Graph, input: &Input) -> bool {
    let mut loads = (0..graph.evals.len() as u32).flat_map(|eval| graph.loads(Scope::Eval(eval)));
    input.kind == InputKind::Data
        && loads.any(|(data, ..)| inputs::data_name(&graph.data[data.0 as usize]) == input.path)
}
