//! Compares a run that begins with the run that it starts from, whether as a branch (`--from`) or as a new stage (`base=RUN`).

mod leaks;
pub(crate) mod prompts;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use rlhf_lang::graph::{Data, Graph, ModelId, Scope};
use rlhf_plan::job::{JOB, Job};
use rlhf_reports::{Input, InputKind};

use super::reporter::Reporter;
use super::validate::Validated;
use crate::run_dir::saved_model::SavedModel;
use crate::run_dir::{branch_point, inputs};
use crate::{RunDir, python_objects};

/// Runs that are followed back at most, since their records could form a cycle.
const MAX_ANCESTORS: usize = 16;

/// Says which held-out rows of a run that begins now its model has been trained on. `current` has the run's inputs.
pub(super) fn compare(run: &Validated, job: &Job, current: &BTreeSet<Input>, reporter: &mut Reporter) {
    let branched = run.earlier.as_ref().map(|parent| RunDir::new(&parent.dir));

    // A branch has the checkpoints of its parent, so only its first ancestor is found in another way.
    let parent = branched.or_else(|| trainer_of_base(&run.graph, job));
    let ancestors = std::iter::successors(parent.clone(), parent_of).take(MAX_ANCESTORS);
    let warnings = Vec::from_iter(leaks::find(run, current, &Vec::from_iter(ancestors)));
    reporter.warn_once(rlhf_check::silence(warnings, &run.sources));

    if let Some(parent) = parent.filter(|_| run.earlier.is_none() && job.iterations != Some(0)) {
        reporter.notices(starts_over_notice(run, &parent, current));
    }
}

/// The run that has saved the checkpoint of the first model which a job trains.
fn trainer_of_base(graph: &Graph, job: &Job) -> Option<RunDir> {
    let trained = (0..graph.models.len()).find(|model| graph.is_written_as_trained(ModelId(*model as u32)))?;
    let start = job.adapters.get(trained).and_then(Option::as_ref).or(job.checkpoints.get(trained))?;
    Some(RunDir::new(short_path(SavedModel::find(Path::new(start)).ok()?.run)))
}

fn parent_of(run: &RunDir) -> Option<RunDir> {
    let branched =
        run.history().parent.map(|parent| RunDir::new(parent.run)).filter(|parent| parent.manifest().is_ok());
    branched.or_else(|| trainer_of_base(&run.graph()?, &run.json(JOB).ok()?))
}

/// A path relative to the working directory, if it is below that.
fn short_path(path: PathBuf) -> PathBuf {
    let relative = std::env::current_dir().ok().and_then(|here| Some(path.strip_prefix(here).ok()?.to_owned()));
    relative.filter(|relative| !relative.as_os_str().is_empty()).unwrap_or(path)
}

/// Says what starts over, if a new run trains a model further on the rows that it was trained on. A complete run of
/// another program, as `sft` before `grpo`, is a stage of its own.
fn starts_over_notice(run: &Validated, parent: &RunDir, current: &BTreeSet<Input>) -> Option<String> {
    let manifest = parent.manifest().ok()?;
    let (data, ..) = run.graph.loads(Scope::Step).next()?;
    let rows = data_input(&run.graph.data[data.0 as usize], current)?;
    let is_continuation = manifest.program.name == run.program.stem || parent.is_resumable();
    if !is_continuation || manifest.inputs.iter().all(|input| input.sha256 != rows.sha256) {
        return None;
    }

    let advice = branch_point::command(parent.path())
        .map(|(command, iterations)| format!("; `{command}` continues instead (N: {iterations})"));
    Some(format!(
        "this run starts over on the same rows as `{}`, with a new optimizer, and any reference is the trained model{}",
        parent.path().display(),
        advice.unwrap_or_default()
    ))
}

/// The entry of a dataset among the inputs of a run.
fn data_input<'i>(data: &Data, recorded: &'i BTreeSet<Input>) -> Option<&'i Input> {
    let name = inputs::data_name(data);
    recorded.iter().find(|input| input.kind == InputKind::Data && input.path == python_objects::portable(&name))
}
