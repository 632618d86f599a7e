//! Whether the gradient of a loss reaches chosen tokens, without running the model.
//!
//! The loss is rewritten into an expression that counts its paths to marked tokens. The marks replace `logp`, every operation adds
//! up the counts of its operands, and an untaken branch or a factor of 0 ends a path. The gradient itself would not do: it is the
//! sum over all terms, and only those that a reward weights are a policy gradient.
//!
//! For example, `mean(adv * logp)` becomes roughly `sum((adv != 0) * marks)`, where `marks` is 1 at the chosen tokens
//! and 0 elsewhere. Only whether the result is positive matters. `.given` is true at the tokens that come from
//! `prefix:`.

use std::collections::{BTreeSet, HashMap};

use rlhf_graph::{Binary, Elem, Expr, ExprRef, Graph, Member, Op, Reduce, Train, Type, Unary, ValueId};

use super::dependence::{self, dependents, is_ragged, reads_any};
use crate::expr::{self, Env, subexpressions};
use crate::fault::Result;
use crate::value::Value;

/// The terms of a loss that count.
#[derive(Clone, Copy)]
pub enum Terms {
    All,
    /// The terms in which a reward weights the log-probabilities.
    PolicyGradient,
}

/// The treatment of masks that read `.given`.
#[derive(Clone, Copy, PartialEq)]
pub enum GivenMasks {
    /// The masks are evaluated like any other.
    Evaluated,
    /// The masks end every path, as the program has chosen its tokens there.
    Closed,
    /// `.given` is false, as on a sampled token.
    False,
}

/// A loss as the number of its paths to the marked elements of one live `logp`.
pub struct Reach {
    /// The program's graph with the counting expressions appended.
    graph: Graph,
    logp: ValueId,
    count: ExprRef,
}

impl Reach {
    /// `None` if the loss has no such path in any batch.
    pub fn of(graph: &Graph, train: &Train, logp: ValueId, terms: Terms, masks: GivenMasks) -> Option<Reach> {
        let mut builder = Builder::new(graph, train, masks);
        let mut paths: HashMap<ExprRef, Paths> = HashMap::new();
        for id in subexpressions(graph, train.loss) {
            let expr = graph.expr(id);
            let mut total = Paths { all: (expr.op == Op::Value(logp)).then_some(id), rewarded: None };
            // Operand 0 of an `if` is its condition, which has no gradient.
            let first_differentiable = if expr.op == Op::Select { 1 } else { 0 };
            for (position, operand) in (first_differentiable..).zip(expr.differentiable_args()) {
                let through = builder.through(expr, position, paths[operand]);
                total.all = builder.sum(expr, total.all, through.all);
                total.rewarded = builder.sum(expr, total.rewarded, through.rewarded);
            }
            paths.insert(id, total);
        }

        let count = match terms {
            Terms::All => paths[&train.loss].all?,
            Terms::PolicyGradient => paths[&train.loss].rewarded?,
        };
        Some(Reach { graph: Graph { exprs: builder.exprs, ..graph.clone() }, logp, count })
    }

    /// Whether a path leads to a marked token. `marks` has a flag for each token of this rank. Collective.
    pub fn reaches(&self, marks: impl Iterator<Item = bool>, env: &Env) -> Result<bool> {
        let axes = self.graph.value(self.logp).ty.axes.clone();
        let marks = Value::from_f64(axes, &Vec::from_iter(marks.map(f64::from)), &env.shapes)?;

        let mut env = env.clone();
        env.values.insert(self.logp, marks);
        Ok(expr::eval(&self.graph, self.count, &env)?.as_f64()? > 0.0)
    }
}

/// An expression over the axes of a part of the loss, never negative; `None` if it is 0 in every batch.
type Count = Option<ExprRef>;

/// The paths from a part of the loss to marked tokens.
#[derive(Clone, Copy, Default)]
struct Paths {
    all: Count,
    /// The paths that have met a reward.
    rewarded: Count,
}

/// Writer of counting expressions.
struct Builder<'g> {
    graph: &'g Graph,
    exprs: Vec<Expr>,
    masks: GivenMasks,
    /// The expressions that read the trained model, and so have no value yet.
    live: BTreeSet<ExprRef>,
    differentiable: BTreeSet<ExprRef>,
    rewards: BTreeSet<ExprRef>,
    /// The per-token expressions that read `.given`.
    reads_given: BTreeSet<ExprRef>,
    /// The per-token expressions that tell tokens apart by their origin or position.
    reads_origin: BTreeSet<ExprRef>,
    /// The results of [`Builder::where_nonzero`] and [`Builder::where_rewarded`] so far.
    nonzero: HashMap<ExprRef, Count>,
    rewarded: HashMap<ExprRef, Count>,
}

