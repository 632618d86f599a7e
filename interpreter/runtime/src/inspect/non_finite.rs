//! The messages of R401: which operation made a NaN or an infinity, where, and what to do about it.
//!
//! A response that a reward left *unscored* has the score NaN, and the compiler adds masks that keep such responses out
//! of the loss. These masks cannot tell that NaN from one that the program computed, say by `0 / 0`. Such a NaN is
//! *hidden*: it drops a scored response without any error, so it gets a warning here.

use std::collections::BTreeSet;

use rlhf_graph::diag::{Code, Label};
use rlhf_graph::{Binary, ExprRef, Graph, Op, Reduce, Train, Unary};
use tch::Tensor;

use super::InspectedUpdate;
use super::failure::{Failure, Place, quoted, where_operands_are};
use crate::expr::{self, NonFiniteTrace, Origin};
use crate::fault::{Fault, Result};
use crate::frame::{BatchRows, Frame};
use crate::setup::Setup;

const FROM_MODEL: &str =
    "a learning rate that is too high, or an overflow within the model or over its vocabulary, is the usual cause";

/// Adds the first operation at fault to the R401 of an update: one of the forward pass, or else of the backward pass.
pub fn explain_update(fault: Fault, graph: &Graph, frame: &Frame, update: &InspectedUpdate) -> Result<Failure> {
    let loss = update.train.loss;
    let blame = Blame { graph, frame, minibatch: Some(update.rows) };
    let mut trace = blame.trace(&[loss])?;
    if let Some(origin) = trace.origin(loss, &update.env, is_non_finite)? {
        return Ok(blame.value(fault, &origin));
    }

    // A reduction over the vocabulary stands for the distributions that it reads.
    let has_gradient = update.has_gradient(graph);
    let is_reduction =
        |id: &ExprRef| matches!(graph.expr(*id).op, Op::OverVocabulary(..)) && has_gradient[id.0 as usize];
    let mut outputs = update.outputs_in_loss(graph);
    outputs.extend(expr::subexpressions(graph, loss).into_iter().filter(is_reduction));

    let Some(origin) = expr::non_finite_derivative(graph, loss, &outputs, &update.env)? else {
        return Ok(fault.help(FROM_MODEL).into());
    };
    // A value that is not finite may miss the loss and still reach its gradient, as in `min(exp(x), 2)`.
    Ok(match trace.origin(origin.expr, &update.env, is_non_finite)? {
        Some(value) => blame.value(fault, &value),
        None => blame.derivative(fault, &origin),
    })
}

/// Adds the first operation at fault to the R401 of an expression of the step.
pub fn explain_value(fault: Fault, graph: &Graph, frame: &Frame, root: ExprRef) -> Result<Failure> {
    Ok(match NonFiniteTrace::new(graph, &[root], &frame.env)?.origin(root, &frame.env, is_non_finite)? {
        Some(origin) => Blame { graph, frame, minibatch: None }.value(fault, &origin),
        None => fault.into(),
    })
}

/// Whether this batch may hide a computed NaN among its unscored responses, and no warning has said so yet.
pub fn may_hide_nan(setup: &Setup, frame: &Frame) -> bool {
    frame.env.has_unscored && !setup.has_warned(Code::NotFinite.as_str())
}

/// The masked expressions of a `train` block that read its model, and so have a value in its updates alone.
pub fn masked_in_updates(graph: &Graph, train: &Train) -> Vec<ExprRef> {
    let outputs = train.forwards.iter().flat_map(|forward| &forward.outputs);
    let reads_model = graph.depends_on(&outputs.map(|(_, id)| *id).collect(), |expr| &expr.args);
    masked(graph).into_iter().filter(|root| reads_model[root.0 as usize]).collect()
}

/// Warns once of a computed NaN that the masks of unscored responses take for a missing score: in an `update`, or else in the step.
pub fn warn_of_hidden_nan(setup: &Setup, frame: &Frame, update: Option<&InspectedUpdate>) -> Result<()> {
    if !may_hide_nan(setup, frame) {
        return Ok(());
    }
    let graph = setup.graph;
    let (roots, env) = match update {
        Some(update) => (masked_in_updates(graph, update.train), &update.env),
        None => (masked(graph).into_iter().filter(|root| is_computable(graph, frame, *root)).collect(), &frame.env),
    };

    let blame = Blame { graph, frame, minibatch: update.map(|update| update.rows) };
    let mut trace = blame.trace(&roots)?;
    for root in roots {
        if let Some(origin) = trace.origin(root, env, Tensor::isnan)? {
            let message = format!("iteration {}: a NaN makes scored responses count as unscored", frame.iteration);
            let failure = blame.value(Fault::code(Code::NotFinite, message), &origin);
            setup.warn_once_by(setup.program.section(setup.rank).start, failure.fault);
            break;
        }
    }
    Ok(())
}

