//! Sign analysis: whether a loss increases or decreases with each subexpression.
//!
//! Signs are propagated from the loss to its live values, and from the weights of log-probabilities on to the rewards.
//! A sign that depends on run-time values is unknown, and rules then report nothing.
//!
//! A value is *live* if the `train` block recomputes it, with gradients, for every update.

use std::collections::BTreeMap;

use super::analysis::Analysis;
use crate::graph::{AxisSize, Binary, Const, Elem, ExprRef, Op, Reduce, Train, Unary};

/// The sign of a loss's derivative with respect to a subexpression.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Sign {
    /// The loss increases with the subexpression.
    Plus,
    /// The loss decreases with the subexpression.
    Minus,
    /// The sign depends on run-time values.
    Unknown,
}

impl Sign {
    fn times(self, partial: Sign) -> Sign {
        match (self, partial) {
            (Sign::Unknown, _) | (_, Sign::Unknown) => Sign::Unknown,
            (a, b) if a == b => Sign::Plus,
            _ => Sign::Minus,
        }
    }
}

pub(super) struct Signs {
    /// Signs of the live subexpressions of the loss and of their constant operands.
    pub loss: BTreeMap<ExprRef, Sign>,
    /// Signs of the constants that multiply live log-probabilities, such as advantages, and of everything that those
    /// are computed from. A loss negates its rewards, so `Minus` means that an expression is rewarded.
    pub weights: BTreeMap<ExprRef, Sign>,
    /// For each expression, whether it depends on a live value.
    pub live: Vec<bool>,
}

impl Signs {
    pub(super) fn new(analysis: &Analysis, train: &Train) -> Self {
        let live = analysis.live(train, false);
        let ranges = ranges(analysis);
        let walk = Walk { analysis, live: &live, ranges: &ranges };
        let loss = walk.propagate(vec![(train.loss, Sign::Plus)], |e| live[e.0 as usize]);
        let weights = loss.iter().flat_map(|(e, sign)| {
            let weighted = walk.weight(*e).into_iter();
            weighted.map(|(weight, partial)| (weight, sign.times(partial)))
        });
        let weights = walk.propagate(weights.collect(), |e| !live[e.0 as usize]);
        Signs { loss, weights, live }
    }

    pub(super) fn is_live(&self, e: ExprRef) -> bool {
        self.live[e.0 as usize]
    }
}

/// Static facts about a number.
#[derive(Clone, Copy, Default)]
struct Range {
    constant: Option<f64>,
    never_negative: bool,
}

struct Walk<'w> {
    analysis: &'w Analysis<'w>,
    live: &'w [bool],
    ranges: &'w [Range],
}