impl<'g> Builder<'g> {
    fn new(graph: &'g Graph, train: &Train, masks: GivenMasks) -> Self {
        let outputs = train.forwards.iter().flat_map(|forward| &forward.outputs).map(|(_, value)| *value).collect();
        let given = dependence::members(graph, |member| member == Member::Given);
        let origins =
            dependence::members(graph, |member| matches!(member, Member::Given | Member::Role | Member::Turn));
        let per_token = |is_source: &dyn Fn(&Expr) -> bool| {
            dependents(graph, is_source, |expr| if is_ragged(graph, expr) { &expr.args } else { &[] })
        };

        Builder {
            graph,
            exprs: graph.exprs.clone(),
            masks,
            live: dependents(graph, |expr| reads_any(expr, &outputs), |expr| &expr.args),
            differentiable: dependents(graph, |expr| reads_any(expr, &outputs), Expr::differentiable_args),
            rewards: dependence::rewards(graph),
            reads_given: per_token(&|expr| reads_any(expr, &given)),
            reads_origin: per_token(&|expr| reads_any(expr, &origins) || matches!(expr.op, Op::Index(_))),
            nonzero: HashMap::new(),
            rewarded: HashMap::new(),
        }
    }

    /// The paths of an operation that go through its operand at `position`, which has `paths`.
    fn through(&mut self, expr: &Expr, position: usize, paths: Paths) -> Paths {
        if paths.all.is_none() {
            return Paths::default();
        }

        // A path becomes rewarded where it is combined with an operand that comes from a reward and has no gradient.
        let weight = match expr.op {
            Op::Binary(Binary::Mul | Binary::Add | Binary::Sub) => Some(other_operand(expr, position)),
            Op::Select => Some(expr.args[0]),
            _ => None,
        };
        let reward = weight.filter(|id| !self.differentiable.contains(id)).and_then(|id| self.where_rewarded(id));
        let newly_rewarded = self.product(expr, paths.all, reward);
        let rewarded = self.sum(expr, paths.rewarded, newly_rewarded);
        Paths { all: self.apply(expr, position, paths.all), rewarded: self.apply(expr, position, rewarded) }
    }

    /// The count of an operation, given that of its operand at `position`.
    fn apply(&mut self, expr: &Expr, position: usize, count: Count) -> Count {
        let operand = count?;
        let (op, args) = match &expr.op {
            Op::Select => return self.in_branch(expr, position, count),
            Op::Binary(Binary::Mul) => {
                let factor = self.where_nonzero(other_operand(expr, position));
                return self.product(expr, count, factor);
            }
            // Counts are never negative, so `abs` only broadcasts the count to the operation's axes.
            Op::Unary(_) | Op::Binary(_) | Op::Clamp => (Op::Unary(Unary::Abs), vec![operand]),
            // In all other operations, only paths through the first operand are counted.
            _ if position > 0 => return None,
            Op::Reduce { axes, .. } => {
                (Op::Reduce { op: Reduce::Sum, axes: axes.clone(), biased: false }, vec![operand])
            }
            Op::Shift { .. } => (expr.op.clone(), vec![operand, self.number(expr, 0.0)]),
            // The remaining operations move elements. Where the model decides which, they are unknown.
            _ if expr.args[1..].iter().any(|arg| self.live.contains(arg)) => return None,
            op => (op.clone(), [&[operand], &expr.args[1..]].concat()),
        };
        Some(self.push(expr, op, args))
    }

    /// A count where an `if` takes its operand at `position`, and 0 elsewhere.
    fn in_branch(&mut self, select: &Expr, position: usize, count: Count) -> Count {
        let condition = select.args[0];
        let is_then = position == 1;
        let is_taken = match self.assumed(condition) {
            Some(holds) => (holds == is_then).then(|| self.number(select, 1.0)),
            None if is_then => self.where_nonzero(condition),
            None if self.is_closed(condition) => None,
            None if self.live.contains(&condition) => self.unknown(condition),
            None => Some(self.compare_with_zero(Binary::Eq, condition)),
        };
        self.product(select, count, is_taken)
    }

