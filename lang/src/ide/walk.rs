//! The walk that finds definitions and mentions.
//!
//! A *mention* is one occurrence of a name. There are two passes: `declare` defines the top-level names, then `item`
//! visits each item, defines its locals and resolves each mention in the current scope.

use std::collections::HashMap;

use crate::reference::{self, Chapter};
use crate::source::Span;
use crate::syntax::ast::{
    Arg, AxisBinder, AxisPattern, AxisSize, Expr, ExprKind, File, Fn, FnParam, Item, ItemKind, Name, PlaceCall, Stmt,
    StmtKind, Type, TypeKind,
};

use super::names::{Block, Def, DefId, DefKind, Mention, Names, Target, VersionRead, item_name};

/// The walk's state.
pub(super) struct Walk<'f> {
    file: &'f File,
    text: &'f str,
    pub(super) names: Names,
    /// The top-level definitions, by name.
    items: HashMap<String, DefId>,
    /// Locals in scope, innermost last.
    scope: Vec<DefId>,
    /// The datasets of the current body.
    data: Vec<DefId>,
    /// The step's bindings, which the plan refers to.
    step: Vec<DefId>,
    /// The kind of block that the walk is in.
    place: VersionRead,
    /// The index of the current item.
    index: usize,
    /// The end offset of the current block.
    end: u32,
}

impl<'f> Walk<'f> {
    pub fn new(file: &'f File, text: &'f str) -> Self {
        Walk {
            file,
            text,
            names: Names::default(),
            items: HashMap::new(),
            scope: vec![],
            data: vec![],
            step: vec![],
            place: VersionRead::Items,
            index: 0,
            end: 0,
        }
    }

    /// Declares items, columns and arguments, which may be used before their declaration.
    pub fn declare(&mut self) {
        for (index, item) in self.file.items.iter().enumerate() {
            self.index = index;
            if let Some((name, kind)) = item_name(&item.kind) {
                self.define_item(name, kind);
            }
            match &item.kind {
                ItemKind::Use(u) => {
                    for name in &u.names {
                        self.define_item(name, DefKind::Import);
                    }
                }
                ItemKind::Data(d) => {
                    for c in &d.columns {
                        let ty = Some(c.ty.span);
                        self.define(&c.name, DefKind::Column, None, ty);
                    }
                }
                ItemKind::Fn(f) => self.define_arguments(&f.params, item.span),
                ItemKind::Reward(r) => self.define_arguments(&r.params, item.span),
                _ => {}
            }
        }
    }

    fn define_item(&mut self, name: &Name, kind: DefKind) {
        let id = self.define(name, kind, None, None);
        self.items.entry(name.text.clone()).or_insert(id);
    }

    fn define_arguments(&mut self, params: &[FnParam], item: Span) {
        for p in params {
            let ty = Some(p.ty.span);
            self.define(&p.name, DefKind::Argument, Some(item), ty);
        }
    }

    fn define(&mut self, name: &Name, kind: DefKind, visible: Option<Span>, ty: Option<Span>) -> DefId {
        let id = DefId(self.names.defs.len());
        self.names.defs.push(Def { name: name.text.clone(), span: name.span, kind, item: self.index, visible, ty });
        self.mention(name.span, Target::Def(id));
        id
    }

    /// Defines a local name, in scope from `from` to the end of the block.
    fn define_local(&mut self, name: &Name, kind: DefKind, from: u32) {
        let visible = Span { lo: from, hi: self.end, ..name.span };
        let id = self.define(name, kind, Some(visible), None);
        self.scope.push(id);
    }

    fn mention(&mut self, span: Span, target: Target) {
        self.names.mentions.push(Mention { span, target, place: self.place });
    }

    /// Records the keyword at the start of `span`.
    fn record_keyword(&mut self, span: Span, chapter: Chapter) {
        let text = self.text.get(span.range()).unwrap_or_default();
        let end = text.find(|c: char| !c.is_ascii_alphanumeric() && c != '_').unwrap_or(text.len());
        if reference::within(&text[..end], chapter).is_some() {
            let hi = span.lo + end as u32;
            self.mention(Span { hi, ..span }, Target::Word(chapter));
        }
    }

