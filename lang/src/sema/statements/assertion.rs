//! Lowering of `assert`.

use crate::ast::{Expr, Name};
use crate::diag::{Code, Diagnostic};
use crate::graph::{Assertion, Const, Elem, Scope};
use crate::sema::draft::inspection::as_written;
use crate::sema::{Env, Sema};

impl Sema<'_> {
    /// Lowers an `assert` to the assertion that the run checks. A constant condition is checked at once, and gives
    /// `None`.
    pub(super) fn assertion(&mut self, written: &Expr, message: Option<&Expr>, env: &mut Env) -> Option<Assertion> {
        let span = written.span;
        let mut condition = self.expr(written, env)?;
        if self.body.as_ref()?.scope != Scope::Step {
            let error = Diagnostic::error(Code::Misplaced, span, "`assert` cannot appear in `eval`");
            return self.fail(
                error.help("it belongs in `step` or `train`; an evaluation can `log` the `mean` of a condition"),
            );
        }
        if self.ty(condition).elem != Elem::Bool {
            return self.wrong_type("`assert`", "a boolean", condition, span);
        }
        if self.draft.vocabulary.axis(condition).is_some() {
            let error = Diagnostic::error(Code::NotAScalar, span, "this condition still has the vocabulary axis");
            return self.fail(error.help("reduce it first, as in `max(lp, V) <= 0`"));
        }

        let message = match message {
            Some(message) => self.text_of(message, env, "message")?,
            None => format!("`{}`", as_written(&self.sources, span)),
        };
        match self.as_const(condition) {
            Some(Const::Bool(true)) => return None,
            Some(_) => {
                let error = Diagnostic::error(Code::BadValue, span, format!("assertion failed: {message}"));
                return self.fail(error.help("it is false for the params of this run"));
            }
            None => {}
        }

        // Outside `train`, the condition gets a node of its own, so that the model updates can wait for it.
        if self.train_block.is_none() {
            let text = format!("assert {}", self.graph.assertions.len() + 1);
            condition = self.add_map_node(&Name { text, span }, condition, span);
        }
        Some(Assertion { condition, message, span })
    }
}
