//! The forward and backward pass of a loss on a synthetic batch.
//!
//! Each *part* (subexpression) of the loss is computed element by element on an autodiff tape. The element in hand is
//! given by the cursor `Evaluation::position`. An operand is read at the same cursor, and ignores the axes that it
//! lacks, which implements broadcasting. A *live* output is a model output that `train` differentiates.

use super::batch::Batch;
use super::loss::{Loss, Part, Role};
use super::shape::{Dim, DimKind, SIZE, Shape};
use super::tape::{Scalar, Tape};
use crate::graph::{AxisId, Binary, Elem, ExprRef, KeyMatch, Op, Reduce, Selection, Unary};

/// Gradients below this are rounding errors.
pub(super) const ZERO: f64 = 1e-8;

pub(super) struct Evaluation<'a> {
    loss: &'a Loss<'a>,
    batch: Batch,
    /// The values of the parts, by expression.
    tensors: Vec<Option<Tensor<'a>>>,
    /// The element being computed: one index per axis of the graph.
    position: Vec<usize>,
    tape: Tape,
    gradients: Vec<f64>,
}

/// One element of an evaluated expression.
#[derive(Clone, Copy)]
pub(super) struct Element {
    pub value: f64,
    /// The negative gradient of the loss: the direction in which training moves the element.
    pub update: f64,
    /// See [`Batch::contrast`].
    pub contrast: f64,
    pub row: usize,
    pub turn: usize,
}

/// Elements in row-major order; `None` in a row that is not selected.
#[derive(Clone)]
struct Tensor<'a> {
    shape: &'a Shape,
    elements: Vec<Option<Scalar>>,
}

impl<'a> Evaluation<'a> {
    /// `None` if the loss has an operation that the trial does not model, or is not finite.
    pub fn new(loss: &'a Loss, batch: Batch) -> Option<Self> {
        loss.spend()?;
        let graph = loss.analysis.graph;
        let mut pass = Evaluation {
            loss,
            batch,
            tensors: vec![None; graph.exprs.len()],
            position: vec![0; graph.axes.len()],
            tape: Tape::new(),
            gradients: vec![],
        };

        for e in &loss.order {
            let part = &loss.parts[e];
            let elements = pass.compute_aligned(*e, part).or_else(|| pass.compute_by_position(*e, part))?;
            pass.tensors[e.0 as usize] = Some(Tensor { shape: &part.shape, elements });
        }

        let result = pass.read(loss.train.loss)?;
        pass.gradients = pass.tape.gradients(result);
        (result.value.is_finite() && pass.gradients.iter().all(|x| x.is_finite())).then_some(pass)
    }

    /// The elements of a part in the selected rows.
    pub fn elements(&mut self, e: ExprRef) -> Vec<Element> {
        let part = &self.loss.parts[&e];
        let mut position = vec![0; self.position.len()];
        let mut selected = vec![];

        for _ in 0..part.shape.count() {
            self.position.copy_from_slice(&position);
            if let Some(x) = self.read(e) {
                if let Role::Output(output) = &part.role {
                    output.selections.iter().for_each(|selection| self.undo_selection(*selection));
                }

                let index = |kind| part.shape.find(kind).map_or(0, |dim| position[dim.slot]);
                selected.push(Element {
                    value: x.value,
                    update: -self.gradients[x.entry],
                    contrast: self.batch.contrast(&self.position),
                    row: index(DimKind::Rows),
                    turn: index(DimKind::Sequence),
                });
            }
            part.shape.advance(&mut position);
        }
        selected
    }

    /// The elements of the subject's live outputs, or of all live outputs in a batch without a subject.
    pub fn trained(&mut self) -> Vec<Element> {
        let subject = self.batch.subject;
        let outputs = self.loss.outputs().filter(|(_, output)| {
            output.is_live
                && subject.is_none_or(|subject| subject.rollout == output.source && subject.output == output.kind)
        });
        outputs.flat_map(|(e, _)| self.elements(e)).collect()
    }

    /// For each turn, how far training raises better responses relative to their group.
    pub fn credit(&mut self) -> [f64; SIZE] {
        let mut credit = [0.0; SIZE];
        self.trained().iter().for_each(|x| credit[x.turn] += x.update * x.contrast);
        credit
    }

    /// The credit of all turns together.
    pub fn preference(&mut self) -> f64 {
        self.credit().iter().sum()
    }

    /// A fast path that computes binary operations and names without the cursor. Returns `None` for other operations,
    /// and unless every operand is a scalar or has the shape of the result.
    fn compute_aligned(&mut self, e: ExprRef, part: &Part) -> Option<Vec<Option<Scalar>>> {
        let operand = |index: usize| {
            let tensor = self.tensors[part.operands.get(index)?.0 as usize].as_ref()?;
            let is_aligned = tensor.shape.0.is_empty() || tensor.shape.0 == part.shape.0;
            is_aligned.then(|| tensor.elements.iter().copied().cycle().take(part.shape.count()))
        };
        match (&part.role, &self.loss.analysis.graph.expr(e).op) {
            (Role::Computed, Op::Binary(op)) => {
                Some(operand(0)?.zip(operand(1)?).map(|(x, y)| Some(self.tape.binary(*op, x?, y?))).collect())
            }
            (Role::Computed, Op::Value(_)) => Some(operand(0)?.map(|x| Some(x?.value.into())).collect()),
            _ => None,
        }
    }

