//! The signs of health that lie inside a loss: the clipped share, and a critic's explained variance.
//!
//! Both are found by their form, so a user's own formula has them too. A *probe* is such a place in the loss. Its
//! quantities are summed over the elements that reach the loss: the path to the root keeps its conditions and selections.
//!
//! A token with a weight of 0 does not count, except in PPO's surrogate, where it counts as not clipped. The explained
//! variance uses the predictions of each update's own forward pass, so with several updates per batch it differs from
//! that of the rollout's values.

use std::collections::{BTreeSet, HashMap};

use rlhf_graph::{Binary, Elem, Expr, ExprRef, ForwardOutput, Graph, Op, Reduce, Train, Type, Unary};

use crate::expr::{self, Env, subexpressions};
use crate::fault::Result;

/// A variance of the targets below this share of their mean square is rounding error.
const MIN_VARIANCE: f64 = 1e-9;

/// The sums of some updates, over all ranks.
#[derive(Clone, Copy, Debug, Default)]
pub struct LossHealth {
    /// The number of importance ratios, and of those that the clip has changed.
    clipping: [f64; 2],
    /// The number of predictions, then Σx and Σx² of their targets and of their errors.
    regression: [f64; 5],
}

/// The probes of one loss.
pub struct LossProbes {
    pub clips: Vec<Clip>,
    pub regression: Option<Regression>,
}

/// A term that differs from `unclipped` wherever the clip is active.
pub struct Clip {
    term: ExprRef,
    unclipped: ExprRef,
}

/// The difference between a critic's prediction and its target.
pub struct Regression {
    error: ExprRef,
    target: ExprRef,
}

impl LossHealth {
    /// Measures an update whose outputs are bound in `env`. Collective.
    pub fn measure(graph: &Graph, train: &Train, env: &Env) -> Result<LossHealth> {
        let LossProbes { clips, regression } = LossProbes::of(graph, train);
        let mut health = LossHealth::default();
        if clips.is_empty() && regression.is_none() {
            return Ok(health);
        }

        let mut sums = ProbeSums { graph: graph.clone(), loss: train.loss };
        let [zero, one] = [0.0, 1.0].map(|x| sums.number(x));
        for Clip { term, unclipped } in clips {
            let differs = sums.like(term, Op::Binary(Binary::Ne), vec![term, unclipped]);
            let is_clipped = sums.like(term, Op::Select, vec![differs, one, zero]);
            // With an advantage or a weight of 0, a surrogate is unclipped whatever its ratio is. A bare clamp needs the ratio.
            let counted = if graph.expr(term).op == Op::Clamp { Counted::Weighted } else { Counted::All };
            let clipping = sums.eval(term, [(one, counted), (is_clipped, Counted::Weighted)], env)?;
            health = health.plus(LossHealth { clipping, ..Default::default() });
        }
        if let Some(Regression { error, target }) = regression {
            let [target_squared, error_squared] =
                [target, error].map(|x| sums.like(x, Op::Binary(Binary::Mul), vec![x, x]));
            let quantities = [one, target, target_squared, error, error_squared].map(|x| (x, Counted::Weighted));
            health.regression = sums.eval(error, quantities, env)?;
        }
        Ok(health)
    }

    pub fn plus(self, other: LossHealth) -> LossHealth {
        LossHealth {
            clipping: std::array::from_fn(|i| self.clipping[i] + other.clipping[i]),
            regression: std::array::from_fn(|i| self.regression[i] + other.regression[i]),
        }
    }

    /// The share of the importance ratios whose term the clip has changed; NaN without any.
    pub fn clipped_share(self) -> f64 {
        let [ratios, clipped] = self.clipping;
        clipped / ratios
    }

    /// 1 − Var(target − prediction) / Var(target); NaN if the targets are equal.
    pub fn explained_variance(self) -> f64 {
        let [_, target, target_squared, error, error_squared] = self.regression.map(|sum| sum / self.regression[0]);
        let variance = target_squared - target * target;
        if variance > MIN_VARIANCE * target_squared {
            1.0 - (error_squared - error * error) / variance
        } else {
            f64::NAN
        }
    }
}

