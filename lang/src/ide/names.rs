//! Definitions and mentions of names, from the tree alone.
//!
//! A *mention* is one occurrence of a name. The compiler's own table of names, in `facts.rs`, covers only the code that
//! it lowered. This index also resolves names in uncalled functions and next to syntax errors.

use crate::source::Span;
use crate::syntax::ast::{File, ItemKind, Name};

use super::walk::Walk;

/// Index into [`Names::defs`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct DefId(pub usize);

/// The kind of a definition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum DefKind {
    Import,
    Param,
    Data,
    Column,
    Model,
    Reward,
    State,
    Function,
    Argument,
    Axis,
    Binding,
}

/// The definition of a name.
#[derive(Clone, Debug)]
pub struct Def {
    /// The name.
    pub name: String,
    /// The span of the name.
    pub span: Span,
    /// The kind of definition.
    pub kind: DefKind,
    /// The item it is part of: index into the file's items.
    pub item: usize,
    /// The span in which the name is in scope; `None` means the whole file.
    pub visible: Option<Span>,
    /// For an argument of a function, its type as written.
    pub ty: Option<Span>,
}

/// The target of a mention.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target {
    /// A name of this file, or the import of one.
    Def(DefId),
    /// A keyword or built-in name, with its chapter of the reference.
    Word(crate::reference::Chapter),
    /// An argument label of the call or keyword at the start of this span.
    Label(Span),
    /// Unresolved by the tree alone: a prelude function, or an unknown name.
    Open,
}

/// The context of a mention, which determines the model version that it reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VersionRead {
    /// At the top level.
    Items,
    /// In a function.
    Function,
    /// In the step: the version at its start.
    Step,
    /// In a `train` block of this model.
    Train(Option<DefId>),
    /// In an evaluation: the version after the step.
    Eval,
}

/// An occurrence of a name.
#[derive(Clone, Copy, Debug)]
pub struct Mention {
    /// Source location.
    pub span: Span,
    /// The resolved target.
    pub target: Target,
    /// The enclosing context.
    pub place: VersionRead,
}

/// A `step`, an `eval` or a function: the scope of its locals.
#[derive(Clone, Debug)]
pub struct Block {
    /// The span from the keyword to the end.
    pub span: Span,
    /// The kind of block.
    pub place: VersionRead,
    /// The dataset whose columns are in scope.
    pub data: Option<DefId>,
}

/// The names of one file.
#[derive(Clone, Debug, Default)]
pub struct Names {
    /// All definitions.
    pub defs: Vec<Def>,
    /// Every mention, definitions included, in the order of the text.
    pub mentions: Vec<Mention>,
    /// Bodies, outer ones first.
    pub blocks: Vec<Block>,
    /// Spans that do not parse.
    pub bad: Vec<Span>,
}

impl Names {
    /// Reads a tree. `text` is the text it was parsed from.
    pub fn of(file: &File, text: &str) -> Names {
        let mut walk = Walk::new(file, text);
        walk.declare();
        for (index, item) in file.items.iter().enumerate() {
            walk.item(index, item);
        }

        let mut names = walk.names;
        names.mentions.sort_by_key(|m| (m.span.lo, m.span.hi));
        names.mentions.dedup_by_key(|m| m.span);
        names
    }

    /// A definition.
    pub fn def(&self, id: DefId) -> &Def {
        &self.defs[id.0]
    }

    /// The mention that covers a byte, or ends at it.
    pub fn at(&self, offset: u32) -> Option<&Mention> {
        let after = self.mentions.partition_point(|m| m.span.lo <= offset);
        let nearest = self.mentions[..after].last()?;
        (offset <= nearest.span.hi).then_some(nearest)
    }

    /// Every mention of a definition, itself included.
    pub fn mentions_of(&self, id: DefId) -> impl Iterator<Item = &Mention> {
        self.mentions.iter().filter(move |m| m.target == Target::Def(id))
    }

    /// The innermost body that covers a byte.
    pub fn block(&self, offset: u32) -> Option<&Block> {
        let covers = |b: &&Block| b.span.lo <= offset && offset <= b.span.hi;
        self.blocks.iter().rev().find(covers)
    }

    /// The definitions in scope at an offset, without shadowed ones.
    pub fn visible(&self, offset: u32) -> Vec<DefId> {
        // Of all columns, only those of the dataset that the enclosing block iterates over are in scope.
        let data_item = self
            .blocks
            .iter()
            .filter(|b| b.span.lo <= offset && offset <= b.span.hi)
            .find_map(|b| b.data)
            .map(|d| self.def(d).item);
        let is_in_scope = |d: &Def| match (d.kind, d.visible) {
            (DefKind::Column, _) => Some(d.item) == data_item,
            (_, None) => true,
            (_, Some(span)) => span.lo < offset && offset <= span.hi,
        };

        let mut in_scope: Vec<DefId> = vec![];
        // Locals are defined after the names that they shadow.
        for (i, def) in self.defs.iter().enumerate().rev() {
            let is_shadowed = in_scope.iter().any(|f| self.def(*f).name == def.name);
            if !is_shadowed && is_in_scope(def) {
                in_scope.push(DefId(i));
            }
        }
        in_scope
    }

    /// The definition of an item's name.
    pub fn item(&self, name: &str) -> Option<DefId> {
        let is_item = |d: &Def| d.name == name && d.visible.is_none() && !matches!(d.kind, DefKind::Column);
        self.defs.iter().position(is_item).map(DefId)
    }
}

/// The name and kind that an item defines.
pub(super) fn item_name(kind: &ItemKind) -> Option<(&Name, DefKind)> {
    Some(match kind {
        ItemKind::Param(p) => (&p.name, DefKind::Param),
        ItemKind::Data(d) => (&d.name, DefKind::Data),
        ItemKind::Model(m) => (&m.name, DefKind::Model),
        ItemKind::Reward(r) => (&r.name, DefKind::Reward),
        ItemKind::State(s) => (&s.name, DefKind::State),
        ItemKind::Fn(f) => (&f.name, DefKind::Function),
        ItemKind::Use(_) | ItemKind::Step(_) | ItemKind::Eval(_) | ItemKind::Place(_) | ItemKind::Bad(_) => {
            return None;
        }
    })
}
