//! Resolves the paths of a program's inputs.
//!
//! A relative path is looked up in the folder of its *origin*: the working directory for a command, or the folder of the
//! params file, the task or the program in which it is written. The working directory and the program's folder follow.
//!
//! Later stages read every path as the program's own, with [`files::find`]. So a path is made absolute here unless
//! that finds the same file.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use rlhf_base::{disk, files};
use rlhf_lang::compile::{Compiled, ScoreEntry, listed_tasks, task_name};
use rlhf_lang::diag::{Code, Diagnostic};
use rlhf_lang::graph::{
    Const, Data, DataFormat, Graph, ModelKind, NO_DATA, Param, RewardSource, listed_paths, name_in_task,
};
use rlhf_lang::source::{FileId, Span, is_shipped_library};
use rlhf_lang::syntax::{ast, parse};
use rlhf_workers::process::UserCode;

use crate::program::Overrides;
use crate::python_objects::split_stored;
use crate::run_dir::saved_model::{SavedModel, is_model};
use crate::{Program, shipped_data};

/// The form of a value that holds paths.
#[derive(Clone, Copy, PartialEq)]
pub enum PathKind {
    /// Files and globs with commas between them, `DIRECTORY:SPLIT` or `WORKBOOK:SHEET`.
    Rows,
    /// A Python file or module, which `:NAME` may follow.
    Code,
    /// A model's directory, or a run that has saved one.
    Model,
    /// The list of `score=`.
    Scores,
    Task,
    File,
}

/// The place where a path is written.
struct Origin {
    folder: PathBuf,
    /// The param that holds it; `None` for a path in an item of the task.
    param: Option<String>,
    /// The folder of the task that declares this param, which would look there for a relative path.
    reader: Option<PathBuf>,
}

/// Resolves the paths of one compilation.
pub struct PathResolver<'p> {
    program: &'p Program,
    /// Diagnostics, each with the name of the override that it is about.
    ambiguities: Vec<(String, Diagnostic)>,
}

impl<'p> PathResolver<'p> {
    pub fn new(program: &'p Program) -> Self {
        PathResolver { program, ambiguities: vec![] }
    }

    /// Resolves `task=FILE`, without which the types of the other overrides are unknown.
    pub fn resolve_task(&mut self, overrides: &mut Overrides) {
        let is_file = |value: &str| value.contains(".rlhf") || value.contains('/');
        if let Some((name, value)) = overrides.iter_mut().find(|(name, value)| name == "task" && is_file(value))
            && declared_param(&parse(FileId(0), &self.program.text).0, name).is_none()
        {
            let origin = Origin { folder: self.program.origin_folder(name), param: Some(name.clone()), reader: None };
            let resolve =
                |task: &str| if is_file(task) { self.resolve(PathKind::Task, task, &origin) } else { task.into() };
            *value = Vec::from_iter(listed_tasks(value).into_iter().map(resolve)).join(",");
        }
    }

    /// Resolves the other overrides, and adds one for each path that the task gives a param. A run stores these, and so
    /// resumes with the same files.
    pub fn resolve_params(&mut self, compiled: &mut Compiled, overrides: &mut Overrides) {
        for param in compiled.params.clone() {
            let Const::Text(written) = &param.value else { continue };
            let folder = match param.ty.as_str() {
                _ if param.overridden => Some(self.program.origin_folder(&param.name)),
                "path" | "checkpoint" => {
                    task_with_default(compiled, &param).and_then(|task| self.task_folder(compiled, task))
                }
                _ => None,
            };
            let Some(folder) = folder else { continue };
            let Some(kind) = path_kind(compiled, &param, written) else {
                self.refuse_file_as_text(&param, written, &folder);
                continue;
            };

            let reader = self.task_folder(compiled, param.span.file).filter(|_| param.source().is_none());
            let resolved = self.resolve(kind, written, &Origin { folder, param: Some(param.name.clone()), reader });
            if resolved != *written {
                overrides.retain(|(name, _)| *name != param.name);
                overrides.push((param.name, resolved));
            }
        }
    }

