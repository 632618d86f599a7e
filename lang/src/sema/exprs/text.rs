//! Operators on text and on conversations.

use crate::ast::{Arg, Name};
use crate::diag::{Code, Diagnostic};
use crate::display::number::in_prompt;
use crate::graph::{Binary, Const, Elem, ExprRef, Op, TextOp, Type};
use crate::sema::{Env, Sema, describe};
use crate::source::Span;

use super::args::{label, required};

impl Sema<'_> {
    /// `contains(x, part)` and similar operators.
    pub(crate) fn text_operator(
        &mut self,
        op: TextOp,
        span: Span,
        callee: &Name,
        args: &[Arg],
        env: &mut Env,
    ) -> Option<ExprRef> {
        let name = callee.text.as_str();
        let (second_slot, elem) = signature(op);
        let mut slots = vec![required("x")];
        slots.extend(second_slot.map(required));
        let may_be_none = matches!(op, TextOp::Number | TextOp::LastNumber | TextOp::Extract);
        if may_be_none {
            slots.push(label("otherwise"));
        }
        let mut matched = self.arguments(callee, args, &slots)?;
        let otherwise = if may_be_none { matched.pop().flatten() } else { None };

        let mut operands = vec![];
        for argument in &matched {
            let at = (*argument)?.span;
            let x = self.expr_as(Elem::Text, (*argument)?, env)?;
            if self.elem(x) != Elem::Text {
                return self.wrong_type(&format!("`{name}`"), "text", x, at);
            }
            operands.push((x, at));
        }

        if matches!(op, TextOp::Matches | TextOp::Extract) {
            let (x, at) = operands[1];
            let Some(Const::Text(pattern)) = self.as_const(x) else {
                let quoted = self.quote(at);
                return self.fail(Diagnostic::error(
                    Code::BadOption,
                    at,
                    format!("the regular expression of `{name}` must be known before the run, but {quoted} is not"),
                ));
            };
            if let Err(error) = regex::Regex::new(&pattern) {
                let why = reason(&error);
                return self.fail(
                    Diagnostic::error(Code::BadRegex, at, format!("this regular expression does not parse: {why}"))
                        .help(
                            crate::pattern::tex_mistake(&pattern)
                                .map_or("escape a special character with `\\\\`, as in `\\\\(`".into(), |m| m.help),
                        ),
                );
            }
        }

        let axes = self.join_axes(&mut operands, span)?;
        let args = operands.iter().map(|(x, _)| *x).collect();
        let x = (self.emit(Op::OnText(op), args, Type { elem, axes }, span), span);
        self.count_text(x.0, span)?;
        if otherwise.is_none() {
            return Some(x.0);
        }

        let fallback = self.operand(otherwise, env)?;
        let expected = describe(elem);
        if describe(self.elem(fallback.0)) != expected {
            return self.wrong_type("`otherwise`", expected, fallback.0, fallback.1);
        }
        // A failed parse or match gives none, which like NaN is the only value that is unequal to itself.
        let is_present = self.elementwise(Binary::Eq, x, x, Elem::Bool, span)?;
        self.select((is_present, span), x, fallback, span)
    }
}

