//! The completions of each context.
//!
//! Each public method adds the candidates for one kind of cursor position. A candidate's *rank* orders the list, with 0
//! first. In an expression the order is: local names, the file's other names, model calls and the prelude, operators,
//! keywords, and last the library functions that still need an import.

use crate::facts::NameKind;
use crate::reference::{self, Chapter, Entry};
use crate::source::Span;
use crate::syntax::ast::{ItemKind, TypeKind, UsePath};

use super::complete::{Completion, CompletionKind};
use super::context::ITEMS;
use super::hover::described;
use super::library::{self, LibraryFunction};
use super::names::{DefId, DefKind, Target, VersionRead};
use super::{Document, first_word};

/// A builder of the completion list.
pub(super) struct Candidates<'d> {
    pub(super) document: &'d Document,
    pub(super) replace: Span,
    completions: Vec<Completion>,
}

impl<'d> Candidates<'d> {
    pub fn new(document: &'d Document, replace: Span) -> Self {
        Candidates { document, replace, completions: vec![] }
    }

    /// The completions, best first, without duplicates.
    pub fn sorted(mut self) -> Vec<Completion> {
        self.completions.sort_by(|a, b| (a.rank, &a.label).cmp(&(b.rank, &b.label)));
        let mut seen = std::collections::HashSet::new();
        self.completions.retain(|c| seen.insert(c.label.clone()));
        self.completions
    }

    pub fn has_axes(&self) -> bool {
        self.completions.iter().any(|c| c.kind == CompletionKind::Axis)
    }

    pub(super) fn push(&mut self, rank: u8, kind: CompletionKind, label: &str) -> &mut Completion {
        self.completions.push(Completion {
            label: label.into(),
            kind,
            detail: String::new(),
            doc: String::new(),
            insert: label.into(),
            replace: self.replace,
            rank,
            also: vec![],
        });
        let last = self.completions.len() - 1;
        &mut self.completions[last]
    }

    fn push_entry(&mut self, rank: u8, kind: CompletionKind, entry: &Entry) -> &mut Completion {
        let (detail, doc) = described(entry);
        let candidate = self.push(rank, kind, entry.name);
        candidate.detail = detail.lines().next().unwrap_or_default().to_string();
        candidate.doc = doc;
        candidate
    }

    /// Completes a fixed list of keywords or labels.
    pub fn words(&mut self, words: &[&str]) {
        for word in words {
            let kind = match *word {
                "minibatch" | "epochs" | "shuffle" | "iterations" => CompletionKind::Label,
                "adamw" => CompletionKind::Operator,
                _ => CompletionKind::Keyword,
            };
            let candidate = self.push(0, kind, word);
            if kind == CompletionKind::Label {
                candidate.insert = format!("{word}: ");
            }
        }
    }

    pub fn item_keywords(&mut self) {
        for word in ITEMS {
            if let Some(entry) = reference::within(word, Chapter::Item) {
                self.push_entry(0, CompletionKind::Keyword, entry);
            }
        }
    }

    /// Completes the keywords that can begin a statement in this kind of body.
    pub fn statement(&mut self, body: &str) {
        let words: &[&str] = match body {
            "step" => &["train", "log", "next", "rows", "assert"],
            "train" => &["minimize", "log", "assert"],
            "eval" => &["log", "rows"],
            _ => &["return"],
        };
        for word in words {
            if let Some(entry) = reference::within(word, Chapter::Statement) {
                self.push_entry(0, CompletionKind::Keyword, entry);
            }
        }
    }

    pub fn types(&mut self) {
        for entry in reference::entries() {
            if entry.chapter == Chapter::Type {
                self.push_entry(0, CompletionKind::Type, entry);
            }
        }
        for word in ["json", "model", "prompt"] {
            self.push(0, CompletionKind::Type, word);
        }
    }

    /// Completes the axes in scope, inside an axis bracket.
    pub fn axes(&mut self) {
        self.push(0, CompletionKind::Keyword, "..");
        self.named(&[CompletionKind::Axis]);
    }

    /// Completes the model kinds or sources that can follow the `=` of an item.
    pub fn kinds(&mut self, item: &str) {
        let chapter = if item == "model" { Chapter::Model } else { Chapter::Source };
        for entry in reference::entries() {
            let fits = entry.chapter == chapter
                && match entry.name {
                    "adamw" | "vllm" | "sglang" => false,
                    "python" => item != "data",
                    "http" | "grade" | "command" => item == "reward",
                    "openenv" => item == "env",
                    _ => matches!(item, "data" | "model"),
                };
            if fits {
                self.push_entry(0, CompletionKind::Operator, entry);
            }
        }
    }