impl Walk<'_> {
    /// Propagates signs from `roots` to the operands of every expression that `enter` accepts.
    fn propagate(&self, roots: Vec<(ExprRef, Sign)>, enter: impl Fn(ExprRef) -> bool) -> BTreeMap<ExprRef, Sign> {
        let mut signs: BTreeMap<ExprRef, Sign> = BTreeMap::new();
        let mut pending = roots;
        // A sign changes at most once, to unknown, so the loop terminates.
        while let Some((e, sign)) = pending.pop() {
            let sign = match signs.get(&e) {
                Some(previous) if *previous == sign || *previous == Sign::Unknown => continue,
                Some(_) => Sign::Unknown,
                None => sign,
            };
            signs.insert(e, sign);
            if enter(e) {
                let operands = self.operands(e).into_iter();
                pending.extend(operands.map(|(a, partial)| (a, sign.times(partial))));
            }
        }
        signs
    }

    /// The operands of an expression, each with the sign of its partial derivative.
    fn operands(&self, e: ExprRef) -> Vec<(ExprRef, Sign)> {
        use Sign::{Minus, Plus, Unknown};
        let expr = self.analysis.graph.expr(e);
        let args = &expr.args[..];
        // A KL is monotonic in neither operand.
        if self.analysis.kl(e).is_some() {
            return vec![];
        }
        match (&expr.op, args) {
            (Op::Value(v), _) => {
                let bound = self.analysis.definition(*v);
                bound.into_iter().map(|d| (d, Plus)).collect()
            }
            (Op::Binary(Binary::Add | Binary::Min | Binary::Max), [a, b]) => {
                vec![(*a, Plus), (*b, Plus)]
            }
            // A reward minus its own baseline increases with the reward.
            (Op::Binary(Binary::Sub), [a, b]) if self.is_baseline(*b, *a) => vec![(*a, Plus)],
            (Op::Binary(Binary::Sub), [a, b]) => vec![(*a, Plus), (*b, Minus)],
            (Op::Binary(Binary::Mul), [a, b]) => {
                let factor = |x: ExprRef, by: ExprRef| Some((x, self.factor_sign(x, by)?));
                [factor(*a, *b), factor(*b, *a)].into_iter().flatten().collect()
            }
            (Op::Binary(Binary::Div), [a, b]) => {
                let denominator = self.live[b.0 as usize].then_some((*b, Unknown));
                let numerator = self.factor_sign(*a, *b).map(|partial| (*a, partial));
                numerator.into_iter().chain(denominator).collect()
            }
            (Op::Binary(Binary::Pow), [x, _]) => match self.square_base(*x) {
                Some(base) => vec![base],
                None => vec![(*x, Unknown)],
            },
            (Op::Unary(Unary::Neg), [a]) => vec![(*a, Minus)],
            (Op::Unary(op), [a]) => match op {
                Unary::Exp
                | Unary::Expm1
                | Unary::Log
                | Unary::Log1p
                | Unary::Sqrt
                | Unary::Sigmoid
                | Unary::LogSigmoid
                | Unary::Softplus
                | Unary::Relu
                | Unary::Tanh => vec![(*a, Plus)],
                _ => vec![(*a, Unknown)],
            },
            (Op::Select, [_, a, b]) => vec![(*a, Plus), (*b, Plus)],
            (Op::Reduce { op, .. }, [a, ..]) => match op {
                Reduce::Mean | Reduce::Sum | Reduce::Max | Reduce::Min => vec![(*a, Plus)],
                _ => vec![(*a, Unknown)],
            },
            (
                Op::Clamp
                | Op::Stop
                | Op::Restrict(_)
                | Op::Pick(_)
                | Op::Top { .. }
                | Op::Regroup(_)
                | Op::AtSteps
                | Op::First(_)
                | Op::Last(_)
                | Op::AtLast(_)
                | Op::Shift { .. }
                | Op::SuffixSum(_)
                | Op::PrefixSum(_),
                [a, ..],
            ) => vec![(*a, Plus)],
            _ => vec![],
        }
    }

    /// The sign of a product's derivative with respect to `x`; `None` if the other factor `by` is 0.
    fn factor_sign(&self, x: ExprRef, by: ExprRef) -> Option<Sign> {
        let range = self.ranges[by.0 as usize];
        let both_live = self.live[x.0 as usize] && self.live[by.0 as usize];
        match range.constant {
            Some(0.0) => None,
            Some(v) if v < 0.0 => Some(Sign::Minus),
            _ if range.never_negative && !both_live => Some(Sign::Plus),
            _ => Some(Sign::Unknown),
        }
    }

    /// The constant weight of a live log-probability or ratio in a product, and its sign. A log-probability counts as
    /// positive: although it is below 0, a positive weight should raise it.
    fn weight(&self, e: ExprRef) -> Option<(ExprRef, Sign)> {
        let expr = self.analysis.graph.expr(e);
        let (Op::Binary(Binary::Mul), [a, b]) = (&expr.op, &expr.args[..]) else {
            return None;
        };
        let (x, weight) = match (self.live[a.0 as usize], self.live[b.0 as usize]) {
            (true, false) => (*a, *b),
            (false, true) => (*b, *a),
            _ => return None,
        };
        self.score_sign(x).map(|partial| (weight, partial))
    }

    /// `Plus` for a log-probability or a ratio, `Minus` for a negated one, and otherwise `None`.
    fn score_sign(&self, x: ExprRef) -> Option<Sign> {
        if self.analysis.logp(x).is_some() || self.analysis.ratio(x).is_some() {
            return Some(Sign::Plus);
        }
        let expr = self.analysis.graph.expr(x);
        let negated = matches!(expr.op, Op::Unary(Unary::Neg));
        (negated && self.score_sign(expr.args[0]).is_some()).then_some(Sign::Minus)
    }

    /// Whether `b` is a baseline for `a` in `a - b`: neither is live, and `b` is computed from `a`, as its mean is.
    fn is_baseline(&self, b: ExprRef, a: ExprRef) -> bool {
        self.ranges[a.0 as usize].constant.is_none()
            && !self.live[a.0 as usize]
            && !self.live[b.0 as usize]
            && self.contains(b, a, 5)
    }

    /// Whether `part` occurs at most `depth` levels below `root`.
    fn contains(&self, root: ExprRef, part: ExprRef, depth: usize) -> bool {
        if root == part || depth == 0 {
            return root == part;
        }

        let expr = self.analysis.graph.expr(root);
        let bound = match expr.op {
            Op::Value(v) => self.analysis.definition(v),
            _ => None,
        };
        let mut operands = expr.args.iter().copied().chain(bound);
        operands.any(|a| self.contains(a, part, depth - 1))
    }

    /// Takes the base of a square such as `(m - 1) ^ 2`, and returns `m` with the sign of the square's derivative at `m
    /// = 0`, where a preference margin starts.
    fn square_base(&self, x: ExprRef) -> Option<(ExprRef, Sign)> {
        let expr = self.analysis.graph.expr(x);
        let [m, offset] = expr.args[..] else { return None };
        let is_positive = self.ranges[offset.0 as usize].constant? > 0.0;
        match expr.op {
            Op::Binary(Binary::Sub) if is_positive => Some((m, Sign::Minus)),
            Op::Binary(Binary::Add) if is_positive => Some((m, Sign::Plus)),
            _ => None,
        }
    }
}