    /// Positive where a factor or a condition is not 0.
    fn where_nonzero(&mut self, id: ExprRef) -> Count {
        if let Some(cached) = self.nonzero.get(&id) {
            return *cached;
        }

        let expr = self.graph.expr(id);
        let count = match expr.op {
            _ if self.is_closed(id) || self.assumed(id) == Some(false) => None,
            _ if !self.live.contains(&id) => Some(self.compare_with_zero(Binary::Ne, id)),
            Op::Stop => self.where_nonzero(expr.args[0]),
            Op::Binary(Binary::Mul | Binary::And) => {
                let [left, right] = [0, 1].map(|position| self.where_nonzero(expr.args[position]));
                self.product(expr, left, right)
            }
            _ => self.unknown(id),
        };
        self.nonzero.insert(id, count);
        count
    }

    /// An expression that is positive at the elements where the weight `id` comes from a reward. For `if mask then adv
    /// else 0.1`, these are the elements where `mask` holds.
    fn where_rewarded(&mut self, id: ExprRef) -> Count {
        if !self.rewards.contains(&id) || self.is_closed(id) {
            return None;
        }
        if let Some(cached) = self.rewarded.get(&id) {
            return *cached;
        }

        let expr = self.graph.expr(self.graph.definition(id).unwrap_or(id));
        let operands = match expr.op {
            Op::Select if !self.rewards.contains(&expr.args[0]) => Some([1, 2]),
            Op::Binary(Binary::Add | Binary::Sub | Binary::Mul) if self.reads_origin.contains(&id) => Some([0, 1]),
            _ => None,
        };
        let count = match operands {
            Some(positions) => {
                let [left, right] = positions.map(|position| {
                    let count = self.where_rewarded(expr.args[position]);
                    self.apply(expr, position, count)
                });
                self.sum(expr, left, right)
            }
            None => Some(self.number(expr, 1.0)),
        };
        self.rewarded.insert(id, count);
        count
    }

    /// The stand-in for a factor or condition that cannot be evaluated without running the model. It is 1, so that all
    /// paths pass. But an operand that reads the tokens' origin may be the very mask that the warning would recommend,
    /// and counts as 0 to avoid a false warning, except under [`GivenMasks::False`].
    fn unknown(&mut self, id: ExprRef) -> Count {
        let may_mask = self.reads_origin.contains(&id) && self.masks != GivenMasks::False;
        (!may_mask).then(|| self.number(self.graph.expr(id), 1.0))
    }

    fn is_closed(&self, id: ExprRef) -> bool {
        self.masks == GivenMasks::Closed && self.reads_given.contains(&id)
    }

    /// The value of `.given` or its negation under [`GivenMasks::False`].
    fn assumed(&self, id: ExprRef) -> Option<bool> {
        let expr = self.graph.expr(id);
        match expr.op {
            _ if self.masks != GivenMasks::False || !self.reads_given.contains(&id) => None,
            Op::Value(_) => self.graph.definition(id).map_or(Some(false), |definition| self.assumed(definition)),
            Op::Restrict(_) => self.assumed(expr.args[0]),
            Op::Unary(Unary::Not) => self.assumed(expr.args[0]).map(|holds| !holds),
            _ => None,
        }
    }

    fn compare_with_zero(&mut self, comparison: Binary, id: ExprRef) -> ExprRef {
        let expr = self.graph.expr(id);
        let zero = self.number(expr, 0.0);
        self.push(expr, Op::Binary(comparison), vec![id, zero])
    }

    fn sum(&mut self, like: &Expr, left: Count, right: Count) -> Count {
        let Some((left, right)) = left.zip(right) else { return left.or(right) };
        Some(self.push(like, Op::Binary(Binary::Add), vec![left, right]))
    }

    fn product(&mut self, like: &Expr, left: Count, right: Count) -> Count {
        Some(self.push(like, Op::Binary(Binary::Mul), vec![left?, right?]))
    }

    fn number(&mut self, like: &Expr, number: f64) -> ExprRef {
        self.push(&Expr { ty: Type::scalar(Elem::Float), ..like.clone() }, Op::Number(number), vec![])
    }

    /// Appends an operation over the axes of `like`.
    fn push(&mut self, like: &Expr, op: Op, args: Vec<ExprRef>) -> ExprRef {
        self.exprs.push(Expr { op, args, ty: Type { elem: Elem::Float, axes: like.ty.axes.clone() }, span: like.span });
        ExprRef(self.exprs.len() as u32 - 1)
    }
}

/// The operand of a binary operation that is not the one at `position`.
fn other_operand(expr: &Expr, position: usize) -> ExprRef {
    expr.args[1 - position]
}
