//! Evaluates the graph's expressions over named axes, with libtorch's autograd.
//!
//! Gradients flow from a root to every tensor in [`Env::values`] that requires them. A shared
//! subexpression is computed once. Where ranks share the responses ([`Shapes::group`]), they all evaluate an expression together.
//!
//! Terms used in this folder:
//! * *none* is the missing value of the language. A number that is none is stored as NaN.
//! * A response is *unscored* if a reward gave none for it.
//! * The *holder* of a response is the rank that has its tokens and texts.
//! * An expression is *live* if a gradient can flow through it.

mod choose;
mod demand;
mod element;
mod elementwise;
mod fused_formula;
mod gradients;
mod guard;
mod keyed;
mod non_finite;
mod random;
mod reduce;
mod response_mask;
mod sequence;
mod sharded;
mod steps;
mod strings;
mod tape;
mod text_authors;
mod token_counts;
mod vocabulary;
mod weighted_terms;

use std::collections::{BTreeSet, HashMap};
use std::rc::Rc;

use rlhf_graph::{AxisId, Elem, ExprRef, Graph, NodeKind, Op, Reduce, StateId, TextOp, Unary, ValueId};
use tch::Tensor;

use crate::fault::{Fault, Result};
use crate::value::{Data, Shapes, Value, align, restrict};

pub use choose::responses;
pub use demand::{Demand, Factors, always_read};
pub use element::Element;
pub(crate) use gradients::{gradients, non_finite_derivative};
pub use keyed::keys;
pub(crate) use non_finite::{NonFiniteTrace, Origin};
pub use random::RandomKey;
use reduce::Nones;
pub(crate) use reduce::{along_sequence, sum_by_row};
pub use response_mask::ResponseMask;
use sequence::RowEnd;
pub use tape::{Tape, all_reduce};
pub use text_authors::TextAuthors;
pub use token_counts::TokenCounts;
pub use vocabulary::{Distributions, addresses, likeliest_tensor};
pub use weighted_terms::WeightedTerms;

/// The inputs of an evaluation.
#[derive(Clone, Debug, Default)]
pub struct Env {
    /// Lengths and offsets of the axes.
    pub shapes: Shapes,
    /// Outputs of earlier nodes; tensors that require a gradient are autograd leaves.
    pub values: HashMap<ValueId, Value>,
    /// States left by the previous iteration: one number or boolean per state, or per row.
    pub states: HashMap<StateId, Value>,
    /// Hidden states and LM head behind each full-vocabulary output of a forward pass.
    pub distributions: HashMap<ValueId, Rc<Distributions>>,
    /// All-reduces and vocabulary reductions recorded so far; set during an update only.
    pub tape: Option<Rc<Tape>>,
    /// The current iteration, from 1.
    pub iteration: f64,
    /// Iterations of the run.
    pub iterations: f64,
    pub random: RandomKey,
    pub token_counts: Rc<TokenCounts>,
    /// Values that replace those of these expressions while rounds are joined.
    pub pinned: HashMap<ExprRef, Value>,
    /// Whether a reward has left a response of this batch unscored. While this is false, [`Unary::IsScored`] is true
    /// everywhere, so a NaN is not masked and ends the run as usual.
    pub has_unscored: bool,
}

impl Env {
    /// Selects a minibatch: the `rows` of `axis`, in that order.
    pub fn restrict(&self, axis: AxisId, rows: &[usize]) -> Result<Env> {
        let (shapes, values) = restrict(&self.shapes, &self.values, axis, rows)?;
        Ok(Env {
            shapes,
            values,
            states: restrict(&self.shapes, &self.states, axis, rows)?.1,
            distributions: self.distributions.clone(),
            tape: None,
            token_counts: self.token_counts.clone(),
            pinned: HashMap::new(),
            ..*self
        })
    }

