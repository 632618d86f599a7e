//! Branches: `rlhf run --from RUN@ITERATION`.
//!
//! A branch is a new run directory whose first resume state is its parent's, hard-linked. From then on it is a resumed run.
//!
//! Models, datasets, states and pools are matched with the parent's by name. The program, its libraries and its params
//! are the parent's, unless the command names a program, which then gets those of the parent's overridden params that
//! it declares. The seed and the dtype are always the parent's. The plan and the flags of a resumed run are inherited
//! unless they are given, and a new model causes the calls to be placed anew.
//!
//! A trained or EMA model keeps its weights and its optimizer state, so its base, head, `lora:`, dtype and kind of
//! moments must not change. Of a complete parent, a branch inherits only what an extension would. Frozen and new models
//! are loaded from their checkpoints. The current epoch continues with its unused rows and any new ones, even if the
//! batch size or the filter has changed. The baseline evaluation, the best checkpoint, the logs and the trackers' runs
//! are the branch's own.
//!
//! The parent's files are copied if the branch is on another file system. Repeating the command with
//! `--out DIR --continue` resumes the branch.

mod differences;
mod directory;

use std::path::Path;

use rlhf_base::files;
use rlhf_lang::diag::{Code, Diagnostic};
use rlhf_lang::fmt::same_code;
use rlhf_lang::graph::{Graph, Schedule};
use rlhf_lang::source::is_shipped_library;
use rlhf_plan::job::{END_STATE, Job, METRICS, PlanOrigin};
use rlhf_plan::placement::Placement;

use super::{RunOptions, keep};
use crate::params::Params;
use crate::program::{self, Overrides};
use crate::run_dir::branch_point::BranchPoint;
use crate::run_dir::extension::length;
use crate::run_dir::resume::StoredRun;
use crate::{Error, PlacementOptions, Program, Result, RunDir, shipped_data};
use differences::Differences;

const NO_STEP: &str = "there is nothing to run";
const LENGTHS: [&str; 2] = ["steps", "epochs"];

/// The request for a branch.
#[derive(Clone, Debug)]
pub struct Branch {
    pub from: BranchPoint,
    /// The program in place of the parent's.
    pub program: Option<Program>,
    /// The params that replace the parent's.
    pub params: Params,
}

/// A branch that has passed its checks, and whose directory is yet to be written.
pub struct NewBranch {
    from: BranchPoint,
    /// The names of the params of the request.
    overridden: Vec<String>,
    /// Whether the state that was checked is the end of a complete run.
    is_from_end: bool,
    differences: Differences,
    /// The length, if it is not that of the program.
    extended_to: Option<Schedule>,
    pub warnings: Vec<Diagnostic>,
    pub notices: Vec<String>,
}

impl Branch {
    /// The program that the branch runs.
    pub fn open_program(&self) -> Result<Program> {
        Ok(self.applied_to(&self.from.read()?)?.0)
    }

    /// For `--continue`: if `out` holds this branch already, the program that the command stands for, and its seed. The
    /// parent is not read, since it may be gone.
    pub(super) fn continued_in(&self, out: &Path) -> Result<Option<(Program, u64)>> {
        let run = RunDir::new(out);
        // Under several processes, the first may create the state and then the metrics just now.
        let has_begun = out.join(METRICS).exists();
        if !has_begun && !run.is_resumable() && !out.join(END_STATE).exists() {
            return Ok(None);
        }

        let parent = run.history().parent.filter(|parent| {
            let [stored, given] =
                [Path::new(&parent.run), &self.from.run].map(|path| path.canonicalize().unwrap_or(path.into()));
            stored == given && self.from.iteration.is_none_or(|iteration| iteration == parent.iteration)
        });
        let refusal = |problem: &str| {
            let help = "repeat that run's command, or choose another `--out` for a new branch";
            Err(Error::usage(format!("`{}` holds a run that {problem}", out.display()), help))
        };
        let Some(parent) = parent else { return refusal("did not begin from this state") };
        if let Some(name) = parent.overridden.iter().find(|name| !self.params.values.contains_key(*name)) {
            return refusal(&format!("was given `{name}=`"));
        }

        let stored = StoredRun::read(&run)?;
        let (mut program, length) = self.applied_to(&stored)?;
        program.params.extend(length);
        Ok(Some((program, stored.job.seed)))
    }

