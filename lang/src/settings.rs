//! The settings as `std.settings` describes them, for help texts and advice.

use std::sync::OnceLock;

use crate::ast::{CommentKind, Item, ItemKind};
use crate::source::FileId;

/// A param of `std.settings`.
pub struct Setting {
    /// The name.
    pub name: String,
    /// The heading under which `--help` lists it: the last `//` comment above it.
    pub group: String,
    /// The doc comment.
    pub doc: String,
}

impl Setting {
    /// All settings, in the order of their declarations.
    pub fn all() -> &'static [Setting] {
        static SETTINGS: OnceLock<Vec<Setting>> = OnceLock::new();
        SETTINGS.get_or_init(|| {
            let (file, _) =
                crate::syntax::parse(FileId(0), rlhf_stdlib::declarations("std.settings").unwrap_or_default());
            let setting = |item: &Item| {
                let ItemKind::Param(param) = &item.kind else { return None };
                let mut headings = file.comments.iter().filter(|comment| comment.kind == CommentKind::Line);
                let group = headings.rfind(|heading| heading.span.lo < item.span.lo)?.text.trim().into();
                Some(Setting { name: param.name.text.clone(), group, doc: item.doc.clone().unwrap_or_default() })
            };
            file.items.iter().filter_map(setting).collect()
        })
    }

    /// The setting of this name.
    pub fn named(name: &str) -> Option<&'static Setting> {
        Setting::all().iter().find(|setting| setting.name == name)
    }

    /// Whether all tasks of a mixture share it. These are the settings of the model and of its updates, and those that decide how
    /// the responses of one call are scored.
    pub fn is_of_whole_run(&self) -> bool {
        ["Model", "Training"].contains(&&*self.group) || ["group", "temperature", "renormalize"].contains(&&*self.name)
    }

    /// The condition for it to have an effect, from the doc line "Needs ….".
    pub fn requirement(&self) -> Option<&str> {
        self.doc.lines().find_map(|line| line.trim().strip_prefix("Needs ")?.strip_suffix('.'))
    }

    /// The option that it feeds, from the doc's last sentence "Sets `option:`.".
    pub fn option(&self) -> Option<&str> {
        Some(self.doc.split_once("Sets `")?.1.split_once('`')?.0)
    }
}