/// The expressions whose nones count as unscored responses.
fn masked(graph: &Graph) -> BTreeSet<ExprRef> {
    graph.exprs.iter().filter(|expr| expr.op == Op::Unary(Unary::IsScored)).map(|mask| mask.args[0]).collect()
}

/// Whether this section has the values and the token axes of an expression.
fn is_computable(graph: &Graph, frame: &Frame, root: ExprRef) -> bool {
    let mut axes = expr::subexpressions(graph, root).into_iter().flat_map(|part| &graph.expr(part).ty.axes);
    frame.env.knows(graph, root) && axes.all(|axis| frame.env.shapes.contains(graph.origin(*axis)))
}

fn is_non_finite(numbers: &Tensor) -> Tensor {
    numbers.isfinite().logical_not()
}

/// The batch in which an operation is blamed.
struct Blame<'a> {
    graph: &'a Graph,
    frame: &'a Frame,
    minibatch: Option<&'a BatchRows>,
}

impl Blame<'_> {
    /// The labels of the bindings that `roots` read, at the rows of this batch.
    fn trace(&self, roots: &[ExprRef]) -> Result<NonFiniteTrace<'_>> {
        let mut trace = NonFiniteTrace::new(self.graph, roots, &self.frame.env)?;
        for (axis, rows) in self.minibatch.into_iter().flatten() {
            trace.restrict(*axis, rows)?;
        }
        Ok(trace)
    }

    fn value(&self, fault: Fault, origin: &Origin) -> Failure {
        self.failure(fault.help(advice(self.graph, origin)), &quoted(self.graph, origin.expr), origin)
    }

    fn derivative(&self, fault: Fault, origin: &Origin) -> Failure {
        let help = "the value is finite here, but its derivative is not: keep the operand away from this point, as in \
                    `sqrt(x + 1e-8)`, or detach it with `stop`";
        self.failure(fault.help(help), &format!("the gradient through {}", quoted(self.graph, origin.expr)), origin)
    }

    fn failure(&self, mut fault: Fault, subject: &str, origin: &Origin) -> Failure {
        let graph = self.graph;
        let minibatch = if origin.is_of_whole_batch { None } else { self.minibatch };
        let place = Place::of(&origin.element, graph, self.frame, minibatch);
        let operands = where_operands_are(graph, &origin.operands);

        fault.diagnostic.message += &format!(": {subject} is {}{}{operands}", origin.result, place.phrase);
        fault.diagnostic.labels =
            vec![Label { span: graph.expr(origin.expr).span, text: "first operation at fault".into() }];
        place.failure(fault)
    }
}

/// The help text for an operation whose result is not finite.
fn advice(graph: &Graph, origin: &Origin) -> &'static str {
    let expr = graph.expr(origin.expr);
    let counts_tokens = |id: ExprRef| match &graph.expr(id).op {
        Op::Reduce { op: Reduce::Sum | Reduce::Count, axes, .. } => {
            axes.iter().any(|axis| !graph.axis(*axis).parents.is_empty())
        }
        op => matches!(op, Op::Len(_)),
    };
    let is_model_output =
        |value| graph.node_of(value).is_some_and(|id| graph.dag.node(id).kind.scorings().next().is_some());

    match expr.op {
        Op::Binary(Binary::Div) if counts_tokens(expr.args[1]) => {
            "`where:` or truncation may have removed every token that counts: raise the response limit, leave such rows out of \
             the data, or divide by `max(…, 1)`"
        }
        Op::Binary(Binary::Div | Binary::Rem) => {
            "guard the division: add `1e-4` to the divisor, or write `if d != 0 then x / d else 0`"
        }
        Op::Unary(Unary::Log | Unary::Log1p | Unary::Sqrt) | Op::Binary(Binary::Pow) => {
            "keep the operand within the function's domain, with `max` or `clamp`"
        }
        Op::Reduce { op: Reduce::Std | Reduce::Var, .. } | Op::Keyed { op: Reduce::Std | Reduce::Var, .. } => {
            "the variance of a single element is undefined; `biased: true` makes it 0"
        }
        Op::Value(value) if is_model_output(value) => FROM_MODEL,
        Op::OnText(_) => {
            "a text without a number gives none, and so does what is computed from it; `otherwise:` gives a number"
        }
        Op::Value(_) | Op::Keyed { .. } => "a missing number is none; `if x == x then x else 0` replaces it",
        _ => {
            "limit the operands with `clamp`; if they grow from iteration to iteration, lower the learning rate with `rlhf run --from RUN lr=…`"
        }
    }
}