impl LossProbes {
    pub fn of(graph: &Graph, train: &Train) -> LossProbes {
        let reads = |kinds: &[ForwardOutput]| {
            let outputs = train.forwards.iter().flat_map(|forward| &forward.outputs);
            let values = outputs.filter(|(kind, _)| kinds.contains(kind)).map(|(_, value)| *value);
            graph.depends_on(&values.collect(), |expr| &expr.args)
        };

        // A term over the vocabulary would run the LM head again.
        let reads_vocabulary = reads(&[ForwardOutput::Distribution]);
        let mut parts = subexpressions(graph, train.loss);
        parts.retain(|id| !reads_vocabulary[id.0 as usize]);

        LossProbes {
            clips: Clip::all(graph, &parts, &reads(&[ForwardOutput::Logp])),
            regression: Regression::first(graph, &parts, &reads(&[ForwardOutput::Value, ForwardOutput::Score])),
        }
    }
}

impl Clip {
    /// Each `min(ratio * a, clamp(ratio, …) * a)`, or such a `max`. A loss without any, as CISPO's, has its `clamp`s.
    fn all(graph: &Graph, parts: &BTreeSet<ExprRef>, reads_logp: &[bool]) -> Vec<Clip> {
        let is_ratio =
            |id: ExprRef| reads_logp[id.0 as usize] && graph.expr(unwrapped(graph, id)).op == Op::Unary(Unary::Exp);
        let clamps = parts.iter().copied().filter(|id| graph.expr(*id).op == Op::Clamp);
        let clamps = clamps.map(|term| Clip { term, unclipped: graph.expr(term).args[0] });
        let clamps = Vec::from_iter(clamps.filter(|clamp| is_ratio(clamp.unclipped)));

        let surrogate = |clamp: &Clip| {
            let mut extrema =
                parts.iter().filter(|id| matches!(graph.expr(**id).op, Op::Binary(Binary::Min | Binary::Max)));
            extrema.find_map(|&term| {
                let sides = graph.expr(term).args.iter().copied();
                let unclipped =
                    Vec::from_iter(sides.filter(|side| !subexpressions(graph, *side).contains(&clamp.term)));
                let [unclipped] = unclipped[..] else { return None };
                reads_logp[unclipped.0 as usize].then_some(Clip { term, unclipped })
            })
        };
        let surrogates = Vec::from_iter(clamps.iter().filter_map(surrogate));
        if surrogates.is_empty() { clamps } else { surrogates }
    }
}

impl Regression {
    /// The first squared difference between a scalar model's output and a target that is no constant.
    fn first(graph: &Graph, parts: &BTreeSet<ExprRef>, reads_value: &[bool]) -> Option<Regression> {
        let mut powers = parts.iter().map(|id| graph.expr(*id)).filter(|expr| expr.op == Op::Binary(Binary::Pow));
        powers.find_map(|power| {
            let error = unwrapped(graph, power.args[0]);
            let difference = Some(graph.expr(error)).filter(|expr| expr.op == Op::Binary(Binary::Sub))?;
            let prediction = *difference.args.iter().find(|arg| reads_value[arg.0 as usize])?;
            let target = *difference.args.iter().find(|arg| !reads_value[arg.0 as usize])?;
            let is_output = matches!(graph.expr(unwrapped(graph, prediction)).op, Op::Value(_));
            (is_output && !graph.expr(target).ty.axes.is_empty()).then_some(Regression { error, target })
        })
    }
}

/// An expression without the selections and the masks of unscored responses around it.
fn unwrapped(graph: &Graph, mut id: ExprRef) -> ExprRef {
    loop {
        let Expr { op, args, .. } = graph.expr(id);
        id = match op {
            Op::Stop | Op::Restrict(_) | Op::Regroup(_) => args[0],
            Op::Select if graph.expr(args[0]).op == Op::Unary(Unary::IsScored) => args[1],
            _ => return id,
        };
    }
}

/// A copy of a graph that gains the expressions for the sums at its probes.
struct ProbeSums {
    graph: Graph,
    loss: ExprRef,
}

