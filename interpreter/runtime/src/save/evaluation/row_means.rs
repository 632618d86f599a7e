//! A logged metric as a weighted mean over the rows of a dataset.
//!
//! `mean(r)` over `[H, G]` gives each row the mean of its group, and `-sum(lp) / count(mask)` its mean per token. A metric such as
//! `max(r)` or `std(r)` has no such form.
//!
//! The analysis works up from the metric's reductions, and gives each scalar subexpression a [`Form`]: a constant, a
//! sum over the rows, or a ratio of two such sums. Only a ratio can be split into row means.

use std::collections::HashMap;

use rlhf_graph::{AxisId, Binary, Elem, ExprRef, Graph, Metric, Op, Reduce, Scope, Unary};
use tch::{Kind, Tensor};

use crate::expr::{self, Env};
use crate::fault::Result;
use crate::value::Value;

/// The maximum number of operations between a metric and its reductions. It bounds the recursion.
const MAX_DEPTH: usize = 32;

/// A row's part of a metric. The metric is Σ weight·value / Σ weight.
#[derive(Clone, Copy)]
pub struct RowMean {
    pub value: Option<f64>,
    pub weight: f64,
}

/// The part of each row along `rows`; empty if the metric is no mean over them. Collective.
pub fn of(graph: &Graph, metric: ExprRef, rows: AxisId, env: &mut Env) -> Result<Vec<RowMean>> {
    let mut analysis = Analysis { graph, rows, env, forms: HashMap::new() };
    let Form::Mean { sums, weights } = analysis.form(metric, 0)? else { return Ok(vec![]) };

    let mean = |(sum, weight): (f64, f64)| RowMean { value: Some(sum / weight).filter(|x| x.is_finite()), weight };
    Ok(sums.into_iter().zip(weights).map(mean).collect())
}

/// The evaluations' metrics in which a row's part reads a reduction over all rows, as a weight for its class does.
pub fn coupled_metrics(graph: &Graph) -> Vec<&Metric> {
    let mut coupled = vec![];
    for (index, eval) in (0..).zip(&graph.evals) {
        let is_rows = |axis: &AxisId| graph.loads(Scope::Eval(index)).any(|(_, rows, _)| rows == graph.origin(*axis));
        let is_reduction =
            |id: &ExprRef| matches!(&graph.expr(*id).op, Op::Reduce { axes, .. } if axes.iter().any(is_rows));
        let reductions = |root| Vec::from_iter(graph.unfolded(root).into_iter().filter(is_reduction));
        let is_coupled =
            |metric: &&Metric| reductions(metric.expr).into_iter().any(|outer| reductions(outer).len() > 1);
        coupled.extend(eval.metrics.iter().filter(is_coupled));
    }
    coupled
}

/// A scalar in terms of the rows. Each vector has one number per row.
#[derive(Clone)]
enum Form {
    Constant(f64),
    Sum(Vec<f64>),
    /// Σ sums / Σ weights.
    Mean {
        sums: Vec<f64>,
        weights: Vec<f64>,
    },
    Other,
}

impl Form {
    fn times(self, factor: f64) -> Form {
        let scaled = |sums: Vec<f64>| sums.into_iter().map(|sum| sum * factor).collect();
        match self {
            Form::Constant(x) => Form::Constant(x * factor),
            Form::Sum(sums) => Form::Sum(scaled(sums)),
            Form::Mean { sums, weights } => Form::Mean { sums: scaled(sums), weights },
            Form::Other => Form::Other,
        }
    }

    fn combine(self, op: Binary, other: Form) -> Form {
        use Form::{Constant, Mean, Other, Sum};
        let added = |a: &[f64], factor: f64, b: &[f64]| a.iter().zip(b).map(|(a, b)| a + factor * b).collect();
        let is_weighted = |(sum, weight): (&f64, &f64)| {
            let is_empty_row = *sum == 0.0 && *weight == 0.0;
            is_empty_row || (weight.is_finite() && *weight > 0.0)
        };

        match (op, self, other) {
            (Binary::Sub, a, b) => a.combine(Binary::Add, b.times(-1.0)),
            (Binary::Add, Sum(a), Sum(b)) => Sum(added(&a, 1.0, &b)),
            (Binary::Add, Mean { sums, weights }, Constant(x)) | (Binary::Add, Constant(x), Mean { sums, weights }) => {
                Mean { sums: added(&sums, x, &weights), weights }
            }
            (Binary::Add, Mean { sums: a, weights }, Mean { sums: b, weights: of_b }) if weights == of_b => {
                Mean { sums: added(&a, 1.0, &b), weights }
            }
            (Binary::Mul, form, Constant(x)) | (Binary::Mul, Constant(x), form) => form.times(x),
            (Binary::Div, Sum(sums), Sum(weights)) if sums.iter().zip(&weights).all(is_weighted) => {
                Mean { sums, weights }
            }
            (Binary::Div, Sum(sums), Constant(x)) if x > 0.0 => {
                Mean { weights: vec![x / sums.len() as f64; sums.len()], sums }
            }
            (Binary::Div, form, Constant(x)) => form.times(1.0 / x),
            _ => Other,
        }
    }
}

