//! The unsharded LM head on every rank, for losses over the whole vocabulary. Its functions are collective over the mesh.

use rlhf_comm::Combine;
use tch::Tensor;

use crate::ops::wide;
use crate::{Model, unwind_if_lost};

impl Model {
    /// The head's weight, `[vocabulary, hidden]`. Without `tp` and `pp` it is a view, which training changes.
    pub fn whole_head(&self) -> Tensor {
        if self.has_whole_head() {
            return self.weights.head.shallow_clone();
        }
        let whole = self.head_of_zeros();
        if self.shard.is_last() {
            self.own_tokens(&whole).copy_(&self.weights.head);
        }
        self.sum_within_replica(&whole);
        whole.to_kind(self.flat.kind())
    }

    /// Calls `add` with a buffer for this rank's contribution to the gradient of [`Model::whole_head`]; none if the head is frozen.
    pub fn add_head_gradient<T>(&mut self, add: impl FnOnce(Option<&Tensor>) -> T) -> T {
        let Some(mut d_head) = self.gradients().head() else {
            return add(None);
        };
        if self.has_whole_head() {
            return add(Some(&d_head));
        }
        let whole = self.head_of_zeros();
        let result = add(Some(&whole));
        self.sum_within_replica(&whole);
        if self.shard.is_last() {
            d_head += self.own_tokens(&whole);
        }
        result
    }

    fn has_whole_head(&self) -> bool {
        self.groups.layout.tp == 1 && self.groups.layout.pp == 1
    }

    fn head_of_zeros(&self) -> Tensor {
        Tensor::zeros([self.config.vocab as i64, self.config.hidden as i64], (wide(self.flat.kind()), self.device()))
    }

    fn own_tokens(&self, whole: &Tensor) -> Tensor {
        let own = self.shard.vocabulary(&self.config);
        whole.narrow(0, own.start as i64, own.len() as i64)
    }

    /// All-reduces over the tensor-parallel ranks and the stages of this replica.
    pub fn sum_within_replica(&self, values: &Tensor) {
        for group in [&self.groups.tensor, &self.groups.stages] {
            if group.members().len() > 1 && values.numel() > 0 {
                unwind_if_lost(group.all_reduce(values, Combine::Sum));
            }
        }
    }
}