    /// The cases of the param that the cursor is in.
    pub fn choices(&mut self) {
        let at = self.replace.lo;
        let items = self.document.compiled.file.items.iter();
        let mut params = items.filter_map(|i| match &i.kind {
            ItemKind::Param(p) if i.span.lo <= at && at <= i.span.hi + 1 => Some(p),
            _ => None,
        });
        let cases = match params.next().map(|p| &p.ty.kind) {
            Some(TypeKind::Enum(cases)) => cases.iter().map(|(c, _)| c.clone()).collect(),
            Some(TypeKind::Name(n)) if n == "bool" => {
                self.words(&["true", "false"]);
                return;
            }
            Some(_) => return self.named(&[CompletionKind::Param]),
            None => self.written_cases(),
        };

        let before = self.document.source().text.get(..at as usize);
        let in_quotes = before.is_some_and(|t| t.ends_with('"'));
        for case in cases {
            let candidate = self.push(0, CompletionKind::Choice, &case);
            if !in_quotes {
                candidate.insert = format!("\"{case}\"");
            }
        }
    }

    /// The choices of a param that does not parse yet: the texts between `:` and `=` on its line.
    fn written_cases(&self) -> Vec<String> {
        let text = &self.document.source().text;
        let before = text.get(..self.replace.lo as usize).unwrap_or_default();
        let line = before.rsplit('\n').next().unwrap_or_default();
        let types = line.split_once(':').and_then(|(_, rest)| rest.rsplit_once('=')).map_or("", |(types, _)| types);
        let quoted = types.split('"').skip(1).step_by(2);
        quoted.map(String::from).collect()
    }

    pub fn modules(&mut self) {
        let text = &self.document.source().text;
        let before = text.get(..self.replace.lo as usize).unwrap_or_default();
        if before.ends_with("task.") {
            for task in rlhf_stdlib::tasks() {
                self.push(0, CompletionKind::Module, task);
            }
            return;
        }

        let follows_dot = before.ends_with('.');
        for module in rlhf_stdlib::modules() {
            let name = if follows_dot { module.strip_prefix("std.").unwrap_or(module) } else { module };
            let doc = rlhf_stdlib::module(module).unwrap_or_default();
            let summary = doc.lines().next().and_then(|l| l.strip_prefix("//! "));
            let candidate = self.push(0, CompletionKind::Module, name);
            candidate.doc = summary.unwrap_or_default().to_string();
        }
    }

    /// Completes the functions of an imported module, except those already imported.
    pub fn functions_of(&mut self, path: &str) {
        let document = self.document;
        let mut sources = document.compiled.sources.iter();
        let main_file = document.compiled.file.id;
        let file = sources.find(|(id, s)| s.name == path && *id != main_file);

        let standard = library::functions().iter().filter(|function| function.module == path);
        for function in standard {
            self.push_function(0, function);
        }
        if let Some((id, source)) = file
            && rlhf_stdlib::module(path).is_none()
            && let Some(tree) = document.tree(id)
        {
            for function in library::of_file("", tree, source) {
                self.push_function(0, &function);
            }
        }

        let imported: Vec<String> = self.imported(path);
        self.completions.retain(|c| !imported.contains(&c.label));
    }

    /// The names already imported from a path, except the one at the cursor.
    fn imported(&self, path: &str) -> Vec<String> {
        let document = self.document;
        let items = document.compiled.file.items.iter();
        let uses = items.filter_map(|i| match &i.kind {
            ItemKind::Use(u) => Some(u),
            _ => None,
        });
        let of_path = uses.filter(|u| match &u.path {
            UsePath::File(p, _) => p == path,
            UsePath::Dotted(names) => {
                let names: Vec<&str> = names.iter().map(|n| n.text.as_str()).collect();
                names.join(".") == path
            }
        });
        of_path.flat_map(|u| &u.names).filter(|n| n.span.lo != self.replace.lo).map(|n| n.text.clone()).collect()
    }

    fn push_function(&mut self, rank: u8, function: &LibraryFunction) -> &mut Completion {
        let candidate = self.push(rank, CompletionKind::Function, &function.name);
        candidate.detail = function.signature.clone();
        candidate.doc = function.doc.clone();
        candidate
    }