    /// The general path, which moves the cursor over every element. Returns `None` if the operation is not modelled.
    fn compute_by_position(&mut self, e: ExprRef, part: &Part) -> Option<Vec<Option<Scalar>>> {
        self.position.fill(0);
        let mut elements = Vec::with_capacity(part.shape.count());
        for _ in 0..part.shape.count() {
            elements.push(match part.role {
                Role::Computed => self.compute(e, part)?,
                _ => self.input(e, part),
            });
            part.shape.advance(&mut self.position);
        }
        Some(elements)
    }

    /// The current element of a part that the batch supplies. Model outputs become variables on the tape.
    fn input(&mut self, e: ExprRef, part: &Part) -> Option<Scalar> {
        let train = self.loss.train;
        // The passes of `train … over` have only the selected rows.
        if let Some(condition) = train.condition
            && matches!(&part.role, Role::Output(output) if output.is_live)
            && part.shape.0.first() == self.loss.parts[&condition].shape.0.first()
            && !self.is_selected(condition)
        {
            return None;
        }
        let value = self.batch.value(self.loss, e, part, &self.position);
        Some(if let Role::Output(_) = part.role { self.tape.variable(value) } else { value.into() })
    }

    /// Computes the current element of an operation. Returns `None` if the operation is not modelled, and `Some(None)`
    /// if the element is in a row that is not selected.
    fn compute(&mut self, e: ExprRef, part: &Part) -> Option<Option<Scalar>> {
        let args = &part.operands;
        Some(match self.loss.analysis.graph.expr(e).op {
            Op::Number(x) => Some(x.into()),
            Op::Bool(holds) => Some(f64::from(holds).into()),
            Op::Iterations => Some(self.loss.iterations.into()),
            Op::Index(axis) => Some((self.position[self.dim(axis)?.slot] as f64).into()),
            Op::Value(_) | Op::Stop => self.read(args[0]).map(|x| x.value.into()),
            Op::Regroup(_) | Op::Likeliest(_) => self.read(args[0]),
            Op::Unary(op) => self.read(args[0]).map(|x| self.tape.unary(op, x)),
            Op::Binary(op) => self.binary(op, self.read(args[0]), self.read(args[1])),
            Op::Clamp => {
                let raised = self.binary(Binary::Max, self.read(args[0]), self.read(args[1]));
                self.binary(Binary::Min, raised, self.read(args[2]))
            }
            Op::Select => self.read(args[0]).and_then(|holds| self.read(args[if holds.value == 0.0 { 2 } else { 1 }])),
            Op::Restrict(_) => self.read(args[0]).filter(|_| self.is_selected(args[1])),
            Op::First(axis) => self.read_at(args[0], self.dim(axis)?, 0),
            Op::Last(axis) => self.read_at(args[0], self.dim(axis)?, SIZE - 1),
            Op::AtLast(axis) => {
                let is_last = self.position[self.dim(axis)?.slot] == SIZE - 1;
                self.read(args[0]).map(|x| if is_last { x } else { Scalar::default() })
            }
            Op::Shift { axis, by } => {
                let dim = self.dim(axis)?;
                match usize::try_from((self.position[dim.slot] as i64).saturating_sub(by)) {
                    Ok(index) if index < SIZE => self.read_at(args[0], dim, index),
                    _ => self.read(args[0]).and(self.read(args[1])),
                }
            }
            Op::SuffixSum(axis) => {
                let dim = self.dim(axis)?;
                self.scan(args, dim, (self.position[dim.slot]..SIZE).rev())
            }
            Op::PrefixSum(axis) => {
                let dim = self.dim(axis)?;
                self.scan(args, dim, 0..=self.position[dim.slot])
            }
            Op::Pick(axis) => self.gather(args, self.dim(axis)?),
            Op::AtSteps => self.gather(args, self.loss.parts[&args[0]].shape.find(DimKind::Sequence)?),
            Op::Top { axis, into } => {
                let index = self.ranked(args[1], axis, into)?;
                self.read_at(args[0], self.dim(axis)?, index)
            }
            Op::Vocabulary(axis) => {
                // A softmax with one free logit; the others are 0.
                let entry = self.position[self.dim(axis)?.slot];
                self.read(args[0]).map(|logit| {
                    let weight = self.tape.unary(Unary::Exp, logit);
                    let total = self.tape.binary(Binary::Add, weight, (SIZE as f64 - 1.0).into());
                    let normaliser = self.tape.unary(Unary::Log, total);
                    self.tape.binary(Binary::Sub, if entry == 0 { logit } else { Scalar::default() }, normaliser)
                })
            }
            Op::OverVocabulary(op, _) => self.reduce(part, op, 0.0),
            Op::Reduce { op: Reduce::Quantile, .. } => self.reduce(part, Reduce::Quantile, self.read(args[1])?.value),
            Op::Reduce { op, biased, .. } => self.reduce(part, op, f64::from(!biased)),
            Op::Keyed { op, biased, matching, .. } => self.read(args[1]).map(|key| {
                let compare = if matching == KeyMatch::Equal { Binary::Eq } else { Binary::Le };
                let elements = self.along(&part.reduced, |pass| {
                    pass.read(args[1]).filter(|other_key| compare.apply(other_key.value, key.value) != 0.0)?;
                    Some(pass.read(args[0])?.value.into())
                });
                self.tape.reduce(self.numeric_reduction(op, args[0]), &elements, f64::from(!biased))
            }),
            _ => return None,
        })
    }

