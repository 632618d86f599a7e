//! The params of a mixture: which of them each task has for itself, and whose default wins for those of the whole run.

use crate::diag::{Code, Diagnostic};
use crate::graph::{Const, name_in_mixture};
use crate::overrides::Override;
use crate::sema::names::tree::mentions;
use crate::sema::{Def, PROGRAM, Sema};
use crate::settings::Setting;

use super::Member;

/// The setting that limits the tokens of a response.
const LIMIT: &str = "limit";

impl Sema<'_> {
    /// The name under which the graph has a param: `sums.limit` if the current task has its own `limit`.
    pub(crate) fn param_name(&self, name: &str) -> String {
        if self.has_own_param(name) { self.qualified(name) } else { name.into() }
    }

    /// The task of a mixture in which a shared param is declared and evaluated; `None` if that is no task.
    pub(crate) fn owner_of_param(&self, name: &str) -> Option<usize> {
        let mixing = self.mixing.as_ref()?;
        if self.has_own_param(name) {
            return mixing.current;
        }
        if self.is_of_whole_run(name) {
            return self.tasks_declaring(name).first().copied();
        }
        mixing.current.filter(|_| self.override_of(name).is_some())
    }

    /// The `limit` that the program of a mixture reads, which is the largest among its trained tasks. `None` for other params.
    pub(crate) fn longest_limit(&mut self, name: &str) -> Option<Const> {
        if name != LIMIT || !self.is_between_tasks() {
            return None;
        }
        let limits = self.each_trained_task(|sema| sema.setting_value(LIMIT));
        limits.into_iter().flatten().max_by_key(|limit| limit.number().map(|tokens| tokens as u64))
    }

    /// Warns of the settings of the whole run for which tasks have different defaults, and refuses an override of one for a
    /// single task.
    pub(crate) fn review_shared_settings(&mut self) -> Option<()> {
        let names = Vec::from_iter(self.mixing.as_ref()?.members.iter().map(|member| member.name.clone()));
        for Override { name, span, .. } in self.overrides.clone() {
            let Some((task, setting)) = name.split_once('.') else { continue };
            if names.iter().any(|known| known == task) && self.is_of_whole_run(setting) {
                let message = format!("`{setting}` is a setting of the whole run, so one task cannot have its own");
                self.report(Diagnostic::error(Code::TaskMismatch, span, message).help(format!("write `{setting}=`")));
            }
        }

        for param in self.graph.params.clone() {
            if param.overridden || !self.is_of_whole_run(&param.name) {
                continue;
            }
            let defaults = Vec::from_iter(self.tasks_declaring(&param.name).into_iter().filter_map(|task| {
                let (span, value) = self.in_task(Some(task), |sema| sema.default_of_task(&param.name))?;
                Some((&names[task], span, value))
            }));

            let Some(((first, span, value), others)) = defaults.split_first() else { continue };
            let Some((other, other_span, other_value)) = others.iter().find(|(.., other)| other != value) else {
                continue;
            };
            let name = &param.name;
            let message =
                format!("the run has `{name}={value}` from `{first}`, although `{other}` sets it to {other_value}");
            let help = format!("the first task that sets it decides for the whole run; choose with `{name}=`");
            if param.value == *value {
                let warning = Diagnostic::warning(Code::AmbiguousInput, *span, message);
                self.report(warning.label(*other_span, "the other value").help(help));
            }
        }
        Some(())
    }

    /// Whether all tasks share a param: a setting that says so, or a param of the program.
    fn is_of_whole_run(&self, name: &str) -> bool {
        match Setting::named(name) {
            Some(setting) => setting.is_of_whole_run(),
            None => self.modules.declaration(PROGRAM, name).is_some() || self.imports_setting(name),
        }
    }

    fn imports_setting(&self, name: &str) -> bool {
        matches!(self.modules.item(name, PROGRAM), Some(Def::Setting))
    }

    /// Whether the current task has a value of a param for itself. Its `limit` always is its own, unless the run gives one for all
    /// tasks, because the program reads the largest under that name.
    fn has_own_param(&self, name: &str) -> bool {
        let (Some(mixing), Some(task), Some(current)) = (&self.mixing, &self.task, self.current_task()) else {
            return false;
        };
        let is_given = |name: &str| mixing.overrides.iter().any(|given| given.name == name_in_mixture(current, name));
        if is_given(name) || self.override_of(name).is_some() || self.is_of_whole_run(name) {
            return is_given(name);
        }

        // The default of `eval_temperature`, for one, follows `eval_samples`.
        let is_declared = |name: &str| self.modules.declaration(task.module, name).is_some();
        let library = self.modules.settings.and_then(|module| self.modules.declaration(module, name));
        let follows_own = library.and_then(|(param, _)| param.default.as_ref()).is_some_and(|default| {
            let mut own = Setting::all().iter().filter(|other| !other.is_of_whole_run());
            own.any(|other| mentions(default, &other.name) && (is_given(&other.name) || is_declared(&other.name)))
        });
        name == LIMIT || is_declared(name) || follows_own
    }

    /// The indices of the trained tasks that declare a param. A watched task sets nothing for the whole run.
    fn tasks_declaring(&self, name: &str) -> Vec<usize> {
        let members = self.mixing.iter().flat_map(|mixing| &mixing.members).enumerate();
        let declares = |member: &Member| !member.is_watched && self.modules.declaration(member.module, name).is_some();
        members.filter(|(_, member)| declares(member)).map(|(task, _)| task).collect()
    }
}
