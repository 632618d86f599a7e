//! Infix operators and `if`.

use crate::ast::BinaryOp;
use crate::diag::{Code, Diagnostic};
use crate::graph::{Binary, Elem, ExprRef, Op, TextOp, Type};
use crate::sema::{Sema, describe};
use crate::source::Span;

/// A lowered operand and its source location.
type Operand = (ExprRef, Span);

impl Sema<'_> {
    pub(crate) fn binary(&mut self, op: BinaryOp, left: Operand, right: Operand, span: Span) -> Option<ExprRef> {
        let (op, symbol) = graph_operator(op);
        match op {
            Binary::And | Binary::Or => {
                for (operand, at) in [left, right] {
                    if self.elem(operand) != Elem::Bool {
                        return self.wrong_type(&format!("`{symbol}`"), "a boolean", operand, at);
                    }
                }
                self.elementwise(op, left, right, Elem::Bool, span)
            }
            Binary::Eq | Binary::Ne => {
                let x = family(self.elem(left.0));
                let y = family(self.elem(right.0));
                if x != y || x == Elem::Chat || x.is_json() || x.is_image() {
                    return self.type_mismatch(symbol, left, right, span);
                }
                self.elementwise(op, left, right, Elem::Bool, span)
            }
            Binary::Add if self.elem(left.0) == Elem::Text && self.elem(right.0) == Elem::Text => {
                self.count_concatenation([left.0, right.0], span)?;
                let mut operands = [left, right];
                let axes = self.join_axes(&mut operands, span)?;
                let ty = Type { elem: Elem::Text, axes };
                let args = operands.map(|(x, _)| x).to_vec();
                Some(self.emit(Op::OnText(TextOp::Concat), args, ty, span))
            }
            Binary::Add if [left, right].iter().any(|x| self.elem(x.0) == Elem::Text) => {
                let other = if self.elem(left.0) == Elem::Text { right } else { left };
                self.wrong_type("`+` with text", "text", other.0, other.1)
            }
            _ => {
                for (operand, at) in [left, right] {
                    if !self.is_number(operand) {
                        return self.wrong_type(&format!("`{symbol}`"), "a number", operand, at);
                    }
                }
                let elem = match op {
                    Binary::Lt | Binary::Le | Binary::Gt | Binary::Ge => Elem::Bool,
                    Binary::Div | Binary::Pow => Elem::Float,
                    _ => self.promoted(left.0, right.0),
                };
                self.elementwise(op, left, right, elem, span)
            }
        }
    }

    /// An element-wise binary operation on operands whose element types are already checked.
    pub(crate) fn elementwise(
        &mut self,
        op: Binary,
        left: Operand,
        right: Operand,
        elem: Elem,
        span: Span,
    ) -> Option<ExprRef> {
        let mut operands = [left, right];
        let axes = self.join_axes(&mut operands, span)?;
        let args = operands.map(|(x, _)| x).to_vec();
        Some(self.emit(Op::Binary(op), args, Type { elem, axes }, span))
    }

    /// The promoted type of two numbers: `Int` only if both are.
    pub(crate) fn promoted(&self, left: ExprRef, right: ExprRef) -> Elem {
        match (self.elem(left), self.elem(right)) {
            (Elem::Int, Elem::Int) => Elem::Int,
            _ => Elem::Float,
        }
    }

    /// Lowers an element-wise `if`.
    pub(crate) fn select(
        &mut self,
        condition: Operand,
        then: Operand,
        otherwise: Operand,
        span: Span,
    ) -> Option<ExprRef> {
        if self.elem(condition.0) != Elem::Bool {
            return self.wrong_type("`if`", "a boolean", condition.0, condition.1);
        }
        let x = self.elem(then.0);
        let y = self.elem(otherwise.0);
        if family(x) != family(y) {
            return self.type_mismatch("if", then, otherwise, span);
        }

        let elem = if x == y { x } else { Elem::Float };
        let mut operands = [condition, then, otherwise];
        let axes = self.join_axes(&mut operands, span)?;
        let args = operands.map(|(x, _)| x).to_vec();
        Some(self.emit(Op::Select, args, Type { elem, axes }, span))
    }

    fn type_mismatch<T>(&mut self, symbol: &str, left: Operand, right: Operand, span: Span) -> Option<T> {
        let left_type = describe(self.elem(left.0));
        let right_type = describe(self.elem(right.0));
        let message = match (symbol, left_type == right_type) {
            ("if", _) => format!("the two branches of `if` differ: one is {left_type}, the other {right_type}"),
            (_, true) => format!("`{symbol}` does not compare {left_type} with {right_type}"),
            (_, false) => format!("`{symbol}` compares {left_type} with {right_type}"),
        };
        let mut error =
            Diagnostic::error(Code::WrongType, span, message).label(left.1, left_type).label(right.1, right_type);
        if [left_type, right_type].contains(&"text") && [left_type, right_type].contains(&"a number") {
            error = error.help("`number(…)` and `last_number(…)` read a number from text");
        }
        self.fail(error)
    }
}

/// The class of mutually compatible element types.
fn family(elem: Elem) -> Elem {
    match elem {
        Elem::Int => Elem::Float,
        elem => elem,
    }
}

fn graph_operator(op: BinaryOp) -> (Binary, &'static str) {
    match op {
        BinaryOp::Or => (Binary::Or, "or"),
        BinaryOp::And => (Binary::And, "and"),
        BinaryOp::Eq => (Binary::Eq, "=="),
        BinaryOp::Ne => (Binary::Ne, "!="),
        BinaryOp::Lt => (Binary::Lt, "<"),
        BinaryOp::Le => (Binary::Le, "<="),
        BinaryOp::Gt => (Binary::Gt, ">"),
        BinaryOp::Ge => (Binary::Ge, ">="),
        BinaryOp::Add => (Binary::Add, "+"),
        BinaryOp::Sub => (Binary::Sub, "-"),
        BinaryOp::Mul => (Binary::Mul, "*"),
        BinaryOp::Div => (Binary::Div, "/"),
        BinaryOp::Rem => (Binary::Rem, "%"),
        BinaryOp::Pow => (Binary::Pow, "^"),
    }
}
