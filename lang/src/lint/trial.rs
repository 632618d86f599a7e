//! A trial of a loss on a small synthetic batch, without a model.
//!
//! All responses are identical, except that some in each row are *perturbed*: one chosen expression, such as "the
//! answer is right", has another value there. Forward-mode differentiation gives the change of the loss as the
//! perturbed responses become more likely.

use std::collections::BTreeMap;

use super::analysis::Analysis;
use super::ranges::run_length;
use crate::graph::{
    AxisId, AxisSize, Binary, Elem, Expr, ExprRef, Forward, ForwardOutput, KeyMatch, Op, Reduce, Train, Unary, ValueId,
};

/// The batch has three rows, in which one, half, and all but one of the responses are perturbed.
const ROWS: usize = 3;
const TOKENS: usize = 2;
/// Limits on the elements of a value, on the keys to compare, and on the conditions whose outcomes are enumerated.
const MAX_ELEMENTS: usize = 1024;
const MAX_KEYS: usize = 32;
const MAX_CONDITIONS: usize = 4;
/// The assumed values of every log-probability and of every other run-time number.
const LOGP: f64 = -0.7;
const UNKNOWN: f64 = 0.5;

/// The difference between perturbed responses and the others.
#[derive(Clone, Copy)]
pub(super) struct Perturbation {
    pub expr: ExprRef,
    /// The expression's value on unperturbed and on perturbed responses.
    pub values: [f64; 2],
}

pub(super) struct Trial<'a> {
    analysis: &'a Analysis<'a>,
    train: &'a Train,
    pass: &'a Forward,
    perturbation: Perturbation,
    /// The number of perturbed responses in the second row; `None` means half.
    pub middle: Option<usize>,
    /// The expressions to evaluate, operands first.
    parts: Vec<ExprRef>,
    /// Conditions that are independent of the perturbation, such as a format check or a length threshold.
    conditions: Vec<ExprRef>,
}

/// A number and its derivative.
#[derive(Clone, Copy, Default)]
struct Dual(f64, f64);

/// The elements of an expression in row-major order; none in a row that is not selected.
type Elements = Vec<Option<Dual>>;

/// An element's index along each axis.
type Position = Vec<(AxisId, usize)>;

impl<'a> Trial<'a> {
    /// Sets up a trial; `None` if the loss has too many conditions or does not read the perturbed expression.
    pub fn new(
        analysis: &'a Analysis,
        train: &'a Train,
        pass: &'a Forward,
        perturbation: Perturbation,
    ) -> Option<Self> {
        let graph = analysis.graph;
        let operands = |e: ExprRef| match graph.expr(e).op {
            Op::Value(v) => Vec::from_iter(analysis.definition(v)),
            _ => graph.expr(e).args.clone(),
        };
        let mut is_perturbed = vec![false; graph.exprs.len()];
        for e in (0..is_perturbed.len() as u32).map(ExprRef) {
            is_perturbed[e.0 as usize] =
                e == perturbation.expr || operands(e).iter().any(|arg| is_perturbed[arg.0 as usize]);
        }
        let mut parts = vec![];
        let mut conditions = vec![];
        let mut open = Vec::from_iter(train.condition.into_iter().chain([train.loss]));
        while let Some(e) = open.pop() {
            if parts.contains(&e) {
                continue;
            }
            parts.push(e);
            match graph.expr(e) {
                _ if e == perturbation.expr => {}
                Expr { op: Op::Bool(_) | Op::Len(_), .. } => {}
                Expr { ty, .. } if ty.elem == Elem::Bool && !is_perturbed[e.0 as usize] => conditions.push(e),
                Expr { op: Op::OnText(_), .. } => {}
                _ => open.extend(operands(e)),
            }
        }
        parts.sort_unstable();
        (conditions.len() <= MAX_CONDITIONS && parts.contains(&perturbation.expr)).then_some(Trial {
            analysis,
            train,
            pass,
            perturbation,
            middle: None,
            parts,
            conditions,
        })
    }

    /// For each outcome of the conditions, the derivative of the loss as the pass's `output` rises: a log-probability
    /// at the perturbed responses relative to their group, any other output everywhere. `None` where the trial cannot
    /// evaluate the loss.
    pub fn derivatives(&self, output: ForwardOutput) -> impl Iterator<Item = Option<f64>> {
        (0..1usize << self.conditions.len()).rev().map(move |outcomes| {
            let mut known = BTreeMap::new();
            // The rows of `train … over` come first, since the pass has only those.
            let selected = self.train.condition.map(|e| self.analysis.graph.unfolded(e)).unwrap_or_default();
            let (first, rest): (Vec<_>, Vec<_>) = self.parts.iter().partition(|e| selected.contains(e));
            for e in first.into_iter().chain(rest) {
                let positions = self.positions(&self.analysis.graph.expr(e).ty.axes)?;
                let elements = match self.conditions.iter().position(|own| *own == e) {
                    Some(bit) => {
                        vec![Some(Dual((outcomes >> bit & 1) as f64, 0.0)); positions.len()]
                    }
                    None => positions.iter().map(|at| self.element(e, at, output, &known)).collect::<Option<_>>()?,
                };
                known.insert(e, elements);
            }
            known[&self.train.loss][0].map(|loss| loss.1).filter(|derivative| derivative.is_finite())
        })
    }