    /// Compares the request with its parent. Returns the parent's state as a save of the branch's own program.
    pub(super) fn check(&self, options: &RunOptions) -> Result<(StoredRun, NewBranch)> {
        let mut state = self.from.read()?;
        check_state(&state)?;
        shipped_data::restore(&state.program);
        let (before, _) = state.program.compile_graph(NO_STEP)?;
        state.check_fixed_models(&before)?;

        // The program gets the form of a stored one, so that it equals that of a process which finds the branch on disk.
        let (given, length) = self.applied_to(&state)?;
        let mut warnings = warnings_about_arguments(&given);
        let params = program::overrides_of(&given.compile_graph(NO_STEP)?.0);
        let program = Program { params, origins: vec![], is_stored: true, ..given };
        let (mut after, _) = program.compile_graph(NO_STEP)?;

        let written_length = after.schedule;
        let is_stated =
            written_length != before.schedule || LENGTHS.iter().any(|name| self.params.values.contains_key(*name));
        // The parent may have been extended beyond the length of its program.
        after.schedule =
            given_length(&length)?.unwrap_or(if is_stated { written_length } else { state.job.graph.schedule });
        if options.iterations != Some(0) {
            check_length(&state, after.schedule)?;
        }
        let extended_to = Some(after.schedule).filter(|schedule| *schedule != written_length);

        let differences = Differences::between(&state, &before, &program, &after, options)?;
        warnings.extend_from_slice(&differences.warnings);
        let mut notices = if self.program.is_none() { ignored_edits(&program) } else { vec![] };
        notices.extend(
            carry_plan(&mut state.job, &before, &after).filter(|_| options.placement == PlacementOptions::default()),
        );
        if options.keep_best.is_none() && keep::requested(options, &after, Some(&state.job)).is_err() {
            state.job.keep.best = None;
            notices.push("the branch lacks the metric of its parent's `--keep-best`, so that flag is dropped".into());
        }
        adapt_job(&mut state.job, &before, after, &differences);
        state.job.templates.retain(|path, _| files::find(&program.folder, path).is_none());

        state.program = program;
        state.evaluated = false;
        let overridden = self.params.values.keys().cloned().collect();
        let is_from_end = state.is_complete;
        Ok((
            state,
            NewBranch { from: self.from.clone(), overridden, is_from_end, differences, extended_to, warnings, notices },
        ))
    }

    /// Applies the request to the program of a `run`. Also returns `steps=` or `epochs=`, if that is no param of the result.
    fn applied_to(&self, run: &StoredRun) -> Result<(Program, Overrides)> {
        let stored = &run.program;
        let inherited = stored.params.iter().map(|(name, _)| (name.clone(), stored.folder.clone())).collect();
        if self.program.is_none() && self.params.values.is_empty() {
            return Ok((Program { inherited, ..stored.clone() }, vec![]));
        }

        let mut program = self.program.clone().unwrap_or_else(|| Program { params: vec![], ..stored.clone() });
        let own_params = std::mem::replace(&mut program.params, stored.params.clone());
        program.is_stored = false;
        program.objects.clone_from(&stored.objects);
        program.inherited = inherited;
        program.branched_from = Some(run.dir.clone());
        own_params.into_iter().for_each(|(name, value)| program.set_param(&name, value));

        if self.params.values.contains_key("task") {
            program.libraries.retain(|(name, _)| is_shipped_library(name));
        }
        // The parent's `steps=` would take precedence.
        if self.params.values.contains_key("epochs") {
            program.params.retain(|(name, _)| name != "steps");
        }
        let mut program = self.params.apply(program)?;

        // Another program or task may lack some of the parent's params.
        let declared = program.compile().params;
        let is_unknown = |name: &str| declared.iter().all(|param| param.name != name);
        program.params.retain(|(name, _)| !(is_unknown(name) && program.inherited.contains_key(name)));
        let length = program.params.extract_if(.., |(name, _)| is_unknown(name) && LENGTHS.contains(&&**name));
        let length = length.collect();
        Ok((program, length))
    }
}

fn check_state(state: &StoredRun) -> Result<()> {
    if state.is_inherited {
        let message = format!("`{}` is a branch that has not saved a state of its own yet", state.dir.display());
        return Err(Error::usage(message, "branch from its parent, or resume it first"));
    }
    state.check_exported_models()
}

