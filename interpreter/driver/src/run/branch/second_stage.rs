//! The notice for `base=RUN/policy` where a branch may be meant.

use std::collections::BTreeSet;
use std::path::Path;

use rlhf_lang::graph::{ModelId, Scope};
use rlhf_plan::job::Job;
use rlhf_reports::{Input, InputKind};

use crate::run::validate::Validated;
use crate::run_dir::{branch_point, inputs};
use crate::{RunDir, python_objects};

/// Says what starts over, if a new run trains a model further on the rows that it was trained on. A complete run of
/// another program, as `sft` before `grpo`, is a stage of its own.
pub fn notice(run: &Validated, job: &Job, current: &BTreeSet<Input>) -> Option<String> {
    let graph = &run.graph;
    let trained = (0..graph.models.len())
        .find(|model| graph.changes(ModelId(*model as u32)))
        .filter(|_| run.earlier.is_none())?;
    let start = Path::new(job.adapters[trained].as_ref().unwrap_or(&job.checkpoints[trained]));
    let (dir, manifest) =
        start.ancestors().skip(1).take(2).find_map(|dir| Some((dir, RunDir::new(dir).manifest().ok()?)))?;

    let (data, ..) = graph.loads(Scope::Step).next()?;
    let name = inputs::data_name(&graph.data[data.0 as usize]);
    let rows =
        current.iter().find(|input| input.kind == InputKind::Data && input.path == python_objects::portable(&name))?;
    let is_continuation = manifest.program.name == run.program.stem || RunDir::new(dir).is_resumable();
    if !is_continuation || job.iterations == Some(0) || manifest.inputs.iter().all(|input| input.sha256 != rows.sha256)
    {
        return None;
    }

    let advice = branch_point::command(dir)
        .map(|(command, iterations)| format!("; `{command}` continues instead (N: {iterations})"));
    Some(format!(
        "this run starts over on the same rows as `{}`, with a new optimizer, and any reference is the trained model{}",
        dir.display(),
        advice.unwrap_or_default()
    ))
}
