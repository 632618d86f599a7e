//! The resume state of a run directory: reading, recovering and removing it.
//!
//! A state is refused if one of its files is damaged, is missing, or belongs to another save.

use std::path::{Component, Path, PathBuf};

use rlhf_base::save_index::{SaveIndex, damaged};
use rlhf_base::user_files::{self, FolderKind};
use rlhf_base::{eval_rows, untrusted};
use rlhf_data::Split;
use rlhf_lang::graph::{Const, Graph, ModelId, Schedule};
use rlhf_plan::job::{
    END_STATE, JOB, Job, LineStamp, MANIFEST, METRICS, MetricsLine, REPLACED, RESUME, Report, SAMPLES, STAGING, STATE,
};
use rlhf_plan::placement::Placement;
use serde::Deserialize;
use serde::de::IgnoredAny;

use super::manifest::Manifest;
use super::{RunDir, branch_point, lock, log_files, unreadable};
use crate::{Error, Program, Result};

/// A run as of its last save.
#[derive(Debug)]
pub struct StoredRun {
    /// The run directory.
    pub dir: PathBuf,
    /// The folder of the save.
    pub(crate) state_dir: PathBuf,
    /// Whether the save is the first of a branch, and so its parent's.
    pub(crate) is_inherited: bool,
    /// The job of its ranks at that save.
    pub job: Job,
    /// The iteration after which it resumes.
    pub iteration: usize,
    /// Whether that iteration's evaluations have run.
    pub evaluated: bool,
    /// The program as it ran, with its libraries.
    pub program: Program,
    /// Whether the save is the end state of a complete run.
    pub is_complete: bool,
    /// Names of the models that the save has no optimizer state of.
    pub(crate) exported_models: Vec<String>,
    /// The length at the time of the save.
    pub(crate) saved_length: Schedule,
    /// The earlier length, if this launch extends the run.
    pub(crate) extended_from: Option<Schedule>,
    /// The iterations of its schedule, if the ranks have stored them.
    pub(super) scheduled: Option<usize>,
}

/// The fields of `state.json` that the driver needs.
#[derive(Deserialize)]
pub(super) struct State {
    #[serde(default)]
    format_version: u32,
    iteration: usize,
    evaluated: bool,
    pub scheduled: Option<usize>,
    pub split: Option<Split>,
    /// The splits of a mixture, by the names of their datasets.
    #[serde(default)]
    pub task_splits: std::collections::BTreeMap<String, Split>,
    #[serde(default)]
    exported_models: Vec<String>,
    inheritance: Option<IgnoredAny>,
}

/// The first format of resume states in which rows have an identity.
const FORMAT_WITH_IDENTITIES: u32 = 7;
/// The first format whose runs have checked that each message of a row reaches the model.
const FORMAT_WITH_MESSAGE_CHECK: u32 = 9;

impl RunDir {
    /// Whether the run began with `--iterations 0`, and so has no step.
    pub(crate) fn only_evaluated(&self) -> bool {
        self.graph().is_some_and(|graph| graph.only_evaluates())
    }
}

impl StoredRun {
    /// Reads the last save of a run: its resume state, or else the end state that a complete run leaves.
    pub fn read(run: &RunDir) -> Result<StoredRun> {
        branch_point::refuse_part_of_run(&run.path)?;
        let has_resume_state = || run.path.join(RESUME).exists();
        if !has_resume_state() {
            let complete = StoredRun::read_state(run, END_STATE);
            // Look again: a process that extends the run may have renamed the end state to a resume state meanwhile.
            if !has_resume_state() {
                return complete;
            }
        }
        StoredRun::read_state(run, RESUME)
    }

    pub(super) fn read_state(run: &RunDir, folder: &str) -> Result<StoredRun> {
        let manifest: Manifest = run.json(MANIFEST)?;
        let state_dir = run.path.join(folder);
        if !state_dir.exists() {
            return Err(nothing_to_resume(run));
        }

        let state = untrusted::read(&state_dir.join(STATE)).and_then(|text| Ok(serde_json::from_str(&text)?));
        let state: State = state.map_err(|e| damaged(&state_dir.join(STATE), format!("cannot be read: {e}")))?;
        SaveIndex::verify(&state_dir, state.format_version, &[STATE, JOB])?;
        let mut job: Job = run.json(Path::new(folder).join(JOB))?;

        if state.iteration > u32::MAX as usize || job.threads > u16::MAX.into() {
            return Err(unreadable(&state_dir, "its number of iterations or threads is out of range"));
        }
        let is_plain_name = |name: &String| Path::new(name).components().eq([Component::Normal(name.as_ref())]);
        if state_dir.is_symlink() && folder == END_STATE || !state.exported_models.iter().all(is_plain_name) {
            return Err(unreadable(&state_dir, "it refers to a folder outside the run directory"));
        }

        for data in &mut job.graph.data {
            data.options.predates_identities |= state.format_version < FORMAT_WITH_IDENTITIES;
            data.options.predates_message_check |= state.format_version < FORMAT_WITH_MESSAGE_CHECK;
        }

        // The run may have been extended since this save.
        let saved_length = job.graph.schedule;
        let scheduled =
            state.scheduled.filter(|_| manifest.extended_to.is_none_or(|schedule| schedule == job.graph.schedule));
        if let Some(schedule) = manifest.extended_to {
            job.graph.schedule = schedule;
            for param in job.graph.params.iter_mut().filter(|param| manifest.overridden.contains(&param.name)) {
                if let Some(value @ Const::Int(_)) = manifest.params.get(&param.name) {
                    param.value = value.clone();
                    param.overridden = true;
                }
            }
        }

        Ok(StoredRun {
            program: manifest.program(run, &job)?,
            dir: run.path.clone(),
            state_dir,
            is_inherited: state.inheritance.is_some(),
            job,
            iteration: state.iteration,
            evaluated: state.evaluated,
            is_complete: folder == END_STATE,
            exported_models: state.exported_models,
            saved_length,
            extended_from: None,
            scheduled,
        })
    }

