//! Name checking for uncalled functions, which have no types without arguments.

use crate::ast::{self, AxisPattern, Expr, ExprKind, Fn, ItemKind, Name, StmtKind};
use crate::diag::{Code, Diagnostic};
use crate::graph::Builtin;

use super::{Env, LocalKind, Sema, Val};

impl Sema<'_> {
    /// L005 for functions named like a built-in one. Also checks the uncalled functions of the main file; in a program
    /// they get L001.
    pub(crate) fn uncalled_functions(&mut self, file: &ast::File, program: bool) {
        for (i, item) in file.items.iter().enumerate() {
            let ItemKind::Fn(f) = &item.kind else {
                continue;
            };
            if Builtin::named(&f.name.text).is_some() && !(f.name.text == "score" && self.is_of_task(0)) {
                let message = format!("`{0}` hides the built-in `{0}` in this file", f.name.text);
                self.report(
                    Diagnostic::warning(Code::ShadowedBuiltin, f.name.span, message).help("choose another name"),
                );
            }
            if self.inlined.contains(&(0, i)) {
                continue;
            }
            self.function_names(f, i);
            // `score=` takes the place of `default_score`.
            let is_default = f.name.text == "default_score" && self.task.is_some();
            if program && !is_default && !self.failed() && !f.name.text.starts_with('_') {
                self.report(
                    Diagnostic::warning(Code::UnusedBinding, f.name.span, format!("`{}` is never used", f.name.text))
                        .help("remove it, or begin its name with `_` to keep it"),
                );
            }
        }
    }

    fn function_names(&mut self, f: &Fn, item: usize) {
        let mut env = Env::of(0);
        let push = |env: &mut Env, name: &Name| env.push(name, Val::Poison, LocalKind::Argument);
        for p in &f.params {
            for axis in p.ty.axes.iter().flatten() {
                if let AxisPattern::Name(n) = axis {
                    push(&mut env, n);
                }
            }
            push(&mut env, &p.name);
        }
        // The stack entry makes messages say "this function".
        self.stack.push((0, item));
        for p in &f.params {
            if let Some(d) = &p.default {
                self.expression_names(d, &mut env);
            }
        }
        for s in &f.bindings {
            if let StmtKind::Bind { name, value } = &s.kind {
                self.expression_names(value, &mut env);
                push(&mut env, name);
            }
        }
        self.expression_names(&f.value, &mut env);
        self.stack.pop();
    }

    fn expression_names(&mut self, e: &Expr, env: &mut Env) {
        if self.depth >= super::DEPTH || !self.visit(e.span) {
            return;
        }
        self.depth += 1;
        match &e.kind {
            ExprKind::Name(name) => {
                let known = env.find(name).is_some()
                    || self.item(name, 0).is_some()
                    || self.is_of_task(0) && self.task_definition(name).is_some()
                    || matches!(name.as_str(), "iteration" | "iterations");
                if !known {
                    self.unknown::<()>(name, e.span, env);
                }
            }
            ExprKind::Call { callee, args, .. } => {
                if self.item(&callee.text, 0).is_none() && Builtin::named(&callee.text).is_none() {
                    self.unknown_function::<()>(callee, env);
                }
                for a in args {
                    self.expression_names(&a.value, env);
                }
            }
            ExprKind::Record(args) => {
                for a in args {
                    self.expression_names(&a.value, env);
                }
            }
            ExprKind::List(entries) => {
                for x in entries {
                    self.expression_names(x, env);
                }
            }
            ExprKind::Member { base: x, .. } | ExprKind::Unary { operand: x, .. } | ExprKind::Paren(x) => {
                self.expression_names(x, env)
            }
            ExprKind::Binary { left, right, .. } => {
                self.expression_names(left, env);
                self.expression_names(right, env);
            }
            ExprKind::If { cond, then, otherwise } => {
                self.expression_names(cond, env);
                self.expression_names(then, env);
                self.expression_names(otherwise, env);
            }
            _ => {}
        }
        self.depth -= 1;
    }
}