struct Analysis<'a> {
    graph: &'a Graph,
    rows: AxisId,
    env: &'a mut Env,
    forms: HashMap<ExprRef, Form>,
}

impl Analysis<'_> {
    /// The form of a scalar expression.
    fn form(&mut self, id: ExprRef, depth: usize) -> Result<Form> {
        if let Some(form) = self.forms.get(&id) {
            return Ok(form.clone());
        }
        let graph = self.graph;
        let expr = graph.expr(id);

        let form = match expr.op {
            _ if depth > MAX_DEPTH => Form::Other,
            Op::Number(x) => Form::Constant(x),
            Op::Value(_) => graph.definition(id).map_or(Ok(Form::Other), |formula| self.form(formula, depth + 1))?,
            Op::Unary(Unary::Neg) => self.form(expr.args[0], depth + 1)?.times(-1.0),
            Op::Binary(op) => self.form(expr.args[0], depth + 1)?.combine(op, self.form(expr.args[1], depth + 1)?),
            Op::Reduce { op: op @ (Reduce::Mean | Reduce::Sum | Reduce::Count), .. } => self.reduce(op, id)?,
            _ => Form::Other,
        };
        self.forms.insert(id, form.clone());
        Ok(form)
    }

    fn reduce(&mut self, op: Reduce, reduction: ExprRef) -> Result<Form> {
        let graph = self.graph;
        let Some(RowSums { sums, counts }) = sums(graph, reduction, self.rows, self.env)? else {
            return Ok(Form::Other);
        };
        Ok(match op {
            Reduce::Mean => Form::Mean { sums, weights: counts },
            Reduce::Count if graph.expr(graph.expr(reduction).args[0]).ty.elem != Elem::Bool => Form::Sum(counts),
            _ => Form::Sum(sums),
        })
    }
}

/// The sum and the number of the elements that a reduction has in each row.
#[derive(Default)]
pub struct RowSums {
    pub sums: Vec<f64>,
    pub counts: Vec<f64>,
}

/// Reduces the elements of each row along `rows`; `None` if they do not belong to rows. Unscored responses are left out, and any
/// other NaN leaves its row without a value. Collective.
pub fn sums(graph: &Graph, reduction: ExprRef, rows: AxisId, env: &mut Env) -> Result<Option<RowSums>> {
    let operand = graph.expr(reduction).args[0];
    let ty = &graph.expr(operand).ty;
    let Some(&axis) = ty.axes.iter().find(|axis| graph.origin(**axis) == rows) else { return Ok(None) };
    if !matches!(ty.elem, Elem::Float | Elem::Int | Elem::Bool) || !env.knows(graph, operand) {
        return Ok(None);
    }

    let elements = expr::eval_kept(graph, operand, env)?;
    let shapes = &env.shapes;
    // `top` along the rows may choose other rows for each position of another axis.
    if shapes.positions(axis, rows).is_err() {
        return Ok(None);
    }

    let mut numbers = elements.tensor()?.f_to_kind(Kind::Double)?;
    let is_none = numbers.f_isnan()?;
    if env.skips_none(graph, reduction) {
        numbers = numbers.f_masked_fill(&is_none, 0.0)?;
    }
    let by_row = |numbers: &Tensor| expr::sum_by_row(&Value::num(elements.axes.clone(), numbers), axis, rows, shapes);
    Ok(Some(RowSums { sums: by_row(&numbers)?, counts: by_row(&is_none.f_logical_not()?.f_to_kind(Kind::Double)?)? }))
}
