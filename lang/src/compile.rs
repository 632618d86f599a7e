//! Compilation from text to graph: the one entry point of the command line, editors and every rank.

use std::rc::Rc;

use crate::diag::{Code, Diagnostic, Level};
use crate::facts::Facts;
use crate::graph::{Graph, Param};
use crate::overrides::Override;
use crate::sema::Sema;
use crate::source::{FileId, Sources};
use crate::syntax::ast;

pub use crate::expression::{Expression, Input, compile_expression};
pub use crate::sema::replacement::{Replaceable, replaceable};
pub use crate::sema::task::mixture::{listed_tasks, task_name};
pub use crate::sema::task::score_list::ScoreEntry;

/// The input of a compilation.
#[derive(Clone, Copy)]
pub struct Request<'a> {
    /// The file's name as diagnostics show it.
    pub name: &'a str,
    /// The program.
    pub text: &'a str,
    /// `name=value` as given for this run.
    pub overrides: &'a [(String, String)],
    /// The text of an imported `"mine.rlhf"`, if it exists.
    pub load: &'a dyn Fn(&str) -> Option<String>,
}

/// The use of a compiled program.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Purpose {
    /// The step and the evaluations run.
    #[default]
    Training,
    /// Only the evaluations run, as with `--iterations 0`. [`lint`] removes the step.
    Evaluation,
}

/// The result of a compilation.
pub struct Compiled {
    /// Every text that spans refer to.
    pub sources: Sources,
    /// The program's tree.
    pub file: ast::File,
    /// The trees of the other texts, in the order of their ids; standard library modules omit their functions.
    pub libraries: Vec<ast::File>,
    /// The params, also when there are errors elsewhere.
    pub params: Vec<Param>,
    /// The graph; `None` when there is an error, and for a library, which has no `step`.
    pub graph: Option<Graph>,
    /// Errors, warnings and hints, in the order of the text.
    pub diagnostics: Vec<Diagnostic>,
    /// The overrides, whose spans are among the sources.
    pub overrides: Vec<Override>,
    /// Name resolutions and types, for editors.
    pub facts: Facts,
    /// Paths of the imported files, those that do not exist included.
    pub imports: Vec<String>,
    /// The items of the program and of its task whose sources a run can replace.
    pub replaceable: Vec<Replaceable>,
    /// The text of the program's task; in a mixture, of the first.
    pub task: Option<FileId>,
    /// The texts of all its tasks.
    pub tasks: Vec<FileId>,
    pub purpose: Purpose,
}

/// Checks a program and lowers it. The result is deterministic, and no text makes it panic.
pub fn compile(request: &Request) -> Compiled {
    let given = Vec::from_iter(request.overrides.iter().map(|(name, _)| name.as_str()));
    lint(lower(request), request, &given)
}

/// The first half of [`compile`]: a graph that tells the program's params and inputs, but is not ready to run.
pub fn lower(request: &Request) -> Compiled {
    lower_for(request, Purpose::Training)
}

/// [`lower`] for any purpose.
pub fn lower_for(request: &Request, purpose: Purpose) -> Compiled {
    lower_without(request, purpose, None)
}

/// The second half of [`compile`]. `given` names the overrides that the user has written, which must have an effect.
pub fn lint(mut compiled: Compiled, request: &Request, given: &[&str]) -> Compiled {
    let mut diagnostics = std::mem::take(&mut compiled.diagnostics);
    diagnostics.extend(crate::lint::ineffective_overrides(&compiled, request, given));

    let Compiled { graph, sources, file, libraries, tasks, purpose, .. } = &mut compiled;
    if let Some(graph) = graph {
        diagnostics.extend(crate::lint::record_rewards(graph, sources));
        graph.drop_watched_sources();
        if *purpose == Purpose::Evaluation {
            crate::sema::remove_step::remove_step(graph);
        }
        diagnostics.extend(crate::lint::check(graph, sources));
        crate::sema::unscored::add_masks(graph);
        crate::sema::loss_terms::add_terms(graph, sources);
    }

    // Drop the lints that an `allow` comment silences.
    for file in libraries.iter().filter(|library| tasks.contains(&library.id)).chain([&*file]) {
        diagnostics = crate::lint::allow(file, sources, diagnostics);
    }
    // An `allow` in a task is never reported as useless, since another algorithm may need it.
    // One in the program may be needed for its step.
    let may_be_needed =
        |d: &Diagnostic| *purpose == Purpose::Evaluation || d.span().is_some_and(|span| tasks.contains(&span.file));
    diagnostics.retain(|d| d.code != Code::UselessAllow || !may_be_needed(d));

    if diagnostics.iter().any(|d| d.level == Level::Error) {
        *graph = None;
    }
    diagnostics.sort_by_key(|d| d.span().map(|s| (s.file, s.lo)));
    Compiled { diagnostics, ..compiled }
}

/// [`lower`] without the override `omitted`. Its text stays among the sources, so that all spans stay the same.
pub(crate) fn lower_without(request: &Request, purpose: Purpose, omitted: Option<&str>) -> Compiled {
    let mut sema = Sema::new(stem(request.name), request.load);
    sema.purpose = purpose;
    sema.add_module(request.name, request.text);
    sema.add_prelude();
    sema.add_overrides(request.overrides);
    sema.overrides.retain(|given| Some(&*given.name) != omitted);
    sema.graph.doc = sema.modules[0].file.doc.clone();
    sema.program();

    let file = (*sema.modules[0].file).clone();
    let params = sema.graph.params.clone();
    let has_step = sema.written_step().is_some();
    let failed = sema.failed();
    let replaceable = sema.all_replaceable_sources();
    let task = sema.task_file();
    let tasks = sema.task_files();
    let facts = sema.take_facts();
    let imports = std::mem::take(&mut sema.imported);
    let overrides = std::mem::take(&mut sema.overrides);
    let mut diagnostics = std::mem::take(&mut sema.diagnostics);
    let modules = std::mem::take(&mut sema.modules).into_iter().skip(1);
    let libraries = modules.map(|m| Rc::unwrap_or_clone(m.file)).collect();

    if failed {
        // An error may have hidden the uses of a binding.
        diagnostics.retain(|d| d.code != Code::UnusedBinding);
    }
    let (graph, sources) = if failed || !has_step {
        (None, sema.sources)
    } else {
        let (graph, sources) = sema.finish();
        (Some(graph), sources)
    };
    Compiled {
        sources,
        file,
        libraries,
        params,
        graph,
        diagnostics,
        overrides,
        facts,
        imports,
        replaceable,
        task,
        tasks,
        purpose,
    }
}

/// `grpo` of `algorithms/grpo.rlhf`.
fn stem(name: &str) -> &str {
    let file = name.rsplit(['/', '\\']).next().unwrap_or(name);
    file.strip_suffix(".rlhf").unwrap_or(file)
}
