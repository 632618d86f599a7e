//! A logged metric as a weighted mean over the rows of a dataset.
//!
//! `mean(r)` over `[H, G]` gives each row the mean of its group, and `-sum(lp) / count(mask)` its mean per token. A metric such as
//! `max(r)` or `std(r)` has no such form.

use std::collections::HashMap;

use rlhf_comm::Combine;
use rlhf_graph::{AxisId, Binary, Elem, ExprRef, Graph, NodeKind, Op, Reduce, Unary};
use tch::Tensor;

use crate::expr::{self, Env};
use crate::fault::Result;
use crate::value::{Value, align, to_f64s};

/// Operations between a metric and its reductions that are followed at most, which bounds the recursion.
const MAX_DEPTH: usize = 32;

/// A row's part of a metric. The metric is Σ weight·value / Σ weight.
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
        let is_weighted =
            |(sum, weight): (&f64, &f64)| weight.is_finite() && *weight > 0.0 || [*sum, *weight] == [0.0; 2];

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
            Op::Value(value) => match graph.node_of(value).map(|node| &graph.dag.node(node).kind) {
                Some(NodeKind::Map { expr, .. }) => self.form(*expr, depth + 1)?,
                _ => Form::Other,
            },
            Op::Unary(Unary::Neg) => self.form(expr.args[0], depth + 1)?.times(-1.0),
            Op::Binary(op) => self.form(expr.args[0], depth + 1)?.combine(op, self.form(expr.args[1], depth + 1)?),
            Op::Reduce { op: op @ (Reduce::Mean | Reduce::Sum | Reduce::Count), .. } => {
                self.reduce(op, expr.args[0])?
            }
            _ => Form::Other,
        };
        self.forms.insert(id, form.clone());
        Ok(form)
    }

    /// Reduces the elements of each row. Those that are none, such as unscored responses, are left out.
    fn reduce(&mut self, op: Reduce, operand: ExprRef) -> Result<Form> {
        let graph = self.graph;
        let ty = &graph.expr(operand).ty;
        let Some(&axis) = ty.axes.iter().find(|axis| graph.origin(**axis) == self.rows) else { return Ok(Form::Other) };
        if !matches!(ty.elem, Elem::Float | Elem::Int | Elem::Bool) || !self.env.knows(graph, operand) {
            return Ok(Form::Other);
        }

        let elements = expr::eval_kept(graph, operand, self.env)?;
        let shapes = &self.env.shapes;
        // `top` along the rows may choose other rows for each position of another axis.
        let Ok(positions) = shapes.positions(axis, self.rows) else { return Ok(Form::Other) };
        let positions = Vec::from_iter(positions.into_iter().map(|row| row as f64));
        let rows = align(&Value::from_f64(vec![axis], &positions, shapes)?, &elements.axes, shapes)?;

        let mut sums = vec![0.0; shapes.length(self.rows)?];
        let mut counts = sums.clone();
        for (row, x) in rows.numbers()?.into_iter().zip(elements.numbers()?).filter(|(_, x)| !x.is_nan()) {
            sums[row as usize] += x;
            counts[row as usize] += 1.0;
        }
        if shapes.sharded(&elements.axes).is_some() {
            for part in [&mut sums, &mut counts] {
                *part = to_f64s(&shapes.all_reduce(&Tensor::f_from_slice(part)?, Combine::Sum))?;
            }
        }

        Ok(match op {
            Reduce::Mean => Form::Mean { sums, weights: counts },
            Reduce::Count if ty.elem != Elem::Bool => Form::Sum(counts),
            _ => Form::Sum(sums),
        })
    }
}
