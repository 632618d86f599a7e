//! Lowering of AST expressions to graph expressions.

use crate::ast::{Expr, ExprKind, Name, UnaryOp};
use crate::diag::{Code, Diagnostic};
use crate::graph::{Elem, ExprRef, Forward, ForwardOutput, NodeKind, Op, Type, Unary};
use crate::sema::{Env, MAX_DEPTH, Sema, Val, describe};

impl Sema<'_> {
    /// Lowers an expression that must be a value.
    pub(crate) fn expr(&mut self, expr: &Expr, env: &mut Env) -> Option<ExprRef> {
        let val = self.val(expr, env)?;
        self.as_expr(val, expr)
    }

    pub(crate) fn as_expr(&mut self, val: Val, expr: &Expr) -> Option<ExprRef> {
        let (kind, help) = match val {
            Val::Expr(x) => return Some(x),
            Val::Prompt(prompt) if prompt.is_of_task() => return Some(prompt.content),
            Val::Poison => return None,
            Val::Axis(_) | Val::Axes(_) => {
                ("an axis", "an axis can only be an argument of an operator, as in `mean(x, T)`")
            }
            Val::Model(_) | Val::Served(_) => ("a model", "pass the model to `generate`, `logp` or `entropy`"),
            Val::Rollout(_) => ("a rollout", "its members are `.text`, `.logp` and `.finished`"),
            Val::Prompt(_) => ("a prompt", "pass a prompt to `generate` or `answer`"),
        };
        let text = self.quote(expr.span);
        self.fail(Diagnostic::error(Code::WrongType, expr.span, format!("{text} is {kind}, not a value")).help(help))
    }

    /// Lowers an expression of any kind: a value, axes, a model, a rollout or a prompt.
    pub(crate) fn val(&mut self, expr: &Expr, env: &mut Env) -> Option<Val> {
        if !self.visit(expr.span) {
            return None;
        }
        if self.size.depth >= MAX_DEPTH {
            return self.fail(
                Diagnostic::error(Code::TooLarge, expr.span, "this expression nests too deeply")
                    .help("bind parts of it to names"),
            );
        }

        self.size.depth += 1;
        // A name resolves in the file where it is written, even if another file uses it as an option or a default.
        let module = self.modules.module_of(expr.span);
        let val = if module == env.module {
            self.lower_by_kind(expr, env)
        } else {
            self.lower_by_kind(
                expr,
                &mut Env { columns: env.columns && self.is_task_module(module), ..Env::of(module) },
            )
        };
        self.size.depth -= 1;

        self.record_type(expr, &val);
        val
    }

    /// The input of `rlhf eval` whose name is the whole expression. A recorded batch has inputs such as `roll.logp`.
    fn recorded_input(&self, expr: &Expr, env: &mut Env) -> Option<Val> {
        if !self.is_standalone || !matches!(expr.kind, ExprKind::Call { .. } | ExprKind::Member { .. }) {
            return None;
        }
        let written = self.sources.get(expr.span.file).slice(expr.span);
        let name = String::from_iter(written.split_whitespace()).replace(',', ", ");
        env.find(&name).map(|input| input.val.clone())
    }

    fn lower_by_kind(&mut self, expr: &Expr, env: &mut Env) -> Option<Val> {
        if let Some(input) = self.recorded_input(expr, env) {
            return Some(input);
        }

        let value = match &expr.kind {
            ExprKind::Number { value, .. } if !value.is_finite() => {
                return self.fail(Diagnostic::error(
                    Code::WrongType,
                    expr.span,
                    "this number is too large to compute with",
                ));
            }
            ExprKind::Number { value, int } => self.number(*value, *int, expr.span),
            ExprKind::Text(t) => self.emit(Op::Text(t.clone()), vec![], Type::scalar(Elem::Text), expr.span),
            ExprKind::Bool(b) => self.emit(Op::Bool(*b), vec![], Type::scalar(Elem::Bool), expr.span),
            ExprKind::Name(name) => return self.resolve(name, expr.span, env),
            ExprKind::Paren(inner) => return self.val(inner, env),
            ExprKind::Call { callee, args, axes } => {
                return self.call(expr.span, callee, args, axes, env);
            }
            ExprKind::Member { base, member, axes } if !axes.is_empty() => {
                return self.sampled_distribution((base, member), axes, expr.span, env);
            }
            ExprKind::Member { base, member, .. } => {
                if let Some(batch) = self.named_batch(base, env) {
                    return self.member_column(batch, member, env);
                }
                return match self.val(base, env)? {
                    Val::Rollout(rollout) => {
                        let x = self.scored_member(rollout, &member.text, member.span)?;
                        self.record_val(member.span, None, &Val::Expr(x));
                        Some(Val::Expr(x))
                    }
                    Val::Expr(x) if self.is_critic_value(x) => {
                        let end = self.critic_member(x, member)?;
                        self.record_val(member.span, None, &Val::Expr(end));
                        Some(Val::Expr(end))
                    }
                    Val::Poison => None,
                    _ if self.is_standalone => {
                        let error = Diagnostic::error(
                            Code::UnknownName,
                            expr.span,
                            format!("{} is no input", self.quote(expr.span)),
                        );
                        self.fail(error.help("a recorded batch has the members of a rollout that its program uses"))
                    }
                    _ => {
                        let quoted = self.quote(base.span);
                        self.fail(Diagnostic::error(
                            Code::UnknownName,
                            member.span,
                            format!("{quoted} has no member `{}`; only rollouts have members", member.text),
                        ))
                    }
                };
            }
            ExprKind::Unary { op, operand } => {
                let x = self.expr(operand, env)?;
                self.unary(*op, x, operand, expr)?
            }
            ExprKind::Binary { op, left, right, .. } => {
                self.warn_impossible_case(*op, (left, right), env);
                return self.infix(*op, [left, right], expr.span, env);
            }
            ExprKind::If { cond, then, otherwise } => return self.conditional(cond, [then, otherwise], expr.span, env),
            ExprKind::List(entries) if !entries.iter().all(|entry| looks_like_axes(entry, env)) => {
                let diagnostic =
                    Diagnostic::error(Code::WrongType, expr.span, "one value is expected here, not a list");
                return self.fail(diagnostic.help(match self.body {
                    Some(_) => "join strings with `+`; continue a conversation with `chat(roll, text)`",
                    None if self.is_standalone => "list the elements in an input, as in `x[G]=[1,2]`",
                    None => "a `data` has one path; a step can read several datasets: `step over a[B: 7], b[C: 3]`",
                }));
            }
            ExprKind::List(_) => {
                return self
                    .axes_argument(expr, env, None, "taken over")
                    .map(|axes| Val::Axes(axes.into_iter().map(|(a, _)| a).collect()));
            }
            ExprKind::Record(_) => {
                return self.fail(Diagnostic::error(Code::WrongType, expr.span, "a record is not a value here"));
            }
            ExprKind::Range { .. } => {
                let help = "ranges come after `in` of a `param`, after `stale:`, and in brackets such as `[T: ..64]`";
                return self.fail(Diagnostic::error(Code::WrongType, expr.span, "a range is not a value").help(help));
            }
            ExprKind::Bad => return None,
        };
        Some(Val::Expr(value))
    }

    /// Whether an expression is the result of a critic's `value(…)`.
    fn is_critic_value(&self, x: ExprRef) -> bool {
        let Op::Value(value) = self.graph.expr(x).op else {
            return false;
        };
        let produces_value = |forward: &Forward| forward.outputs.contains(&(ForwardOutput::Value, value));
        let in_train_block = self.train_block.as_ref().is_some_and(|block| block.forwards.iter().any(produces_value));
        in_train_block
            || self
                .draft
                .nodes
                .iter()
                .any(|node| matches!(&node.kind, NodeKind::Forward(forward) if produces_value(forward)))
    }

    /// Resolves a member of a critic's values; the only one is `.end`.
    fn critic_member(&mut self, x: ExprRef, member: &Name) -> Option<ExprRef> {
        let Op::Value(value) = self.graph.expr(x).op else {
            return None;
        };
        if member.text == "end" {
            return self.value_end(value, member.span);
        }

        let message = format!("the result of `value` has no member `{}`", member.text);
        self.fail(
            Diagnostic::error(Code::UnknownName, member.span, message)
                .help("its member `.end` is the value after the last token")
                .fix("use `end`", vec![(member.span, "end".into())]),
        )
    }

    fn unary(&mut self, op: UnaryOp, x: ExprRef, operand: &Expr, expr: &Expr) -> Option<ExprRef> {
        let (op, type_matches, expected) = match op {
            UnaryOp::Neg => (Unary::Neg, self.is_number(x), "a number"),
            UnaryOp::Not => (Unary::Not, self.elem(x) == Elem::Bool, "a boolean"),
        };
        if !type_matches {
            let symbol = if op == Unary::Neg { "-" } else { "not" };
            return self.wrong_type(&format!("`{symbol}`"), expected, x, operand.span);
        }

        let ty = self.ty(x).clone();
        Some(self.emit(Op::Unary(op), vec![x], ty, expr.span))
    }

    pub(crate) fn is_number(&self, x: ExprRef) -> bool {
        matches!(self.elem(x), Elem::Float | Elem::Int)
    }

    /// E017 for an operand of the wrong type, as in `exp(roll.text)`.
    pub(crate) fn wrong_type<T>(
        &mut self,
        operator: &str,
        expected: &str,
        operand: ExprRef,
        span: crate::source::Span,
    ) -> Option<T> {
        let quoted = self.quote(span);
        let actual = describe(self.elem(operand));
        let mut error =
            Diagnostic::error(Code::WrongType, span, format!("{operator} takes {expected}, and {quoted} is {actual}"));
        error = match (self.elem(operand), expected) {
            (Elem::Bool, "a number") => {
                error.help("a boolean becomes 0 or 1 only through `if … then 1 else 0`, `mean`, `sum` or `count`")
            }
            (Elem::Text, "a number") => error.help("`number(…)` and `last_number(…)` read a number from text"),
            (Elem::Chat, "text") => error.help("declare a column of strings as `text`"),
            (Elem::Float | Elem::Int | Elem::Bool, "text" | "text or a chat") => error.help(
                "`text(…)` converts a number to text and `number(…)` parses one; declare a column of strings as `text`",
            ),
            (Elem::Image | Elem::ImageList, _) => error.help("a model gets images by `chat(question, images: …)`"),
            (elem, "text" | "text or a chat") if elem.is_json() => {
                error.help("`text(…)` writes it as JSON, and `join(…, \", \")` writes the items of a list")
            }
            _ => error,
        };
        self.fail(error)
    }

    pub(crate) fn check_number(&mut self, operator: &str, x: ExprRef, span: crate::source::Span) -> Option<()> {
        if self.is_number(x) {
            return Some(());
        }
        self.wrong_type(&format!("`{operator}`"), "a number", x, span)
    }
}

/// Whether an expression names axes, or is a capitalised name that was probably meant as one.
fn looks_like_axes(expr: &Expr, env: &mut Env) -> bool {
    let is_capitalised = matches!(&expr.kind, ExprKind::Name(name) if name.starts_with(char::is_uppercase));
    is_capitalised || super::builtin::names_axes(expr, env)
}
