//! L012: comparing an enum param with a string that is none of its cases.

use crate::ast::{BinaryOp, Expr, ExprKind, ItemKind, TypeKind};
use crate::diag::{Code, Diagnostic};
use crate::sema::{Env, PROGRAM, Sema};
use crate::source::Span;
use crate::spelling::nearest;

impl Sema<'_> {
    /// Warns when `param == "text"` can never be true. This reads the syntax tree, since lowering replaces a param by
    /// its value and loses its cases.
    pub(crate) fn warn_impossible_case(&mut self, op: BinaryOp, sides: (&Expr, &Expr), env: &mut Env) {
        if !matches!(op, BinaryOp::Eq | BinaryOp::Ne) || env.module != PROGRAM {
            return;
        }
        let (name, text, at) = match (&sides.0.kind, &sides.1.kind) {
            (ExprKind::Name(n), ExprKind::Text(t)) => (n, t, sides.1.span),
            (ExprKind::Text(t), ExprKind::Name(n)) => (n, t, sides.0.span),
            _ => return,
        };

        if env.find(name).is_some() || !self.is_param(name) {
            return;
        }
        let Some((cases, declared)) = self.cases(name) else {
            return;
        };
        if cases.contains(text) {
            return;
        }

        let always = match op {
            BinaryOp::Eq => "false",
            _ => "true",
        };
        let quoted: Vec<String> = cases.iter().map(|case| format!("\"{case}\"")).collect();
        let warning = Diagnostic::warning(
            Code::ImpossibleCase,
            at,
            format!("`{name}` is never \"{text}\", so this comparison is always {always}"),
        )
        .label(declared, "its cases")
        .help(format!("it is one of {}", quoted.join(", ")));
        self.report(match nearest(text, cases.iter().map(String::as_str)) {
            // The fix is offered only for a case that needs no escapes.
            Some(similar) if !similar.contains(|c: char| c.is_control() || "\\\"".contains(c)) => {
                warning.guess(format!("use \"{similar}\""), vec![(at, format!("\"{similar}\""))])
            }
            _ => warning,
        });
    }

    /// The cases of a param and where they are declared.
    fn cases(&self, name: &str) -> Option<(Vec<String>, Span)> {
        self.modules[PROGRAM].file.items.iter().find_map(|item| match &item.kind {
            ItemKind::Param(param) if param.name.text == name => match &param.ty.kind {
                TypeKind::Enum(cases) => Some((cases.iter().map(|(case, _)| case.clone()).collect(), param.ty.span)),
                _ => None,
            },
            _ => None,
        })
    }
}
