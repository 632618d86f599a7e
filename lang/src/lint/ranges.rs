//! Interval analysis: lower and upper bounds of every expression, ignoring missing values. Booleans are 0 and 1.

use super::analysis::Analysis;
use crate::graph::{
    AxisId, AxisSize, Binary, Elem, Expr, ExprRef, ForwardOutput, Member, NodeKind, Op, Reduce, Schedule, TextOp,
    Unary, ValueId,
};

const INFINITY: f64 = f64::INFINITY;
const ANY: Interval = Interval(-INFINITY, INFINITY);
const UNIT: Interval = Interval(0.0, 1.0);
const NON_NEGATIVE: Interval = Interval(0.0, INFINITY);

/// A closed interval: the lower bound, then the upper bound.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Interval(pub f64, pub f64);

/// The interval of each expression, by its index.
pub(super) struct Ranges(Vec<Interval>);

impl Ranges {
    /// The ranges over a whole run. Each state is first assumed to stay in the smallest interval that holds 0, 1 and
    /// its initial value. A state whose update can leave that interval becomes unbounded, and the analysis repeats.
    pub fn of_run(analysis: &Analysis) -> Ranges {
        let graph = analysis.graph;
        let mut states = Vec::from_iter(graph.states.iter().map(|state| UNIT.with(state.init.number().unwrap_or(0.0))));
        loop {
            let ranges = Ranges::compute(analysis, Interval(1.0, run_length(analysis).1), &states);
            // The index of the state that a node updates, if the update can leave the state's assumed interval.
            let escapes = |kind: &NodeKind| match *kind {
                NodeKind::Next { state, expr } => {
                    Some(state.0 as usize).filter(|s| states[*s].union(ranges.get(expr)) != states[*s])
                }
                _ => None,
            };
            match graph.kinds().find_map(escapes) {
                Some(state) => states[state] = ANY,
                None => return ranges,
            }
        }
    }

    /// The ranges in one iteration.
    pub fn at(analysis: &Analysis, iteration: f64) -> Ranges {
        Ranges::compute(analysis, Interval(iteration, iteration), &[])
    }

    fn compute(analysis: &Analysis, iterations: Interval, states: &[Interval]) -> Ranges {
        let mut ranges = Ranges(vec![]);
        for expr in &analysis.graph.exprs {
            let interval = match expr.op {
                Op::Iteration => iterations,
                Op::State(state) => states.get(state.0 as usize).copied().unwrap_or(ANY),
                _ => ranges.derive(analysis, expr),
            };
            ranges.0.push(if expr.ty.elem == Elem::Bool && interval.point().is_none() { UNIT } else { interval });
        }
        ranges
    }

    pub fn get(&self, e: ExprRef) -> Interval {
        self.0[e.0 as usize]
    }

    /// Detects two comparisons of the same number that are constant together, such as `x > 0 or x < 1`, which always
    /// holds. Returns that constant as an interval.
    pub fn constant_band(&self, analysis: &Analysis, expr: &Expr) -> Option<Interval> {
        let Op::Binary(connective @ (Binary::And | Binary::Or)) = expr.op else {
            return None;
        };

        // Splits a comparison into its variable, its constant limit, and its result as a function of the variable.
        let comparison = |e: ExprRef| {
            let Expr { op: Op::Binary(op), args, .. } = analysis.graph.expr(analysis.bound(e)) else {
                return None;
            };
            let side = args.iter().position(|arg| self.get(*arg).point().is_some())?;
            let limit = self.get(args[side]).0;
            Some((analysis.bound(args[1 - side]), limit, move |x| {
                if side == 0 { op.apply(limit, x) } else { op.apply(x, limit) }
            }))
        };
        let (x, first_limit, first) = comparison(expr.args[0])?;
        let (y, second_limit, second) = comparison(expr.args[1])?;

        // The result can change only at the limits, so five points cover every case.
        let values = Interval::of(
            [-INFINITY, first_limit, first_limit.midpoint(second_limit), second_limit, INFINITY]
                .map(|x| connective.apply(first(x), second(x))),
        );
        Some(values).filter(|values| x == y && values.point().is_some())
    }

