//! Renaming of a name throughout a file.

use crate::reference::{self, Chapter};
use crate::source::Span;
use crate::syntax::ast::ItemKind;
use crate::syntax::tokens::is_reserved;

use super::names::{Def, DefId, DefKind, Target};
use super::{Document, library};

impl Document {
    /// The span of the name at an offset, or the reason why it cannot be renamed.
    pub fn renamable(&self, offset: u32) -> Result<Span, String> {
        self.subject(offset).map(|(span, _)| span)
    }

    /// The edits that rename the name at an offset. A column keeps its name in the data file.
    pub fn rename(&self, offset: u32, to: &str) -> Result<Vec<(Span, String)>, String> {
        let (_, id) = self.subject(offset)?;
        let def = self.names.def(id);
        if to == def.name {
            return Ok(vec![]);
        }
        self.check_new_name(def, to)?;
        self.check_unparsed_text(def)?;

        let mentions = self.names.mentions_of(id);
        let mut edits: Vec<(Span, String)> = mentions.map(|m| (m.span, to.to_string())).collect();
        edits.extend(self.keep_column_key(def));
        Ok(edits)
    }

    /// The span and the definition of the name at an offset, or the reason why it cannot be renamed.
    fn subject(&self, offset: u32) -> Result<(Span, DefId), String> {
        let no_name = || "there is no name here".to_string();
        if self.in_comment(offset) {
            return Err(no_name());
        }

        let mention = self.names.at(offset).ok_or_else(no_name)?;
        let name = self.text(mention.span);
        match mention.target {
            Target::Def(id) if self.names.def(id).kind == DefKind::Import => {
                let def = self.names.def(id);
                Err(match self.imported(def) {
                    Some(at) => {
                        let file = &self.compiled.sources.get(at.file).name;
                        format!("`{name}` is defined in `{file}`; rename it there")
                    }
                    None => format!("`{name}` is imported, but no such function exists"),
                })
            }
            Target::Def(id) if self.is_shared(self.names.def(id)) => {
                Err(format!("tasks and algorithms know `{name}` by this name"))
            }
            Target::Def(id) => Ok((mention.span, id)),
            Target::Word(_) => Err(format!("`{name}` is part of the language")),
            Target::Label(head) => Err(match self.called(head) {
                Some((_, f)) => {
                    let file = &self.compiled.sources.get(f.name.span.file).name;
                    format!("`{name}` is an argument of `{}` in `{file}`", f.name.text)
                }
                None => format!("`{name}` is part of the language"),
            }),
            Target::Open => Err(match self.defined(mention) {
                Some(at) => {
                    let file = &self.compiled.sources.get(at.file).name;
                    format!("`{name}` is defined in `{file}`")
                }
                None => format!("`{name}` is not defined in this file"),
            }),
        }
    }

    /// Whether another file relies on the definition's name. That holds for a param that an imported file declares too,
    /// and for the fixed names, such as `prompt` and `score`, by which a task and an algorithm are joined.
    fn is_shared(&self, def: &Def) -> bool {
        let Some(task) = self.compiled.task else { return false };
        let mut others = self.compiled.libraries.iter().flat_map(|file| &file.items);
        match def.kind {
            DefKind::Param => {
                others.any(|item| matches!(&item.kind, ItemKind::Param(param) if param.name.text == def.name))
            }
            DefKind::Function | DefKind::Reward | DefKind::Data | DefKind::Column => {
                let is_part = ["prompt", "score", "sampling", "fits", "held"].contains(&&*def.name);
                def.name == "default_score" || is_part && task == self.compiled.file.id
            }
            _ => false,
        }
    }

    /// Checks that the new name is valid and unused in the definition's scope.
    fn check_new_name(&self, def: &Def, to: &str) -> Result<(), String> {
        let mut chars = to.chars();
        let has_valid_start = chars.next().is_some_and(|c| c.is_ascii_alphabetic() || c == '_');
        if !has_valid_start || !chars.all(|c| c.is_ascii_alphanumeric() || c == '_') {
            return Err(format!(
                "`{to}` is not a valid name: use letters, digits and `_`, and do not start with a digit"
            ));
        }

        if is_reserved(to) {
            return Err(format!("`{to}` is a keyword"));
        }
        let built_in = reference::builtin(to).is_some_and(|e| matches!(e.chapter, Chapter::Operator | Chapter::Verb));
        if built_in || matches!(to, "iteration" | "iterations") {
            return Err(format!("`{to}` is built in"));
        }
        let mut prelude = library::functions().iter();
        if prelude.any(|f| f.module == library::PRELUDE && f.name == to) {
            return Err(format!("`{to}` is a function of `{}`", library::PRELUDE));
        }

        let collides = |other: &&Def| {
            let either_is_global = other.visible.is_none() || def.visible.is_none();
            other.name == to && (either_is_global || other.item == def.item)
        };
        match self.names.defs.iter().find(collides) {
            Some(other) => {
                let line = self.source().line_column(other.span.lo).0;
                Err(format!("`{to}` is already a name, on line {line}"))
            }
            None => Ok(()),
        }
    }

    /// Rejects the rename if the name occurs in text that does not parse, whose mentions are unknown.
    fn check_unparsed_text(&self, def: &Def) -> Result<(), String> {
        let is_word = |c: char| c.is_ascii_alphanumeric() || c == '_';
        for bad in &self.names.bad {
            let mut words = self.text(*bad).split(|c| !is_word(c));
            if words.any(|w| w == def.name) {
                let line = self.source().line_column(bad.lo).0;
                return Err(format!("line {line} does not parse, and may refer to this `{}`", def.name));
            }
        }
        Ok(())
    }

    /// The edit that keeps a renamed column's key in the file: `question: text` becomes `q: text from "question"`.
    fn keep_column_key(&self, def: &Def) -> Option<(Span, String)> {
        let ItemKind::Data(data) = &self.compiled.file.items.get(def.item)?.kind else {
            return None;
        };
        let column = data.columns.iter().find(|c| c.name.span == def.span)?;
        let at = Span { lo: column.ty.span.hi, ..column.ty.span };
        column.from.is_none().then(|| (at, format!(" from \"{}\"", def.name)))
    }
}
