//! L001 for the items of a task that nothing reads.

use crate::diag::{Code, Diagnostic};
use crate::ide::{DefKind, Names};
use crate::reference::{self, Chapter};
use crate::sema::{PROGRAM, Sema};
use crate::settings::Setting;
use crate::source::is_shipped_library;
use crate::spelling::nearest;

impl Sema<'_> {
    /// Reports each item of a user's task that neither the task nor the program names, and whose name has no meaning.
    pub(crate) fn warn_unused_task_items(&mut self) -> Option<()> {
        let task = self.task.as_ref()?;
        let is_alone = task.module == PROGRAM;
        let rows = task.rows.name.span;
        let module = &self.modules[task.module];
        if is_shipped_library(&module.name) {
            return None;
        }

        let names = Names::of(&module.file, &self.sources.get(module.file.id).text);
        let parts = reference::entries().iter().filter(|entry| entry.chapter == Chapter::Task);
        for def in names.defs.iter().filter(|def| def.span != rows && !def.name.starts_with('_')) {
            let parts_of_kind = |keyword: &str| {
                let of_kind =
                    parts.clone().filter(|entry| entry.signature.contains(&format!("{keyword} {}", entry.name)));
                Vec::from_iter(of_kind.map(|entry| entry.name))
            };
            let (meaningful, help) = match def.kind {
                DefKind::Data => {
                    (parts_of_kind("data"), "name it `held` to evaluate on it, or add an `eval` block over it")
                }
                DefKind::Reward => (
                    parts_of_kind("reward"),
                    "call a reward in `fn score`, and an environment in `fn sampling() = { with: … }`",
                ),
                DefKind::Function => {
                    (parts_of_kind("fn"), "remove it; if another algorithm imports it, say so with `// allow(L001): …`")
                }
                DefKind::Param => (
                    Vec::from_iter(Setting::all().iter().map(|setting| &*setting.name)),
                    "it is neither a setting nor a param of the algorithm",
                ),
                _ => continue,
            };

            let name = def.name.as_str();
            let is_mentioned = names.mentions_of(names.item(name)?).nth(1).is_some();
            let is_in_program = !is_alone && self.modules[PROGRAM].names.contains_key(name);
            let similar = nearest(name, meaningful.iter().copied());
            // Without an algorithm, only a misspelling shows that none reads a function or a param.
            let may_be_read = is_alone && similar.is_none() && matches!(def.kind, DefKind::Function | DefKind::Param);
            if is_mentioned || is_in_program || may_be_read || meaningful.contains(&name) {
                continue;
            }

            let help =
                similar.map_or(help.into(), |similar| format!("a similar name has a meaning in a task: `{similar}`"));
            self.report(
                Diagnostic::warning(Code::UnusedBinding, def.span, format!("`{name}` is never used")).help(help),
            );
        }
        Some(())
    }
}