impl Sema<'_> {
    /// `common_prefix(chosen, rejected)`, `remove_prefix(chosen, prompt)`: of two texts, or of two
    /// conversations.
    pub(crate) fn prefix_operator(
        &mut self,
        op: TextOp,
        span: Span,
        callee: &Name,
        args: &[Arg],
        env: &mut Env,
    ) -> Option<ExprRef> {
        let name = format!("`{}`", callee.text);
        let second = match op {
            TextOp::RemovePrefix => "prefix",
            _ => "y",
        };
        let [x_arg, y_arg] = self.fixed_arguments(callee, args, &[required("x"), required(second)])?;
        let (x, x_span) = self.operand(x_arg, env)?;
        let (y, y_span) = self.operand(y_arg, env)?;

        let elem = self.elem(x);
        if !matches!(elem, Elem::Text | Elem::Chat) {
            return self.wrong_type(&name, "text or a chat", x, x_span);
        }
        if self.elem(y) != elem {
            let second = match elem {
                Elem::Chat => "a second chat",
                _ => "a second text",
            };
            return self.wrong_type(&name, second, y, y_span);
        }

        let mut operands = vec![(x, x_span), (y, y_span)];
        let axes = self.join_axes(&mut operands, span)?;
        let args = operands.iter().map(|(x, _)| *x).collect();
        let result = self.emit(Op::OnText(op), args, Type { elem, axes }, span);
        self.count_text(result, span)?;
        Some(result)
    }

    /// Lowers `text(x)`, `text(x, decimals: 2)`.
    pub(crate) fn text(&mut self, span: Span, callee: &Name, args: &[Arg], env: &mut Env) -> Option<ExprRef> {
        let [x_arg, decimals_arg] = self.fixed_arguments(callee, args, &[required("x"), label("decimals")])?;
        let at = x_arg?.span;
        let x = self.expr_as(Elem::Text, x_arg?, env)?;
        let decimals = match decimals_arg {
            Some(expr) => {
                self.check_number("text(…, decimals:)", x, at)?;
                Some(self.integer(expr, env, "decimals", (0, 17))?)
            }
            None => None,
        };

        let ty = Type { elem: Elem::Text, axes: self.ty(x).axes.clone() };
        let folded = match (self.elem(x), self.as_const(x)) {
            (Elem::Text, _) => return Some(x),
            (Elem::Chat | Elem::Image | Elem::ImageList, _) => {
                return self.wrong_type("`text`", "a number or a list", x, at);
            }
            (_, Some(Const::Bool(truth))) => Some(truth.to_string()),
            (elem, constant) => constant.and_then(|c| c.number()).and_then(|x| in_prompt(x, elem, decimals)),
        };
        if let Some(text) = folded {
            return Some(self.emit(Op::Text(text), vec![], ty, span));
        }

        let mut operands = vec![x];
        if let Some(n) = decimals {
            let int_type = Type::scalar(Elem::Int);
            operands.push(self.emit(Op::Number(n as f64), vec![], int_type, span));
        }
        Some(self.emit(Op::OnText(TextOp::Text), operands, ty, span))
    }

    /// Lowers `join(nums, ", ")`.
    pub(crate) fn join_items(&mut self, span: Span, callee: &Name, args: &[Arg], env: &mut Env) -> Option<ExprRef> {
        if args.len() == 3 || args.get(1).is_some_and(|arg| super::builtin::names_axes(&arg.value, env)) {
            return self.join_along(span, callee, args, env);
        }

        let [list_arg, separator_arg] =
            self.fixed_arguments(callee, args, &[required("list"), required("separator")])?;
        let list = self.operand(list_arg, env)?;
        let separator = self.operand(separator_arg, env)?;
        if self.elem(list.0) == Elem::Text && self.ty(list.0).axes.len() > 1 {
            let error = Diagnostic::error(Code::WrongType, span, "`join` of texts needs the axis along which they lie");
            return self.fail(error.help("as in `join(roll.text, G, \"\\n\")`"));
        }
        if !self.elem(list.0).is_json() {
            return self.wrong_type("`join`", "a column of lists", list.0, list.1);
        }
        if self.elem(separator.0) != Elem::Text {
            return self.wrong_type("`separator` of `join`", "text", separator.0, separator.1);
        }
        self.binary_text_op(TextOp::Join, [list, separator], span)
    }

    /// Lowers `join(roll.text, G, "\n")`.
    fn join_along(&mut self, span: Span, callee: &Name, args: &[Arg], env: &mut Env) -> Option<ExprRef> {
        let [list_arg, axis_arg, separator_arg] =
            self.fixed_arguments(callee, args, &[required("list"), required("axis"), required("separator")])?;
        let (x, at) = self.operand(list_arg, env)?;
        if self.elem(x) != Elem::Text {
            return self.wrong_type("`join` along an axis", "text", x, at);
        }

        let x = self.narrow_to_named(x, axis_arg?, env);
        let mut axes = self.ty(x).axes.clone();
        let is_per_token = self.graph.rollouts.iter().any(|r| axes.iter().any(|a| self.graph.origin(*a) == r.tokens));
        let named = self.axes_argument(axis_arg?, env, Some((x, at)), "joined along")?;
        if named.len() != 1 || is_per_token {
            let error = Diagnostic::error(
                Code::WrongKindOfAxis,
                axis_arg?.span,
                "`join` takes one axis, and no text per token",
            );
            return self.fail(error.help("as in `join(roll.text, G, \"\\n\")`; join twice for two axes"));
        }

        let (axis, _) = named[0];
        axes.retain(|a| *a != axis);
        self.check_parents_kept(&[axis], &axes, at, span)?;
        let separator = Const::Text(self.text_of(separator_arg?, env, "separator")?);
        let args = vec![x, self.constant(&separator, separator_arg?.span)];
        Some(self.emit(Op::JoinAlong(axis), args, Type { elem: Elem::Text, axes }, span))
    }

    /// Lowers `opening(messages)`.
    pub(crate) fn opening(&mut self, span: Span, callee: &Name, args: &[Arg], env: &mut Env) -> Option<ExprRef> {
        let [x_arg] = self.fixed_arguments(callee, args, &[required("x")])?;
        let (x, at) = self.operand(x_arg, env)?;
        if self.elem(x) != Elem::Chat {
            return self.wrong_type("`opening`", "a chat", x, at);
        }
        Some(self.chat_operation(TextOp::Opening, vec![x], span))
    }

    /// An operation that makes a conversation over the axes of its first operand.
    pub(crate) fn chat_operation(&mut self, op: TextOp, args: Vec<ExprRef>, span: Span) -> ExprRef {
        let ty = Type { elem: Elem::Chat, axes: self.ty(args[0]).axes.clone() };
        self.emit(Op::OnText(op), args, ty, span)
    }
}

/// The name of the second parameter, if any, and the result type.
pub(crate) fn signature(op: TextOp) -> (Option<&'static str>, Elem) {
    match op {
        TextOp::Contains => (Some("part"), Elem::Bool),
        TextOp::StartsWith => (Some("prefix"), Elem::Bool),
        TextOp::EndsWith => (Some("suffix"), Elem::Bool),
        TextOp::Matches => (Some("regex"), Elem::Bool),
        TextOp::Extract => (Some("regex"), Elem::Text),
        TextOp::Number | TextOp::LastNumber => (None, Elem::Float),
        TextOp::Join => (Some("separator"), Elem::Text),
        TextOp::Trim | TextOp::Lower | TextOp::Upper | TextOp::Text => (None, Elem::Text),
        TextOp::Words | TextOp::Chars | TextOp::Tokens => (None, Elem::Int),
        TextOp::Concat | TextOp::CommonPrefix | TextOp::RemovePrefix => (Some("b"), Elem::Text),
        TextOp::Opening | TextOp::Plain => (None, Elem::Chat),
        TextOp::System | TextOp::Reply | TextOp::Options | TextOp::Images => (Some("message"), Elem::Chat),
    }
}

/// The last line of a regex error, which gives the reason; the lines before it show the position.
fn reason(error: &regex::Error) -> String {
    let text = error.to_string();
    let last = text.lines().last().unwrap_or_default();
    last.trim_start_matches("error: ").to_string()
}