    /// Whether a run that ends after `iterations` has nothing left to do.
    pub fn has_reached(&self, iterations: usize) -> bool {
        iterations < self.first_unfinished_iteration()
    }

    /// Whether the saved iteration has an evaluation.
    pub fn is_evaluated(&self) -> bool {
        self.evaluated && eval_rows::path(&self.dir, self.iteration).exists()
    }

    /// The first iteration with work left: the saved one if its evaluations have not run, and otherwise the next.
    fn first_unfinished_iteration(&self) -> usize {
        if self.evaluated { self.iteration + 1 } else { self.iteration }
    }

    /// Refuses a branch with a model that `graph` takes as fixed, but whose weights may come from the parent.
    pub(crate) fn check_fixed_models(&self, graph: &Graph) -> Result<()> {
        let stored = &self.job.graph;
        let mut ids = (0..stored.models.len().min(graph.models.len()) as u32).map(ModelId);
        let Some(id) = ids.find(|id| stored.changes(*id) && !graph.changes(*id)) else { return Ok(()) };
        if RunDir::new(&self.dir).json::<Manifest>(MANIFEST)?.branched_from.is_none() {
            return Ok(());
        }

        let name = &graph.model(id).name;
        Err(Error::usage(
            format!(
                "the program of `{}` switches `next {name}` off, so `{name}` would lose the weights that it has from the parent run",
                self.dir.display()
            ),
            "finish this branch with the version of rlhf that began it, or start a new run from its saved models",
        ))
    }

    /// Returns the stored placement; fails if it does not fit this graph.
    pub fn placement(&self, graph: &Graph) -> Result<Placement> {
        let Job { placement, graph: stored_graph, .. } = &self.job;
        if placement.is_for(graph) {
            return Ok(placement.clone());
        }

        // This version may lower the stored program to other nodes, which changes the numbers of its calls.
        let carried = placement.is_for(stored_graph).then(|| placement.carried_over(stored_graph, graph));
        carried.flatten().ok_or_else(|| {
            Error::usage(
                format!("the plan stored in `{}` does not match its program", self.dir.display()),
                "`--ranks`, `--layout` or `--plan` gives it another",
            )
        })
    }

    /// Drops the metrics, samples and rows logged after the last save. Returns the remaining iterations and evaluations.
    pub fn rewind(&self) -> std::io::Result<(Vec<Report>, Vec<Report>)> {
        eval_rows::remove_from(&self.dir, self.first_unfinished_iteration())?;

        let is_saved = |line: &str| match LineStamp::of(line) {
            Some(LineStamp { iteration, kind }) if kind == "eval" && !self.evaluated => iteration < self.iteration,
            Some(LineStamp { iteration, .. }) => iteration <= self.iteration,
            None => false,
        };
        for log in [SAMPLES, METRICS] {
            log_files::truncate(&self.dir.join(log), is_saved)?;
        }
        Ok(MetricsLine::steps_and_evals(log_files::lines(&self.dir.join(METRICS)).into_iter().flatten()))
    }
}

/// Repairs a save that was killed halfway. A save renames the old folder aside, and then renames the new one into its
/// place. If only the first step has happened, this renames the old folder back, unless the run is still going.
pub fn recover_state(dir: &Path) {
    // Version 0.4.0 and earlier gave a state this name.
    let is_replaced =
        |path: &PathBuf| path.extension() == Some(REPLACED.as_ref()) || path.ends_with("resume-state.old");
    for replaced in std::fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path()).filter(is_replaced)
    {
        let folder = replaced.with_extension("");
        if !folder.exists()
            && let Ok(_lock) = lock::lock_file(dir)
        {
            // If this fails, the run lacks that folder.
            let _ = std::fs::rename(replaced, folder);
        }
    }
}

/// Whether a run directory has a resume state, after [`recover_state`].
pub fn has_state(dir: &Path) -> bool {
    recover_state(dir);
    dir.join(RESUME).exists()
}

/// The iteration of a run directory's resume state and whether it is evaluated, after [`recover_state`]. A later save is greater.
pub fn saved_position(dir: &Path) -> Option<(usize, bool)> {
    recover_state(dir);
    let state: State = serde_json::from_str(&untrusted::read(&dir.join(RESUME).join(STATE)).ok()?).ok()?;
    Some((state.iteration, state.evaluated))
}

/// Removes the resume state of a complete run. Returns a notice if the user had files in it.
pub fn remove_state(dir: &Path) -> std::io::Result<Option<String>> {
    if !has_state(dir) {
        return Ok(None);
    }
    user_files::remove(dir, &dir.join(RESUME), FolderKind::State, &dir.join(format!("{STAGING}{RESUME}")))
}

/// Makes the error for a run without a resume state.
fn nothing_to_resume(run: &RunDir) -> Error {
    let dir = &run.path;
    if run.only_evaluated() {
        return Error::usage(
            format!("`{}` only evaluated, so it has no state to resume, to extend or to branch from", dir.display()),
            "to train, give its command training rows and leave out `--iterations 0`; to evaluate again, repeat its command",
        );
    }
    Error::usage(
        format!("`{}` has nothing left to resume", dir.display()),
        format!(
            "if it ended before it was saved, its command with `--continue --out {0}` starts it again; if it has \
             completed without an `{END_STATE}` to extend it from, a new run can start from its model, as in `base={0}/policy`",
            dir.display()
        ),
    )
}