    /// The batch's dimension for an axis of the graph; `None` if the axis expands to several.
    fn dim(&self, axis: AxisId) -> Option<Dim> {
        match self.loss.axes[axis.0 as usize].0[..] {
            [dim] => Some(dim),
            _ => None,
        }
    }

    /// An expression's element at the current position; `None` in a row that is not selected.
    fn read(&self, e: ExprRef) -> Option<Scalar> {
        let tensor = self.tensors[e.0 as usize].as_ref()?;
        tensor.elements[tensor.shape.offset(&self.position)]
    }

    fn read_at(&mut self, e: ExprRef, dim: Dim, index: usize) -> Option<Scalar> {
        let saved_index = std::mem::replace(&mut self.position[dim.slot], index.min(dim.size - 1));
        let element = self.read(e);
        self.position[dim.slot] = saved_index;
        element
    }

    fn is_selected(&self, condition: ExprRef) -> bool {
        self.batch.keeps_all_rows || self.read(condition).is_some_and(|holds| holds.value != 0.0)
    }

    fn binary(&mut self, op: Binary, x: Option<Scalar>, y: Option<Scalar>) -> Option<Scalar> {
        Some(self.tape.binary(op, x?, y?))
    }

    /// The element of `args[0]` whose index along `dim` is the value of `args[1]`.
    fn gather(&mut self, args: &[ExprRef], dim: Dim) -> Option<Scalar> {
        self.read_at(args[0], dim, self.read(args[1])?.value as usize)
    }

    /// The sum of `args[0]` over `indices`, discounted by `args[1]`.
    fn scan(&mut self, args: &[ExprRef], dim: Dim, mut indices: impl Iterator<Item = usize>) -> Option<Scalar> {
        indices.try_fold(Scalar::default(), |sum, index| {
            let term = self.read_at(args[0], dim, index);
            let decay = self.read_at(args[1], dim, index);
            let carried = self.binary(Binary::Mul, decay, Some(sum));
            self.binary(Binary::Add, term, carried)
        })
    }

    /// Calls `element` at every position along `axes`, and collects the results. The cursor wraps around, so it ends
    /// where it began.
    fn along(&mut self, axes: &Shape, element: impl Fn(&Self) -> Option<Scalar>) -> Vec<Scalar> {
        let mut elements = Vec::with_capacity(axes.count());
        for _ in 0..axes.count() {
            elements.extend(element(self));
            axes.advance(&mut self.position);
        }
        elements
    }

    /// Reduces a part's first operand. `argument` is a quantile's fraction, or Bessel's correction.
    fn reduce(&mut self, part: &Part, op: Reduce, argument: f64) -> Option<Scalar> {
        let elements = self.along(&part.reduced, |pass| pass.read(part.operands[0]));
        let is_dropped = elements.is_empty() && part.shape.find(DimKind::Rows).is_some();
        (!is_dropped).then(|| self.tape.reduce(self.numeric_reduction(op, part.operands[0]), &elements, argument))
    }

    /// The tape's reduction for `op`. The tape has no booleans, so a `count` of them is a sum.
    fn numeric_reduction(&self, op: Reduce, operand: ExprRef) -> Reduce {
        let is_boolean = self.loss.analysis.graph.expr(operand).ty.elem == Elem::Bool;
        if op == Reduce::Count && is_boolean { Reduce::Sum } else { op }
    }

    /// Resolves `top`: if the cursor is at index k of `into`, returns the index along `axis` of the k-th largest `by`.
    fn ranked(&mut self, by: ExprRef, axis: AxisId, into: AxisId) -> Option<usize> {
        let dim = self.dim(axis)?;
        let keys = (0..dim.size).map(|index| (index, self.read_at(by, dim, index).map_or(f64::MIN, |x| x.value)));
        let mut keys = Vec::from_iter(keys);
        keys.sort_by(|a, b| b.1.total_cmp(&a.1));
        Some(keys.get(self.position[self.dim(into)?.slot])?.0)
    }

    /// Moves the position from a selected response to its place in the group.
    fn undo_selection(&mut self, selection: Selection) {
        let place = match selection {
            Selection::Pick { axis, index } => self.dim(axis).zip(self.read(index).map(|x| x.value as usize)),
            Selection::Top { axis, by, into } => self.dim(axis).zip(self.ranked(by, axis, into)),
            _ => None,
        };
        if let Some((dim, index)) = place {
            self.position[dim.slot] = index.min(dim.size - 1);
        }
    }
}
