//! Name checking for uncalled functions, which have no types without arguments.

use crate::ast::{self, AxisPattern, Expr, ExprKind, Fn, ItemKind, Name, StmtKind};
use crate::diag::{Code, Diagnostic};
use crate::graph::Builtin;
use crate::sema::{Env, LocalKind, MAX_DEPTH, PROGRAM, Sema, Val};

impl Sema<'_> {
    /// Checks the functions of the main file. One that is named like a built-in gets L005. One that was never inlined
    /// has the names in its body checked, and gets L001 unless a use may be missing, as in a library.
    pub(crate) fn check_uncalled_functions(&mut self, file: &ast::File, knows_all_uses: bool) {
        for (index, item) in file.items.iter().enumerate() {
            let ItemKind::Fn(function) = &item.kind else {
                continue;
            };
            if Builtin::named(&function.name.text).is_some()
                && !(function.name.text == "score" && self.is_task_module(PROGRAM))
            {
                let message = format!("`{0}` hides the built-in `{0}` in this file", function.name.text);
                self.report(
                    Diagnostic::warning(Code::ShadowedBuiltin, function.name.span, message).help("choose another name"),
                );
            }

            if self.inlining.seen.contains(&(PROGRAM, index)) {
                continue;
            }
            self.check_function_names(function, index);
            // `default_score` is not unused just because this run replaces it with `score=`.
            let is_default = function.name.text == "default_score" && self.task.is_some();
            if knows_all_uses && !is_default && !self.failed() && !function.name.text.starts_with('_') {
                self.report(
                    Diagnostic::warning(
                        Code::UnusedBinding,
                        function.name.span,
                        format!("`{}` is never used", function.name.text),
                    )
                    .help("remove it, or begin its name with `_` to keep it"),
                );
            }
        }
    }

    fn check_function_names(&mut self, function: &Fn, item: usize) {
        let mut env = Env::of_program();
        let declare = |env: &mut Env, name: &Name| env.push(name, Val::Poison, LocalKind::Argument);
        for param in &function.params {
            for axis in param.ty.axes.iter().flatten() {
                if let AxisPattern::Name(n) = axis {
                    declare(&mut env, n);
                }
            }
            declare(&mut env, &param.name);
        }

        // The stack entry makes messages say "this function".
        self.inlining.stack.push((PROGRAM, item));
        for param in &function.params {
            if let Some(default) = &param.default {
                self.check_expr_names(default, &mut env);
            }
        }
        for statement in &function.bindings {
            if let StmtKind::Bind { name, value } = &statement.kind {
                self.check_expr_names(value, &mut env);
                declare(&mut env, name);
            }
        }
        self.check_expr_names(&function.value, &mut env);
        self.inlining.stack.pop();
    }

    fn check_expr_names(&mut self, expr: &Expr, env: &mut Env) {
        if self.size.depth >= MAX_DEPTH || !self.visit(expr.span) {
            return;
        }

        self.size.depth += 1;
        match &expr.kind {
            ExprKind::Name(name) => {
                let is_defined = env.find(name).is_some()
                    || self.modules.item(name, PROGRAM).is_some()
                    || (self.is_task_module(PROGRAM) && self.task_definition(name).is_some())
                    || matches!(name.as_str(), "iteration" | "iterations");
                if !is_defined {
                    self.unknown_name::<()>(name, expr.span, env);
                }
            }
            ExprKind::Call { callee, args, .. } => {
                if self.modules.item(&callee.text, PROGRAM).is_none() && Builtin::named(&callee.text).is_none() {
                    self.unknown_function::<()>(callee, env);
                }
                for arg in args {
                    self.check_expr_names(&arg.value, env);
                }
            }
            ExprKind::Record(args) => {
                for arg in args {
                    self.check_expr_names(&arg.value, env);
                }
            }
            ExprKind::List(entries) => {
                for child in entries {
                    self.check_expr_names(child, env);
                }
            }
            ExprKind::Member { base: child, .. } | ExprKind::Unary { operand: child, .. } | ExprKind::Paren(child) => {
                self.check_expr_names(child, env)
            }
            ExprKind::Binary { left, right, .. } => {
                self.check_expr_names(left, env);
                self.check_expr_names(right, env);
            }
            ExprKind::If { cond, then, otherwise } => {
                self.check_expr_names(cond, env);
                self.check_expr_names(then, env);
                self.check_expr_names(otherwise, env);
            }
            _ => {}
        }
        self.size.depth -= 1;
    }
}
