//! Masks for the responses that a task's `score` leaves unscored, so that no algorithm has to mention them.
//!
//! The score of such a response is *none*, which propagates through element-wise operations like NaN. This pass copies
//! all expressions, operands first, and changes two kinds of them:
//!
//! * a reduction gets a mask, so that a baseline such as `mean(r, G)` leaves out the unscored responses;
//! * an operation with a gradient, such as `ratio * adv`, gives 0 for them.
//!
//! The pass runs after the lints, so that those see the formulas as they are written.

use std::collections::{BTreeMap, BTreeSet};

use crate::graph::{Binary, Elem, Expr, ExprRef, Graph, NodeKind, Op, Reduce, StandardError, Type, Unary, ValueId};

use super::finish::renumber;

/// Rewrites the expressions that read a score which may be none. Other graphs stay as they are.
pub(crate) fn add_masks(graph: &mut Graph) {
    if !graph.rewards.iter().any(|reward| reward.may_leave_unscored()) {
        return;
    }

    // The expressions of `--inspect` are rewritten last, and split off again at the end.
    let training_expr_count = graph.exprs.len();
    graph.exprs.append(&mut graph.inspection.exprs);
    let trained = graph.kinds().filter(|kind| matches!(kind, NodeKind::Train(_))).flat_map(NodeKind::values).collect();
    let mut masked = MaskedExprs { trained, ..MaskedExprs::default() };
    masked.extend_to(graph, training_expr_count);

    // Point the nodes at the new expressions. A node that cannot handle none gets 0 in its place.
    for id in Vec::from_iter(graph.dag.order()) {
        let mut kind = graph.dag.node(id).kind.clone();
        let accepts_none =
            matches!(kind, NodeKind::Map { .. } | NodeKind::Select { .. } | NodeKind::Train(_) | NodeKind::Next { .. });
        let mut ids = masked.ids.clone();
        if !accepts_none {
            for operand in kind.exprs() {
                ids[operand.0 as usize] = masked.or_zero(masked.new_id(operand));
            }
        }
        renumber(&mut kind, &|e| *e = ids[e.0 as usize], &|_| {});
        graph.dag.set_kind(id, kind);
    }

    for metric in graph.metrics.iter_mut().chain(graph.evals.iter_mut().flat_map(|eval| &mut eval.metrics)) {
        metric.expr = masked.new_id(metric.expr);
    }
    for optim in graph.models.iter_mut().filter_map(|model| model.optim.as_mut()) {
        optim.lr = masked.new_id(optim.lr);
    }
    for assertion in &mut graph.assertions {
        assertion.condition = masked.new_id(assertion.condition);
    }
    for expr in graph.standard_errors.iter_mut().flat_map(StandardError::exprs) {
        *expr = masked.new_id(*expr);
    }
    for reward in &mut graph.reward_record.rollouts {
        reward.expr = masked.new_id(reward.expr);
    }

    let masked_training_expr_count = masked.exprs.len();
    masked.extend_to(graph, graph.exprs.len());
    super::inspection::bound_exprs(graph).for_each(|id| *id = masked.new_id(*id));
    graph.inspection.exprs = masked.exprs.split_off(masked_training_expr_count);
    graph.exprs = masked.exprs;
}

/// [`add_masks`] for a standalone expression, whose inputs `scores` may be none, and whose inputs `trained` have a gradient.
pub(crate) fn with_masks(
    graph: &mut Graph,
    root: ExprRef,
    scores: BTreeSet<ValueId>,
    trained: BTreeSet<ValueId>,
) -> ExprRef {
    let mut masked = MaskedExprs { given_scores: scores, trained, ..MaskedExprs::default() };
    masked.extend_to(graph, graph.exprs.len());
    let root = masked.new_id(root);
    graph.exprs = masked.exprs;
    root
}

/// The new expressions of a graph.
#[derive(Default)]
struct MaskedExprs {
    /// The outputs of training passes.
    trained: BTreeSet<ValueId>,
    /// The scores that no node computes.
    given_scores: BTreeSet<ValueId>,
    exprs: Vec<Expr>,
    /// The new id of each old expression.
    ids: Vec<ExprRef>,
    /// The expressions that are none for an unscored response.
    unscored: BTreeSet<ExprRef>,
    /// The results of [`MaskedExprs::or_zero`] so far.
    zeroed: BTreeMap<ExprRef, ExprRef>,
}