    /// Resolves the paths that are written in the task, and the runs that stand for models. Adds all diagnostics.
    pub fn finish(mut self, compiled: &mut Compiled) {
        for (name, found) in std::mem::take(&mut self.ambiguities) {
            let given = compiled.overrides.iter().find(|given| given.name == name);
            compiled.diagnostics.extend(given.map(|given| found.label(given.span, "")));
        }

        let task_folders = compiled.tasks.iter().filter_map(|task| Some((*task, self.task_folder(compiled, *task)?)));
        let task_folders = BTreeMap::from_iter(task_folders);
        let Some(graph) = &mut compiled.graph else { return };
        for GraphPath { kind, path, file } in graph_paths(graph) {
            if let Some(folder) = file.and_then(|file| task_folders.get(&file)) {
                *path = self.resolve(kind, path, &Origin { folder: folder.clone(), param: None, reader: None });
            } else if kind == PathKind::Model {
                *path = self.model_of_run(path);
            }
        }

        for reward in &mut graph.rewards {
            if let RewardSource::Command { span, .. } = &reward.source
                && let Some(folder) = task_folders.get(&span.file)
            {
                reward.options.command_folder = Some(folder.display().to_string());
            }
        }
    }

    /// Returns a value with each of its paths resolved.
    fn resolve(&mut self, kind: PathKind, value: &str, origin: &Origin) -> String {
        let entries = match kind {
            PathKind::Rows if value == NO_DATA || is_share(value) => return value.into(),
            PathKind::Rows => {
                Vec::from_iter(listed_paths(value).into_iter().map(|path| (Some(kind), path.to_string())))
            }
            PathKind::Scores => score_entries(value),
            _ => vec![(Some(kind), value.into())],
        };

        let resolved = entries.into_iter().map(|(kind, entry)| {
            let Some(kind) = kind else { return entry };
            let (path, suffix) = split_suffix(kind, &entry);
            let located = self.locate(kind, path, origin).map_or(path.into(), |file| file.display().to_string());
            if kind == PathKind::Model { self.model_of_run(&located) } else { located + suffix }
        });
        let escaped = resolved.map(|entry| if kind == PathKind::Scores { entry.replace(',', "\\,") } else { entry });
        Vec::from_iter(escaped).join(",")
    }

    /// Returns the absolute form of one path, or `None` if it can stay as it is written.
    fn locate(&mut self, kind: PathKind, path: &str, origin: &Origin) -> Option<PathBuf> {
        if path.is_empty() || path.contains("://") || split_stored(path).is_some() {
            return None;
        }
        let find = |folder: &Path| find_in(folder, kind, path);
        let in_working_dir = find(Path::new("."));
        let beside_program = find(&self.program.folder);

        let Some(chosen) = find(&origin.folder).or(in_working_dir.clone()) else {
            // A file that the user lacks must not be found among the examples of a shipped program.
            let is_example = kind == PathKind::Rows && beside_program.is_some();
            let is_missing = self.program.is_shipped() && (is_example || kind == PathKind::Task);
            let is_missing_from_task = origin.param.is_none() && DataFormat::of_file(path).is_some();
            return (is_missing || is_missing_from_task)
                .then(|| std::path::absolute(files::within(&origin.folder, path)).ok())?;
        };

        let is_other = |file: &PathBuf| !is_same_file(file, &chosen);
        let others = [
            in_working_dir.clone(),
            beside_program.clone().filter(|_| !self.program.is_shipped()),
            origin.reader.as_deref().and_then(find),
        ];
        if let (Some(param), Some(other)) = (&origin.param, others.into_iter().flatten().find(is_other)) {
            let message =
                format!("`{path}` could be `{}` or `{}`; the run reads the first", chosen.display(), other.display());
            let found =
                Diagnostic::bare(Code::AmbiguousInput, message).help("an absolute path says which one you mean");
            self.ambiguities.push((param.clone(), crate::error::as_warning(found)));
            return Some(chosen);
        }

        // A run records where its models and templates are, but looks its rows and its code up again when it resumes.
        let found_later = match kind {
            PathKind::Model | PathKind::File => beside_program.or(in_working_dir),
            PathKind::Task if in_working_dir.is_some() && !path.starts_with(['/', '~']) => None,
            _ => beside_program,
        };
        found_later.as_ref().is_none_or(is_other).then_some(chosen)
    }

    /// Completes the path of a run, or of a kept checkpoint, by its trained model: `runs/reward/judge` for `runs/reward`.
    fn model_of_run(&self, path: &str) -> String {
        let run = files::find(&self.program.folder, path).filter(|dir| !path.is_empty() && !is_model(dir));
        let model = run.and_then(|run| Some(Path::new(path).join(SavedModel::find(&run).ok()?.name.file_name()?)));
        model.map_or(path.into(), |model| model.display().to_string())
    }

