//! Resolves and stores the files of replaced sources.
//!
//! The *source* of a `data`, `reward` or `env` item is the file or function that it reads. An override such as
//! `prompts=mine.jsonl` or `score=reward.py:f` *replaces* it. From Python, the value can also be a table or a function,
//! which the package writes to a file in [`FROM_PYTHON`]: a *stored object*. The *example rows* are the data files that
//! come with the shipped programs.

use std::io;
use std::path::{Path, PathBuf};

use rlhf_base::{disk, files, untrusted};
use rlhf_lang::compile::{Compiled, ScoreEntry};
use rlhf_lang::diag::{Code, Diagnostic};
use rlhf_lang::graph::{DataFormat, Graph, NO_DATA, Param, Reward, RewardSource, Scope, listed_paths};
use rlhf_workers::process::UserCode;

use crate::Program;
use crate::program::{self, Overrides};
use crate::run_dir::saved_model::SavedModel;

/// The folder in which the Python package stores objects; a run directory has a copy of the same name.
///
/// Paths in params begin at this folder, and its files are named by digest, so a param's value is the same anywhere.
pub const FROM_PYTHON: &str = rlhf_data::FROM_PYTHON;

/// Splits the path of a stored object, `PARENT/FROM_PYTHON/NAME-DIGEST.EXT`, into `PARENT/` and the rest. Returns
/// `None` for any other path.
pub fn split_stored(path: &str) -> Option<(&str, &str)> {
    let (folder, name) = path.rsplit_once('/')?;
    let (_, digest) = name.split_once('.')?.0.rsplit_once('-')?;
    let is_digest = digest.len() == 12 && digest.bytes().all(|byte| byte.is_ascii_hexdigit());
    let parent =
        folder.strip_suffix(FROM_PYTHON).filter(|parent| is_digest && (parent.is_empty() || parent.ends_with('/')))?;
    Some(path.split_at(parent.len()))
}

/// A path in the form that does not depend on where [`FROM_PYTHON`] is.
pub fn portable(path: &str) -> &str {
    split_stored(path).map_or(path, |(_, rest)| rest)
}

/// Makes the path of `task=FILE` absolute, if the file is in the working directory. Returns whether that has changed it.
pub fn resolve_task(program: &Program, compiled: &Compiled, overrides: &mut Overrides) -> bool {
    let chooses_task = !program.is_stored && compiled.params.iter().any(|param| param.ty == "task");
    if !chooses_task {
        return false;
    }
    let Some((_, task)) = overrides.iter_mut().find(|(name, _)| name == "task") else { return false };
    if !compiled.imports.contains(task) || split_stored(task).is_some() {
        return false;
    }

    let path = files::within(Path::new("."), task);
    let is_shipped = program::shipped(&program.stem) == Some(&program.text);
    if path.is_relative()
        && (path.exists() || is_shipped)
        && let Ok(absolute) = std::path::absolute(&path)
    {
        *task = absolute.display().to_string();
        return true;
    }
    false
}

/// Returns the overrides as a run records them, with paths that are valid from any working directory.
///
/// If the training data is replaced, the shipped example rows are disabled, since they cannot evaluate such a run.
pub fn resolved_overrides(
    program: &Program,
    compiled: &Compiled,
    graph: &Graph,
    mut overrides: Overrides,
) -> Overrides {
    let is_in_working_dir = program.folder.canonicalize().ok() == Path::new(".").canonicalize().ok();
    let replacement = |name: &str| graph.params.iter().find(|param| param.name == name && param.source().is_some());
    for (name, value) in &mut overrides {
        let Some(param) = replacement(name) else { continue };
        let resolve = |source: &str| if is_in_working_dir { source.into() } else { absolute(param, source, program) };
        *value = match compiled.task {
            Some(_) if name == "score" => map_scores(value, |entry| match entry {
                ScoreEntry::Python(function) => Some(resolve(function)),
                ScoreEntry::Model(path) => model_of_run(path),
                _ => None,
            }),
            _ => resolve(value),
        };
    }

    let trained = Vec::from_iter(graph.loads(Scope::Step).map(|(data, ..)| &graph.data[data.0 as usize]));
    if trained.iter().any(|data| replacement(&data.name).is_some()) {
        let others = graph.data.iter().filter(|data| !trained.contains(data) && replacement(&data.name).is_none());
        let examples = others.filter(|data| is_example(&program.folder, &data.path));
        overrides.extend(examples.map(|data| (data.name.clone(), NO_DATA.into())));
    }
    overrides
}

/// Warns (D313) if the user's prompts are scored by the example rows' reward, because the run names no other.
pub fn example_reward(graph: &Graph) -> Option<Diagnostic> {
    let is_replaced = |name: &str| graph.params.iter().any(|param| param.name == name && param.source().is_some());
    let is_example =
        |reward: &&Reward| matches!(&reward.source, RewardSource::Python { file, .. } if file == "envs/last_number.py");
    let reward = graph.rewards.iter().find(is_example)?;
    if !is_replaced("prompts") || is_replaced("score") {
        return None;
    }

    let message = "without `score=`, a response is right if its last number is that of the column `answer`";
    let help = "name a reward, as in `score=reward.py:score`; `score=task` keeps this one";
    Some(Diagnostic::warning(Code::RewardNeverPositive, reward.span, message).help(help))
}

