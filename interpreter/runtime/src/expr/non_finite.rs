//! Traces a NaN or an infinity back to the operation that made it from finite operands.
//!
//! When an operation makes such an element, the element gets a *label*: a number that identifies the operation and the
//! position. Earlier operations give smaller labels. Each later operation passes the labels of its operands on to the elements
//! computed from them, and keeps the smallest if there are several. So the label of the final result names the first cause,
//! and a NaN in a branch that is not taken, or in a row that is not selected, is never blamed.
//!
//! Everything here is collective.

use std::collections::{BTreeSet, HashMap};

use rlhf_graph::{AxisId, Binary, ExprRef, Graph, NodeKind, Op, Reduce, ValueId};
use tch::Tensor;

use super::element::{Element, PaddedAxes, any, least};
use super::reduce::{Nones, reduce};
use super::{Env, Evaluation, elementwise, values_read};
use crate::fault::Result;
use crate::value::{Data, Shapes, Value, align, restrict};

/// The label of a finite element.
const FINITE: f64 = f64::INFINITY;
/// The label of an element that is none because its response has no score.
const UNSCORED: f64 = -1.0;

/// The first operation at fault.
pub(crate) struct Origin {
    pub expr: ExprRef,
    pub element: Element,
    /// Whether the element's rows are those of the whole batch, and not of a minibatch.
    pub is_of_whole_batch: bool,
    /// The number that is not finite.
    pub result: f64,
    /// The operands at the element, if the operation is element-wise.
    pub operands: Vec<(ExprRef, f64)>,
}

/// The labels of a batch's values.
pub(crate) struct NonFiniteTrace<'a> {
    graph: &'a Graph,
    shapes: Shapes,
    /// Only values with an element that is not finite have labels.
    labels: HashMap<ValueId, Value>,
    sources: Vec<FaultyOperation>,
    is_of_whole_batch: bool,
}

/// An operation that has made elements which are not finite. Their labels are `first_label` plus their numbers in the grid.
struct FaultyOperation {
    expr: ExprRef,
    first_label: usize,
    grid: PaddedAxes,
    is_of_whole_batch: bool,
    result: Value,
    operands: Vec<(ExprRef, Value)>,
}

impl<'a> NonFiniteTrace<'a> {
    /// Labels the step's bindings from which `roots` are computed. `env` has the whole batch.
    pub fn new(graph: &'a Graph, roots: &[ExprRef], env: &Env) -> Result<Self> {
        // Walk the nodes backwards, to find the bindings that the roots read directly or through other bindings.
        let mut read = BTreeSet::from_iter(roots.iter().flat_map(|root| values_read(graph, *root)));
        let mut bindings = vec![];
        for kind in Vec::from_iter(graph.kinds()).into_iter().rev() {
            if let NodeKind::Map { expr, value } = *kind
                && read.contains(&value)
            {
                read.extend(values_read(graph, expr));
                bindings.push((value, expr));
            }
        }

        let shapes = env.shapes.clone();
        let mut trace =
            NonFiniteTrace { graph, shapes, labels: HashMap::new(), sources: vec![], is_of_whole_batch: true };
        for (id, expr) in bindings.into_iter().rev() {
            if let Some(value) = env.values.get(&id)
                && non_finite_elements(value, &env.shapes)?.is_some()
                && let Some((labels, _)) = trace.label(expr, env)?
            {
                trace.labels.insert(id, labels);
            }
        }
        Ok(trace)
    }

    /// Selects a minibatch, as [`Env::restrict`] does.
    pub fn restrict(&mut self, axis: AxisId, rows: &[usize]) -> Result<()> {
        (self.shapes, self.labels) = restrict(&self.shapes, &self.labels, axis, rows)?;
        self.is_of_whole_batch = false;
        Ok(())
    }

    /// The origin of those elements of `root` that `is_wrong` selects; none if they are finite or unscored.
    pub fn origin(&mut self, root: ExprRef, env: &Env, is_wrong: impl Fn(&Tensor) -> Tensor) -> Result<Option<Origin>> {
        let Some((labels, numbers)) = self.label(root, env)? else {
            return Ok(None);
        };

        let labels =
            without_unscored(&labels.tensor()?)?.f_masked_fill(&is_wrong(&numbers).f_logical_not()?, FINITE)?;
        let label = least(&labels, &env.shapes)?;
        if label == FINITE {
            return Ok(None);
        }
        let Some(source) = self.sources.iter().rfind(|source| source.first_label <= label as usize) else {
            return Ok(None);
        };

        let element = Element { grid: source.grid.clone(), number: label as usize - source.first_label };
        let operands = source.operands.iter().map(|(id, value)| Ok((*id, element.of(value)?)));
        Ok(Some(Origin {
            expr: source.expr,
            is_of_whole_batch: source.is_of_whole_batch,
            result: element.of(&source.result)?,
            operands: operands.collect::<Result<_>>()?,
            element,
        }))
    }

    /// The labels of an expression and its numbers; none if all are finite.
    fn label(&mut self, root: ExprRef, env: &Env) -> Result<Option<(Value, Tensor)>> {
        let mut evaluation = Evaluation::new(self.graph, env, &[root], &HashMap::new());
        evaluation.run()?;

        let mut labels = HashMap::new();
        for id in super::subexpressions(self.graph, root) {
            let Some(value @ Value { data: Data::Num(_), .. }) = &evaluation.memo[id.0 as usize] else { continue };
            let value = align(value, &self.graph.expr(id).ty.axes, &evaluation.shapes)?;
            let Some(is_non_finite) = non_finite_elements(&value, &env.shapes)? else { continue };

            let inherited = self.inherited(id, &mut evaluation, &labels)?;
            let inherited = align(&inherited, &value.axes, &evaluation.shapes)?.tensor()?;
            let mut result_labels = inherited.f_masked_fill(&is_non_finite.f_logical_not()?, FINITE)?;
            // An element that is not finite and has inherited no label was made by this operation.
            let is_new = is_non_finite.f_logical_and(&result_labels.f_eq(FINITE)?)?;
            if any(&is_new, &env.shapes)? {
                result_labels = self.add_source(id, &evaluation)?.f_where_self(&is_new, &result_labels)?;
            }

            if id == root {
                return Ok(Some((Value::num(value.axes.clone(), &result_labels), value.tensor()?)));
            }
            labels.insert(id, Value::num(value.axes, &result_labels));
        }
        Ok(None)
    }

