//! Translates a reduction over the vocabulary into a formula of the fused CPU kernel.

use std::collections::{BTreeMap, BTreeSet};

use rlhf_graph::{Binary, ExprRef, Graph, Op, Reduce, Unary};
use rlhf_kernels::divergence::{Operation, Step};

/// The steps of a sum over the whole vocabulary; `None` for another reduction, or if the kernel lacks one of the operations.
///
/// `parts` are the expressions with the vocabulary axis, and last the reduction. The steps number the `sources` and the `operands` in
/// the given order.
pub(super) fn steps(
    graph: &Graph,
    parts: &BTreeSet<ExprRef>,
    sources: impl Iterator<Item = ExprRef>,
    operands: impl Iterator<Item = ExprRef>,
) -> Option<Vec<Step>> {
    let sources = sources.enumerate().map(|(index, id)| (id, Step::Logp(index)));
    let operands = operands.enumerate().map(|(index, id)| (id, Step::Scalar(index)));
    let (ids, mut steps): (Vec<_>, Vec<_>) = sources.chain(operands).unzip();
    let mut positions = BTreeMap::from_iter(ids.into_iter().zip(0..));

    for id in parts {
        let expr = graph.expr(*id);
        let args = Vec::from_iter(expr.args.iter().map(|arg| positions[arg]));
        let step = match expr.op {
            Op::OverVocabulary(Reduce::Sum, _) => return (args[0] + 1 == steps.len()).then_some(steps),
            Op::Binary(Binary::Pow) if graph.expr(expr.args[1]).op == Op::Number(2.0) => {
                Step::Apply(Operation::Square, vec![args[0]])
            }
            ref op => Step::Apply(operation(op)?, args),
        };
        positions.insert(*id, steps.len());
        steps.push(step);
    }
    None
}

fn operation(op: &Op) -> Option<Operation> {
    Some(match op {
        Op::Unary(Unary::Neg) => Operation::Neg,
        Op::Unary(Unary::Abs) => Operation::Abs,
        Op::Unary(Unary::Sqrt) => Operation::Sqrt,
        Op::Unary(Unary::Exp) => Operation::Exp,
        Op::Unary(Unary::Log) => Operation::Log,
        Op::Unary(Unary::Softplus) => Operation::Softplus,
        Op::Unary(Unary::Relu) => Operation::Relu,
        Op::Binary(Binary::Add) => Operation::Add,
        Op::Binary(Binary::Sub) => Operation::Sub,
        Op::Binary(Binary::Mul) => Operation::Mul,
        Op::Binary(Binary::Div) => Operation::Div,
        Op::Binary(Binary::Min) => Operation::Min,
        Op::Binary(Binary::Max) => Operation::Max,
        Op::Clamp => Operation::Clamp,
        Op::Stop => Operation::Stop,
        _ => return None,
    })
}
