//! `rlhf eval`: the value and gradients of a pure expression over JSON inputs.

mod json;

use rlhf_graph::{Elem, ExprRef, Graph, ValueId};
use rlhf_plan::job::EvalJob;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value as Json, json};
use tch::Tensor;

use crate::expr::{self, Env};
use crate::fault::{Fault, Result};
use crate::value::{Data, Value};

pub use json::{read, write};

/// An expression with its inputs.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct EvalRequest {
    /// The graph with the expression and the types of the inputs.
    pub graph: Graph,
    /// The expression.
    pub root: ExprRef,
    /// Nested lists, axes in the order of each value's type; rows of a ragged axis may differ.
    pub inputs: Vec<(ValueId, Json)>,
    /// The inputs to differentiate by; with any, the expression must be one number.
    pub grad: Vec<ValueId>,
}

impl From<EvalJob> for EvalRequest {
    fn from(job: EvalJob) -> EvalRequest {
        let inputs = (0..).map(ValueId).zip(job.inputs).collect();
        EvalRequest { graph: job.graph, root: job.root, inputs, grad: job.grad }
    }
}

/// `{"value": …}`, with `"grad": …` in the shape of the input where one was asked for, and an object of
/// gradients by name where several were.
///
/// None is `null`; an infinite number is the text `"inf"` or `"-inf"`.
pub fn run(request: &EvalRequest) -> Result<Json> {
    let graph = &request.graph;
    // An expression has masks only if its recorded batch has an unscored response.
    let mut env = Env { has_unscored: true, ..read(graph, &request.inputs)? };
    if !request.grad.is_empty() {
        require_number(graph, request.root)?;
    }

    let leaves = request.grad.iter().map(|id| make_leaf(&mut env, *id, graph)).collect::<Result<Vec<_>>>()?;
    let value = expr::eval_kept(graph, request.root, &mut env)?;
    let ty = &graph.expr(request.root).ty;
    let mut answer = json!({ "value": write(&value, ty.elem, &env.shapes)? });

    let mut gradients = Map::new();
    let tensors = gradients_by(&value, &leaves)?;
    for (id, gradient) in request.grad.iter().zip(&tensors) {
        let input = graph.value(*id);
        let gradient = Value::num(input.ty.axes.clone(), gradient);
        let gradient = write(&gradient, Elem::Float, &env.shapes)?;
        gradients.insert(input.name.clone(), gradient);
    }
    match request.grad.as_slice() {
        [] => {}
        [one] => answer["grad"] = gradients[&graph.value(*one).name].take(),
        _ => answer["grad"] = gradients.into(),
    }
    Ok(answer)
}

fn require_number(graph: &Graph, root: ExprRef) -> Result<()> {
    let expr = graph.expr(root);
    let type_name = graph.show_type(&expr.ty);
    let message = format!("a gradient needs a scalar, and this is {type_name}");
    let help = match expr.ty.elem {
        Elem::Float | Elem::Int if expr.ty.axes.is_empty() => return Ok(()),
        Elem::Float | Elem::Int => "reduce it first, as in `mean(…)` or `sum(…)`",
        Elem::Bool => "`if … then 1 else 0` converts it to a number, whose gradient is 0 everywhere",
        _ => "`number(…)` converts text to numbers; gradients flow through numbers only",
    };
    Err(Fault::new(message).at(expr.span).help(help))
}

fn make_leaf(env: &mut Env, id: ValueId, graph: &Graph) -> Result<Tensor> {
    let name = &graph.value(id).name;
    match env.values.get_mut(&id).map(|value| &mut value.data) {
        Some(Data::Num(tensor)) => {
            *tensor = tensor.f_set_requires_grad(true)?;
            Ok(tensor.shallow_clone())
        }
        Some(other) => {
            Err(Fault::new(format!("`{name}` holds {}, so there is no gradient with respect to it", other.kind())))
        }
        None => Err(Fault::new(format!("`{name}` has no value"))),
    }
}

/// The value's gradient with respect to every leaf; 0 for a leaf it does not depend on.
fn gradients_by(value: &Value, leaves: &[Tensor]) -> Result<Vec<Tensor>> {
    let gradients = match &value.data {
        Data::Num(tensor) if tensor.requires_grad() => Tensor::f_run_backward(&[tensor], leaves, false, false)?,
        _ => vec![],
    };
    let mut gradients = gradients.into_iter();

    let or_zero = |leaf: &Tensor| match gradients.next().filter(Tensor::defined) {
        Some(gradient) => Ok(gradient),
        None => Ok(leaf.f_zeros_like()?.f_detach()?),
    };
    leaves.iter().map(or_zero).collect()
}
