//! Hover information for names, keywords and expressions.
//!
//! The `describe` methods that return two strings give a hover's code, then its documentation. A *mention* is one
//! occurrence of a name in the text.

use crate::facts::NameKind;
use crate::graph::{AxisId, AxisSize, ModelKind, RolloutId};
use crate::reference::{self, Chapter, Entry};
use crate::settings::Setting;
use crate::source::Span;
use crate::syntax::ast::ItemKind;

use super::library::{one_line, signature};
use super::names::{Def, DefId, DefKind, Mention, Target, VersionRead};
use super::{Document, first_word};

/// The contents of a hover.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hover {
    /// The span that the hover describes.
    pub span: Span,
    /// Program text: a type, a signature, a declaration.
    pub code: String,
    /// Documentation, as Markdown; may be empty.
    pub doc: String,
}

impl Hover {
    /// The whole hover as Markdown.
    pub fn markdown(&self) -> String {
        let code = format!("```rlhf\n{}\n```", self.code);
        if self.doc.is_empty() { code } else { format!("{code}\n\n{}", self.doc) }
    }
}

impl Document {
    /// The hover at a byte offset.
    pub fn hover(&self, offset: u32) -> Option<Hover> {
        if self.in_comment(offset) {
            return None;
        }

        let mention = self.names.at(offset);
        let of_name = mention.and_then(|m| {
            let (code, doc) = match (self.describe(m), self.task_name(m)) {
                (Some((code, doc)), Some(entry)) if !doc.contains(entry.doc) => (code, join(&[entry.doc, &doc])),
                (description, entry) => description.or(entry.map(described))?,
            };
            Some(Hover { span: m.span, code, doc })
        });
        of_name.or_else(|| self.expression(offset))
    }

    pub(super) fn in_comment(&self, offset: u32) -> bool {
        let comments = &self.compiled.file.comments;
        let after = comments.partition_point(|c| c.span.lo < offset);
        comments[..after].last().is_some_and(|c| offset <= c.span.hi)
    }

