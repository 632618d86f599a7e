//! Demand: the responses at which expressions read each value that is not computed yet.
//!
//! A loss over `rows D = B where …` reads values over `B` at the rows of `D` alone, however late in the loss the restriction
//! stands. `ratio * adv` does not read `ratio` where the advantage is 0, nor does an `if` read the branch that it does not take.
//! A response that is never read needs no pass through a model.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use rlhf_comm::Combine;
use rlhf_graph::{AxisId, Binary, Expr, ExprRef, Graph, Op, Reduce, TextOp, Unary, ValueId};
use tch::Tensor;

use super::response_mask::ResponseMask;
use super::{Env, Evaluation, elementwise, eval, sequence, subexpressions};
use crate::fault::Result;
use crate::value::Value;

/// The known factors and conditions that may hide a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Factors {
    /// None: only selections of rows count. The analysis then evaluates nothing.
    Ignored,
    /// The conditions that are the same in every minibatch.
    Conditions,
    /// Those, and such factors.
    ElementWise,
    All,
}

/// The reads of some expressions. Adding to them is collective.
pub struct Demand<'a> {
    graph: &'a Graph,
    env: &'a Env,
    factors: Factors,
    by_value: HashMap<ValueId, ResponseMask>,
    /// The results of [`Demand::nonzero`].
    nonzero: HashMap<ExprRef, ResponseMask>,
    /// The products in which a factor of 0 hides an operand.
    products: BTreeSet<ExprRef>,
}