    pub fn item(&mut self, index: usize, item: &Item) {
        self.index = index;
        self.end = item.span.hi;
        self.scope.clear();
        self.data.clear();
        self.place = VersionRead::Items;

        if !matches!(item.kind, ItemKind::Bad(_)) {
            self.record_keyword(item.span, Chapter::Item);
        }
        match &item.kind {
            ItemKind::Use(_) => {}
            ItemKind::Bad(_) => self.names.bad.push(item.span),
            ItemKind::Param(p) => {
                self.ty(&p.ty);
                for e in p.range.iter().chain(&p.default) {
                    self.expr(e);
                }
            }
            ItemKind::Data(d) => {
                self.source(&d.source, Chapter::Source);
                for c in &d.columns {
                    self.record_keyword(c.ty.span, Chapter::Type);
                }
            }
            ItemKind::Model(m) => self.source(&m.value, Chapter::Model),
            ItemKind::Reward(r) => {
                for p in &r.params {
                    self.ty(&p.ty);
                }
                if let Some(result) = &r.result {
                    self.ty(result);
                }
                self.source(&r.source, Chapter::Source);
            }
            ItemKind::State(s) => {
                self.record_keyword(s.ty.span, Chapter::Type);
                self.expr(&s.init);
            }
            ItemKind::Fn(f) => self.function(f, item.span),
            ItemKind::Step(s) => {
                for batch in &s.batches {
                    self.enter_block(item.span, VersionRead::Step, &batch.over);
                    self.binders(&batch.axes, item.span.lo);
                    batch.filter.iter().for_each(|e| self.expr(e));
                    batch.priority.iter().for_each(|(_, e)| self.expr(e));
                }
                self.options(item.span, &s.options);
                self.statements(&s.body);
                self.step = self.scope.clone();
                self.names_in_types();
            }
            ItemKind::Eval(e) => {
                self.expr(&e.every);
                self.enter_block(item.span, VersionRead::Eval, &e.over);
                self.binders(&e.axes, item.span.lo);
                self.statements(&e.body);
            }
            ItemKind::Place(p) => {
                self.mention(p.program.span, Target::Open);
                self.expr(&p.cluster);
                for call in &p.calls {
                    self.place_call(call);
                }
            }
        }
    }

    /// Records the names in the brackets of column and state types, which refer to the step's axes, datasets and columns.
    fn names_in_types(&mut self) {
        let types = self.file.items.iter().flat_map(|item| match &item.kind {
            ItemKind::Data(d) => d.columns.iter().map(|c| &c.ty).collect(),
            ItemKind::State(s) => vec![&s.ty],
            _ => vec![],
        });
        for pattern in types.flat_map(|ty| ty.axes.iter().flatten()) {
            if let AxisPattern::Name(name) = pattern {
                self.record_use(&name.text, name.span);
            }
        }
    }

    /// Enters a `step` or an `eval` over the dataset `over`, whose columns come into scope.
    fn enter_block(&mut self, span: Span, place: VersionRead, over: &Name) {
        let data = self.items.get(&over.text).copied();
        let data = data.filter(|d| self.names.def(*d).kind == DefKind::Data);
        self.record_use(&over.text, over.span);
        self.place = place;

        // A pool's columns are not in scope unqualified.
        let is_pool =
            |d: &DefId| matches!(&self.file.items[self.names.def(*d).item].kind, ItemKind::Data(d) if d.is_pool());
        self.data.extend(data.filter(|d| !is_pool(d)));
        self.record_block(span);
    }

    fn record_block(&mut self, span: Span) {
        self.names.blocks.push(Block { span, place: self.place, data: self.data.last().copied() });
    }

    fn function(&mut self, f: &Fn, span: Span) {
        self.place = VersionRead::Function;
        self.record_block(span);

        let is_argument = |d: &Def| d.kind == DefKind::Argument;
        for param in &f.params {
            // `declare` has defined the arguments already, so they only need to be brought into scope.
            let at = self.names.defs.iter().position(|d| is_argument(d) && d.span == param.name.span);
            self.scope.extend(at.map(DefId));
        }
        for param in &f.params {
            self.ty(&param.ty);
            if let Some(d) = &param.default {
                self.expr(d);
            }
        }

        if let Some(result) = &f.result {
            self.ty(result);
        }
        self.statements(&f.bindings);
        self.expr(&f.value);
    }

    fn place_call(&mut self, call: &PlaceCall) {
        let of_step = self.step.iter().rev().copied();
        let mut of_step = of_step.filter(|d| self.names.def(*d).name == call.name.text);
        let target = if call.train { self.items.get(&call.name.text).copied() } else { of_step.next() };
        self.mention(call.name.span, target.map_or(Target::Open, Target::Def));
        self.expr(&call.devices);
        for o in &call.options {
            self.expr(&o.value);
        }
    }

