//! Expressions as the language writes them.

use crate::{AxisId, AxisSize, Binary, Builtin, ExprRef, Graph, KeyMatch, Op, Reduce, TextOp, Unary};

/// Maximum number of operations before a formula ends in `…`. Shared subexpressions are repeated, so a formula can be
/// far longer than its DAG.
const MAX_OPS: usize = 80;

/// The precedence of `if`, and of a context that needs no parentheses, such as an argument.
const LOWEST_PRECEDENCE: u8 = 0;
/// The precedence of `-x` and `not x`: above that of `*`, and below that of `^`.
const UNARY_PRECEDENCE: u8 = 6;

/// An expression as text; values appear by their names.
pub fn formula(graph: &Graph, e: ExprRef) -> String {
    let mut writer = Writer { graph, remaining_ops: MAX_OPS };
    writer.write(e, LOWEST_PRECEDENCE)
}

struct Writer<'g> {
    graph: &'g Graph,
    remaining_ops: usize,
}

impl Writer<'_> {
    /// Formats `id` in a context of precedence `outer`; an operator of lower precedence gets parentheses.
    fn write(&mut self, id: ExprRef, outer: u8) -> String {
        if self.remaining_ops == 0 {
            return "…".into();
        }
        self.remaining_ops -= 1;

        let expr = self.graph.expr(id);
        let args = &expr.args;
        match &expr.op {
            Op::Number(v) => number(*v),
            Op::Bool(b) => b.to_string(),
            Op::Text(t) => format!("{t:?}"),
            Op::Value(v) => self.graph.value(*v).name.clone(),
            Op::State(s) => self.graph.states[s.0 as usize].name.clone(),
            Op::Iteration => "iteration".into(),
            Op::Iterations => "iterations".into(),
            Op::Unary(Unary::Neg) => {
                let x = self.write(args[0], UNARY_PRECEDENCE + 1);
                parens(format!("-{x}"), UNARY_PRECEDENCE, outer)
            }
            Op::Unary(Unary::Not) => {
                let x = self.write(args[0], UNARY_PRECEDENCE + 1);
                parens(format!("not {x}"), UNARY_PRECEDENCE, outer)
            }
            // Formulas are shown as written, without the masks of unscored responses.
            Op::Select if self.is_score_mask(args[0]) => self.write(args[1], outer),
            Op::Unary(Unary::IsScored) => format!("scored({})", self.write(args[0], LOWEST_PRECEDENCE)),
            Op::Unary(u) => self.call(Builtin::Unary(*u), args, &[]),
            Op::Binary(b) => self.binary(*b, args[0], args[1], outer),
            Op::Select => {
                let condition = self.write(args[0], LOWEST_PRECEDENCE);
                let then = self.write(args[1], LOWEST_PRECEDENCE);
                let otherwise = self.write(args[2], LOWEST_PRECEDENCE);
                parens(format!("if {condition} then {then} else {otherwise}"), LOWEST_PRECEDENCE, outer)
            }
            Op::Clamp => self.call(Builtin::Clamp, args, &[]),
            Op::Stop => self.call(Builtin::Stop, args, &[]),
            Op::Reduce { op, axes, biased } => {
                let mut extra = vec![self.axes(axes)];
                if *biased {
                    extra.push("biased: true".into());
                }
                let quantile = args.get(1).filter(|operand| !self.is_score_mask(**operand));
                extra.extend(quantile.map(|quantile| self.write(*quantile, LOWEST_PRECEDENCE)));
                self.call(Builtin::Reduce(*op), &args[..1], &extra)
            }
            Op::Keyed { op, axes, matching, .. } => {
                let label = match matching {
                    KeyMatch::Equal => "by",
                    KeyMatch::AtMost => "upto",
                };
                let key = format!("{label}: {}", self.write(args[1], LOWEST_PRECEDENCE));
                self.call(Builtin::Reduce(*op), &args[..1], &[self.axes(axes), key])
            }
            Op::JoinAlong(a) => {
                let separator = self.write(args[1], LOWEST_PRECEDENCE);
                self.call(Builtin::Text(TextOp::Join), &args[..1], &[self.axis(*a), separator])
            }
            Op::Uniform(_) => self.call(Builtin::Uniform, &[], &[self.axes(&expr.ty.axes)]),
            Op::Shift { axis, by } => {
                let fill = self.write(args[1], LOWEST_PRECEDENCE);
                let extra = [self.axis(*axis), format!("by: {by}"), format!("fill: {fill}")];
                self.call(Builtin::Shift, &args[..1], &extra)
            }
            Op::First(a) => self.call(Builtin::First, args, &[self.axis(*a)]),
            Op::Last(a) => self.call(Builtin::Last, args, &[self.axis(*a)]),
            Op::AtLast(a) => self.call(Builtin::AtLast, args, &[self.axis(*a)]),
            Op::SuffixSum(a) | Op::PrefixSum(a) => {
                let function = match expr.op {
                    Op::SuffixSum(_) => Builtin::SuffixSum,
                    _ => Builtin::PrefixSum,
                };
                let decay = self.write(args[1], LOWEST_PRECEDENCE);
                let extra = [self.axis(*a), format!("decay: {decay}")];
                self.call(function, &args[..1], &extra)
            }
            Op::Vocabulary(_) | Op::Likeliest(_) => self.write(args[0], outer),
            Op::OverVocabulary(op, a) => self.call(Builtin::Reduce(*op), args, &[self.axis(*a)]),
            Op::Len(a) => self.call(Builtin::Len, args, &[self.axis(*a)]),
            Op::Index(a) => format!("index({})", self.axis(*a)),
            Op::Pick(a) => {
                let index = self.write(args[1], LOWEST_PRECEDENCE);
                self.call(Builtin::Pick, &args[..1], &[self.axis(*a), index])
            }
            Op::Top { axis, into } => {
                let by = self.write(args[1], LOWEST_PRECEDENCE);
                let mut extra = vec![self.axis(*axis), format!("by: {by}")];
                if let AxisSize::Fixed(k) = self.graph.axis(*into).size {
                    extra.push(format!("k: {k}"));
                }
                self.call(Builtin::Top, &args[..1], &extra)
            }
            // These operations are evident from the result's axes.
            Op::Restrict(_) | Op::Regroup(_) | Op::AtSteps | Op::OnText(TextOp::Plain) => self.write(args[0], outer),
            Op::OnText(TextOp::Concat) => self.binary(Binary::Add, args[0], args[1], outer),
            Op::OnText(TextOp::System | TextOp::Reply | TextOp::Options | TextOp::Images) => {
                self.call(Builtin::Chat, args, &[])
            }
            Op::OnText(t) => self.call(Builtin::Text(*t), args, &[]),
        }
    }

    fn is_score_mask(&self, e: ExprRef) -> bool {
        self.graph.expr(e).op == Op::Unary(Unary::IsScored)
    }

    fn binary(&mut self, op: Binary, a: ExprRef, b: ExprRef, outer: u8) -> String {
        let (symbol, precedence) = match op {
            Binary::Min => return self.call(Builtin::Reduce(Reduce::Min), &[a, b], &[]),
            Binary::Max => return self.call(Builtin::Reduce(Reduce::Max), &[a, b], &[]),
            Binary::Or => ("or", 1),
            Binary::And => ("and", 2),
            Binary::Eq => ("==", 3),
            Binary::Ne => ("!=", 3),
            Binary::Lt => ("<", 3),
            Binary::Le => ("<=", 3),
            Binary::Gt => (">", 3),
            Binary::Ge => (">=", 3),
            Binary::Add => ("+", 4),
            Binary::Sub => ("-", 4),
            Binary::Mul => ("*", 5),
            Binary::Div => ("/", 5),
            Binary::Rem => ("%", 5),
            Binary::Pow => ("^", 8),
        };

        // `^` is right-associative, the others are left-associative.
        let (left_context, right_context) =
            if op == Binary::Pow { (precedence + 1, precedence) } else { (precedence, precedence + 1) };
        let left = self.write(a, left_context);
        let right = self.write(b, right_context);
        parens(format!("{left} {symbol} {right}"), precedence, outer)
    }

    fn call(&mut self, function: Builtin, args: &[ExprRef], extra: &[String]) -> String {
        let mut parts: Vec<String> = args.iter().map(|a| self.write(*a, LOWEST_PRECEDENCE)).collect();
        parts.extend_from_slice(extra);
        format!("{}({})", function.name(), parts.join(", "))
    }

    fn axis(&self, a: AxisId) -> String {
        self.axes(&[a])
    }

    fn axes(&self, axes: &[AxisId]) -> String {
        let names: Vec<&str> = axes
            .iter()
            .map(|a| match self.graph.axis(*a).name.as_str() {
                "" => "rows",
                name => name,
            })
            .collect();
        match &names[..] {
            [one] => one.to_string(),
            many => format!("[{}]", many.join(", ")),
        }
    }
}

fn parens(text: String, precedence: u8, outer: u8) -> String {
    if precedence < outer {
        return format!("({text})");
    }
    text
}

fn number(v: f64) -> String {
    if v != 0.0 && (v.abs() < 1e-3 || v.abs() >= 1e9) {
        return format!("{v:e}");
    }
    format!("{v}")
}