/// The warnings that a stored program no longer gets, without their places.
fn warnings_about_arguments(program: &Program) -> Vec<Diagnostic> {
    let as_stored = Program { is_stored: true, ..program.clone() }.compile().diagnostics;
    let mut warnings = program.compile().diagnostics;
    warnings.retain(|warning| as_stored.iter().all(|other| other.message != warning.message));
    warnings
        .retain(|warning| warning.has_code_in(&[Code::UnusedParam, Code::AmbiguousInput, Code::PromptedUnlikeBase]));
    warnings.into_iter().map(|warning| Diagnostic { labels: vec![], ..warning }).collect()
}

/// The length that `steps=` or `epochs=` gives a program without such a param.
fn given_length(given: &Overrides) -> Result<Option<Schedule>> {
    let Some((name, value)) = given.iter().find(|(_, value)| value != "0") else { return Ok(None) };
    let count = value
        .parse::<u32>()
        .map_err(|_| Error::usage(format!("`{name}={value}` is not a length"), "give a whole number"))?;
    Ok(Some(if name == "steps" { Schedule::Iterations(count as usize) } else { Schedule::Epochs(count as usize) }))
}

fn check_length(parent: &StoredRun, schedule: Schedule) -> Result<()> {
    let is_over = match schedule {
        Schedule::Iterations(count) => count <= parent.iteration,
        Schedule::Epochs(count) => {
            parent.is_complete && matches!(parent.job.graph.schedule, Schedule::Epochs(done) if count <= done)
        }
    };
    if !is_over {
        return Ok(());
    }
    Err(Error::usage(
        format!("a branch of {} has nothing left to do after iteration {}", length(schedule), parent.iteration),
        format!(
            "the length counts from the beginning of the parent; give a greater one, as in `steps={}`",
            2 * parent.iteration
        ),
    ))
}

/// A notice for each of the user's texts whose file differs from the stored copy that the branch runs.
fn ignored_edits(program: &Program) -> Vec<String> {
    let file_name = Path::new(&program.name).file_name().unwrap_or_default().to_string_lossy().into_owned();
    let main = (file_name, program.text.clone());
    let is_edited = |(name, stored): &&(String, String)| {
        program::read(&files::within(&program.folder, name))
            .is_ok_and(|now| !same_code(&String::from_utf8_lossy(&now), stored))
    };
    let edited = program.libraries.iter().chain([&main]).filter(is_edited);
    edited
        .map(|(name, _)| {
            format!(
                "`{name}` has changed, and the branch runs the parent's copy; name the program to take the new text"
            )
        })
        .collect()
}

/// Gives the job a placement for the graph `after`. Returns a notice if the parent's is given up.
fn carry_plan(job: &mut Job, before: &Graph, after: &Graph) -> Option<String> {
    let new_place = after.place.as_ref().filter(|_| !differences::is_same(&before.place, &after.place));
    if let Some(placement) = new_place.and_then(|place| Placement::of(after, place).ok()) {
        job.placement = placement;
        job.plan_origin = job.plan_origin.map(|_| PlanOrigin::Given);
        return None;
    }
    // Resuming reports a stored placement that is invalid.
    if !job.placement.is_for(&job.graph) {
        return None;
    }
    if let Some(placement) = job.placement.carried_over(&job.graph, after) {
        job.placement = placement;
        return None;
    }

    job.placement = Placement::widest(after, job.placement.ranks);
    job.plan_origin =
        job.plan_origin.map(|origin| if origin == PlanOrigin::Given { PlanOrigin::GivenRanks } else { origin });
    (job.placement.ranks > 1)
        .then(|| "the parent's plan lacks a call of this program, so the branch is placed anew".into())
}

/// Makes the parent's job one of the graph `after`. A model with an empty checkpoint is resolved as in a new run.
fn adapt_job(job: &mut Job, before: &Graph, mut after: Graph, differences: &Differences) {
    let indices = Vec::from_iter(after.models.iter().map(|model| {
        let index = before.models.iter().position(|other| other.name == model.name);
        index.filter(|_| !differences.inheritance.replaced_models.contains(&model.name))
    }));
    job.checkpoints =
        indices.iter().map(|index| index.and_then(|at| job.checkpoints.get(at).cloned()).unwrap_or_default()).collect();
    job.adapters = indices.iter().map(|index| job.adapters.get((*index)?)?.clone()).collect();

    let predates_identities = job.graph.data.iter().any(|data| data.options.predates_identities);
    after.data.iter_mut().for_each(|data| data.options.predates_identities = predates_identities);
    job.graph = after;
}