    /// The entry of a name to which tasks or settings give a meaning, unless it is a local or a model here.
    fn task_name(&self, mention: &Mention) -> Option<&'static Entry> {
        let has_meaning = match mention.target {
            Target::Def(id) => match self.names.def(id).kind {
                DefKind::Import => true,
                DefKind::Function | DefKind::Data | DefKind::Reward => self.compiled.task.is_some(),
                _ => false,
            },
            Target::Open => self.compiled.task.is_some(),
            Target::Word(chapter) => chapter == Chapter::Type,
            Target::Label(_) => false,
        };
        reference::within(self.text(mention.span), Chapter::Task).filter(|_| has_meaning)
    }

    /// The code and the documentation of a mention's hover.
    fn describe(&self, mention: &Mention) -> Option<(String, String)> {
        match mention.target {
            Target::Def(id) => self.describe_def(id, mention),
            Target::Word(chapter) => self.describe_word(mention.span, chapter),
            Target::Label(head) => self.describe_label(mention.span, head),
            Target::Open => match self.defined(mention) {
                Some(at) => self.describe_function(at).or_else(|| self.describe_item(at)),
                None => self.describe_builtin(mention.span).or_else(|| self.describe_bare_word(mention.span)),
            },
        }
    }

    fn describe_def(&self, id: DefId, mention: &Mention) -> Option<(String, String)> {
        let def = self.names.def(id);
        match def.kind {
            DefKind::Import => {
                self.imported(def).and_then(|at| self.describe_function(at).or_else(|| self.describe_item(at)))
            }
            DefKind::Function => self.describe_function(def.span),
            DefKind::Param | DefKind::Data | DefKind::Reward | DefKind::State => {
                Some((self.declaration(def), self.doc(def)))
            }
            DefKind::Model => {
                let version = self.version(id, mention.place);
                Some((self.declaration(def), join(&[&version, &self.doc(def)])))
            }
            DefKind::Column => self.describe_column(def, mention.span),
            DefKind::Argument => self.describe_argument(def),
            DefKind::Axis => {
                let code = match self.meaning(def.span) {
                    Some(NameKind::Axis(a)) => self.axis(*a),
                    _ => format!("axis {}", def.name),
                };
                Some((code, String::new()))
            }
            DefKind::Binding => {
                let meaning = self.meaning(mention.span).or_else(|| self.meaning(def.span));
                let Some(meaning) = meaning else {
                    return Some((def.name.clone(), String::new()));
                };
                let doc = match meaning {
                    NameKind::Rollout(r) => self.describe_rollout(*r),
                    _ => String::new(),
                };
                let ty = self.show(meaning)?;
                Some((format!("{}: {ty}", def.name), doc))
            }
        }
    }

    /// A name's type for display: `float[B, G, T]`, `rollout[B, G, T]`, `model`.
    pub(super) fn show(&self, meaning: &NameKind) -> Option<String> {
        let facts = &self.compiled.facts;
        Some(match meaning {
            NameKind::Value(ty) => facts.show_type(ty),
            NameKind::Axis(a) => self.axis_name(*a).to_string(),
            NameKind::Axes(axes) => {
                let names: Vec<&str> = axes.iter().map(|a| self.axis_name(*a)).collect();
                format!("[{}]", names.join(", "))
            }
            NameKind::Rollout(r) => {
                let axes = self.rollout_axes(*r);
                let names: Vec<&str> = axes.iter().map(|a| self.axis_name(*a)).collect();
                format!("rollout[{}]", names.join(", "))
            }
            NameKind::Prompt => "prompt".into(),
            NameKind::Model(m) => facts.models.get(m.0 as usize)?.name.clone(),
            NameKind::Data(d) => facts.data.get(d.0 as usize)?.name.clone(),
            NameKind::Reward(r) => facts.rewards.get(r.0 as usize)?.name.clone(),
            NameKind::Function | NameKind::Builtin | NameKind::Unknown => return None,
        })
    }

    /// The axes of a rollout, outermost first.
    pub(super) fn rollout_axes(&self, r: RolloutId) -> Vec<AxisId> {
        let Some(r) = self.compiled.facts.rollouts.get(r.0 as usize) else {
            return vec![];
        };
        let mut axes = vec![r.rows];
        axes.extend(r.group);
        axes.push(r.tokens);
        axes
    }

    pub(super) fn axis_name(&self, a: AxisId) -> &str {
        let axis = self.compiled.facts.axes.get(a.0 as usize);
        match axis.map_or("", |a| a.name.as_str()) {
            "" => "rows",
            name => name,
        }
    }

    /// `axis T: ..64 over [B, G]`
    fn axis(&self, a: AxisId) -> String {
        let name = self.axis_name(a);
        let facts = &self.compiled.facts;
        let Some(axis) = facts.axes.get(a.0 as usize) else {
            return format!("axis {name}");
        };
        match axis.size {
            AxisSize::Vocabulary(top_k) => top_k
                .map_or(format!("axis {name}: the vocabulary"), |k| format!("axis {name}: the {k} likeliest tokens")),
            AxisSize::Steps(_) => format!("axis {name}: a row per step"),
            AxisSize::Fixed(n) => format!("axis {name}: {n}"),
            AxisSize::Rows(d) => match facts.data.get(d.0 as usize) {
                Some(data) => format!("axis {name}: every row of {}", data.name),
                None => format!("axis {name}"),
            },
            AxisSize::Subset(limit) => {
                let of = axis.of.map_or("rows", |a| self.axis_name(a));
                let limit = limit.map_or(String::new(), |n| format!(", at most {n}"));
                format!("axis {name}: rows of {of}{limit}")
            }
            AxisSize::Ragged(n) => {
                let names: Vec<&str> = axis.parents.iter().map(|a| self.axis_name(*a)).collect();
                format!("axis {name}: ..{n} over [{}]", names.join(", "))
            }
        }
    }

    fn describe_rollout(&self, r: RolloutId) -> String {
        let axes = self.rollout_axes(r);
        let lines: Vec<String> = axes.iter().map(|a| format!("`{}`", self.axis(*a))).collect();
        lines.join("  \n")
    }

    /// A function of any file, with its documentation and where it is from.
    fn describe_function(&self, at: Span) -> Option<(String, String)> {
        let (item, f) = self.function(at)?;
        let source = self.compiled.sources.get(at.file);
        let doc = item.doc.clone().unwrap_or_default();
        let from = if at.file == self.compiled.file.id { String::new() } else { format!("From `{}`.", source.name) };
        Some((signature(item, f, source), join(&[&doc, &from])))
    }

    /// A setting or an item of a task, by a span within it.
    fn describe_item(&self, at: Span) -> Option<(String, String)> {
        let item = self.tree(at.file)?.items.iter().find(|item| item.span.range().contains(&(at.lo as usize)))?;
        let from = format!("From `{}`.", self.compiled.sources.get(at.file).name);

        // The task may have another default than the library.
        let param = self.compiled.params.iter().find(|param| param.span == at);
        let value = param.map(|param| format!("Here it is `{}`.", param.value)).unwrap_or_default();
        Some((one_line(self.text(item.span)), join(&[item.doc.as_deref().unwrap_or_default(), &value, &from])))
    }

    fn declaration(&self, def: &Def) -> String {
        let item = self.compiled.file.items.get(def.item);
        item.map_or(String::new(), |i| one_line(self.text(i.span)))
    }

    fn doc(&self, def: &Def) -> String {
        let item = self.compiled.file.items.get(def.item);
        let setting = Setting::named(&def.name).filter(|_| def.kind == DefKind::Param && self.compiled.task.is_some());
        let doc = item.and_then(|i| i.doc.clone()).or(setting.map(|setting| setting.doc.clone())).unwrap_or_default();
        let params = self.compiled.params.iter();
        let mut given = params.filter(|p| p.overridden && p.span == def.span);
        match given.next() {
            Some(_) => join(&[&doc, "Given on the command line."]),
            None => doc,
        }
    }

    /// Describes the weight version that a mention of a model reads.
    fn version(&self, id: DefId, place: VersionRead) -> String {
        let def = self.names.def(id);
        let name = &def.name;
        let models = &self.compiled.facts.models;
        let model = models.iter().find(|m| m.span == def.span);
        if let Some(ModelKind::Frozen(original)) = model.map(|m| &m.kind) {
            let original = models.get(original.0 as usize).map_or("another model", |m| &m.name);
            return format!("`{name}`: the initial weights of `{original}`, never trained.");
        }

        match place {
            VersionRead::Train(Some(trained)) if trained == id => {
                format!("`{name}`, being trained in `train {name}`: gradients flow through it.")
            }
            VersionRead::Step | VersionRead::Train(_) => {
                format!("`{name}`, with its weights from the start of the step.")
            }
            VersionRead::Eval => format!("`{name}`, with its weights after the latest update."),
            VersionRead::Items | VersionRead::Function => String::new(),
        }
    }

    fn describe_column(&self, def: &Def, at: Span) -> Option<(String, String)> {
        let item = self.compiled.file.items.get(def.item)?;
        let ItemKind::Data(data) = &item.kind else {
            return None;
        };
        let column = data.columns.iter().find(|c| c.name.span == def.span)?;

        let ty = match self.meaning(at) {
            Some(NameKind::Value(ty)) => self.compiled.facts.show_type(ty),
            _ => self.text(column.ty.span).to_string(),
        };
        let doc = match &column.from {
            Some((from, _)) => format!("Column `{from}` of `{}`.", data.name.text),
            None => format!("A column of `{}`.", data.name.text),
        };
        Some((format!("{}: {ty}", def.name), doc))
    }

    fn describe_argument(&self, def: &Def) -> Option<(String, String)> {
        let declared = one_line(self.text(def.ty?));
        let doc = match self.meaning(def.span).and_then(|w| self.show(w)) {
            Some(shown) if shown != declared => format!("`{shown}` in the first call."),
            _ => String::new(),
        };
        Some((format!("{}: {declared}", def.name), doc))
    }

    fn describe_word(&self, span: Span, chapter: Chapter) -> Option<(String, String)> {
        let word = self.text(span);
        let lo = span.lo.checked_sub(1)?;
        let is_member = self.text(Span { lo, hi: span.lo, ..span }) == "." && !self.text_after(span).starts_with('(');
        if !is_member {
            return reference::within(word, chapter).map(described);
        }

        let entry = reference::builtin(&format!(".{word}"))?;
        Some(match self.meaning(span).and_then(|meaning| self.show(meaning)) {
            Some(ty) => (format!(".{word}: {ty}"), entry.doc.to_string()),
            None => described(entry),
        })
    }

    fn describe_builtin(&self, span: Span) -> Option<(String, String)> {
        // A built-in name counts only where it is called.
        let called = self.text_after(span).starts_with('(');
        let entry = reference::builtin(self.text(span))?;
        called.then(|| described(entry))
    }

    /// Describes a column in a task's function that nothing has called, or a word such as `token` in `per: token`.
    fn describe_bare_word(&self, span: Span) -> Option<(String, String)> {
        let word = self.text(span);
        let mut columns =
            self.names.defs.iter().filter(|def| def.kind == DefKind::Column && self.compiled.task.is_some());
        if let Some(column) = columns.find(|def| def.name == word) {
            return self.describe_column(column, span);
        }

        let before = self.names.mentions.iter().rfind(|mention| mention.span.hi < span.lo)?;
        let Target::Label(head) = before.target else { return None };
        self.describe_label(before.span, head)
            .filter(|(code, doc)| code.contains(word) || doc.contains(&format!("{word}`")))
    }

    pub(super) fn text_after(&self, span: Span) -> &str {
        let text = &self.compiled.sources.get(span.file).text;
        text.get(span.hi as usize..).unwrap_or_default().trim_start()
    }

    /// Describes an argument's label. `head` begins with the function or keyword that takes the argument.
    fn describe_label(&self, span: Span, head: Span) -> Option<(String, String)> {
        let label = self.text(span);
        if let Some((_, function)) = self.called(head) {
            let param = function.params.iter().find(|param| param.name.text == label)?;
            let end = param.default.as_ref().map_or(param.ty.span.hi, |d| d.span.hi);
            let code = self.text(Span { hi: end, ..param.name.span });
            return Some((one_line(code), format!("Of `{}`.", function.name.text)));
        }

        let word = first_word(self.text(head));
        let mut entries = reference::entries().iter().filter(|e| e.name == word);
        let entry = entries.find(|e| e.signature.contains(label))?;
        let argument = entry.arguments().into_iter().find(|a| a.label == label);
        Some(match argument {
            Some(a) => (format!("{label}: {}", a.rest), entry.doc.to_string()),
            None => described(entry),
        })
    }

    /// The innermost expression at a byte with its type.
    fn expression(&self, offset: u32) -> Option<Hover> {
        let main_file = self.compiled.file.id;
        let values = self.compiled.facts.values.iter();
        let around = values.filter(|(s, _)| s.file == main_file && s.lo <= offset && offset < s.hi);
        let (span, _) = around.min_by_key(|(s, _)| s.hi - s.lo)?;
        let ty = self.value(*span)?;
        Some(Hover { span: *span, code: self.compiled.facts.show_type(ty), doc: String::new() })
    }
}

/// An entry's signature, and its text with the example.
pub(super) fn described(entry: &Entry) -> (String, String) {
    let doc = if entry.example.is_empty() {
        entry.doc.to_string()
    } else {
        format!("{}\n\n```rlhf\n{}\n```", entry.doc, entry.example)
    };
    (entry.signature.clone(), doc)
}

fn join(parts: &[&str]) -> String {
    let parts: Vec<&str> = parts.iter().copied().filter(|p| !p.is_empty()).collect();
    parts.join("\n\n")
}