    /// Fixes the rows of every subset (`rows … where …`, or `top` along the rows) whose condition is
    /// known by now. From then on a minibatch takes the subset's rows that it contains, whatever the
    /// condition would say of the minibatch alone. Also updates [`Env::has_unscored`].
    pub fn settle(&mut self, graph: &Graph) -> Result<()> {
        for kind in graph.kinds() {
            if let NodeKind::Reward { reward, value, .. } = kind
                && graph.rewards[reward.0 as usize].may_leave_unscored()
                && let Some(scores) = self.values.get(value)
            {
                self.has_unscored |= scores.numbers()?.iter().any(|score| score.is_nan());
            }
        }

        for expr in &graph.exprs {
            let (part, parent) = match expr.op {
                Op::Restrict(part) => (part, graph.axis(part).of.unwrap_or(part)),
                Op::Top { axis, into } => (into, axis),
                _ => continue,
            };

            let by = *expr.args.get(1).ok_or_else(|| missing_operand(1))?;
            let is_per_row = graph.expr(by).ty.axes == [parent];
            if is_per_row && self.shapes.part(part).is_none() && self.knows(graph, by) {
                let by = eval(graph, by, self)?;
                let kept = match expr.op {
                    Op::Restrict(_) => choose::kept(graph, part, &by)?,
                    _ => choose::largest(graph, (parent, part), &by, &self.shapes)?,
                };
                self.shapes.set_part(part, parent, kept);
            }
        }
        Ok(())
    }

    /// Whether all values that an expression reads have been computed.
    pub(crate) fn knows(&self, graph: &Graph, root: ExprRef) -> bool {
        values_read(graph, root).all(|value| self.values.contains_key(&value))
    }

    /// Whether a reduction leaves out the elements that are none, as unscored responses.
    pub(crate) fn skips_none(&self, graph: &Graph, reduction: ExprRef) -> bool {
        let is_mask = |arg: &ExprRef| graph.expr(*arg).op == Op::Unary(Unary::IsScored);
        self.has_unscored && graph.expr(reduction).args.iter().any(is_mask)
    }
}

/// An expression and all its subexpressions, operands first.
pub(crate) fn subexpressions(graph: &Graph, root: ExprRef) -> BTreeSet<ExprRef> {
    let mut visited = BTreeSet::new();
    let mut pending = vec![root];
    while let Some(id) = pending.pop() {
        if visited.insert(id) {
            pending.extend(&graph.expr(id).args);
        }
    }
    visited
}

/// The values that an expression reads.
pub(crate) fn values_read(graph: &Graph, root: ExprRef) -> impl Iterator<Item = ValueId> {
    let parts = subexpressions(graph, root).into_iter();
    parts.filter_map(|id| match graph.expr(id).op {
        Op::Value(value) => Some(value),
        _ => None,
    })
}

/// Whether an expression can be none because a response is unscored. None does not propagate through booleans.
pub(crate) fn reads_score(graph: &Graph, root: ExprRef) -> bool {
    let mut seen = BTreeSet::new();
    let mut pending = vec![root];
    while let Some(id) = pending.pop() {
        let expr = graph.expr(id);
        if expr.ty.elem == Elem::Bool || !seen.insert(id) {
            continue;
        }
        pending.extend(&expr.args);

        let Op::Value(value) = expr.op else { continue };
        match graph.node_of(value).map(|node| &graph.dag.node(node).kind) {
            Some(NodeKind::Reward { reward, .. }) if graph.rewards[reward.0 as usize].may_leave_unscored() => {
                return true;
            }
            Some(NodeKind::Map { expr, .. }) => pending.push(*expr),
            _ => {}
        }
    }
    false
}

/// The value of one expression, over the axes of its type, with all its texts.
pub fn eval(graph: &Graph, root: ExprRef, env: &Env) -> Result<Value> {
    eval_sharded(graph, root, env)?.gathered(&env.shapes)
}

/// [`eval`], but texts stay with their holders.
pub fn eval_sharded(graph: &Graph, root: ExprRef, env: &Env) -> Result<Value> {
    Ok(eval_with_shapes(graph, root, env)?.0)
}