    /// The size of an axis in the trial. A selection of rows has all rows.
    fn size(&self, axis: AxisId) -> usize {
        let graph = self.analysis.graph;
        match graph.axis(axis).size {
            AxisSize::Ragged(_) => TOKENS,
            AxisSize::Fixed(n) if graph.rollouts.iter().all(|r| graph.origin(r.rows) != axis) => n,
            _ => ROWS,
        }
    }

    fn positions(&self, axes: &[AxisId]) -> Option<Vec<Position>> {
        let axes = Vec::from_iter(axes.iter().map(|a| self.analysis.graph.origin(*a)).map(|a| (a, self.size(a))));
        let count = axes.iter().try_fold(1, |count, (_, size)| Some(count * size).filter(|n| *n <= MAX_ELEMENTS))?;
        let position = |flat: usize| {
            axes.iter()
                .scan(count, |stride, (axis, size)| {
                    *stride /= size;
                    Some((*axis, flat / *stride % size))
                })
                .collect()
        };
        Some((0..count).map(position).collect())
    }

    fn index(&self, axis: AxisId, at: &Position) -> usize {
        at.iter().rfind(|(own, _)| *own == self.analysis.graph.origin(axis)).map_or(0, |(_, index)| *index)
    }

    /// Whether the response at a position is perturbed, and the perturbed fraction of its group.
    fn perturbed_at(&self, at: &Position) -> (bool, f64) {
        let rollout = self.analysis.graph.rollout(self.pass.rollout);
        let row = self.index(rollout.rows, at);
        let (index, perturbed, all) = match rollout.group.map(|group| (self.index(group, at), self.size(group))) {
            Some((index, size @ 2..)) => (index, [1, self.middle.unwrap_or(size / 2), size - 1][row], size),
            _ => (row, 1, ROWS),
        };
        (index < perturbed, perturbed as f64 / all as f64)
    }

    /// One element of an expression. The outer `None` means an unsupported operation.
    fn element(
        &self,
        e: ExprRef,
        at: &Position,
        output: ForwardOutput,
        known: &BTreeMap<ExprRef, Elements>,
    ) -> Option<Option<Dual>> {
        let graph = self.analysis.graph;
        let constant = |x| Some(Dual(x, 0.0));
        let read = |e: ExprRef, at: &Position| {
            let flat =
                graph.expr(e).ty.axes.iter().fold(0, |flat, a| flat * self.size(graph.origin(*a)) + self.index(*a, at));
            known[&e][flat]
        };
        let expr = graph.expr(e);
        let iterations = run_length(self.analysis).point().unwrap_or(100.0);
        let arg = |i: usize| read(expr.args[i], at);
        let token =
            |i: usize, axis: AxisId, t: usize| read(expr.args[i], &[&at[..], &[(graph.origin(axis), t)]].concat());
        let both = |op, a: Option<Dual>, b| Some(a?.binary(op, b?));
        Some(match expr.op {
            _ if e == self.perturbation.expr => {
                constant(self.perturbation.values[usize::from(self.perturbed_at(at).0)])
            }
            Op::Number(x) => constant(x),
            Op::Bool(b) => constant(f64::from(b)),
            Op::Value(v) => match (self.analysis.definition(v), self.train.condition) {
                (Some(bound), _) => read(bound, at),
                (None, Some(rows)) if self.pass.outputs.iter().any(|(_, own)| *own == v) => {
                    read(rows, at).map(|_| self.leaf(v, at, output))
                }
                _ => Some(self.leaf(v, at, output)),
            },
            Op::State(_) | Op::Uniform(_) | Op::OnText(_) => constant(UNKNOWN),
            Op::Len(_) => constant(TOKENS as f64),
            Op::Iteration => constant(iterations / 2.0 + 0.7),
            Op::Iterations => constant(iterations),
            Op::Index(axis) => constant(self.index(axis, at) as f64),
            Op::Stop => arg(0).and_then(|x| constant(x.0)),
            Op::Unary(op) => arg(0).map(|x| x.unary(op)),
            Op::Binary(op) => both(op, arg(0), arg(1)),
            Op::Clamp => both(Binary::Min, both(Binary::Max, arg(0), arg(1)), arg(2)),
            Op::Select => arg(0).and_then(|holds| arg(if holds.0 == 0.0 { 2 } else { 1 })),
            Op::Restrict(_) => arg(1).filter(|holds| holds.0 != 0.0).and(arg(0)),
            Op::First(axis) => token(0, axis, 0),
            Op::Last(axis) => token(0, axis, TOKENS - 1),
            Op::AtLast(axis) => arg(0).map(|x| if self.index(axis, at) + 1 == TOKENS { x } else { Dual::default() }),
            Op::Shift { axis, by } => match usize::try_from(self.index(axis, at) as i64 - by) {
                Ok(t) if t < TOKENS => token(0, axis, t),
                _ => arg(1),
            },
            Op::SuffixSum(axis) => (self.index(axis, at)..TOKENS).rev().try_fold(Dual::default(), |later, t| {
                both(Binary::Add, token(0, axis, t), both(Binary::Mul, token(1, axis, t), Some(later)))
            }),
            Op::Reduce { op, ref axes, biased } => {
                let elements =
                    self.positions(axes)?.into_iter().filter_map(|own| read(expr.args[0], &[&at[..], &own].concat()));
                let elements = Vec::from_iter(elements);
                Some(reduce(op, biased, &elements)?).filter(|_| !elements.is_empty() || at.is_empty())
            }
            // Only keys that depend on the perturbation differ in the trial.
            Op::Keyed { op, ref axes, biased, matching }
                if graph.unfolded(expr.args[1]).contains(&self.perturbation.expr) =>
            {
                let compare = if matching == KeyMatch::Equal { Binary::Eq } else { Binary::Le };
                let others = Some(self.positions(axes)?)
                    .filter(|all| all.len() <= MAX_KEYS)?
                    .into_iter()
                    .map(|own| [&at[..], &own].concat());
                let matched = others
                    .filter(|own| both(compare, read(expr.args[1], own), arg(1)).is_some_and(|holds| holds.0 != 0.0));
                let elements = Vec::from_iter(matched.filter_map(|own| read(expr.args[0], &own)));
                arg(1).and(constant(reduce(op, biased, &elements)?.0))
            }
            _ => return None,
        })
    }

