//! The backward pass through what libtorch's autograd does not see: all-reduces over replicas, and reductions over the vocabulary.
//!
//! The result of each is an autograd leaf. Every replica computes the same loss, from its own tokens and from such results, so the
//! objective is the mean of their losses, and the gradient of an all-reduce is the all-reduced gradient of its result.

use std::cell::{Cell, RefCell};
use std::sync::Arc;

use rlhf_comm::{Combine, Group};
use rlhf_graph::{ExprRef, Graph};
use tch::Tensor;

use super::vocabulary::VocabularyReduction;
use crate::fault::{Result, unwind_if_lost};
use crate::model::ProcessGroups;
use crate::sizes::SIZES;
use crate::value::Shapes;

/// The recorded operations of one loss, which all ranks of an update evaluate in the same order.
#[derive(Debug, Default)]
pub struct Tape {
    /// The tensor-, pipeline- and context-parallel groups. Together they span this rank's replica, whose ranks all work
    /// on the same tokens.
    replica: Vec<Arc<dyn Group>>,
    entries: RefCell<Vec<Entry>>,
    /// The logits whose gradients the reductions over the vocabulary may still keep for the backward pass.
    pub(super) room: Cell<i64>,
}

#[derive(Debug)]
enum Entry {
    AllReduce { local: Tensor, sum: Tensor },
    Vocabulary(ExprRef, VocabularyReduction),
}

/// The sum of a tensor over the ranks of `shapes`. With a tape it has a gradient.
pub fn all_reduce(local: &Tensor, shapes: &Shapes, tape: Option<&Tape>) -> Tensor {
    if shapes.ranks().is_none() {
        return local.shallow_clone();
    }

    let sum = shapes.all_reduce(local, Combine::Sum);
    let Some(tape) = tape else {
        return sum;
    };
    let sum = sum.set_requires_grad(true);
    tape.entries.borrow_mut().push(Entry::AllReduce { local: local.shallow_clone(), sum: sum.shallow_clone() });
    sum
}

impl Tape {
    /// A tape for the ranks of a trained model.
    pub fn new(groups: &ProcessGroups) -> Tape {
        Tape {
            replica: [&groups.tensor, &groups.stages, &groups.context].map(Arc::clone).into(),
            entries: RefCell::default(),
            room: Cell::new(if groups.layout.recompute { 0 } else { SIZES.kept_logits }),
        }
    }

    /// Marks the end of the loss, and returns the number of its entries. Later entries are never differentiated.
    pub fn end_loss(&self) -> usize {
        self.room.set(0);
        self.entries.borrow().len()
    }

    /// Differentiates `loss`, which depends only on the entries before `position`. Adds this rank's share to the
    /// gradients of the leaves, of hidden states and of the LM head.
    ///
    /// Autograd stops at the result of each entry. So this computes the gradient at the entry's input by hand, and adds
    /// the term `input · gradient` to a surrogate loss. One ordinary backward pass over the surrogate then gives the
    /// full gradient.
    pub fn backward(
        &self,
        graph: &Graph,
        shapes: &Shapes,
        (loss, position): (&Tensor, usize),
        d_head: Option<&Tensor>,
    ) -> Result<()> {
        let replicas = shapes.ranks().map_or(1, |group| group.members().len());
        let mut surrogate = loss / replicas as f64;
        // In reverse, since an entry may read an earlier one.
        for entry in self.entries.borrow()[..position].iter().rev() {
            let result = match entry {
                Entry::AllReduce { sum, .. } => sum,
                Entry::Vocabulary(_, reduction) => &reduction.result,
            };
            if !result.requires_grad() {
                continue;
            }

            // The zero term keeps `result` in the autograd graph, even if the loss reads it without a gradient.
            let connected = &surrogate + result.sum(None) * 0.0;
            let mut grad = Tensor::f_run_backward(&[connected], &[result], true, false)?.remove(0);
            if let Entry::AllReduce { .. } = entry {
                grad = shapes.all_reduce(&grad, Combine::Sum);
            }
            let is_all_zero = grad.any().int64_value(&[]) == 0;
            if is_all_zero {
                continue;
            }

            // Chain rule: the term `input · grad` passes the gradient on to the entry's input.
            match entry {
                Entry::AllReduce { local, .. } => surrogate = &surrogate + (local * grad).sum(None),
                Entry::Vocabulary(_, reduction) => {
                    for (operand, grad) in reduction.backward(graph, &grad, d_head)? {
                        self.sum_within_replica(&grad);
                        surrogate = &surrogate + (operand * grad).sum(None);
                    }
                }
            }
        }

        if surrogate.requires_grad() {
            surrogate.f_backward()?;
        }
        Ok(())
    }

    /// The result of a reduction over the vocabulary that was recorded.
    pub(super) fn reduction(&self, root: ExprRef) -> Option<Tensor> {
        self.entries.borrow().iter().find_map(|entry| match entry {
            Entry::Vocabulary(id, reduction) if *id == root => Some(reduction.result.shallow_clone()),
            _ => None,
        })
    }

    pub(super) fn record(&self, root: ExprRef, reduction: VocabularyReduction) {
        self.entries.borrow_mut().push(Entry::Vocabulary(root, reduction));
    }

    /// This rank's index within its replica, and the number of ranks in the replica.
    pub(super) fn place_in_replica(&self) -> (usize, usize) {
        self.replica
            .iter()
            .fold((0, 1), |(index, count), group| (index + count * group.group_rank(), count * group.members().len()))
    }

    /// All-reduces in place over the ranks with this rank's tokens.
    pub fn sum_within_replica(&self, tensor: &Tensor) {
        for group in &self.replica {
            if group.members().len() > 1 && tensor.numel() > 0 {
                unwind_if_lost(group.all_reduce(tensor, Combine::Sum));
            }
        }
    }
}