impl<'a> Demand<'a> {
    /// No reads yet. `env` has the known values and subsets.
    pub fn new(graph: &'a Graph, env: &'a Env, factors: Factors) -> Demand<'a> {
        Demand { graph, env, factors, by_value: HashMap::new(), nonzero: HashMap::new(), products: BTreeSet::new() }
    }

    /// The responses at which a value is read.
    pub fn of(&self, value: ValueId) -> ResponseMask {
        self.by_value.get(&value).cloned().unwrap_or(ResponseMask::Nothing)
    }

    /// Adds the reads of `roots`, which are themselves read at `demanded`, and see only the `rows` of their values.
    pub fn add(&mut self, roots: &[ExprRef], demanded: &ResponseMask, rows: &ResponseMask) -> Result<()> {
        let shapes = &self.env.shapes;
        let mut pending = BTreeMap::from_iter(roots.iter().map(|root| (*root, demanded.clone())));

        // Operands precede their users, so a mask is complete when it is the last.
        while let Some((id, demanded)) = pending.pop_last() {
            let expr = self.graph.expr(id);
            if let Op::Value(value) = expr.op {
                let read = demanded.and(rows, shapes)?.any_along(|axis| !expr.ty.axes.contains(&axis), shapes)?;
                self.by_value.insert(value, self.of(value).or(&read, shapes)?);
            }

            for (position, arg) in expr.args.iter().enumerate() {
                if !self.env.knows(self.graph, *arg) {
                    let axes = &self.graph.expr(*arg).ty.axes;
                    let read =
                        self.operand(id, position, &demanded)?.any_along(|axis| !axes.contains(&axis), shapes)?;
                    let total = pending.entry(*arg).or_insert(ResponseMask::Nothing);
                    *total = total.or(&read, shapes)?;
                }
            }
        }
        Ok(())
    }

    /// The products in which a factor of 0 hides an operand.
    pub fn products(&self) -> Vec<ExprRef> {
        self.products.iter().copied().collect()
    }

    /// Whether those products are finite with the `placeholders` of what is not computed: 0 times infinity is NaN.
    pub fn holds_for(&self, placeholders: &Env) -> Result<bool> {
        let products = self.products();
        if !products.iter().all(|product| placeholders.knows(self.graph, *product)) {
            return Ok(false);
        }

        let mut evaluation = Evaluation::new(self.graph, placeholders, &products, &HashMap::new());
        evaluation.run()?;
        let mut non_finite = Tensor::from_slice(&[0i64]);
        for product in products {
            non_finite += evaluation.value(product).tensor()?.isfinite().logical_not().count_nonzero(None);
        }
        Ok(placeholders.shapes.all_reduce(&non_finite, Combine::Sum).int64_value(&[0]) == 0)
    }

    /// The responses at which an expression reads an operand, when it is itself read at `demanded`.
    fn operand(&mut self, id: ExprRef, position: usize, demanded: &ResponseMask) -> Result<ResponseMask> {
        let shapes = &self.env.shapes;
        let Expr { op, args, .. } = self.graph.expr(id);
        let mixing = |axes: &[AxisId]| demanded.any_along(|axis| axes.contains(&axis), shapes);

        match (op, position) {
            _ if self.factors != Factors::Ignored && self.needs_real_operand(id, position) => Ok(ResponseMask::All),
            (Op::Binary(Binary::Mul), _) if self.factors != Factors::Conditions && !self.has_vocabulary_axis(id) => {
                let nonzero = self.nonzero(args[1 - position])?;
                if !matches!(nonzero, ResponseMask::All) {
                    self.products.insert(id);
                }
                demanded.and(&nonzero, shapes)
            }
            (Op::Select, 1..) if self.is_usable(args[0]) => {
                let is_taken = |holds: Tensor| holds.eq(if position == 1 { 1.0 } else { 0.0 });
                demanded.and(&self.mask_of(args[0], is_taken)?, shapes)
            }

            // A selection decides lengths, so what it selects by is read even if its elements are not.
            (Op::Restrict(_) | Op::Top { .. } | Op::Pick(_), 1..) => Ok(ResponseMask::All),
            (Op::Restrict(subset) | Op::Top { into: subset, .. }, _) => match shapes.part(*subset) {
                Some(part) => demanded.in_parent(*subset, part.of, shapes),
                None => mixing(&[*subset]),
            },
            (Op::Pick(axis), _) if self.is_usable(args[1]) && self.has_final_positions(*axis) => {
                mixing(&[*axis])?.and(&self.picked(*axis, args[1])?, shapes)
            }
            (Op::Len(_) | Op::Uniform(_), _) => Ok(ResponseMask::Nothing),

            (Op::Shift { axis, .. } | Op::SuffixSum(axis) | Op::PrefixSum(axis) | Op::Pick(axis), _) => {
                mixing(&[*axis])
            }
            (Op::Keyed { axes, .. } | Op::Reduce { axes, .. }, _) => mixing(axes),
            (Op::Unary(_) | Op::Binary(_) | Op::Select | Op::Clamp | Op::Stop, _)
            | (Op::First(_) | Op::Last(_) | Op::AtLast(_) | Op::AtSteps, _)
            | (Op::Vocabulary(_) | Op::Likeliest(_) | Op::OverVocabulary(..), _) => Ok(demanded.clone()),
            _ => demanded.any_along(|_| true, shapes),
        }
    }

    /// Whether a placeholder in an operand could make a result or its derivative infinite. No factor of 0 would hide that.
    fn needs_real_operand(&self, id: ExprRef, position: usize) -> bool {
        let graph = self.graph;
        let Expr { op, args, .. } = graph.expr(id);
        let is_unknown_sum = |part: ExprRef| {
            matches!(graph.expr(part).op, Op::Reduce { op: Reduce::Sum, .. } | Op::SuffixSum(_) | Op::PrefixSum(_))
                && !self.env.knows(graph, part)
        };
        let is_positive = |x: ExprRef| {
            let Expr { op, args, .. } = graph.expr(x);
            *op == Op::Clamp && matches!(graph.expr(args[1]).op, Op::Number(lowest) if lowest > 0.0)
        };
        match op {
            Op::Unary(Unary::Log) if is_positive(args[0]) => false,
            Op::Binary(Binary::Div | Binary::Rem) => position == 1,
            Op::Binary(Binary::Pow) => !matches!(graph.expr(args[1]).op, Op::Number(n) if n >= 1.0 && n.fract() == 0.0),
            Op::Unary(Unary::Log | Unary::Log1p | Unary::Sqrt) => true,
            Op::Reduce { op, .. } => op.properties().has_singular_gradient,
            Op::Unary(Unary::Exp) => graph.unfolded(args[0]).into_iter().any(is_unknown_sum),
            _ => false,
        }
    }

    /// Whether positions along an axis are those that expressions will see. Each minibatch numbers its own rows.
    fn has_final_positions(&self, axis: AxisId) -> bool {
        let graph = self.graph;
        self.factors == Factors::All
            || graph.rollouts.iter().all(|rollout| graph.origin(rollout.rows) != graph.origin(axis))
    }

    /// The responses at which an expression can differ from 0, whatever the unknown values are.
    fn nonzero(&mut self, root: ExprRef) -> Result<ResponseMask> {
        // A chain of bindings can be too deep for recursion.
        let mut derived = BTreeSet::new();
        let mut pending = vec![root];
        while let Some(id) = pending.pop() {
            if self.nonzero.contains_key(&id) || derived.contains(&id) {
                continue;
            }
            if self.is_usable(id) {
                self.nonzero.insert(id, self.mask_of(id, |x| x.ne(0.0))?);
            } else {
                derived.insert(id);
                pending.extend(zeroing_operands(self.graph.expr(id)));
            }
        }

        let shapes = &self.env.shapes;
        for id in derived {
            let expr = self.graph.expr(id);
            let masks = &self.nonzero;
            let mask = match (&expr.op, zeroing_operands(expr)) {
                (Op::Reduce { axes, .. }, [x]) => masks[x].any_along(|axis| axes.contains(&axis), shapes)?,
                (_, [x]) => masks[x].clone(),
                (Op::Binary(Binary::Mul), [x, y]) => masks[x].and(&masks[y], shapes)?,
                (_, [x, y]) => masks[x].or(&masks[y], shapes)?,
                _ => ResponseMask::All,
            };
            self.nonzero.insert(id, mask);
        }
        Ok(self.nonzero[&root].clone())
    }

    /// The responses with any element of a known expression that passes a test.
    fn mask_of(&self, known: ExprRef, test: impl Fn(Tensor) -> Tensor) -> Result<ResponseMask> {
        let value = eval(self.graph, known, self.env)?;
        ResponseMask::of(Value::bool(value.axes.clone(), &test(value.tensor()?)), &self.env.shapes)
    }

    /// The responses at a known `index` along an axis.
    fn picked(&self, axis: AxisId, index: ExprRef) -> Result<ResponseMask> {
        let shapes = &self.env.shapes;
        let index = eval(self.graph, index, self.env)?;
        if index.axes.contains(&axis) || index.axes.iter().any(|axis| shapes.ragged(*axis).is_some()) {
            return Ok(ResponseMask::All);
        }
        let axes = [&index.axes[..], &[axis]].concat();
        let positions = sequence::index(axis, &[axis], shapes)?;
        ResponseMask::of(elementwise::apply(&Op::Binary(Binary::Eq), &[&index, &positions], &axes, shapes)?, shapes)
    }

    /// Whether an expression is known, and may serve as a factor or a condition.
    fn is_usable(&self, id: ExprRef) -> bool {
        let is_allowed = |part: ExprRef| {
            let Expr { op, ty, .. } = self.graph.expr(part);
            ty.axes.iter().all(|axis| self.env.shapes.contains(*axis))
                && match op {
                    Op::Value(value) => self.env.values.contains_key(value),
                    Op::Number(_) | Op::Bool(_) | Op::Text(_) | Op::State(_) | Op::Iteration | Op::Iterations => true,
                    Op::OnText(op) if only_reads_text(*op) => true,
                    Op::Unary(_) | Op::Binary(_) | Op::Select | Op::Clamp | Op::Stop => true,
                    // It would run an LM head.
                    Op::Vocabulary(_) => false,
                    _ => self.factors == Factors::All,
                }
        };
        self.factors != Factors::Ignored && subexpressions(self.graph, id).into_iter().all(is_allowed)
    }

    fn has_vocabulary_axis(&self, id: ExprRef) -> bool {
        let axes = &self.graph.expr(id).ty.axes;
        let mut ops = self.graph.exprs.iter().map(|expr| &expr.op);
        ops.any(|op| matches!(op, Op::Vocabulary(axis) | Op::Likeliest(axis) if axes.contains(axis)))
    }
}

