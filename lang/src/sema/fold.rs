//! Constant folding of scalar operations.

use crate::graph::{Binary, Const, Op, TextOp, Unary};

/// Folds an operation on constants; `None` if it is left to run time.
pub(crate) fn fold(op: &Op, args: &[Const]) -> Option<Op> {
    let number = |i: usize| match args.get(i)? {
        Const::Int(v) => Some(*v as f64),
        Const::Float(v) => Some(*v),
        _ => None,
    };
    let boolean = |i: usize| match args.get(i)? {
        Const::Bool(b) => Some(*b),
        _ => None,
    };

    match op {
        Op::Unary(Unary::Not) => Some(Op::Bool(!boolean(0)?)),
        Op::Unary(u) => finite(unary(*u, number(0)?)?),
        Op::Binary(b) => match (args.first()?, args.get(1)?) {
            (Const::Text(x), Const::Text(y)) => text(*b, x, y),
            (Const::Bool(x), Const::Bool(y)) => logic(*b, *x, *y),
            _ => binary(*b, number(0)?, number(1)?),
        },
        Op::Select => constant(args.get(if boolean(0)? { 1 } else { 2 })?),
        Op::Clamp => finite(number(0)?.max(number(1)?).min(number(2)?)),
        Op::Stop => constant(args.first()?),
        Op::OnText(TextOp::Concat) => match (args.first()?, args.get(1)?) {
            (Const::Text(x), Const::Text(y)) => Some(Op::Text(format!("{x}{y}"))),
            _ => None,
        },
        _ => None,
    }
}

fn constant(c: &Const) -> Option<Op> {
    Some(match c {
        Const::Bool(b) => Op::Bool(*b),
        Const::Int(i) => Op::Number(*i as f64),
        Const::Float(f) => Op::Number(*f),
        Const::Text(t) => Op::Text(t.clone()),
    })
}

/// Overflow and 0/0 are left to run time, where they are reported with their span.
fn finite(v: f64) -> Option<Op> {
    v.is_finite().then_some(Op::Number(v))
}

fn unary(op: Unary, x: f64) -> Option<f64> {
    use Unary::*;
    matches!(op, Neg | Exp | Log | Abs | Sqrt | Floor | Ceil | Relu).then(|| op.apply(x))
}

fn binary(op: Binary, x: f64, y: f64) -> Option<Op> {
    use Binary::*;
    let result = op.apply(x, y);
    match op {
        Add | Sub | Mul | Div | Rem | Pow | Min | Max => finite(result),
        Eq | Ne | Lt | Le | Gt | Ge => Some(Op::Bool(result != 0.0)),
        And | Or => None,
    }
}

fn text(op: Binary, x: &str, y: &str) -> Option<Op> {
    match op {
        Binary::Eq => Some(Op::Bool(x == y)),
        Binary::Ne => Some(Op::Bool(x != y)),
        _ => None,
    }
}

fn logic(op: Binary, x: bool, y: bool) -> Option<Op> {
    match op {
        Binary::And => Some(Op::Bool(x && y)),
        Binary::Or => Some(Op::Bool(x || y)),
        Binary::Eq => Some(Op::Bool(x == y)),
        Binary::Ne => Some(Op::Bool(x != y)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn folded_remainder_equals_pythons() {
        for (x, y, remainder) in [(1.0, 0.1, 0.09999999999999995), (-7.0, 3.0, 2.0), (7.0, -3.0, -2.0)] {
            let folded = fold(&Op::Binary(Binary::Rem), &[Const::Float(x), Const::Float(y)]);
            assert_eq!(folded, Some(Op::Number(remainder)));
        }
    }
}