    /// The assumed value of a call's result, and its derivative.
    fn leaf(&self, v: ValueId, at: &Position, output: ForwardOutput) -> Dual {
        let derivative = match self.perturbed_at(at) {
            _ if !self.pass.outputs.contains(&(output, v)) => 0.0,
            (is_perturbed, share) if output == ForwardOutput::Logp => f64::from(is_perturbed) - share,
            _ => 1.0,
        };
        Dual(if self.analysis.logps.contains_key(&v) { LOGP } else { UNKNOWN }, derivative)
    }
}

impl Dual {
    fn unary(self, op: Unary) -> Dual {
        match op {
            Unary::Not | Unary::Sign | Unary::Floor | Unary::Ceil | Unary::Round => Dual(op.apply(self.0), 0.0),
            _ => self.by_differences(Dual::default(), |x, _| op.apply(x)),
        }
    }

    fn binary(self, op: Binary, other: Dual) -> Dual {
        use Binary::*;
        match op {
            Add | Sub => Dual(op.apply(self.0, other.0), op.apply(self.1, other.1)),
            Mul => Dual(self.0 * other.0, self.1 * other.0 + self.0 * other.1),
            Eq | Ne | Lt | Le | Gt | Ge | And | Or => Dual(op.apply(self.0, other.0), 0.0),
            Div | Rem | Pow | Min | Max => self.by_differences(other, |x, y| op.apply(x, y)),
        }
    }

    /// Applies `f`, with its derivative by central differences.
    fn by_differences(self, other: Dual, f: impl Fn(f64, f64) -> f64) -> Dual {
        const STEP: f64 = 1e-5;
        let moved = |by: f64| f(self.0 + by * self.1, other.0 + by * other.1);
        Dual(
            f(self.0, other.0),
            if (self.1, other.1) == (0.0, 0.0) { 0.0 } else { (moved(STEP) - moved(-STEP)) / (2.0 * STEP) },
        )
    }
}

fn reduce(op: Reduce, biased: bool, elements: &[Dual]) -> Option<Dual> {
    let fold = |op| elements.iter().copied().reduce(|a, b| a.binary(op, b)).unwrap_or_default();
    let per = |sum: Dual, count: usize| sum.binary(Binary::Mul, Dual((count.max(1) as f64).recip(), 0.0));
    let mean = per(fold(Binary::Add), elements.len());
    Some(match op {
        Reduce::Sum => fold(Binary::Add),
        Reduce::Mean => mean,
        Reduce::Min | Reduce::All => fold(Binary::Min),
        Reduce::Max | Reduce::Any => fold(Binary::Max),
        Reduce::Var => {
            let offsets = elements.iter().map(|x| x.binary(Binary::Sub, mean));
            let squares = offsets.fold(Dual::default(), |sum, x| sum.binary(Binary::Add, x.binary(Binary::Mul, x)));
            per(squares, elements.len().saturating_sub(usize::from(!biased)))
        }
        Reduce::Std => reduce(Reduce::Var, biased, elements)?.unary(Unary::Sqrt),
        Reduce::Count | Reduce::Argmax | Reduce::Quantile => return None,
    })
}