    /// Records a type's name and axes; in a signature, a new name defines an axis.
    fn ty(&mut self, ty: &Type) {
        if let TypeKind::Name(_) | TypeKind::List(_) = ty.kind {
            self.record_keyword(ty.span, Chapter::Type);
        }
        for pattern in ty.axes.iter().flatten() {
            let AxisPattern::Name(name) = pattern else {
                continue;
            };
            let known = self.scope.iter().rev();
            let known = known.copied().find(|d| self.names.def(*d).name == name.text);
            match known {
                Some(d) => self.mention(name.span, Target::Def(d)),
                None => {
                    let from = self.file.items.get(self.index).map_or(0, |i| i.span.lo);
                    self.define_local(name, DefKind::Axis, from);
                }
            }
        }
    }

    /// Records an axis bracket such as `[G: 8, T]`. A known name without a size is a mention. Any other defines an
    /// axis, which is in scope from the offset `from`.
    fn binders(&mut self, binders: &[AxisBinder], from: u32) {
        for binder in binders {
            match &binder.size {
                Some(AxisSize::Fixed(e) | AxisSize::Ragged(e)) => self.expr(e),
                None => {}
            }
            let existing = self.find(&binder.name.text);
            match (&binder.size, existing) {
                (None, Some(d)) => self.mention(binder.name.span, Target::Def(d)),
                _ => self.define_local(&binder.name, DefKind::Axis, from),
            }
        }
    }

    fn statements(&mut self, body: &[Stmt]) {
        for statement in body {
            match &statement.kind {
                StmtKind::Bind { name, value } => {
                    self.expr(value);
                    self.define_local(name, DefKind::Binding, statement.span.hi);
                }
                StmtKind::Rows { name, of, cond, options } => {
                    self.record_keyword(statement.span, Chapter::Statement);
                    self.record_use(&of.text, of.span);
                    self.expr(cond);
                    self.options(statement.span, options);
                    self.define_local(name, DefKind::Axis, statement.span.hi);
                }
                StmtKind::Train { model, over, options, body } => {
                    if let Some(over) = over {
                        self.record_use(&over.text, over.span);
                    }
                    self.train(statement.span, model, options, body);
                }
                StmtKind::Minimize(e) => {
                    self.record_keyword(statement.span, Chapter::Statement);
                    self.expr(e);
                }
                StmtKind::Assert { condition, message } => {
                    self.record_keyword(statement.span, Chapter::Statement);
                    self.expr(condition);
                    message.iter().for_each(|message| self.expr(message));
                }
                StmtKind::Log(entries) => {
                    self.record_keyword(statement.span, Chapter::Statement);
                    for (_, e) in entries {
                        self.expr(e);
                    }
                }
                StmtKind::Next { name, value } => {
                    self.record_keyword(statement.span, Chapter::Statement);
                    self.record_use(&name.text, name.span);
                    // The labels of `append` are the columns of its pool.
                    if let (Some(&pool), ExprKind::Call { args, .. }) = (self.items.get(&name.text), &value.kind) {
                        for label in args.iter().filter_map(|arg| arg.label.as_ref()) {
                            if let Some(column) = self.column(pool, &label.text) {
                                self.mention(label.span, Target::Def(column));
                            }
                        }
                    }
                    self.expr(value);
                }
                StmtKind::Bad => self.names.bad.push(statement.span),
            }
        }
    }

    fn train(&mut self, span: Span, model: &Name, options: &[Arg], body: &[Stmt]) {
        self.record_keyword(span, Chapter::Statement);
        let outer_place = self.place;
        let outer_end = self.end;
        let outer_depth = self.scope.len();

        let trained = self.items.get(&model.text).copied();
        self.place = VersionRead::Train(trained);
        self.record_use(&model.text, model.span);
        self.options(span, options);
        self.record_block(span);
        self.end = span.hi;
        self.statements(body);

        self.scope.truncate(outer_depth);
        self.place = outer_place;
        self.end = outer_end;
    }

    /// Records the options of the keyword at the start of `span`.
    fn options(&mut self, span: Span, options: &[Arg]) {
        for o in options {
            if let Some(l) = &o.label {
                self.mention(l.span, Target::Label(span));
            }
            self.expr(&o.value);
        }
    }