    /// The interval of an expression, from those of its operands.
    fn derive(&self, analysis: &Analysis, expr: &Expr) -> Interval {
        let graph = analysis.graph;
        let arg = |i: usize| self.get(expr.args[i]);
        let max_size = |axis: AxisId| match graph.refill {
            Some(refill) if refill.rows == graph.origin(axis) => INFINITY,
            // `by` and `weight` see all rows.
            _ if graph.priority(axis).is_some() => INFINITY,
            _ => graph.most(axis).map_or(INFINITY, |n| n as f64),
        };

        match &expr.op {
            Op::Number(x) => Interval(*x, *x),
            Op::Bool(b) => Interval::of([f64::from(*b)]),
            Op::Iterations => run_length(analysis),
            Op::Value(v) => analysis.definition(*v).map_or_else(|| call_range(analysis, *v), |e| self.get(e)),
            Op::Uniform(_) => Interval(0.0, 1f64.next_down()),
            Op::Len(axis) => Interval(0.0, max_size(*axis)),
            Op::Index(axis) => Interval(0.0, max_size(*axis) - 1.0),
            Op::OnText(TextOp::Words) => match graph.expr(analysis.bound(expr.args[0])).op {
                // A word has at least one token.
                Op::Value(v) => analysis
                    .member(v)
                    .filter(|(_, member)| member.is_text())
                    .map_or(NON_NEGATIVE, |(r, _)| Interval(0.0, max_size(graph.rollout(r).tokens))),
                _ => NON_NEGATIVE,
            },
            Op::OnText(TextOp::Chars | TextOp::Tokens) => NON_NEGATIVE,
            Op::Stop | Op::Restrict(_) | Op::Regroup(_) | Op::AtSteps | Op::Pick(_) | Op::Top { .. } => arg(0),
            Op::First(_) | Op::Last(_) | Op::AtLast(_) => arg(0).with(0.0),
            Op::Shift { .. } => arg(0).union(arg(1)),
            Op::Select => arg(0).point().map_or(arg(1).union(arg(2)), |holds| arg(if holds == 0.0 { 2 } else { 1 })),
            Op::Clamp => binary(Binary::Min, binary(Binary::Max, arg(0), arg(1)), arg(2)),
            Op::Unary(op) => unary(*op, arg(0)),
            Op::Binary(op) => self.constant_band(analysis, expr).unwrap_or(binary(*op, arg(0), arg(1))),
            Op::Reduce { op, axes, .. } | Op::Keyed { op, axes, .. } => {
                let x = arg(0);
                let count = Interval(0.0, axes.iter().map(|a| max_size(*a)).product());
                let is_never_empty =
                    expr.args.len() == 1 && axes.iter().all(|a| matches!(graph.axis(*a).size, AxisSize::Fixed(_)));
                match op {
                    Reduce::Sum => binary(Binary::Mul, x, count),
                    Reduce::Count | Reduce::Argmax => count,
                    // The standard deviation is largest for two values at the ends: 1/√2 of their distance, rounded up.
                    Reduce::Std => Interval(0.0, (x.1 - x.0) * 0.71),
                    Reduce::Var => Interval(0.0, (x.1 - x.0).powi(2) / 2.0),
                    Reduce::Any | Reduce::All => UNIT,
                    Reduce::Mean | Reduce::Min | Reduce::Max | Reduce::Quantile => {
                        if is_never_empty {
                            x
                        } else {
                            x.with(0.0)
                        }
                    }
                }
            }
            _ => ANY,
        }
    }
}

impl Interval {
    /// The value of an interval whose ends are equal.
    pub fn point(self) -> Option<f64> {
        (self.0 == self.1).then_some(self.0)
    }

    /// The smallest interval that holds all the numbers.
    fn of<const N: usize>(numbers: [f64; N]) -> Interval {
        if numbers.iter().any(|x| x.is_nan()) {
            return ANY;
        }
        numbers.into_iter().fold(Interval(INFINITY, -INFINITY), Interval::with)
    }

    /// This interval, widened to include `x`.
    fn with(self, x: f64) -> Interval {
        self.union(Interval(x, x))
    }

    fn union(self, other: Interval) -> Interval {
        Interval(self.0.min(other.0), self.1.max(other.1))
    }
}

/// The number of iterations of the run. With `epochs:` it depends on the data, and has no upper bound.
pub(super) fn run_length(analysis: &Analysis) -> Interval {
    match analysis.graph.schedule {
        Schedule::Iterations(n) => Interval(n as f64, n as f64),
        Schedule::Epochs(_) => Interval(1.0, INFINITY),
    }
}

/// The range of a call's result.
fn call_range(analysis: &Analysis, v: ValueId) -> Interval {
    let graph = analysis.graph;
    let turns = |r| graph.max_turns(r).map_or(INFINITY, |n| n as f64);
    match analysis.member(v) {
        _ if analysis.logps.contains_key(&v) => Interval(-INFINITY, 0.0),
        Some((r, Member::Turns)) => Interval(0.0, turns(r)),
        Some((r, Member::Turn)) => Interval(0.0, turns(r) - 1.0),
        Some((_, Member::Age | Member::Step)) => NON_NEGATIVE,
        _ if matches!(analysis.output(v), Some((_, ForwardOutput::Entropy))) => NON_NEGATIVE,
        _ => ANY,
    }
}

/// The range of a unary function. All but `abs` are monotonic, so the ends of `x` decide it.
fn unary(op: Unary, x: Interval) -> Interval {
    let ends = Interval::of([x.0, x.1].map(|end| op.apply(end)));
    if op == Unary::Abs && x.0 < 0.0 && x.1 > 0.0 { ends.with(0.0) } else { ends }
}

/// The range of a binary operation. Most operations take their extremes at the four combinations of the operands'
/// bounds.
fn binary(op: Binary, x: Interval, y: Interval) -> Interval {
    // An infinite end is never reached, so 0 times it is 0.
    let apply = |(a, b): (f64, f64)| {
        if op == Binary::Mul && (a == 0.0 || b == 0.0) { 0.0 } else { op.apply(a, b) }
    };
    let corners = Interval::of([(x.0, y.0), (x.0, y.1), (x.1, y.0), (x.1, y.1)].map(apply));

    match op {
        _ if x.point().and(y.point()).is_some() => corners,
        Binary::Add => Interval::of([x.0 + y.0, x.1 + y.1]),
        Binary::Sub => Interval::of([x.0 - y.1, x.1 - y.0]),
        Binary::Eq | Binary::Ne if x.0 <= y.1 && y.0 <= x.1 => UNIT,
        Binary::Div if y.0 <= 0.0 && 0.0 <= y.1 => ANY,
        Binary::Rem if x.0 >= 0.0 && x.1 < y.0 => x,
        Binary::Rem if y.0 > 0.0 => Interval(0.0, y.1.next_down()),
        Binary::Pow if y.point() == Some(2.0) && x.0 < 0.0 => corners.with(0.0),
        Binary::Rem => ANY,
        Binary::Pow if x.0 < 0.0 => ANY,
        _ => corners,
    }
}
