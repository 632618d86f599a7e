//! Resolves the paths in a task: the `.rlhf` text that supplies a program's data and rewards.
//!
//! A task's paths are relative to its own folder, but all paths of a graph are read relative to the program's folder.
//! Where the two folders differ, the task's paths must be made absolute.

use std::path::Path;

use rlhf_base::{disk, files};
use rlhf_lang::compile::Compiled;
use rlhf_lang::graph::{DataFormat, Graph, ModelKind, RewardSource, listed_paths};
use rlhf_lang::source::FileId;
use rlhf_workers::process::UserCode;

use crate::{replaced, shipped_data};

/// Makes the task's paths in the graph absolute. Returns `None` if it leaves the graph alone, for example because there
/// is no task, or the program in `folder` finds the task's files already.
pub fn locate(compiled: &mut Compiled, folder: &Path) -> Option<()> {
    let task = compiled.task?;
    let source = compiled.sources.get(task);
    let graph = compiled.graph.as_mut()?;

    let task_folder = match rlhf_stdlib::declarations(&source.name) {
        // A shipped task, whose files may have to be unpacked.
        Some(_) if shipped_data::is_complete(&source.text, folder) => return None,
        Some(_) => shipped_data::folder(&source.text),
        // A task that Python gives as text has no folder of its own.
        None if replaced::split_stored(&source.name).is_some() => ".".into(),
        None => disk::parent(&files::within(folder, &source.name)),
    };
    let task_folder = task_folder
        .canonicalize()
        .ok()
        .filter(|task_folder| folder.canonicalize().ok().as_ref() != Some(task_folder))?;

    locate_data(graph, task, &task_folder);
    locate_code_and_models(graph, task, &task_folder);
    Some(())
}

fn locate_data(graph: &mut Graph, task: FileId, task_folder: &Path) {
    let is_replaced = |name: &str| {
        let source = graph.params.iter().find(|param| param.name == name).and_then(|param| param.source());
        // A number, as in `held=0.1`, names no file: it holds out a share of the training rows, whose path is still the
        // task's.
        source.is_some_and(|source| source.parse::<f64>().is_err())
    };
    for data in graph.data.iter_mut().filter(|data| data.span.file == task && !is_replaced(&data.name)) {
        // A data file that is neither beside the task nor in the working directory gets the task's folder too. Left
        // relative, its path could match an example file of a shipped program instead of being reported as missing.
        let is_file = DataFormat::FILES.contains(&data.format);
        let locate = |path: &str| match files::within(task_folder, path) {
            beside if beside.exists() || is_file && !Path::new(path).exists() => beside.display().to_string(),
            _ => path.to_string(),
        };
        data.path = Vec::from_iter(listed_paths(&data.path).into_iter().map(locate)).join(",");
    }
}

fn locate_code_and_models(graph: &mut Graph, task: FileId, task_folder: &Path) {
    for reward in &mut graph.rewards {
        let is_given = graph.params.iter().any(|param| param.name == reward.name && param.source().is_some());
        if let RewardSource::Python { file, span, .. } = &mut reward.source
            && span.file == task
            && !is_given
            && let Some(path) = UserCode::local_file(task_folder, file)
        {
            *file = path.display().to_string();
        }
    }

    for model in &mut graph.models {
        if let ModelKind::Scalar { checkpoint, span, .. } = &mut model.kind
            && span.file == task
            && task_folder.join(&*checkpoint).exists()
        {
            *checkpoint = task_folder.join(&*checkpoint).display().to_string();
        }
    }
}
