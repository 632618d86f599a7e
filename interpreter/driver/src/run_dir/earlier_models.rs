//! Keeps a launch from overwriting saved models that are further trained than its own starting point.
//!
//! This can happen in two ways: a run resumes from a state that is older than its models ([`keep_ahead`]), or it has no
//! resume state and starts over ([`set_aside`]). The models of a complete run also outlast its extension ([`keep_end`]).

use std::path::{Path, PathBuf};
use std::{fs, io};

use rlhf_base::saved_files::SavedFiles;
use rlhf_base::{disk, eval_rows, kept_states, untrusted};
use rlhf_checkpoint::files::BASE_SUFFIX;
use rlhf_lang::graph::Graph;
use rlhf_plan::job::{self, ITERATION, Job, KEPT, KEPT_END, LineStamp, METRICS, SAMPLES, STAGING};

use super::RunDir;
use super::saved_model::is_model;
use crate::{Error, Result};

/// The logs that resuming rewinds.
const LOGS: &[&str] = &[METRICS, SAMPLES];

/// Preserves each model that was saved after an iteration N later than `resumed`, by linking it and the logs into
/// `checkpoint-N`. Rank 0 removes that folder when it has saved iteration N again. Returns a notice for each model.
pub fn keep_ahead(dir: &Path, resumed: usize) -> io::Result<Vec<String>> {
    let mut notices = vec![];
    for name in folder_names(dir)?.into_iter().filter(|name| is_model(&dir.join(name)) && !name.ends_with(BASE_SUFFIX))
    {
        let Some(iteration) = saved_iteration(dir, &name).filter(|saved| *saved > resumed) else {
            continue;
        };

        let kept = dir.join(format!("{KEPT}{iteration}"));
        untrusted::folder(&kept)?;
        LOGS.iter().try_for_each(|log| link_whole(dir, log, &kept, disk::link_as))?;
        link_whole(dir, &name, &kept, SavedFiles::link)?;

        notices.push(format!(
            "`{name}` was saved after iteration {iteration}, and the run resumes after {resumed}; it is kept in {} until the run reaches that iteration",
            kept.display()
        ));
    }
    Ok(notices)
}

/// Preserves the models of a run that was complete after `iteration`, as `checkpoint-end-N`. Returns a notice.
pub fn keep_end(dir: &Path, graph: &Graph, iteration: usize) -> io::Result<String> {
    let kept = dir.join(format!("{KEPT_END}{iteration}"));
    untrusted::folder(&kept)?;
    for model in graph.kinds().filter_map(|kind| kind.changes()).map(|model| &graph.model(model).name) {
        link_whole(dir, model, &kept, SavedFiles::link)?;
        link_whole(dir, &format!("{model}-adapter"), &kept, SavedFiles::link)?;
    }
    Ok(format!("the complete run's model is kept in {}", kept.display()))
}

/// Links an entry of the run directory into `kept`, where it appears whole. Does nothing if it is missing, or is there already.
fn link_whole(dir: &Path, name: &str, kept: &Path, link: fn(&Path, &Path) -> io::Result<()>) -> io::Result<()> {
    if !dir.join(name).exists() || kept.join(name).exists() {
        return Ok(());
    }
    let staging = tempfile::Builder::new().prefix(STAGING).tempdir_in(dir)?;
    link(&dir.join(name), &staging.path().join(name))?;
    fs::rename(staging.path().join(name), kept.join(name))
}

/// Refuses a new run that starts from a model which [`set_aside`] would move.
pub fn refuse_as_base(job: &Job) -> Result<()> {
    let is_moved = |path: &str| {
        let path = Path::new(path).canonicalize().ok()?;
        let inner = path.strip_prefix(Path::new(&job.out).canonicalize().ok()?).ok()?;
        let is_top_level = inner.components().count() == 1;
        Some(is_top_level || inner.to_string_lossy().starts_with(KEPT))
    };
    match job.checkpoints.iter().chain(job.adapters.iter().flatten()).find(|path| is_moved(path) == Some(true)) {
        Some(path) => Err(Error::usage(
            format!("a run that starts from `{path}` would replace that model"),
            "choose another `--out`",
        )),
        None => Ok(()),
    }
}

/// Clears the directory for a run that starts over. If the earlier run saved a model or responses, its files move to `earlier-N`,
/// and the returned notice says so. Otherwise its logs, batches and evaluation rows are deleted.
pub fn set_aside(dir: &Path) -> io::Result<Vec<String>> {
    let mut models = folder_names(dir)?;
    models.retain(|name| name.starts_with(KEPT) || name == kept_states::FOLDER || is_model(&dir.join(name)));
    let present =
        |names: &[&str]| Vec::from_iter(names.iter().map(PathBuf::from).filter(|name| dir.join(name).exists()));
    let batches = super::batches::file_names(dir);

    let responses = present(&[job::RESPONSES, job::PAIRS]);

    if models.is_empty() && responses.is_empty() {
        batches.iter().try_for_each(|name| fs::remove_file(dir.join(name)))?;
        eval_rows::remove_from(dir, 0)?;
        for log in present(&[LOGS, &[job::DIAGNOSTICS]].concat()) {
            fs::remove_file(dir.join(log))?;
        }
        return Ok(vec![]);
    }

    let earlier = disk::unused_path(dir, "earlier");
    fs::create_dir(&earlier)?;

    // Hard links suffice for these files: the new run replaces them by renaming, which leaves the links intact.
    for name in present(&[job::PROGRAM, job::MANIFEST, job::JOB, "libraries"]) {
        disk::link_into(&dir.join(name), &earlier)?;
    }
    let others = [job::DIAGNOSTICS, job::CURVES, job::BENCHMARKS, job::END_STATE, job::UNKEPT_SCORE, eval_rows::FOLDER];
    let results = [present(&[LOGS, &others].concat()), responses].concat();
    let kept = if models.is_empty() { "sampled responses" } else { "trained models" };
    for name in results.into_iter().chain(models.into_iter().chain(batches).map(PathBuf::from)) {
        fs::rename(dir.join(&name), earlier.join(&name))?;
    }

    Ok(vec![format!(
        "`{}` has {kept} and no resume state, so the run starts over; they are kept in {}, with their logs",
        dir.display(),
        earlier.display()
    )])
}

/// The iteration of a saved model. Older versions did not store it, so the manifest and the metrics are fallbacks.
pub(super) fn saved_iteration(dir: &Path, model: &str) -> Option<usize> {
    let run = RunDir::new(dir);
    let stated = run.json::<LineStamp>(Path::new(model).join(ITERATION)).ok().map(|stamp| stamp.iteration);
    stated
        .or_else(|| run.manifest().ok()?.outcome?.saved_iteration)
        .or_else(|| Some(run.metrics().ok()?.steps.last()?.iteration))
}

/// The names of a directory's visible folders.
fn folder_names(dir: &Path) -> io::Result<Vec<String>> {
    let folders = fs::read_dir(dir)?.flatten().filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
    let names = folders.filter_map(|entry| entry.file_name().into_string().ok());
    Ok(names.filter(|name| !name.starts_with('.')).collect())
}