/// Rewrites those entries of `score=` for which `change` has a new text.
pub fn map_scores(list: &str, change: impl Fn(&ScoreEntry) -> Option<String>) -> String {
    // The path of an existing file may contain commas, and is then not split into entries.
    let is_one_file =
        list.rsplit_once(':').is_some_and(|(file, function)| !function.contains(',') && Path::new(file).is_file());
    let entries = if is_one_file { vec![ScoreEntry::Python(list.into())] } else { ScoreEntry::list(list) };
    let texts = entries.iter().map(|entry| change(entry).unwrap_or_else(|| entry.text().into()).replace(',', "\\,"));
    Vec::from_iter(texts).join(",")
}

/// Resolves a run directory to its trained model: `runs/reward/judge` for `runs/reward`.
fn model_of_run(path: &str) -> Option<String> {
    let run = files::within(Path::new("."), path);
    let model = SavedModel::find(&run).ok().filter(|_| run.join(rlhf_plan::job::MANIFEST).is_file())?;
    Some(run.join(model.name).display().to_string())
}

/// Makes the graph read each stored object from the folder [`FROM_PYTHON`] in `dir`, if the object's file exists there.
pub fn locate(graph: &mut Graph, dir: &Path) {
    for path in stored_paths(graph) {
        if let Ok(file) = dir.join(portable(path)).canonicalize() {
            *path = file.display().to_string();
        }
    }
}

/// Copies the objects that a run reads into its directory, and makes `graph` read the copies.
pub fn store(graph: &mut Graph, out: &Path) -> io::Result<()> {
    for path in stored_paths(graph).into_iter().map(|path| PathBuf::from(&*path)) {
        untrusted::folder(&out.join(FROM_PYTHON))?;
        let library = path.with_file_name("cloudpickle.zip");
        for file in [library, path].iter().filter(|file| file.exists()) {
            let copy = out.join(FROM_PYTHON).join(file.file_name().unwrap_or_default());
            if copy.canonicalize().ok() != Some(file.canonicalize()?) {
                // A pickled function's globals may hold secrets. The copy keeps the temporary file's owner-only
                // permissions.
                let mut staged = tempfile::NamedTempFile::new_in(disk::parent(&copy))?;
                io::copy(&mut std::fs::File::open(file)?, staged.as_file_mut())?;
                staged.as_file().sync_all()?;
                staged.persist(copy)?;
            }
        }
    }
    locate(graph, out);
    Ok(())
}

/// Returns the graph's paths of data and of Python code that an override has set to a stored object.
fn stored_paths(graph: &mut Graph) -> Vec<&mut String> {
    let code = graph.rewards.iter_mut().filter_map(|reward| match &mut reward.source {
        RewardSource::Python { file, .. } => Some(file),
        _ => None,
    });
    let sources = Vec::from_iter(graph.params.iter().filter_map(Param::source));
    let is_given =
        |path: &str| split_stored(path).is_some_and(|(_, rest)| sources.iter().any(|given| given.contains(rest)));
    graph.data.iter_mut().map(|data| &mut data.path).chain(code).filter(|path| is_given(path)).collect()
}

/// Makes the paths of a source absolute, where they exist in the working directory.
fn absolute(param: &Param, source: &str, program: &Program) -> String {
    // A file that the user lacks must not be found among the examples of a shipped program.
    let is_shipped = program::shipped(&program.stem) == Some(&program.text);
    let working_dir = Path::new(".");
    let to_absolute = |path: &str| {
        std::path::absolute(files::within(working_dir, path)).map_or(path.into(), |path| path.display().to_string())
    };

    if source == NO_DATA || split_stored(source).is_some() {
        return source.into();
    }

    if param.ty == "data" {
        let entry = |path: &str| {
            // Anything but a data file may have a suffix, as in `DIRECTORY:SPLIT`.
            let name = if DataFormat::of_file(path).is_some() { path } else { path.split(':').next().unwrap_or(path) };
            let is_found =
                |folder: &Path| files::find(folder, name).is_some() || !rlhf_data::glob_files(folder, path).is_empty();
            if is_found(working_dir) || is_shipped && is_found(&program.folder) {
                to_absolute(path)
            } else {
                path.into()
            }
        };
        return Vec::from_iter(listed_paths(source).into_iter().map(entry)).join(",");
    }

    let local =
        source.rsplit_once(':').and_then(|(name, function)| Some((UserCode::local_file(working_dir, name)?, function)));
    local.map_or(source.into(), |(file, function)| format!("{}:{function}", file.display()))
}

/// Whether `path` names a shipped data file, and the user has no file of that name with other contents.
fn is_example(folder: &Path, path: &str) -> bool {
    let Some((_, rows)) = rlhf_shipped::data().iter().find(|(name, _)| *name == path) else { return false };
    let is_same = |file: PathBuf| program::read(&file).is_ok_and(|bytes| bytes == rows.as_bytes());
    files::find(folder, path).is_none_or(is_same)
}
