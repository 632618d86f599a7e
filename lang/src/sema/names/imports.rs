//! Loading of modules, their imports, and the definition of their names.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::rc::Rc;

use crate::ast::{self, ItemKind, Name, Use, UsePath};
use crate::diag::{Code, Diagnostic};
use crate::graph::{DataId, ModelId, RewardId, StateId};
use crate::sema::params::settings::SettingsBuiltin;
use crate::sema::task::mixture::listed_tasks;
use crate::sema::{PROGRAM, Sema};
use crate::source::{Source, Span};
use crate::spelling::nearest;
use crate::syntax::library::{Library, with_retired_items};

use super::modules::Module;

/// The definition that an item's name resolves to.
#[derive(Clone, Debug)]
pub(crate) enum Def {
    Param(usize),
    Data(DataId),
    Model(ModelId),
    /// A model behind a server, by its index among those of the draft.
    Served(usize),
    Reward(RewardId),
    State(StateId),
    /// A function. `item` indexes the items of the module's file, or the functions of a standard library module.
    Fn {
        module: usize,
        item: usize,
    },
    /// A param that several texts share, which is evaluated at its first use.
    Setting,
    /// A function or a column that the program imports from its task.
    FromTask,
    /// The task's `score`, as a callee.
    Score,
    /// A built-in function that exists only with `std.settings`.
    Builtin(SettingsBuiltin),
    /// An item whose error is already reported.
    Poison,
}