    /// Records a call of a model kind or a source, whose arguments may nest more of them.
    fn source(&mut self, e: &Expr, chapter: Chapter) {
        let ExprKind::Call { callee, args, .. } = &e.kind else {
            return self.expr(e);
        };
        match reference::within(&callee.text, chapter) {
            Some(_) => self.mention(callee.span, Target::Word(chapter)),
            None => self.callee(callee),
        }
        for a in args {
            self.label(a, callee);
            self.source(&a.value, chapter);
        }
    }

    /// Walks an expression iteratively, since a long chain of operators is as deep as it is long.
    fn expr(&mut self, e: &Expr) {
        let mut pending = vec![e];
        while let Some(e) = pending.pop() {
            match &e.kind {
                ExprKind::Name(name) => self.record_use(name, e.span),
                ExprKind::Call { callee, args, axes } => {
                    self.callee(callee);
                    for arg in args {
                        self.label(arg, callee);
                        pending.push(&arg.value);
                    }
                    self.binders(axes, e.span.hi);
                }
                ExprKind::Member { base, member, axes } => {
                    self.binders(axes, e.span.hi);
                    let data = match &base.kind {
                        ExprKind::Name(name) => self.items.get(name),
                        _ => None,
                    };
                    let column = data.and_then(|data| self.column(*data, &member.text));
                    self.mention(member.span, column.map_or(Target::Word(Chapter::Verb), Target::Def));
                    pending.push(base);
                }
                ExprKind::Unary { operand: x, .. } | ExprKind::Paren(x) => pending.push(x),
                ExprKind::Binary { left, right, .. } => pending.extend([&**left, &**right]),
                ExprKind::If { cond, then, otherwise } => {
                    self.record_keyword(e.span, Chapter::Statement);
                    pending.extend([&**cond, &**then, &**otherwise]);
                }
                ExprKind::List(entries) => pending.extend(entries),
                ExprKind::Record(args) => pending.extend(args.iter().map(|arg| &arg.value)),
                ExprKind::Range { lo, hi } => {
                    pending.extend(lo.iter().chain(hi).map(|e| &**e));
                }
                ExprKind::Bad => self.names.bad.push(e.span),
                ExprKind::Number { .. } | ExprKind::Text(_) | ExprKind::Bool(_) => {}
            }
        }
    }

    /// Records a callee: a function of the file, an import or a built-in.
    fn callee(&mut self, callee: &Name) {
        let target = match self.items.get(&callee.text) {
            Some(d) => Target::Def(*d),
            None => match reference::builtin(&callee.text).map(|e| e.chapter) {
                Some(c @ (Chapter::Operator | Chapter::Verb)) => Target::Word(c),
                _ => Target::Open,
            },
        };
        self.mention(callee.span, target);
    }

    /// Records an argument's label, which resolves to the parameter if the function is in this file.
    fn label(&mut self, arg: &Arg, callee: &Name) {
        let Some(label) = &arg.label else {
            return;
        };
        let function = self.items.get(&callee.text).copied();
        let item = function.map(|f| self.names.def(f).item);
        let is_parameter = |d: &Def| d.kind == DefKind::Argument && Some(d.item) == item && d.name == label.text;
        let target = match self.names.defs.iter().position(is_parameter) {
            Some(d) => Target::Def(DefId(d)),
            None => Target::Label(callee.span),
        };
        self.mention(label.span, target);
    }

    /// Resolves a name: first among the locals, then the columns in scope, then the top-level items.
    fn find(&self, name: &str) -> Option<DefId> {
        let named = |d: &&DefId| self.names.def(**d).name == name;
        if let Some(local) = self.scope.iter().rev().find(named) {
            return Some(*local);
        }
        let column = self.data.iter().rev().find_map(|data| self.column(*data, name));
        column.or_else(|| self.items.get(name).copied())
    }

    fn column(&self, data: DefId, name: &str) -> Option<DefId> {
        let item = self.names.def(data).item;
        let column = |d: &Def| d.kind == DefKind::Column && d.item == item && d.name == name;
        self.names.defs.iter().position(column).map(DefId)
    }

    fn record_use(&mut self, name: &str, span: Span) {
        let target = match self.find(name) {
            Some(d) => Target::Def(d),
            None if matches!(name, "iteration" | "iterations") => Target::Word(Chapter::Statement),
            None => Target::Open,
        };
        self.mention(span, target);
    }
}
