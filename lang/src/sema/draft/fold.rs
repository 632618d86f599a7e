//! Constant folding of scalar operations, by the definitions in `rlhf-graph`.

use regex::Regex;

use crate::graph::{Binary, Elem, ExprRef, Graph, Op, Primitive, TextOp};

/// The number of nested calls through which a none is followed, which keeps the cost of a long chain linear.
const MAX_NONE_DEPTH: usize = 16;

/// Folds an operation on constants to a literal of the type `elem`; `None` if it is left to run time.
pub(crate) fn fold(graph: &Graph, op: &Op, args: &[ExprRef], elem: Elem) -> Option<Op> {
    let operand = |arg: &ExprRef| literal(graph, *arg).or_else(|| constant_none(graph, *arg, MAX_NONE_DEPTH));
    let operands: Vec<Primitive> = args.iter().map(operand).collect::<Option<_>>()?;

    match apply(op, &operands)? {
        Primitive::Number(x) if elem == Elem::Bool => Some(Op::Bool(x != 0.0)),
        // Overflow and 0/0 are left to run time, where they are reported with their span.
        Primitive::Number(x) => x.is_finite().then_some(Op::Number(x)),
        Primitive::Bool(holds) => Some(Op::Bool(holds)),
        Primitive::Text(text) => text.filter(|_| elem == Elem::Text).map(|text| Op::Text(text.into())),
    }
}

fn apply<'a>(op: &Op, operands: &'a [Primitive]) -> Option<Primitive<'a>> {
    use Primitive::{Bool, Number, Text};
    let number = |i: usize| match operands.get(i)? {
        Number(x) => Some(*x),
        Bool(holds) => Some(f64::from(*holds)),
        Text(_) => None,
    };

    Some(match (op, operands) {
        (Op::Unary(op), _) => Number(op.apply(number(0)?)),
        // Texts compare as their order does with 0.
        (Op::Binary(op), [Text(Some(a)), Text(Some(b))]) => Number(op.apply(f64::from(a.cmp(b) as i8), 0.0)),
        (Op::Binary(_), [Text(_), Text(_)]) => Bool(false),
        (Op::Binary(op), _) => Number(op.apply(number(0)?, number(1)?)),
        (Op::Clamp, _) => Number(Binary::Min.apply(Binary::Max.apply(number(0)?, number(1)?), number(2)?)),
        (Op::Stop, [x]) | (Op::Select, [Bool(true), x, _] | [Bool(false), _, x]) => x.clone(),
        (Op::OnText(op), [Text(a)]) => op.apply(a.as_deref(), None, None)?,
        (Op::OnText(op), [Text(a), Text(b)]) => {
            let pattern = b.as_deref().filter(|_| a.is_some() && matches!(op, TextOp::Matches | TextOp::Extract));
            let regex = pattern.and_then(|pattern| Regex::new(pattern).ok());
            op.apply(a.as_deref(), b.as_deref(), regex.as_ref())?
        }
        _ => return None,
    })
}

fn literal(graph: &Graph, e: ExprRef) -> Option<Primitive<'_>> {
    match &graph.expr(e).op {
        Op::Number(x) => Some(Primitive::Number(*x)),
        Op::Bool(holds) => Some(Primitive::Bool(*holds)),
        Op::Text(text) => Some(Primitive::Text(Some(text.into()))),
        _ => None,
    }
}

/// The none of a failed parse or match on constants. It has no literal, so it stays a call, which `otherwise:` reads.
fn constant_none(graph: &Graph, e: ExprRef, depth: usize) -> Option<Primitive<'static>> {
    let expr = graph.expr(e);
    let (Op::OnText(_), [first, rest @ ..]) = (&expr.op, &expr.args[..]) else { return None };
    let first = literal(graph, *first).or_else(|| constant_none(graph, *first, depth.checked_sub(1)?));
    let operands = [first].into_iter().chain(rest.iter().map(|arg| literal(graph, *arg)));
    let operands: Vec<Primitive> = operands.collect::<Option<_>>()?;

    match apply(&expr.op, &operands)? {
        Primitive::Number(x) if x.is_nan() => Some(Primitive::Number(x)),
        Primitive::Text(None) => Some(Primitive::Text(None)),
        _ => None,
    }
}