/// The elements of a probe that its sums cover.
#[derive(Clone, Copy, PartialEq)]
enum Counted {
    All,
    /// Those without a factor of 0. The others may have placeholders as outputs.
    Weighted,
}

impl ProbeSums {
    /// The sum of each quantity over the elements of `probe` that reach the loss; zeros if that path cannot be followed.
    fn eval<const N: usize>(
        &mut self,
        probe: ExprRef,
        quantities: [(ExprRef, Counted); N],
        env: &Env,
    ) -> Result<[f64; N]> {
        let roots =
            quantities.into_iter().filter_map(|(quantity, counted)| self.carry_to_root(probe, quantity, counted));
        let roots = Vec::from_iter(roots);
        let sums = tch::no_grad(|| expr::eval_numbers(&self.graph, &roots, env))?;
        Ok(sums.try_into().unwrap_or([0.0; N]))
    }

    fn carry_to_root(&mut self, probe: ExprRef, quantity: ExprRef, counted: Counted) -> Option<ExprRef> {
        let zero = self.number(0.0);
        let mut carried = HashMap::from([(probe, self.broadcast(quantity, probe))]);
        for id in subexpressions(&self.graph, self.loss).into_iter().filter(|id| *id > probe) {
            let Expr { op, args, .. } = self.graph.expr(id).clone();
            let Some(&inner) = args.iter().find_map(|arg| carried.get(arg)) else { continue };
            let condition = args.iter().copied().find(|arg| self.graph.expr(*arg).ty.elem == Elem::Bool);
            let branch = |index: usize| carried.get(&args[index]).copied().unwrap_or(zero);

            let outer = match (op, condition) {
                _ if self.graph.expr(id).ty.elem == Elem::Bool => continue,
                (Op::Select, _) => self.like(id, Op::Select, vec![args[0], branch(1), branch(2)]),
                (Op::Binary(Binary::Mul), Some(mask)) => self.like(id, Op::Select, vec![mask, inner, zero]),
                (Op::Binary(Binary::Mul), None) if counted == Counted::Weighted => args
                    .iter()
                    .filter(|arg| !carried.contains_key(arg))
                    .fold(self.broadcast(inner, id), |kept, weight| {
                        let has_weight = self.like(id, Op::Binary(Binary::Ne), vec![*weight, zero]);
                        self.like(id, Op::Select, vec![has_weight, kept, zero])
                    }),
                (Op::Unary(_) | Op::Binary(_) | Op::Clamp | Op::Stop, _) => self.broadcast(inner, id),
                _ if !carried.contains_key(&args[0]) => continue,
                (Op::Reduce { axes, biased, .. }, _) => {
                    self.like(id, Op::Reduce { op: Reduce::Sum, axes, biased }, vec![inner])
                }
                (op @ (Op::Restrict(_) | Op::Pick(_) | Op::Top { .. } | Op::Regroup(_)), _) => {
                    self.like(id, op, [&[inner], &args[1..]].concat())
                }
                _ => continue,
            };
            carried.insert(id, outer);
        }
        carried.get(&self.loss).copied()
    }

    /// `x` over the axes of `shape`.
    fn broadcast(&mut self, x: ExprRef, shape: ExprRef) -> ExprRef {
        if self.graph.expr(x).ty.axes == self.graph.expr(shape).ty.axes {
            return x;
        }
        let one = self.number(1.0);
        self.like(shape, Op::Binary(Binary::Mul), vec![x, one])
    }

    fn number(&mut self, x: f64) -> ExprRef {
        self.like(self.loss, Op::Number(x), vec![])
    }

    /// Adds an expression with the axes of `shape`.
    fn like(&mut self, shape: ExprRef, op: Op, args: Vec<ExprRef>) -> ExprRef {
        let Expr { ty, span, .. } = self.graph.expr(shape).clone();
        let elem = if op == Op::Binary(Binary::Ne) { Elem::Bool } else { Elem::Float };
        self.graph.exprs.push(Expr { op, args, ty: Type { elem, ..ty }, span });
        ExprRef(self.graph.exprs.len() as u32 - 1)
    }
}