/// Whether an operation tests or parses a text. One that builds a longer text can fail on one rank alone.
fn only_reads_text(op: TextOp) -> bool {
    use TextOp::*;
    matches!(
        op,
        Contains
            | StartsWith
            | EndsWith
            | Matches
            | Extract
            | Number
            | LastNumber
            | Trim
            | Lower
            | Upper
            | Words
            | Chars
    )
}

/// The operands that make an expression 0 if all of them are; none if it has no such operands.
fn zeroing_operands(Expr { op, args, .. }: &Expr) -> &[ExprRef] {
    match op {
        Op::Stop | Op::Unary(Unary::Neg | Unary::Abs) => &args[..1],
        Op::Reduce { op, .. } if op.properties().is_linear => &args[..1],
        Op::Binary(Binary::Mul | Binary::Add | Binary::Sub | Binary::Min | Binary::Max) => args,
        Op::Select => &args[1..],
        _ => &[],
    }
}

/// The values that `roots` read at every response of every batch, also through bound names. They need no analysis.
pub fn always_read(graph: &Graph, roots: impl IntoIterator<Item = ExprRef>) -> BTreeSet<ValueId> {
    let is_nonzero = |id: &ExprRef| matches!(graph.expr(*id).op, Op::Number(x) if x != 0.0);
    let mut values = BTreeSet::new();
    let mut seen = BTreeSet::new();
    let mut pending = Vec::from_iter(roots);
    while let Some(id) = pending.pop() {
        let Expr { op, args, .. } = graph.expr(id);
        match op {
            _ if !seen.insert(id) => {}
            Op::Value(value) => {
                values.insert(*value);
                pending.extend(graph.definition(id));
            }
            Op::Binary(Binary::Mul) if !args.iter().any(is_nonzero) => {}
            Op::Select => pending.push(args[0]),
            Op::Restrict(_) | Op::Top { .. } | Op::Pick(_) | Op::Len(_) | Op::Uniform(_) => {}
            _ => pending.extend(args),
        }
    }
    values
}
