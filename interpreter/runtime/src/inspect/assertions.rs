//! The check of `assert` statements.

use rlhf_graph::diag::Code;
use rlhf_graph::{Assertion, Binary, Elem, ExprRef, Graph, Op, Reduce};

use super::failure::{Failure, Place, where_operands_are};
use crate::expr::{self, Element, Env};
use crate::fault::{Fault, Result};
use crate::frame::{BatchRows, Frame};
use crate::setup::Setup;

/// R430 for the first assertion that fails. Assertions read the `minibatch` (its rows and values) if there is one, else the frame.
pub fn first_failed(
    setup: &Setup,
    assertions: &[Assertion],
    frame: &Frame,
    minibatch: Option<(&BatchRows, &Env)>,
) -> Result<Option<Failure>> {
    if assertions.is_empty() || !super::has_real_values(setup) {
        return Ok(None);
    }

    let _no_grad = tch::no_grad_guard();
    let graph = setup.graph;
    let (rows, env) = minibatch.unzip();
    let mut env = env.unwrap_or(&frame.env).clone();

    for assertion in assertions {
        let Some(mut violation) = false_part(graph, assertion.condition, &mut env)? else { continue };

        // Outside a `train` block, the condition only refers to a value that another node has computed. Evaluate the
        // formula of that node again, to find which part of it is false.
        if minibatch.is_none()
            && let Some(formula) = graph.definition(assertion.condition)
        {
            violation = false_part(graph, formula, &mut env)?.unwrap_or(violation);
        }
        let (condition, element) = violation;

        let place = Place::of(&element, graph, frame, rows);
        let operands = where_operands_are(graph, &compared_numbers(graph, condition, &element, &env)?);
        let message =
            format!("iteration {}: assertion failed{}: {}{operands}", frame.iteration, place.phrase, assertion.message);
        let fault = Fault::code(Code::AssertionFailed, message)
            .at(assertion.span)
            .help("`rlhf report` on the run directory shows this batch");
        return Ok(Some(place.failure(fault)));
    }
    Ok(None)
}

/// Narrows a false condition down to the part that is to blame, by descending through `all` and `and`. For `all(a > 0
/// and b > 0)` that may be `b > 0`. Returns the part with its first false element; none if the condition holds.
fn false_part(graph: &Graph, condition: ExprRef, env: &mut Env) -> Result<Option<(ExprRef, Element)>> {
    let mut innermost = None;
    let mut candidates = vec![condition];
    while let Some(part) = candidates.pop() {
        let holds = expr::eval_kept(graph, part, env)?;
        let Some(element) = Element::first(&holds.flags()?.f_logical_not()?, &holds.axes, &env.shapes)? else {
            continue;
        };
        innermost = Some((part, element));

        let expr = graph.expr(part);
        if !matches!(expr.op, Op::Binary(Binary::And) | Op::Reduce { op: Reduce::All, .. }) {
            break;
        }
        candidates = expr.args.iter().rev().copied().collect();
    }
    Ok(innermost)
}

/// The operands at one element, if the condition compares numbers.
fn compared_numbers(graph: &Graph, condition: ExprRef, element: &Element, env: &Env) -> Result<Vec<(ExprRef, f64)>> {
    let expr = graph.expr(condition);
    let is_compared =
        |arg: &&ExprRef| matches!((&expr.op, graph.expr(**arg).ty.elem), (Op::Binary(_), Elem::Float | Elem::Int));
    expr.args.iter().filter(is_compared).map(|arg| Ok((*arg, element.of(&expr::eval(graph, *arg, env)?)?))).collect()
}