/// Evaluates an expression whose value is stored, and adds the axes made by its selections to `env`.
pub fn eval_kept(graph: &Graph, root: ExprRef, env: &mut Env) -> Result<Value> {
    let (value, shapes) = eval_with_shapes(graph, root, env)?;
    env.shapes = shapes;
    Ok(value)
}

/// Evaluates several scalars, and what they share only once.
pub(crate) fn eval_numbers(graph: &Graph, roots: &[ExprRef], env: &Env) -> Result<Vec<f64>> {
    let mut evaluation = Evaluation::new(graph, env, roots, &HashMap::new());
    evaluation.run()?;
    let number = |root: &ExprRef| evaluation.memo[root.0 as usize].as_ref().map_or(Ok(f64::NAN), Value::as_f64);
    roots.iter().map(number).collect()
}

fn eval_with_shapes(graph: &Graph, root: ExprRef, env: &Env) -> Result<(Value, Shapes)> {
    let mut evaluation = Evaluation::new(graph, env, &[root], &HashMap::new());
    evaluation.run()?;

    let expr = graph.expr(root);
    let value = align(evaluation.value(root), &expr.ty.axes, &evaluation.shapes);
    Ok((value.map_err(|fault| fault.at(expr.span))?, evaluation.shapes))
}

/// The evaluation of some root expressions. `needed`, `live` and `memo` are indexed by [`ExprRef`].
struct Evaluation<'a> {
    graph: &'a Graph,
    env: &'a Env,
    /// The axes of `env` and those that selections make.
    shapes: Shapes,
    /// True for the expressions that the roots depend on.
    needed: Vec<bool>,
    /// True where a gradient can flow through the expression to a leaf.
    live: Vec<bool>,
    /// The value of each expression that has been computed.
    memo: Vec<Option<Value>>,
    /// Expressions whose values are replaced by autograd leaves, at which gradients stop.
    leaves: Vec<ExprRef>,
    leaf_values: LeafValues,
}

/// The numbers in the leaves of an [`Evaluation`].
enum LeafValues {
    Zeros,
    Computed,
}

impl<'a> Evaluation<'a> {
    /// Prepares to compute `roots`. Expressions that are `given` take those values, so their operands are not needed.
    fn new(graph: &'a Graph, env: &'a Env, roots: &[ExprRef], given: &HashMap<ExprRef, Value>) -> Self {
        let len = roots.iter().map(|root| root.0 as usize + 1).max().unwrap_or(0);
        let mut needed = vec![false; len];
        for root in roots {
            needed[root.0 as usize] = true;
        }
        // Operands precede their users, so one pass from the end marks everything that the roots depend on.
        for i in (0..len).rev().filter(|i| *i < graph.exprs.len()) {
            needed[i] &= !given.contains_key(&ExprRef(i as u32));
            if needed[i] {
                for arg in &graph.exprs[i].args {
                    needed[arg.0 as usize] = true;
                }
            }
        }

        Evaluation {
            graph,
            env,
            shapes: env.shapes.clone(),
            needed,
            live: vec![false; len],
            memo: (0..len).map(|i| given.get(&ExprRef(i as u32)).cloned()).collect(),
            leaves: vec![],
            leaf_values: LeafValues::Zeros,
        }
    }