impl MaskedExprs {
    /// Rewrites the graph's expressions below index `count` that are not yet rewritten.
    fn extend_to(&mut self, graph: &Graph, count: usize) {
        let gradients = graph.depends_on(&self.trained, Expr::differentiable_args);

        for (expr, has_gradient) in graph.exprs.iter().zip(gradients).take(count).skip(self.ids.len()) {
            let expr = Expr { args: expr.args.iter().map(|arg| self.new_id(*arg)).collect(), ..expr.clone() };
            let id = if !self.reads_unscored(graph, &expr) {
                self.push(expr)
            } else if has_gradient || matches!(expr.op, Op::OnText(_)) {
                self.absorb_none(expr)
            } else {
                self.propagate_none(expr)
            };
            self.ids.push(id);
        }
    }

    fn new_id(&self, old: ExprRef) -> ExprRef {
        self.ids[old.0 as usize]
    }

    /// Whether a none can pass from a score into the result. Comparisons, counts and keys have their own rules for none.
    fn reads_unscored(&self, graph: &Graph, expr: &Expr) -> bool {
        match expr.op {
            _ if expr.ty.elem == Elem::Bool => false,
            Op::Value(value) => match graph.node_of(value).map(|id| &graph.dag.node(id).kind) {
                Some(NodeKind::Reward { reward, .. }) => graph.rewards[reward.0 as usize].may_leave_unscored(),
                Some(NodeKind::Map { expr, .. }) => self.unscored.contains(&self.new_id(*expr)),
                _ => self.given_scores.contains(&value),
            },
            Op::Len(_) | Op::Uniform(_) => false,
            Op::Reduce { op: Reduce::Count | Reduce::Argmax, .. } | Op::Keyed { op: Reduce::Count, .. } => false,
            Op::Top { .. } | Op::Keyed { .. } => self.unscored.contains(&expr.args[0]),
            _ => expr.args.iter().any(|arg| self.unscored.contains(arg)),
        }
    }

    /// Adds an operation whose result may be none in turn.
    fn propagate_none(&mut self, mut expr: Expr) -> ExprRef {
        let id = match expr.op {
            Op::Reduce { .. } | Op::Keyed { .. } => {
                expr.args.push(self.mask(expr.args[0]));
                self.push(expr)
            }
            // `at_last` would put none on the last token only. Make every token of an unscored response none.
            Op::AtLast(_) => {
                let score = expr.args[0];
                let placed = self.push(expr);
                self.if_scored(score, placed, score)
            }
            _ => self.push(expr),
        };
        self.unscored.insert(id);
        id
    }

    /// Adds an operation that must not see none. For an unscored response, `ratio * adv` and `value - ret` both become 0.
    fn absorb_none(&mut self, mut expr: Expr) -> ExprRef {
        // None operands are replaced by 0. That makes a product 0, but `value - 0` is not, so such a result is masked
        // too.
        let needs_mask = matches!(expr.op, Op::Binary(_) | Op::Clamp) && expr.op != Op::Binary(Binary::Mul);
        let operands = std::mem::take(&mut expr.args);
        expr.args = operands.iter().map(|operand| self.or_zero(*operand)).collect();

        let result = self.push(expr);
        if !needs_mask {
            return result;
        }
        operands.into_iter().fold(result, |result, operand| self.zero_unless_scored(operand, result))
    }

    /// `x`, with 0 for unscored responses.
    fn or_zero(&mut self, x: ExprRef) -> ExprRef {
        let zeroed = self.zeroed.get(&x).copied().unwrap_or_else(|| self.zero_unless_scored(x, x));
        self.zeroed.insert(x, zeroed);
        zeroed
    }

    /// `x` where `score` is not none, and 0 elsewhere.
    fn zero_unless_scored(&mut self, score: ExprRef, x: ExprRef) -> ExprRef {
        if !self.unscored.contains(&score) {
            return x;
        }
        let span = self.exprs[x.0 as usize].span;
        let zero = self.push(Expr { op: Op::Number(0.0), args: vec![], ty: Type::scalar(Elem::Int), span });
        self.if_scored(score, x, zero)
    }

    fn if_scored(&mut self, score: ExprRef, then: ExprRef, otherwise: ExprRef) -> ExprRef {
        let args = vec![self.mask(score), then, otherwise];
        self.push(Expr { op: Op::Select, args, ..self.exprs[then.0 as usize].clone() })
    }

    fn mask(&mut self, score: ExprRef) -> ExprRef {
        let Expr { ty, span, .. } = self.exprs[score.0 as usize].clone();
        self.push(Expr { op: Op::Unary(Unary::IsScored), args: vec![score], ty: Type { elem: Elem::Bool, ..ty }, span })
    }

    fn push(&mut self, expr: Expr) -> ExprRef {
        self.exprs.push(expr);
        ExprRef(self.exprs.len() as u32 - 1)
    }
}