    /// Completes the members of the expression that ends at an offset.
    pub fn members(&mut self, dot: u32) {
        let document = self.document;
        let base = document.names.at(dot).filter(|m| m.span.hi == dot);
        let meaning = base.and_then(|m| {
            let def = match m.target {
                Target::Def(id) => Some(document.names.def(id).span),
                _ => None,
            };
            document.meaning(m.span).or_else(|| document.meaning(def?))
        });
        // The statement at the cursor may not parse, so the name is looked up where it is bound.
        let kind = meaning.or_else(|| self.bound_before(dot));

        match kind {
            Some(NameKind::Rollout(r)) => {
                let is_sampled =
                    document.compiled.facts.rollouts.get(r.0 as usize).is_none_or(|r| !self.is_answer(&r.name));
                if document.compiled.facts.episodes.contains(r) {
                    for name in [".reward", ".turn_reward", ".turn", ".turns", ".chat", ".failed"] {
                        self.push_member(name);
                    }
                }
                if document.compiled.facts.agents.contains(r) {
                    self.push_member(".role");
                    self.push_member(".threads");
                }
                if self.is_call_of("split", dot) {
                    let is_turns = document.compiled.facts.episodes.contains(r);
                    self.push_member(if is_turns { ".observation" } else { ".before" });
                    self.push_member(".step");
                }
                for name in [".text", ".answer", ".thought", ".logp", ".age", ".given", ".finished"] {
                    if is_sampled || !matches!(name, ".logp" | ".age" | ".given") {
                        self.push_member(name);
                    }
                }
            }
            Some(NameKind::Value(ty)) if !ty.axes.is_empty() && self.is_call_of("value", dot) => {
                self.push_member(".end");
            }
            Some(_) => {}
            None => {
                for name in [".text", ".logp", ".finished", ".end"] {
                    self.push_member(name);
                }
            }
        }
    }

    fn push_member(&mut self, name: &str) {
        if let Some(entry) = reference::builtin(name) {
            let candidate = self.push_entry(0, CompletionKind::Member, entry);
            candidate.label = name.trim_start_matches('.').into();
            candidate.insert = candidate.label.clone();
        }
    }