impl Sema<'_> {
    /// Adds a text as a module, with its functions and imports as names.
    pub(crate) fn add_module(&mut self, name: &str, text: &str) -> usize {
        let id = self.sources.add(Source::new(name, text));
        let (file, diagnostics) = crate::syntax::parse(id, text);
        self.diagnostics.extend(diagnostics);
        self.adopt(name, file)
    }

    /// Adds a parsed file as a module; its imports are read by [`Sema::imports`].
    pub(crate) fn adopt(&mut self, name: &str, file: ast::File) -> usize {
        let index = self.modules.add(Module {
            name: name.into(),
            file: Rc::new(file),
            names: BTreeMap::new(),
            is_importing: true,
            library: None,
            functions: BTreeMap::new(),
        });

        let file = self.modules[index].file.clone();
        for (i, item) in file.items.iter().enumerate() {
            if let ItemKind::Fn(function) = &item.kind {
                let def = Def::Fn { module: index, item: i };
                self.define(index, &function.name, def);
                for (i, param) in function.params.iter().enumerate() {
                    let first = function.params[..i].iter().find(|earlier| earlier.name.text == param.name.text);
                    if let Some(first) = first {
                        self.report_duplicate(&param.name, first.name.span);
                    }
                }
            }
            if let ItemKind::Bad(Some(name)) = &item.kind
                && !self.modules[index].names.contains_key(&name.text)
            {
                self.define(index, name, Def::Poison);
            }
        }
        index
    }

    /// The functions of the prelude, in scope everywhere. It is always module 1.
    pub(crate) fn add_prelude(&mut self) {
        let text = self.library_text("std.prelude").unwrap_or_default();
        let index = self.add_library("std.prelude", text);
        self.modules[index].is_importing = false;
    }

    /// The text of a module of functions, with what a stored run's copy adds to it.
    fn library_text(&self, path: &str) -> Option<Cow<'static, str>> {
        let shipped = rlhf_stdlib::module(path);
        match Some(path).filter(|path| path.starts_with("std.")).and_then(self.load) {
            Some(stored) => Some(with_retired_items(shipped.unwrap_or_default(), stored).into()),
            None => shipped.map(Cow::from),
        }
    }

    /// Adds a module of the standard library.
    fn add_library(&mut self, name: &str, text: Cow<'static, str>) -> usize {
        let id = self.sources.add(Source::new(name, &*text));
        let library = Library::of(id, text);
        let index = self.adopt(name, library.rest.clone());
        for (item, name) in library.names().enumerate() {
            let def = Def::Fn { module: index, item };
            self.modules[index].names.insert(name.text.clone(), (def, name.span));
        }
        self.modules[index].library = Some(library);
        index
    }

    /// Resolves the imports of a module.
    pub(crate) fn imports(&mut self, index: usize) {
        let file = self.modules[index].file.clone();
        for item in &file.items {
            if let ItemKind::Use(import) = &item.kind {
                self.import(index, import);
            }
        }
        self.modules[index].is_importing = false;
    }

    fn import(&mut self, index: usize, import: &Use) {
        if index == PROGRAM && self.names_task(import) {
            return self.import_task(import);
        }

        let target = match &import.path {
            UsePath::Dotted(names) => {
                let path: Vec<&str> = names.iter().map(|n| n.text.as_str()).collect();
                let span = match (names.first(), names.last()) {
                    (Some(first), Some(last)) => first.span.to(last.span),
                    _ => return,
                };
                self.load_standard_module(&path.join("."), span)
            }
            UsePath::File(path, span) => self.load_file(&self.imported_path(index, path), *span),
        };

        for name in &import.names {
            let def = match target {
                None => Def::Poison,
                Some(module) => self.exported(index, module, name),
            };
            self.define(index, name, def);
        }
    }

    /// The path of an import, relative to the program's folder. A task's imports are written relative to the task's own
    /// folder, since programs anywhere may use it.
    fn imported_path(&self, importer: usize, path: &str) -> String {
        // The importer belongs to the task if the task's own imports are still being resolved.
        let is_within_task =
            |task: &&str| self.modules.iter().take(importer + 1).any(|m| m.is_importing && m.name == *task);
        match self.given_tasks().into_iter().find(is_within_task).and_then(|task| task.rsplit_once('/')) {
            Some((folder, _)) if !path.starts_with(['/', '~']) => format!("{folder}/{path}"),
            _ => path.into(),
        }
    }

    /// The entries of `task=`.
    fn given_tasks(&self) -> Vec<&str> {
        self.override_value("task").map(listed_tasks).unwrap_or_default()
    }

    /// Loads a module of the standard library, and returns its index.
    pub(crate) fn load_standard_module(&mut self, path: &str, span: Span) -> Option<usize> {
        if let Some(known) = self.modules.index_of(path) {
            return Some(known);
        }
        if path == "std.settings" {
            return self.load_declarations(path);
        }

        let Some(text) = self.library_text(path) else {
            let modules = rlhf_stdlib::modules();
            let mut error = Diagnostic::error(Code::Import, span, format!("no module `{path}`"));
            error = match nearest(path, modules.iter().copied()) {
                Some(similar) => error
                    .help(format!("a similar one: `{similar}`"))
                    .guess(format!("use `{similar}`"), vec![(span, similar.to_string())]),
                None => error.help(format!("the modules are {}", modules.join(", "))),
            };
            return self.fail(error);
        };

        let index = self.add_library(path, text);
        self.imports(index);
        Some(index)
    }

    /// Imports a library file, relative to the program.
    pub(crate) fn load_file(&mut self, path: &str, span: Span) -> Option<usize> {
        if let Some(known) = self.modules.index_of(path) {
            if self.modules[known].is_importing {
                let importing = self.modules.iter().skip(known).filter(|m| m.is_importing);
                let mut names: Vec<String> = importing.map(|m| format!("`{}`", m.name)).collect();
                names.push(format!("`{path}`"));
                let cycle = names.join(" → ");
                return self.fail(
                    Diagnostic::error(Code::Cycle, span, format!("circular import: {cycle}"))
                        .help("move what both need into a file that imports neither"),
                );
            }
            return Some(known);
        }

        if !self.imported.iter().any(|p| p == path) {
            self.imported.push(path.into());
        }
        let Some(text) = (self.load)(path) else {
            let base = if self.given_tasks().contains(&path) { "working directory" } else { "program's folder" };
            return self.fail(
                Diagnostic::error(Code::Import, span, format!("no file `{path}`"))
                    .help(format!("the path is relative to the {base}")),
            );
        };

        let index = self.add_module(path, &text);
        let file = self.modules[index].file.clone();
        if file.items.iter().any(|i| matches!(i.kind, ItemKind::Step(_))) {
            let help = if self.is_standalone {
                "an expression can use one program"
            } else {
                "only files without `step` can be imported"
            };
            return self.fail(
                Diagnostic::error(Code::Import, span, format!("`{path}` is a program, not a library")).help(help),
            );
        }

        self.imports(index);
        Some(index)
    }

    /// Brings every function of a module or file into the scope of an expression.
    pub(crate) fn use_all(&mut self, into: usize, path: &str, span: Span) {
        let target =
            if path.ends_with(".rlhf") { self.load_file(path, span) } else { self.load_standard_module(path, span) };
        let Some(module) = target else {
            return;
        };
        // A later `--use` overrides an earlier one.
        let names = self.modules[module].names.clone();
        self.modules[into].names.extend(names);
    }

    /// The definition of a name that `importer` imports from `module`. Reports a missing one.
    fn exported(&mut self, importer: usize, module: usize, name: &Name) -> Def {
        // A library re-exports its imports.
        if let Some((def @ (Def::Fn { .. } | Def::Setting | Def::Builtin(_)), _)) =
            self.modules[module].names.get(&name.text)
        {
            return def.clone();
        }
        if let Some(builtin) =
            self.modules.settings_builtin(&name.text).filter(|_| self.modules.settings == Some(module))
        {
            return builtin;
        }
        if self.modules.has_unparsed_items(module) {
            return Def::Poison;
        }

        let path = self.modules[module].name.clone();
        let mut error = Diagnostic::error(Code::Import, name.span, format!("`{path}` has no function `{}`", name.text));
        let names: Vec<String> = self.modules[module].names.keys().cloned().collect();
        // Suppress follow-up errors at the calls of the function that was probably meant.
        for candidate in &names {
            let is_similar = strsim::osa_distance(&name.text, candidate) <= 3 || candidate.starts_with(&name.text);
            if is_similar {
                self.modules.reported_names.insert((importer, candidate.clone()));
            }
        }

        let by_prefix = || {
            let mut names = names.iter().map(String::as_str);
            names.find(|n| n.starts_with(&name.text))
        };
        error = match nearest(&name.text, names.iter().map(String::as_str)).or_else(by_prefix) {
            Some(similar) => error
                .help(format!("a similar one: `{similar}`"))
                .guess(format!("use `{similar}`"), vec![(name.span, similar.to_string())]),
            None => error.help(format!("it has {}", names.join(", "))),
        };
        self.report(error);
        Def::Poison
    }

    /// Defines a name in a module.
    pub(crate) fn define(&mut self, module: usize, name: &Name, def: Def) {
        // A poisoned name may be redefined.
        let known = self.modules[module].names.get(&name.text);
        if let Some((_, first)) = known.filter(|(known, _)| !matches!(known, Def::Poison)) {
            let first = *first;
            self.report_duplicate(name, first);
            return;
        }
        self.record_def(name.span, name.span, &def);
        self.modules[module].names.insert(name.text.clone(), (def, name.span));
    }

    /// Reports that `name` is already bound at `first`.
    pub(crate) fn report_duplicate(&mut self, name: &Name, first: Span) {
        let message = if first.file == name.span.file {
            let line = self.line(first);
            format!("`{}` is already bound on line {line}", name.text)
        } else {
            format!("`{}` is already bound", name.text)
        };
        self.report(
            Diagnostic::error(Code::DuplicateName, name.span, message)
                .label(first, "bound here")
                .help("names cannot be reassigned; choose another name"),
        );
    }
}