    /// Computes all needed expressions. Operands precede their users, so one pass in order of index suffices.
    fn run(&mut self) -> Result<()> {
        for i in 0..self.memo.len() {
            if !self.needed[i] {
                continue;
            }
            let id = ExprRef(i as u32);
            self.live[i] = self.is_live(id);

            let is_absent = |arg: &ExprRef| self.memo[arg.0 as usize].is_none();
            let is_sharded = |arg: &ExprRef| self.value(*arg).sharded_items().is_some();
            let expr = self.graph.expr(id);
            let value = match expr.op {
                Op::OverVocabulary(..) => self.over_vocabulary(id),
                // Expressions with the vocabulary axis are computed inside their reduction.
                Op::Vocabulary(_) => continue,
                _ if expr.args.iter().any(is_absent) => continue,
                Op::Pick(_) | Op::Top { .. } | Op::Restrict(_) => self.eval_selection(id),
                // These operations accept sharded operands as they are.
                Op::Stop | Op::Regroup(_) | Op::Len(_) | Op::Keyed { .. } => self.eval_op(id),
                _ if expr.args.iter().any(is_sharded) => self.eval_on_holders(id),
                _ => self.eval_op(id),
            };

            // A pinned expression is still computed, for the axes that its selections make.
            let value = match self.env.pinned.get(&id) {
                Some(pinned) => Ok(pinned.clone()),
                None => value,
            };
            let mut value = value.map_err(|fault| fault.at(self.graph.expr(id).span))?;

            if matches!(value.data, Data::Num(_)) && self.leaves.contains(&id) {
                let computed = align(&value, &expr.ty.axes, &self.shapes)?.tensor()?;
                let leaf = match self.leaf_values {
                    LeafValues::Zeros => computed.f_zeros_like()?,
                    LeafValues::Computed => computed.f_detach()?.copy(),
                };
                value = Value::num(expr.ty.axes.clone(), &leaf.set_requires_grad(true));
                self.live[i] = true;
            }
            self.memo[i] = Some(value);
        }
        Ok(())
    }

    /// The value of an expression that [`Evaluation::run`] has computed.
    fn value(&self, id: ExprRef) -> &Value {
        self.memo[id.0 as usize].as_ref().expect("operands precede their users")
    }

    fn is_live(&self, id: ExprRef) -> bool {
        let expr = self.graph.expr(id);
        match &expr.op {
            Op::Value(value) => match self.env.values.get(value).map(|value| &value.data) {
                Some(Data::Num(tensor)) => tensor.requires_grad(),
                _ => false,
            },
            Op::Vocabulary(_) => self.distributions(id).is_some_and(|distributions| distributions.grad.is_some()),
            Op::Stop | Op::Len(_) | Op::Index(_) | Op::OnText(_) | Op::Keyed { .. } => false,
            Op::Unary(Unary::Not | Unary::IsScored) => false,
            Op::Binary(op) if op.gives_bool() => false,
            Op::Reduce { op, .. } if !op.properties().has_gradient => false,
            _ => expr.args.iter().any(|arg| self.live[arg.0 as usize]),
        }
    }

    /// The treatment of none by a reduction.
    fn nones(&self, reduction: ExprRef) -> Nones {
        if self.env.skips_none(self.graph, reduction) { Nones::Skipped } else { Nones::Propagated }
    }