    /// What the name that ends at the offset `dot` is bound to.
    fn bound_before(&self, dot: u32) -> Option<&'d NameKind> {
        let id = self.named_before(dot)?;
        self.document.meaning(self.document.names.def(id).span)
    }

    /// The definition of the word that ends at a byte.
    fn named_before(&self, end: u32) -> Option<DefId> {
        let text = &self.document.source().text;
        let before = text.get(..end as usize)?;
        let is_word = |c: char| c.is_ascii_alphanumeric() || c == '_';
        let word = &before[before.trim_end_matches(is_word).len()..];
        let names = &self.document.names;
        let visible = names.visible(end);
        visible.into_iter().find(|d| names.def(*d).name == word)
    }

    /// Whether the name that ends at the offset `dot` is bound to a call of `verb`, as in `v = value(…)`.
    fn is_call_of(&self, verb: &str, dot: u32) -> bool {
        let Some(id) = self.named_before(dot) else {
            return false;
        };
        self.is_bound_to(&self.document.names.def(id).span, verb)
    }

    /// Whether a rollout comes from `answer(…)`, and so was not sampled.
    fn is_answer(&self, name: &str) -> bool {
        let defs = self.document.names.defs.iter();
        let mut bound = defs.filter(|d| d.kind == DefKind::Binding && d.name == name);
        bound.any(|d| self.is_bound_to(&d.span, "answer"))
    }

    /// Whether the source text after a name reads `= verb`.
    fn is_bound_to(&self, name: &Span, verb: &str) -> bool {
        let rest = self.document.text_after(*name);
        let value = rest.strip_prefix('=').unwrap_or_default().trim_start();
        first_word(value) == verb
    }

    /// Visible names of some kinds.
    pub fn named(&mut self, kinds: &[CompletionKind]) {
        let names = &self.document.names;
        for id in names.visible(self.replace.lo) {
            let kind = kind_of(names.def(id).kind);
            if kinds.contains(&kind) {
                self.push_def(id, 0);
            }
        }
    }

    /// Adds a name that this file defines or imports, with its type or signature and its documentation.
    pub(super) fn push_def(&mut self, id: DefId, rank: u8) {
        let document = self.document;
        let def = document.names.def(id);
        let meaning = document.meaning(def.span);
        let shown_type = meaning.and_then(|w| document.show(w)).unwrap_or_default();

        let mut doc = String::new();
        let detail = match def.kind {
            DefKind::Function | DefKind::Import => {
                let at = match def.kind {
                    DefKind::Import => document.imported(def),
                    _ => Some(def.span),
                };
                match at.and_then(|at| Some((at, document.function(at)?))) {
                    Some((at, (item, function))) => {
                        doc = item.doc.clone().unwrap_or_default();
                        let source = document.compiled.sources.get(at.file);
                        library::signature(item, function, source)
                    }
                    None => String::new(),
                }
            }
            DefKind::Column | DefKind::Argument if shown_type.is_empty() => {
                def.ty.map_or("", |t| document.text(t)).to_string()
            }
            DefKind::Param => {
                let item = document.compiled.file.items.get(def.item);
                doc = item.and_then(|i| i.doc.clone()).unwrap_or_default();
                shown_type
            }
            DefKind::Axis => String::new(),
            _ => shown_type,
        };

        let name = def.name.clone();
        let candidate = self.push(rank, kind_of(def.kind), &name);
        candidate.detail = detail;
        candidate.doc = doc;
    }

    /// Completes everything that is valid in an expression.
    pub fn values(&mut self) {
        let document = self.document;
        let at = self.replace.lo;
        let text = document.source().text.get(..at as usize);
        let line_start = text.and_then(|t| t.rfind('\n')).map_or(0, |n| n as u32);
        for id in document.names.visible(at) {
            let def = document.names.def(id);
            // A binding is not in scope on its own line.
            if def.kind == DefKind::Binding && def.span.lo >= line_start {
                continue;
            }
            let rank = match def.kind {
                DefKind::Binding | DefKind::Argument | DefKind::Column => 2,
                DefKind::Axis => 3,
                DefKind::Data => continue,
                _ => 3,
            };
            self.push_def(id, rank);
        }

        let block = document.names.block(at).map(|b| b.place);
        let allows_verbs = matches!(block, Some(VersionRead::Step | VersionRead::Eval | VersionRead::Train(_)));
        for entry in reference::entries() {
            match entry.chapter {
                Chapter::Operator => {
                    self.push_entry(5, CompletionKind::Operator, entry);
                }
                Chapter::Verb if allows_verbs && !entry.name.starts_with('.') => {
                    self.push_entry(4, CompletionKind::Verb, entry);
                }
                _ => {}
            }
        }

        for word in ["if", "iteration", "iterations"] {
            if let Some(entry) = reference::within(word, Chapter::Statement) {
                self.push_entry(6, CompletionKind::Keyword, entry);
            }
        }
        for word in ["then", "else", "and", "or", "not", "true", "false"] {
            self.push(7, CompletionKind::Keyword, word);
        }

        for function in library::functions() {
            let is_offered = self.completions.iter().any(|c| c.label == function.name);
            if function.module == library::PRELUDE {
                self.push_function(4, function);
            } else if !is_offered {
                let import = self.import_edit(function);
                let candidate = self.push_function(8, function);
                candidate.also = vec![import];
                candidate.detail = format!("{} (from {})", function.signature, function.module);
            }
        }
    }

    /// The edit that imports a function: into the `use` of its module, or as a new line at the top.
    fn import_edit(&self, function: &LibraryFunction) -> (Span, String) {
        let main_file = self.document.compiled.file.id;
        let file = &self.document.compiled.file;
        let mut last_use = None;
        for item in &file.items {
            let ItemKind::Use(import) = &item.kind else {
                continue;
            };
            last_use = Some(item.span.hi);
            let UsePath::Dotted(path) = &import.path else {
                continue;
            };
            let path: Vec<&str> = path.iter().map(|n| n.text.as_str()).collect();
            if path.join(".") == function.module
                && let Some(last) = import.names.last()
            {
                let at = last.span.hi as usize;
                return (Span::new(main_file, at, at), format!(", {}", function.name));
            }
        }

        let use_line = format!("use {} {{ {} }}", function.module, function.name);
        match last_use {
            Some(end) => (Span::new(main_file, end as usize, end as usize), format!("\n{use_line}")),
            None => {
                let doc = file.comments.iter();
                let mut doc = doc.filter(|c| c.kind == crate::syntax::ast::CommentKind::Module);
                match doc.next_back() {
                    Some(c) => {
                        let end = c.span.hi as usize;
                        (Span::new(main_file, end, end), format!("\n{use_line}"))
                    }
                    None => (Span::new(main_file, 0, 0), format!("{use_line}\n")),
                }
            }
        }
    }

    /// Completes call names and layout settings in a `place` block.
    pub fn plan(&mut self) {
        for word in ["on", "train", "gpus", "cluster"] {
            self.push(1, CompletionKind::Keyword, word);
        }
        for word in ["dp", "tp", "pp", "ep", "cp", "sp", "zero", "micro", "decode", "offload", "recompute"] {
            let candidate = self.push(2, CompletionKind::Label, word);
            candidate.insert = format!("{word}: ");
        }

        let names = &self.document.names;
        for (i, def) in names.defs.iter().enumerate() {
            if matches!(def.kind, DefKind::Binding | DefKind::Model) {
                self.push_def(DefId(i), 0);
            }
        }
    }
}

fn kind_of(kind: DefKind) -> CompletionKind {
    match kind {
        DefKind::Import | DefKind::Function => CompletionKind::Function,
        DefKind::Param => CompletionKind::Param,
        DefKind::Data => CompletionKind::Data,
        DefKind::Column => CompletionKind::Column,
        DefKind::Model => CompletionKind::Model,
        DefKind::Reward => CompletionKind::Reward,
        DefKind::State => CompletionKind::State,
        DefKind::Argument => CompletionKind::Argument,
        DefKind::Axis => CompletionKind::Axis,
        DefKind::Binding => CompletionKind::Binding,
    }
}
