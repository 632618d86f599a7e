//! The gradient of a loss at any of its subexpressions, and the search for a derivative that is not finite. Both are collective.

use std::collections::HashMap;
use std::rc::Rc;

use rlhf_comm::Combine;
use rlhf_graph::{ExprRef, Graph, Op};
use tch::Tensor;

use super::{Element, Env, Evaluation, LeafValues, Origin, eval, subexpressions};
use crate::fault::Result;
use crate::value::{Data, Shapes, Value};

/// Backward passes after which a search gives up.
const MAX_PASSES: usize = 200;

/// A loss with its gradients.
pub(crate) struct LeafGradients {
    pub loss: f64,
    /// The gradient at each leaf; none if the leaf is not a numeric part of the loss.
    pub at_leaves: Vec<Option<Value>>,
    shapes: Shapes,
}

/// Differentiates `loss` by the expressions `leaves`, at which the gradient stops. No value of `env` may require a gradient.
pub(crate) fn gradients(graph: &Graph, loss: ExprRef, leaves: &[ExprRef], env: &Env) -> Result<LeafGradients> {
    let mut env = env.clone();
    let tape = env.tape.insert(Rc::default()).clone();
    let mut evaluation = Evaluation::new(graph, &env, &[loss], &HashMap::new());
    evaluation.leaves = leaves.to_vec();
    evaluation.leaf_values = LeafValues::Computed;
    evaluation.run()?;

    let loss = evaluation.value(loss).tensor()?;
    let shapes = evaluation.shapes;
    tape.backward(graph, &shapes, (&loss, tape.end_loss()), None)?;

    let at_leaf = |id: &ExprRef| {
        let Value { axes, data: Data::Num(leaf) } = evaluation.memo.get(id.0 as usize)?.as_ref()? else { return None };
        let mut gradient = Some(leaf.grad()).filter(Tensor::defined).unwrap_or_else(|| leaf.zeros_like());
        // Each rank has only a partial sum of the gradient at a replicated value.
        if shapes.sharded(axes).is_none() {
            gradient = shapes.all_reduce(&gradient, Combine::Sum);
        }
        Some(Value::num(axes.clone(), &gradient))
    };
    Ok(LeafGradients { loss: loss.f_double_value(&[])?, at_leaves: leaves.iter().map(at_leaf).collect(), shapes })
}

/// Finds the operation that receives a finite gradient and passes on one that is not, between `loss` and `outputs`.
///
/// Autograd shows gradients only at leaves, so each probe evaluates the loss again with the expression in question as a
/// leaf. The *users* of an expression are those that have it as a differentiable operand.
pub(crate) fn non_finite_derivative(
    graph: &Graph,
    loss: ExprRef,
    outputs: &[ExprRef],
    env: &Env,
) -> Result<Option<Origin>> {
    let parts = subexpressions(graph, loss);
    let users = |id: ExprRef| {
        Vec::from_iter(parts.iter().copied().filter(|user| graph.expr(*user).differentiable_args().contains(&id)))
    };

    // Walk from an output towards the loss, up to an expression whose gradient is not finite although the gradients of
    // all its users are.
    let mut last_bad = None;
    let mut candidates = outputs.to_vec();
    for _ in 0..MAX_PASSES {
        let Some(id) = candidates.pop() else { break };
        if let Some(bad_element) = first_non_finite(graph, loss, &[id], env)? {
            last_bad = Some((id, bad_element));
            candidates = users(id);
        }
    }
    let ran_out_of_passes = !candidates.is_empty();
    if ran_out_of_passes {
        return Ok(None);
    }
    let Some((operand, mut bad_element)) = last_bad else {
        return Ok(None);
    };

    // Turn the users into leaves one by one, which stops their gradients from reaching the operand. The user at which
    // the operand's gradient becomes finite is the cause.
    let mut leaves = vec![operand];
    for user in users(operand).into_iter().take(MAX_PASSES) {
        leaves.push(user);
        if let Some(remaining) = first_non_finite(graph, loss, &leaves, env)? {
            bad_element = remaining;
            continue;
        }

        let (element, result) = bad_element;
        let mut operands = vec![];
        if matches!(graph.expr(user).op, Op::Unary(_) | Op::Binary(_)) {
            operands.push((operand, element.of(&eval(graph, operand, env)?)?));
        }
        return Ok(Some(Origin { expr: user, element, is_of_whole_batch: false, result, operands }));
    }
    Ok(None)
}

/// The first element of the first leaf at which the gradient is not finite, and that gradient.
fn first_non_finite(graph: &Graph, loss: ExprRef, leaves: &[ExprRef], env: &Env) -> Result<Option<(Element, f64)>> {
    let LeafGradients { at_leaves, shapes, .. } = gradients(graph, loss, leaves, env)?;
    let Some(gradient) = &at_leaves[0] else {
        return Ok(None);
    };
    let element = Element::first(&gradient.tensor()?.f_isfinite()?.f_logical_not()?, &gradient.axes, &shapes)?;
    element.map(|element| element.of(gradient).map(|number| (element, number))).transpose()
}