/// Static facts about every expression; operands precede their users.
fn ranges(analysis: &Analysis) -> Vec<Range> {
    let mut ranges: Vec<Range> = Vec::with_capacity(analysis.graph.exprs.len());
    for i in 0..analysis.graph.exprs.len() {
        let e = ExprRef(i as u32);
        let constant = constant(analysis, &ranges, e);
        let never_negative = match constant {
            Some(v) => v >= 0.0,
            None => never_negative(analysis, &ranges, e),
        };
        ranges.push(Range { constant, never_negative });
    }
    ranges
}

fn constant(analysis: &Analysis, ranges: &[Range], e: ExprRef) -> Option<f64> {
    let expr = analysis.graph.expr(e);
    let arg = |i: usize| ranges[expr.args[i].0 as usize].constant;
    match &expr.op {
        Op::Number(v) => Some(*v),
        Op::Unary(Unary::Neg) => Some(-arg(0)?),
        Op::Binary(Binary::Mul) if arg(0) == Some(0.0) || arg(1) == Some(0.0) => Some(0.0),
        Op::Binary(Binary::Add) => Some(arg(0)? + arg(1)?),
        Op::Binary(Binary::Sub) => Some(arg(0)? - arg(1)?),
        Op::Binary(Binary::Mul) => Some(arg(0)? * arg(1)?),
        Op::Binary(Binary::Div) => Some(arg(0)? / arg(1)?).filter(|v| v.is_finite()),
        // The number of responses of a group, as `sum(r * 0 + 1, G)`.
        Op::Reduce { op: Reduce::Sum, axes, .. } => {
            axes.iter().try_fold(arg(0)?, |sum, a| match analysis.graph.axis(*a).size {
                AxisSize::Fixed(n) => Some(sum * n as f64),
                _ => None,
            })
        }
        _ => None,
    }
}

fn never_negative(analysis: &Analysis, ranges: &[Range], e: ExprRef) -> bool {
    let expr = analysis.graph.expr(e);
    let non_negative = |i: usize| {
        let arg = expr.args.get(i);
        arg.is_some_and(|a| ranges[a.0 as usize].never_negative)
    };

    match &expr.op {
        _ if expr.ty.elem == Elem::Bool => true,
        Op::Len(_) | Op::Index(_) | Op::Iteration | Op::Iterations => true,
        // A state that starts above 0 is assumed to be a penalty coefficient, which stays positive.
        Op::State(s) => match analysis.graph.states[s.0 as usize].init {
            Const::Float(v) => v > 0.0,
            Const::Int(v) => v > 0,
            _ => false,
        },
        Op::Value(v) => {
            let bound = analysis.definition(*v);
            bound.is_some_and(|d| ranges.get(d.0 as usize).is_some_and(|r| r.never_negative))
        }
        Op::Unary(Unary::Exp | Unary::Abs | Unary::Sqrt) => true,
        Op::Unary(Unary::Sigmoid | Unary::Softplus | Unary::Relu) => true,
        Op::Binary(op) => match op {
            Binary::Add | Binary::Mul | Binary::Div | Binary::Min => non_negative(0) && non_negative(1),
            Binary::Max => non_negative(0) || non_negative(1),
            Binary::Pow => {
                let power = ranges[expr.args[1].0 as usize].constant;
                non_negative(0) || power.is_some_and(|n| n % 2.0 == 0.0)
            }
            _ => false,
        },
        Op::Select => non_negative(1) && non_negative(2),
        Op::Clamp => non_negative(1) || (non_negative(0) && non_negative(2)),
        Op::Reduce { op, .. } => match op {
            Reduce::Mean | Reduce::Sum | Reduce::Max | Reduce::Min => non_negative(0),
            // Other reductions may have any sign.
            _ => matches!(op, Reduce::Std | Reduce::Var | Reduce::Any | Reduce::All | Reduce::Count | Reduce::Argmax),
        },
        Op::Stop | Op::Restrict(_) | Op::Pick(_) | Op::First(_) | Op::Last(_) | Op::AtLast(_) => non_negative(0),
        _ => false,
    }
}
