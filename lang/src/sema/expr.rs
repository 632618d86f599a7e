//! Lowering of AST expressions to graph expressions.

use crate::ast::{Expr, ExprKind, Name, UnaryOp};
use crate::diag::{Code, Diagnostic};
use crate::graph::{Elem, ExprRef, Forward, ForwardOutput, NodeKind, Op, Type, Unary};

use super::{DEPTH, Env, Sema, Val, describe};

impl Sema<'_> {
    /// Lowers an expression that must be a value.
    pub(crate) fn expr(&mut self, e: &Expr, env: &mut Env) -> Option<ExprRef> {
        let val = self.val(e, env)?;
        self.as_expr(val, e)
    }

    pub(crate) fn as_expr(&mut self, val: Val, e: &Expr) -> Option<ExprRef> {
        let (what, help) = match val {
            Val::Expr(x) => return Some(x),
            Val::Poison => return None,
            Val::Axis(_) | Val::Axes(_) => {
                ("an axis", "an axis can only be an argument of an operator, as in `mean(x, T)`")
            }
            Val::Model(_) => ("a model", "pass the model to `generate`, `logp` or `entropy`"),
            Val::Rollout(_) => ("a rollout", "its members are `.text`, `.logp` and `.finished`"),
            Val::Prompt(_) => ("a prompt", "pass a prompt to `generate` or `answer`"),
        };
        let text = self.quote(e.span);
        self.fail(Diagnostic::error(Code::WrongType, e.span, format!("{text} is {what}, not a value")).help(help))
    }

    /// Lowers an expression of any kind: a value, axes, a model, a rollout or a prompt.
    pub(crate) fn val(&mut self, e: &Expr, env: &mut Env) -> Option<Val> {
        if !self.visit(e.span) {
            return None;
        }
        if self.depth >= DEPTH {
            return self.fail(
                Diagnostic::error(Code::TooLarge, e.span, "this expression nests too deeply")
                    .help("bind parts of it to names"),
            );
        }
        self.depth += 1;
        // Names mean what they do in their own text, also in an option or a default that another text has supplied.
        let module = self.module_of(e.span);
        let val = if module == env.module {
            self.kind(e, env)
        } else {
            self.kind(e, &mut Env { columns: env.columns && self.is_of_task(module), ..Env::of(module) })
        };
        self.depth -= 1;
        self.record_type(e, &val);
        val
    }

    /// The input of `rlhf eval` that is named like a whole expression, as `roll.logp` of a recorded batch is.
    fn recorded_input(&self, e: &Expr, env: &mut Env) -> Option<Val> {
        if !self.bare || !matches!(e.kind, ExprKind::Call { .. } | ExprKind::Member { .. }) {
            return None;
        }
        let written = self.sources.get(e.span.file).slice(e.span);
        let name = String::from_iter(written.split_whitespace()).replace(',', ", ");
        env.find(&name).map(|input| input.val.clone())
    }

    fn kind(&mut self, e: &Expr, env: &mut Env) -> Option<Val> {
        if let Some(input) = self.recorded_input(e, env) {
            return Some(input);
        }

        let value = match &e.kind {
            ExprKind::Number { value, .. } if !value.is_finite() => {
                return self.fail(Diagnostic::error(
                    Code::WrongType,
                    e.span,
                    "this number is too large to compute with",
                ));
            }
            ExprKind::Number { value, int } => self.number(*value, *int, e.span),
            ExprKind::Text(t) => self.emit(Op::Text(t.clone()), vec![], Type::scalar(Elem::Text), e.span),
            ExprKind::Bool(b) => self.emit(Op::Bool(*b), vec![], Type::scalar(Elem::Bool), e.span),
            ExprKind::Name(name) => return self.resolve(name, e.span, env),
            ExprKind::Paren(inner) => return self.val(inner, env),
            ExprKind::Call { callee, args, axes } => {
                return self.call(e.span, callee, args, axes, env);
            }
            ExprKind::Member { base, member } => {
                if let Some(batch) = self.named_batch(base, env) {
                    return self.member_column(batch, member, env);
                }
                return match self.val(base, env)? {
                    Val::Rollout(r) => {
                        let x = self.scored_member(r, &member.text, member.span)?;
                        self.record_val(member.span, None, &Val::Expr(x));
                        Some(Val::Expr(x))
                    }
                    Val::Expr(x) if self.is_value_of_states(x) => {
                        let end = self.state_member(x, member)?;
                        self.record_val(member.span, None, &Val::Expr(end));
                        Some(Val::Expr(end))
                    }
                    Val::Poison => None,
                    _ if self.bare => {
                        let error =
                            Diagnostic::error(Code::UnknownName, e.span, format!("{} is no input", self.quote(e.span)));
                        self.fail(error.help("a recorded batch has the members of a rollout that its program uses"))
                    }
                    _ => {
                        let what = self.quote(base.span);
                        self.fail(Diagnostic::error(
                            Code::UnknownName,
                            member.span,
                            format!("{what} has no member `{}`; only rollouts have members", member.text),
                        ))
                    }
                };
            }
            ExprKind::Unary { op, operand } => {
                let x = self.expr(operand, env)?;
                self.unary(*op, x, operand, e)?
            }
            ExprKind::Binary { op, left, right, .. } => {
                self.impossible_case(*op, (left, right), env);
                // Both operands are lowered before failing, so that both report their errors.
                let a = self.expr(left, env);
                let b = self.expr(right, env);
                self.binary(*op, (a?, left.span), (b?, right.span), e.span)?
            }
            ExprKind::If { cond, then, otherwise } => {
                let c = self.expr(cond, env);
                let a = self.expr(then, env);
                let b = self.expr(otherwise, env);
                self.select((c?, cond.span), (a?, then.span), (b?, otherwise.span), e.span)?
            }
            ExprKind::List(entries)
                if !entries.iter().all(|x| {
                    matches!(&x.kind, ExprKind::Name(n) if n.starts_with(char::is_uppercase))
                        || super::builtin::names_axes(x, env)
                }) =>
            {
                let d = Diagnostic::error(Code::WrongType, e.span, "one value is expected here, not a list");
                return self.fail(d.help(match self.body {
                    Some(_) => "join strings with `+`; continue a conversation with `chat(roll, text)`",
                    None if self.bare => "list the elements in an input, as in `x[G]=[1,2]`",
                    None => "a `data` has one path; a step can read several datasets: `step over a[B: 7], b[C: 3]`",
                }));
            }
            ExprKind::List(_) => {
                return self
                    .axes_argument(e, env, None, "taken over")
                    .map(|axes| Val::Axes(axes.into_iter().map(|(a, _)| a).collect()));
            }
            ExprKind::Record(_) => {
                return self.fail(Diagnostic::error(Code::WrongType, e.span, "a record is not a value here"));
            }
            ExprKind::Range { .. } => {
                return self.fail(
                    Diagnostic::error(Code::WrongType, e.span, "a range is not a value").help(
                        "ranges come after `in` of a `param`, after `stale:`, and in brackets such as `[T: ..64]`",
                    ),
                );
            }
            ExprKind::Bad => return None,
        };
        Some(Val::Expr(value))
    }

    /// Whether an expression is the result of `value`.
    fn is_value_of_states(&self, x: ExprRef) -> bool {
        let Op::Value(v) = self.graph.expr(x).op else {
            return false;
        };
        let gives = |f: &Forward| f.outputs.contains(&(ForwardOutput::Value, v));
        let live = self.live.as_ref().is_some_and(|l| l.forwards.iter().any(gives));
        live || self.nodes.iter().any(|n| matches!(&n.kind, NodeKind::Forward(f) if gives(f)))
    }

    /// `v.end`
    fn state_member(&mut self, x: ExprRef, member: &Name) -> Option<ExprRef> {
        let Op::Value(v) = self.graph.expr(x).op else {
            return None;
        };
        if member.text == "end" {
            return self.value_end(v, member.span);
        }
        let message = format!("the result of `value` has no member `{}`", member.text);
        self.fail(
            Diagnostic::error(Code::UnknownName, member.span, message)
                .help("its member `.end` is the value after the last token")
                .fix("use `end`", vec![(member.span, "end".into())]),
        )
    }

    fn unary(&mut self, op: UnaryOp, x: ExprRef, operand: &Expr, e: &Expr) -> Option<ExprRef> {
        let (op, ok, wants) = match op {
            UnaryOp::Neg => (Unary::Neg, self.is_number(x), "a number"),
            UnaryOp::Not => (Unary::Not, self.elem(x) == Elem::Bool, "a boolean"),
        };
        if !ok {
            let sign = if op == Unary::Neg { "-" } else { "not" };
            return self.wrong_type(&format!("`{sign}`"), wants, x, operand.span);
        }
        let ty = self.ty(x).clone();
        Some(self.emit(Op::Unary(op), vec![x], ty, e.span))
    }

    pub(crate) fn is_number(&self, x: ExprRef) -> bool {
        matches!(self.elem(x), Elem::Float | Elem::Int)
    }

    /// E017 for an operand of the wrong type, as in `exp(roll.text)`.
    pub(crate) fn wrong_type<T>(
        &mut self,
        operator: &str,
        wants: &str,
        got: ExprRef,
        span: crate::source::Span,
    ) -> Option<T> {
        let what = self.quote(span);
        let is = describe(self.elem(got));
        let mut d = Diagnostic::error(Code::WrongType, span, format!("{operator} takes {wants}, and {what} is {is}"));
        d = match (self.elem(got), wants) {
            (Elem::Bool, "a number") => {
                d.help("a boolean becomes 0 or 1 only through `if … then 1 else 0`, `mean`, `sum` or `count`")
            }
            (Elem::Text, "a number") => d.help("`number(…)` and `last_number(…)` read a number from text"),
            (Elem::Chat, "text") => d.help("declare a column of strings as `text`"),
            (Elem::Float | Elem::Int | Elem::Bool, "text" | "text or a chat") => d.help(
                "`text(…)` converts a number to text and `number(…)` parses one; declare a column of strings as `text`",
            ),
            (Elem::Image | Elem::ImageList, _) => d.help("a model gets images by `chat(question, images: …)`"),
            (elem, "text" | "text or a chat") if elem.is_json() => {
                d.help("`text(…)` writes it as JSON, and `join(…, \", \")` writes the items of a list")
            }
            _ => d,
        };
        self.fail(d)
    }

    pub(crate) fn need_number(&mut self, operator: &str, x: ExprRef, span: crate::source::Span) -> Option<()> {
        if self.is_number(x) {
            return Some(());
        }
        self.wrong_type(&format!("`{operator}`"), "a number", x, span)
    }
}
