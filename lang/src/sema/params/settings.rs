//! Params that a program shares with `std.settings` and with its task.
//!
//! Such a param is called a *setting*. If several of these files declare the same name, the declarations are merged into
//! one param. A setting is evaluated at its first use. So its default may read a param of another file, and a run records
//! only the settings that it needs.
//!
//! `top_p`, `top_k`, `renormalize` and `stop` are a special case. If a program or a task declares a param with such a
//! name and also reads it, the name means that param and no longer the setting. Its value then reaches only the
//! `generate` calls to which it is passed.

use crate::ast::{self, ItemKind};
use crate::diag::{Code, Diagnostic};
use crate::graph::Const;
use crate::sema::{Def, PROGRAM, Sema, UsedItem};
use crate::source::{Span, is_shipped_library};

/// The built-in functions that exist only with `std.settings`.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum SettingsBuiltin {
    WithKl,
    HasAdapter,
    RewardParts,
    RewardWeights,
    AtTurns,
}

impl Sema<'_> {
    /// Loads `std.settings`, `std.task` or a shipped task, and returns the module's index. `self.load` is asked first,
    /// since a stored run keeps the copies that it started with.
    pub(crate) fn load_declarations(&mut self, path: &str) -> Option<usize> {
        if let Some(known) = self.modules.index_of(path) {
            return Some(known);
        }
        let stored = (self.load)(path);
        let module = self.add_module(path, stored.as_deref().or(rlhf_stdlib::declarations(path))?);
        self.imports(module);

        if path == "std.settings" {
            self.modules.settings = Some(module);
            self.define_settings(module);
        }
        Some(module)
    }

    /// Evaluates the params that the program declares or imports, and those that the run gives.
    pub(super) fn shared_params(&mut self) {
        for module in self.task_modules().into_iter().filter(|module| *module != PROGRAM).chain([PROGRAM]) {
            self.define_settings(module);
        }

        let mut visible =
            Vec::from_iter(self.modules[PROGRAM].names.iter().filter(|(_, (def, _))| matches!(def, Def::Setting)));
        visible.sort_by_key(|(_, (_, span))| span.lo);
        let visible = Vec::from_iter(visible.into_iter().map(|(name, (_, span))| (name.clone(), *span)));
        for (name, span) in visible {
            self.record_setting(&name, span);
        }
        self.given_params();
        self.each_mixed_task(Sema::given_params);
    }

    fn given_params(&mut self) {
        for given in self.overrides.clone() {
            self.shared_param(&given.name);
        }
    }

    /// Evaluates a shared param for a use at `span`, which editors then resolve to its declaration.
    pub(crate) fn record_setting(&mut self, name: &str, span: Span) -> Option<usize> {
        let index = self.shared_param(name)?;
        self.record_def(span, self.graph.params[index].span, &Def::Param(index));
        Some(index)
    }

    /// The index of a shared param, which is evaluated if it is new. `None` if no text declares it.
    pub(super) fn shared_param(&mut self, name: &str) -> Option<usize> {
        let recorded_name = self.param_name(name);
        if let Some(known) = self.graph.params.iter().position(|param| param.name == recorded_name) {
            return Some(known);
        }
        self.in_task(self.owner_of_param(name), |sema| sema.add_shared_param(name, recorded_name))
    }

    /// The default that the task declares for a shared param, and its place.
    pub(crate) fn default_of_task(&mut self, name: &str) -> Option<(Span, Const)> {
        let (declared, _) = self.merged_declaration(name)?;
        Some((declared.default.as_ref()?.span, self.param(&declared, None)?))
    }

    fn add_shared_param(&mut self, name: &str, recorded_name: String) -> Option<usize> {
        let (declared, doc) = self.merged_declaration(name)?;
        if self.pending_settings.contains(&recorded_name) {
            let message = format!(
                "the default of `{name}` depends on itself: `{}` → `{name}`",
                self.pending_settings.join("` → `")
            );
            return self
                .fail(Diagnostic::error(Code::Cycle, declared.name.span, message).help("make one of them a constant"));
        }

        // Hide the calls that are being inlined, so that an error in the default is not blamed on the function that
        // happens to read the setting first.
        let callers = (std::mem::take(&mut self.inlining.stack), std::mem::take(&mut self.inlining.call_sites));
        self.pending_settings.push(recorded_name);
        let index = self.add_param(&declared, doc);
        self.pending_settings.pop();
        (self.inlining.stack, self.inlining.call_sites) = callers;

        // If the command line gives `epochs=` and no `steps=`, then `steps` becomes 0, which lets the epochs set the
        // length.
        if name == "steps"
            && self.override_value("steps").is_none()
            && self.override_value("epochs").is_some()
            && self.is_param("epochs")
        {
            self.graph.params[index].value = Const::Int(0);
        }
        if let Some(longest) = self.longest_limit(name).filter(|_| !self.graph.params[index].overridden) {
            self.graph.params[index].value = longest;
        }
        Some(index)
    }

    /// Reads a setting that the compiler applies by itself.
    pub(crate) fn setting_value(&mut self, name: &str) -> Option<Const> {
        let index = self.shared_param(name).filter(|index| !self.unset_params.contains(index))?;
        self.used.insert(UsedItem::Param(index));
        Some(self.graph.params[index].value.clone())
    }

    /// Whether the value of a setting comes from the run or from one of the user's files, and is no shipped default.
    pub(crate) fn is_chosen_by_user(&mut self, name: &str) -> bool {
        let default = self.merged_declaration(name).and_then(|(declared, _)| declared.default);
        default.is_some_and(|default| !is_shipped_library(&self.sources.get(default.span.file).name))
            || self.shared_param(name).is_some_and(|index| self.graph.params[index].overridden)
    }

    pub(crate) fn text_setting(&mut self, name: &str) -> Option<String> {
        Some(match self.setting_value(name)? {
            Const::Text(text) => text,
            other => other.to_string(),
        })
    }

    /// Whether `name=none` switches a setting off. That holds for those that are empty in `std.settings`.
    pub(super) fn can_be_switched_off(&self, name: &str) -> bool {
        self.has_implicit_options() && matches!(self.library_default(name), Some("\"\"" | "[]"))
    }

    /// The default of a setting as `std.settings` writes it.
    pub(crate) fn library_default(&self, name: &str) -> Option<&str> {
        let span = self.modules.declaration(self.modules.settings?, name)?.0.default.as_ref()?.span;
        Some(self.sources.get(span.file).slice(span))
    }

    fn define_settings(&mut self, module: usize) {
        for item in &self.modules[module].file.clone().items {
            if let ItemKind::Param(param) = &item.kind {
                self.define(module, &param.name, Def::Setting);
            }
        }
    }

    /// Merges the declarations of a shared param, and returns the result with its doc comment. The precedence is:
    ///
    /// * for the type and the range: the program, `std.settings`, the task;
    /// * for the default: a task chosen for this run, the program, the program's own task, `std.settings`.
    fn merged_declaration(&self, name: &str) -> Option<(ast::Param, String)> {
        let program = self.modules.declaration(PROGRAM, name);
        let library =
            self.modules.declaration(self.modules.settings?, name).filter(|_| !self.hides_sampling_setting(name));
        let task = self.task.as_ref().filter(|_| !self.is_between_tasks());
        let task = task.and_then(|task| self.modules.declaration(task.module, name));
        let is_task_chosen = self.task.as_ref().is_some_and(|task| task.is_chosen);
        let chosen = if is_task_chosen { task } else { None };

        // A param that the task declares `secret` stays secret, whatever its type in the other files.
        let task_secret = task.filter(|(param, _)| matches!(&param.ty.kind, ast::TypeKind::Name(ty) if ty == "secret"));
        let (declared, _) = task_secret.or(program).or(library).or(task)?;
        let (with_default, _) = chosen.or(program).or(task).or(library)?;
        let doc = [program, task, library].into_iter().flatten().find_map(|(_, doc)| doc.cloned());
        Some((ast::Param { default: with_default.default.clone(), ..declared.clone() }, doc.unwrap_or_default()))
    }
}