    /// The folder of a `file` that is a task, unless the program finds the task's files by itself.
    fn task_folder(&self, compiled: &Compiled, file: FileId) -> Option<PathBuf> {
        let folder = &self.program.folder;
        let source =
            compiled.sources.get(Some(file).filter(|file| compiled.tasks.contains(file) && *file != compiled.file.id)?);
        let task_folder = match source.name.as_str() {
            // A shipped task, whose files may have to be unpacked.
            name if is_shipped_library(name) && shipped_data::is_complete(&source.text, folder) => return None,
            name if is_shipped_library(name) => shipped_data::folder(&source.text),
            // A task that Python gives as text has no folder of its own.
            name if split_stored(name).is_some() => ".".into(),
            name => disk::parent(&files::within(folder, name)),
        };
        task_folder.canonicalize().ok().filter(|task_folder| !is_same_file(task_folder, folder))
    }

    /// Refuses the name of a file as the value of a setting whose text a model reads.
    fn refuse_file_as_text(&mut self, Param { name, .. }: &Param, text: &str, origin: &Path) {
        if ["system", "rubric"].contains(&name.as_str()) && files::within(origin, text).is_file() {
            let message = format!("`{name}` would be the text `{text}`, and not the contents of that file");
            let help = format!("for the file's contents, write `{name}=\"$(cat {})\"`", crate::shell::quoted(text));
            self.ambiguities.push((name.clone(), Diagnostic::bare(Code::AmbiguousInput, message).help(help)));
        }
    }
}

/// Whether two values of an override name the same files for a program in `folder`, however they spell them.
pub fn name_same_files(first: &str, second: &str, folder: &Path) -> bool {
    let parts = |value: &str| {
        let file = |part: &str| {
            find_in(folder, PathKind::Rows, part)
                .filter(|_| !part.is_empty())
                .map(|file| file.canonicalize().unwrap_or(file))
        };
        Vec::from_iter(value.split([',', ':']).map(|part| file(part).ok_or(part.to_string())))
    };
    parts(first) == parts(second)
}

/// The default that a task declares for a param. In a mixture, that is the task whose name the param has, or else the first.
pub fn task_default(compiled: &Compiled, name: &str) -> Option<Span> {
    let default_in = |task: &FileId| {
        let file = compiled.libraries.iter().find(|library| library.id == *task)?;
        let own_name = name_in_task(&task_name(compiled.sources.get(*task).name.trim_start_matches("task.")), name);
        Some(declared_param(file, own_name.unwrap_or(name))?.default.as_ref()?.span)
    };
    compiled.tasks.iter().find_map(default_in)
}

/// The kind of paths that a param holds: by its type, or else by the place in which the graph has its value.
fn path_kind(compiled: &mut Compiled, param: &Param, value: &str) -> Option<PathKind> {
    Some(match param.ty.as_str() {
        "data" => PathKind::Rows,
        "reward" if compiled.task.is_some() && param.name.rsplit('.').next() == Some("score") => PathKind::Scores,
        "reward" | "env" => PathKind::Code,
        "checkpoint" => PathKind::Model,
        "path" => PathKind::File,
        "task" | "secret" => return None,
        _ => {
            let mut inputs = graph_paths(compiled.graph.as_mut()?).into_iter();
            let kind = inputs.find(|input| *input.path == split_suffix(input.kind, value).0)?.kind;
            if kind == PathKind::Rows { PathKind::File } else { kind }
        }
    })
}

/// A path that an item of the graph reads.
struct GraphPath<'g> {
    kind: PathKind,
    path: &'g mut String,
    /// The text that names it; `None` if the run has replaced the item's source.
    file: Option<FileId>,
}

