//! Compilation from text to graph: the one entry point of the command line, editors and every rank.

use std::rc::Rc;

use crate::diag::{Code, Diagnostic, Level};
use crate::facts::Facts;
use crate::graph::{Graph, Param};
use crate::sema::Sema;
use crate::source::{FileId, Sources};
use crate::syntax::ast;

pub use crate::expression::{Expression, Input, compile_expression};
pub use crate::sema::options::COMMAND_LINE;
pub use crate::sema::override_problem::{OverrideProblem, OverrideProblemKind};
pub use crate::sema::replacement::{Replaceable, replaceable};
pub use crate::sema::task::score_list::ScoreEntry;

/// The input of a compilation.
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
    /// The diagnostics that are about an override, each with the name of that override.
    pub override_problems: Vec<OverrideProblem>,
    /// Name resolutions and types, for editors.
    pub facts: Facts,
    /// Paths of the imported files, those that do not exist included.
    pub imports: Vec<String>,
    /// The items of the program and of its task whose sources a run can replace.
    pub replaceable: Vec<Replaceable>,
    /// The text of the program's task.
    pub task: Option<FileId>,
}

/// Checks a program and lowers it. The result is deterministic, and no text makes it panic.
pub fn compile(request: &Request) -> Compiled {
    let mut sema = Sema::new(stem(request.name), request.load);
    sema.add_module(request.name, request.text);
    sema.add_prelude();
    sema.graph.doc = sema.modules[0].file.doc.clone();
    sema.program(request.overrides);

    let file = (*sema.modules[0].file).clone();
    let params = sema.graph.params.clone();
    let has_step = file.items.iter().any(|i| matches!(i.kind, ast::ItemKind::Step(_)));
    let failed = sema.failed();
    let replaceable = sema.replaceable_sources();
    let task = sema.task_file();
    let user_files = sema.written_files();
    let facts = sema.take_facts();
    let imports = std::mem::take(&mut sema.imported);
    let mut diagnostics = std::mem::take(&mut sema.diagnostics);
    let mut override_problems = std::mem::take(&mut sema.override_problems);
    let modules = std::mem::take(&mut sema.modules).into_iter().skip(1);
    let libraries = modules.map(|m| Rc::unwrap_or_clone(m.file)).collect();

    if failed {
        // An error may have hidden the uses of a binding.
        diagnostics.retain(|d| d.code != Code::UnusedBinding);
    }
    let (graph, sources) = if failed || !has_step {
        (None, sema.sources)
    } else {
        let (mut graph, sources) = sema.finish();
        diagnostics.extend(crate::lint::check(&graph, &sources));
        diagnostics.extend(crate::lint::bare_constants(&file, &sources));
        crate::sema::unscored::add_masks(&mut graph);
        crate::sema::loss_terms::add_terms(&mut graph, &sources);
        (Some(graph), sources)
    };

    // Drop the lints that an `allow` comment silences.
    for file in &user_files {
        diagnostics = crate::lint::allow(file, &sources, diagnostics);
    }
    // An `allow` in a task is never reported as useless, since another algorithm may need it.
    diagnostics.retain(|d| d.code != Code::UselessAllow || d.span().map(|span| span.file) != task);
    override_problems.retain(|problem| diagnostics.contains(&problem.diagnostic));

    let failed = diagnostics.iter().any(|d| d.level == Level::Error);
    let graph = if failed { None } else { graph };
    diagnostics.sort_by_key(|d| d.span().map(|s| (s.file, s.lo)));
    Compiled {
        sources,
        file,
        libraries,
        params,
        graph,
        diagnostics,
        override_problems,
        facts,
        imports,
        replaceable,
        task,
    }
}

/// `grpo` of `algorithms/grpo.rlhf`.
fn stem(name: &str) -> &str {
    let file = name.rsplit(['/', '\\']).next().unwrap_or(name);
    file.strip_suffix(".rlhf").unwrap_or(file)
}