    /// The labels that reach an operation from its operands.
    fn inherited(&self, id: ExprRef, evaluation: &mut Evaluation, labels: &HashMap<ExprRef, Value>) -> Result<Value> {
        let expr = self.graph.expr(id);
        let axes = &expr.ty.axes;
        let shapes = &evaluation.shapes;
        let finite = Value::scalar(FINITE);
        let operand = |index: usize| labels.get(&expr.args[index]).unwrap_or(&finite);
        let labelled = Vec::from_iter(expr.args.iter().filter_map(|arg| labels.get(arg)));

        match &expr.op {
            Op::Value(value) if is_score(self.graph, *value) => Ok(Value::scalar(UNSCORED)),
            Op::Value(value) => Ok(self.labels.get(value).cloned().unwrap_or(finite)),
            _ if labelled.is_empty() => Ok(finite),
            Op::Select => {
                elementwise::apply(&expr.op, &[evaluation.value(expr.args[0]), operand(1), operand(2)], axes, shapes)
            }
            Op::Unary(_) | Op::Binary(_) | Op::Clamp | Op::Stop | Op::AtLast(_) => {
                let minimum = Op::Binary(Binary::Min);
                labelled
                    .iter()
                    .try_fold(finite, |least, next| elementwise::apply(&minimum, &[&least, next], axes, shapes))
            }
            Op::Reduce { axes: removed, .. } => {
                let least = |labels: &Tensor| {
                    let labels = Value::num(operand(0).axes.clone(), labels);
                    reduce(&labels, Reduce::Min, removed, (false, 0.0), axes, (shapes, None), Nones::Propagated)?
                        .tensor()
                };
                Ok(Value::num(axes.clone(), &preferring_faults(&operand(0).tensor()?, least)?))
            }
            Op::Pick(_) | Op::Restrict(_) if expr.args[0] != expr.args[1] && labels.contains_key(&expr.args[0]) => {
                // Repeats the selection with the operand's labels in place of its numbers.
                let slot = expr.args[0].0 as usize;
                let numbers = evaluation.memo[slot].replace(operand(0).clone());
                let selected = evaluation.eval_selection(id);
                evaluation.memo[slot] = numbers;
                selected
            }
            // Any element of an operand may reach any element of the result.
            _ => {
                let flat = labelled.iter().map(|labels| Ok(labels.tensor()?.f_reshape(-1)?));
                let flat = Tensor::f_cat(&flat.collect::<Result<Vec<_>>>()?, 0)?;
                Ok(Value::num(vec![], &preferring_faults(&flat, |labels| least(labels, shapes).map(Tensor::from))?))
            }
        }
    }

    /// Registers an operation as a source, and returns a new label for each of its elements.
    fn add_source(&mut self, id: ExprRef, evaluation: &Evaluation) -> Result<Tensor> {
        let expr = self.graph.expr(id);
        let grid = PaddedAxes::new(&expr.ty.axes, &evaluation.shapes)?;
        let first_label = self.sources.last().map_or(0, |last| last.first_label + last.grid.size());
        let labels = grid.numbers()? + first_label as f64;

        let is_elementwise = matches!(expr.op, Op::Unary(_) | Op::Binary(_));
        let shown_args: &[ExprRef] = if is_elementwise { &expr.args } else { &[] };
        let operands = shown_args.iter().map(|arg| (*arg, evaluation.value(*arg).clone()));
        self.sources.push(FaultyOperation {
            expr: id,
            first_label,
            grid,
            is_of_whole_batch: self.is_of_whole_batch,
            result: evaluation.value(id).clone(),
            operands: operands.collect(),
        });
        Ok(labels)
    }
}

/// The mask of the elements that are not finite, if any rank has one.
fn non_finite_elements(value: &Value, shapes: &Shapes) -> Result<Option<Tensor>> {
    let Data::Num(numbers) = &value.data else {
        return Ok(None);
    };
    let mask = numbers.f_isfinite()?.f_logical_not()?;
    Ok(any(&mask, shapes)?.then_some(mask))
}

/// Takes the minimum of labels with `least`, but ignores [`UNSCORED`] wherever a real fault is present. As the smallest
/// label, it would otherwise hide the faults of other responses.
fn preferring_faults(labels: &Tensor, least: impl Fn(&Tensor) -> Result<Tensor>) -> Result<Tensor> {
    let faults = least(&without_unscored(labels)?)?;
    Ok(faults.f_where_self(&faults.f_ne(FINITE)?, &least(labels)?)?)
}

fn without_unscored(labels: &Tensor) -> Result<Tensor> {
    Ok(labels.f_masked_fill(&labels.f_eq(UNSCORED)?, FINITE)?)
}

/// Whether a value is the result of a reward that may leave responses unscored.
fn is_score(graph: &Graph, id: ValueId) -> bool {
    graph.kinds().any(|kind| {
        matches!(kind, NodeKind::Reward { reward, value, .. } if *value == id && graph.rewards[reward.0 as usize].may_leave_unscored())
    })
}