fn graph_paths(graph: &mut Graph) -> Vec<GraphPath<'_>> {
    let source = |name: &str| graph.params.iter().find(|param| param.name == name).and_then(Param::source);
    let scores = graph.params.iter().filter(|param| graph.written_name(&param.name) == "score");
    let scores = Vec::from_iter(scores.filter_map(Param::source));
    let is_score_given = |text: &str| scores.iter().any(|list| list.contains(text));

    let mut paths = vec![];
    // A share, as in `held=0.1`, has the path of the training rows.
    let has_given_file = |data: &Data| source(&data.name).is_some_and(|source| !is_share(source));
    let split_files = graph.data.iter().filter(|data| data.options.part.is_some() && has_given_file(data));
    let split_files = Vec::from_iter(split_files.map(|data| data.path.clone()));
    for data in graph.data.iter_mut().filter(|data| data.format != DataFormat::Mixture) {
        let is_replaced =
            if data.options.part.is_some() { split_files.contains(&data.path) } else { has_given_file(data) };
        paths.push(GraphPath {
            kind: PathKind::Rows,
            path: &mut data.path,
            file: (!is_replaced).then_some(data.span.file),
        });
    }
    for reward in &mut graph.rewards {
        let is_replaced = reward.options.is_replaced
            && (source(&reward.name).is_some()
                || !scores.is_empty()
                || source("measure").is_some() && reward.name.ends_with(".measure"));
        if let RewardSource::Python { file, span, .. } = &mut reward.source {
            paths.push(GraphPath { kind: PathKind::Code, path: file, file: (!is_replaced).then_some(span.file) });
        }
    }
    for model in &mut graph.models {
        paths.extend(model.template.as_mut().map(|path| GraphPath {
            kind: PathKind::File,
            path,
            file: Some(model.span.file),
        }));
        if let ModelKind::Causal { checkpoint, span } | ModelKind::Scalar { checkpoint, span, .. } = &mut model.kind {
            let file = (!is_score_given(checkpoint)).then_some(span.file);
            paths.push(GraphPath { kind: PathKind::Model, path: checkpoint, file });
        }
    }
    paths
}

fn is_share(source: &str) -> bool {
    source.parse::<f64>().is_ok()
}

/// The entries of `score=`, each with the kind of its path if it has one.
pub fn score_entries(list: &str) -> Vec<(Option<PathKind>, String)> {
    // The path of an existing file may contain commas, and is then not split into entries.
    let (file, function) = split_suffix(PathKind::Code, list);
    if !function.contains(',') && Path::new(file).is_file() {
        return vec![(Some(PathKind::Code), list.into())];
    }

    let with_kind = |entry: ScoreEntry| match entry {
        ScoreEntry::Python(function) => (Some(PathKind::Code), function),
        ScoreEntry::Model(path) => (Some(PathKind::Model), path),
        other => (None, other.text().into()),
    };
    ScoreEntry::list(list).into_iter().map(with_kind).collect()
}

/// Splits `FILE:NAME` or `DIRECTORY:SPLIT` before its colon.
fn split_suffix(kind: PathKind, entry: &str) -> (&str, &str) {
    let last_part = entry.rfind('/').unwrap_or(0);
    let colon = match kind {
        PathKind::Code => entry[last_part..].rfind(':'),
        PathKind::Rows if DataFormat::of_file(entry).is_none() => entry[last_part..].find(':'),
        _ => None,
    };
    entry.split_at(colon.map_or(entry.len(), |colon| last_part + colon))
}

/// The absolute form of a path, if `folder` has that file, module or glob.
fn find_in(folder: &Path, kind: PathKind, path: &str) -> Option<PathBuf> {
    let file = std::path::absolute(files::within(folder, path)).ok()?;
    match kind {
        PathKind::Code if file.is_file() => file.canonicalize().ok(),
        PathKind::Code if path.ends_with(".py") => None,
        PathKind::Code => UserCode::local_file(folder, path),
        _ => (file.exists() || !rlhf_data::glob_files(folder, file.to_str()?).is_empty()).then_some(file),
    }
}

/// Whether two paths lead to one file, or two globs lie in one folder.
fn is_same_file(first: &Path, second: &Path) -> bool {
    let existing = |path: &Path| path.ancestors().find_map(|ancestor| ancestor.canonicalize().ok());
    existing(first) == existing(second)
}

/// The user's task whose default a param has, if any.
fn task_with_default(compiled: &Compiled, param: &Param) -> Option<FileId> {
    let span = task_default(compiled, &param.name)?;
    let source = compiled.sources.get(span.file);
    let is_users = !is_shipped_library(&source.name);
    (is_users && Some(source.slice(span)) == param.default.as_deref()).then_some(span.file)
}

fn declared_param<'f>(file: &'f ast::File, name: &str) -> Option<&'f ast::Param> {
    file.items.iter().find_map(|item| match &item.kind {
        ast::ItemKind::Param(param) if param.name.text == name => Some(param),
        _ => None,
    })
}