    /// Computes one operation from the values of its operands.
    fn eval_op(&self, id: ExprRef) -> Result<Value> {
        let expr = self.graph.expr(id);
        let shapes = &self.shapes;
        let tape = if self.live[id.0 as usize] { self.env.tape.as_deref() } else { None };
        let shapes_and_tape = (shapes, tape);
        let axes = &expr.ty.axes;
        let arg = |i: usize| -> Result<&Value> {
            let id = expr.args.get(i).ok_or_else(|| missing_operand(i))?;
            Ok(self.value(*id))
        };
        let args = || Vec::from_iter(expr.args.iter().map(|id| self.value(*id)));

        match &expr.op {
            Op::Number(x) => Ok(Value::scalar(*x)),
            Op::Bool(b) => Ok(Value::bool(vec![], &Tensor::from(*b))),
            Op::Text(text) => Ok(Value::from_text(vec![], vec![Some(text.as_str().into())])),
            Op::Value(value) => self.env.values.get(value).cloned().ok_or_else(|| {
                let name = self.graph.values.get(value.0 as usize).map(|value| value.name.as_str());
                Fault::internal(format!("`{}` has not been computed yet", name.unwrap_or("a value")))
            }),
            Op::Iteration => Ok(Value::scalar(self.env.iteration)),
            Op::Iterations => Ok(Value::scalar(self.env.iterations)),
            Op::Unary(Unary::IsScored) if !self.env.has_unscored => {
                align(&Value::bool(vec![], &Tensor::from(true)), axes, shapes)
            }
            Op::Unary(_) | Op::Binary(_) | Op::Clamp => elementwise::apply(&expr.op, &args(), axes, shapes),
            Op::Select => self.select(id),
            Op::Stop => match &arg(0)?.data {
                Data::Num(tensor) => Ok(Value::num(arg(0)?.axes.clone(), &tensor.f_detach()?)),
                _ => arg(0).cloned(),
            },
            Op::Reduce { op, axes: removed, biased } => {
                let share = if *op == Reduce::Quantile { arg(1)?.as_f64()? } else { 0.0 };
                reduce::reduce(arg(0)?, *op, removed, (*biased, share), axes, shapes_and_tape, self.nones(id))
            }
            Op::Keyed { op, axes: along, biased, matching } => {
                keyed::reduce([arg(0)?, arg(1)?], (*op, *biased, *matching), along, axes, shapes, self.nones(id))
            }
            Op::JoinAlong(_) => strings::join_along(arg(0)?, arg(1)?, axes, shapes),
            Op::Uniform(stream) => random::uniform(self.graph, *stream, self.env, axes, shapes),
            Op::Shift { axis, by } => sequence::shift(arg(0)?, arg(1)?, *axis, *by, axes, shapes),
            Op::First(axis) => sequence::end(arg(0)?, *axis, RowEnd::First, axes, shapes_and_tape),
            Op::Last(axis) => sequence::end(arg(0)?, *axis, RowEnd::Last, axes, shapes_and_tape),
            Op::AtLast(axis) => sequence::at_last(arg(0)?, *axis, axes, shapes),
            Op::SuffixSum(axis) => sequence::running_sum(arg(0)?, arg(1)?, *axis, RowEnd::Last, axes, shapes),
            Op::PrefixSum(axis) => sequence::running_sum(arg(0)?, arg(1)?, *axis, RowEnd::First, axes, shapes),
            Op::Regroup(steps) => steps::regroup(arg(0)?, *steps, axes, shapes),
            Op::AtSteps => steps::at_tokens(arg(0)?, arg(1)?, shapes),
            Op::Len(axis) => sequence::len(*axis, axes, shapes),
            Op::Index(axis) => sequence::index(*axis, axes, shapes),
            Op::State(state) => self.env.states.get(state).cloned().ok_or_else(|| {
                let name = self.graph.states.get(state.0 as usize);
                let name = name.map_or("a state", |declared| declared.name.as_str());
                Fault::new(format!("`{name}` has no value outside a run"))
            }),
            Op::Vocabulary(_) | Op::Likeliest(_) | Op::OverVocabulary(..) => {
                Err(Fault::internal("an expression over the vocabulary is evaluated outside a model's pass"))
            }
            // Selections add axes, so `Evaluation::run` handles them.
            Op::Pick(_) | Op::Top { .. } | Op::Restrict(_) => {
                Err(Fault::internal("a selection is evaluated as an ordinary operation"))
            }
            // The operands are the text, the index of the model and, for `tokens(response, after: prompt)`, the prompt.
            Op::OnText(TextOp::Tokens) if expr.args.len() > 2 => {
                self.env.token_counts.of_responses(arg(0)?, arg(2)?, arg(1)?.as_f64()? as usize, axes, shapes)
            }
            Op::OnText(TextOp::Tokens) => self.env.token_counts.of(arg(0)?, arg(1)?.as_f64()? as usize, shapes),
            Op::OnText(op) => strings::apply(*op, expr, &args(), self.graph, shapes),
        }
    }
}

pub(crate) fn missing_operand(i: usize) -> Fault {
    Fault::internal(format!("an expression lacks its operand {i}"))
}
