//! The table of modules, and the lookup of their items by name.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Index, IndexMut};
use std::rc::Rc;

use crate::ast::{self, Item, ItemKind, Name};
use crate::sema::params::settings::SettingsBuiltin;
use crate::sema::{Def, PRELUDE, PROGRAM};
use crate::source::Span;
use crate::syntax::library::Library;

/// A parsed file and the names visible in it.
pub(crate) struct Module {
    /// `std.kl`, or a path as written.
    pub name: String,
    pub file: Rc<ast::File>,
    /// Items and imports, with the place that introduced them.
    pub names: BTreeMap<String, (Def, Span)>,
    /// Whether its imports are being resolved; reaching it again is an import cycle.
    pub is_importing: bool,
    /// The lazily parsed functions of a standard library module.
    pub library: Option<Library>,
    /// Functions that were called.
    pub functions: BTreeMap<usize, Rc<ast::Fn>>,
}

/// All modules, by index: the program, the prelude, then imports.
#[derive(Default)]
pub(crate) struct Modules {
    list: Vec<Module>,
    /// The index of `std.settings`, if any text imports it.
    pub settings: Option<usize>,
    /// Unresolved names by module, so that each is reported once.
    pub reported_names: BTreeSet<(usize, String)>,
}

impl Modules {
    /// Adds a module and returns its index.
    pub(crate) fn add(&mut self, module: Module) -> usize {
        self.list.push(module);
        self.list.len() - 1
    }

    pub(crate) fn get(&self, module: usize) -> Option<&Module> {
        self.list.get(module)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Module> {
        self.list.iter()
    }

    /// The module with this name or path, if it is loaded.
    pub(crate) fn index_of(&self, path: &str) -> Option<usize> {
        self.list.iter().position(|module| module.name == path)
    }

    /// An item of the file, or of the prelude.
    pub(crate) fn item(&self, name: &str, module: usize) -> Option<Def> {
        self.item_at(name, module).map(|(def, _)| def)
    }

    /// An item, and where it is defined.
    pub(crate) fn item_at(&self, name: &str, module: usize) -> Option<(Def, Span)> {
        let in_module = self.list.get(module)?.names.get(name);
        let prelude = || self.list.get(PRELUDE)?.names.get(name);
        in_module.or_else(prelude).cloned().or_else(|| Some((self.settings_builtin(name)?, Span::default())))
    }

    /// The function of this name in a module, by its module and index.
    pub(crate) fn function_of(&self, module: usize, name: &str) -> Option<(usize, usize)> {
        match self.item(name, module)? {
            Def::Fn { module, item } => Some((module, item)),
            _ => None,
        }
    }

    /// A built-in function that exists only with `std.settings`.
    pub(crate) fn settings_builtin(&self, name: &str) -> Option<Def> {
        self.settings?;
        Some(Def::Builtin(match name {
            "with_kl" => SettingsBuiltin::WithKl,
            "has_adapter" => SettingsBuiltin::HasAdapter,
            "reward_parts" => SettingsBuiltin::RewardParts,
            "reward_weights" => SettingsBuiltin::RewardWeights,
            "at_turns" => SettingsBuiltin::AtTurns,
            _ => return None,
        }))
    }

    /// A module's `param` item of this name, with its doc comment.
    pub(crate) fn declaration(&self, module: usize, name: &str) -> Option<(&ast::Param, Option<&String>)> {
        self.list[module].file.items.iter().find_map(|item| match item {
            Item { kind: ItemKind::Param(param), doc, .. } if param.name.text == name => Some((param, doc.as_ref())),
            _ => None,
        })
    }

    /// A function's tree.
    pub(crate) fn function(&mut self, module: usize, item: usize) -> Option<Rc<ast::Fn>> {
        let owner = self.list.get_mut(module)?;
        if let Some(cached) = owner.functions.get(&item) {
            return Some(cached.clone());
        }

        let function = match &owner.library {
            Some(library) => library.function(item)?,
            None => match &owner.file.items.get(item)?.kind {
                ItemKind::Fn(f) => f.clone(),
                _ => return None,
            },
        };
        let function = Rc::new(function);
        owner.functions.insert(item, function.clone());
        Some(function)
    }

    /// A function's name, where it is declared.
    pub(crate) fn function_name(&self, module: usize, item: usize) -> Option<&Name> {
        let m = self.list.get(module)?;
        if let Some(library) = &m.library {
            return library.name(item);
        }
        match &m.file.items.get(item)?.kind {
            ItemKind::Fn(f) => Some(&f.name),
            _ => None,
        }
    }

    /// The module that contains a span. An option from the command line belongs to the program.
    pub(crate) fn module_of(&self, span: Span) -> usize {
        self.list.iter().position(|module| module.file.id == span.file).unwrap_or(PROGRAM)
    }

    /// Whether an item of a file did not parse.
    pub(crate) fn has_unparsed_items(&self, module: usize) -> bool {
        let items = self.list.get(module).map(|m| &m.file.items);
        items.is_some_and(|items| items.iter().any(|item| matches!(item.kind, ItemKind::Bad(None))))
    }
}

impl Index<usize> for Modules {
    type Output = Module;

    fn index(&self, module: usize) -> &Module {
        &self.list[module]
    }
}

impl IndexMut<usize> for Modules {
    fn index_mut(&mut self, module: usize) -> &mut Module {
        &mut self.list[module]
    }
}

impl IntoIterator for Modules {
    type Item = Module;
    type IntoIter = std::vec::IntoIter<Module>;

    fn into_iter(self) -> Self::IntoIter {
        self.list.into_iter()
    }
}
