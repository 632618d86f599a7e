//! The unsharded LM head on every rank, for losses over the whole vocabulary. Its functions are collective over the mesh.

use rlhf_checkpoint::targets::Table;
use rlhf_comm::Combine;
use rlhf_kernels::product::add_product;
use tch::Tensor;

use crate::ops::linear::{GradBuffer, LoraTerm};
use crate::ops::wide;
use crate::{Model, unwind_if_lost};

impl Model {
    /// The head's weight, `[vocabulary, hidden]`. Without `tp` and `pp` it may be a view, which training changes.
    pub fn whole_head(&self) -> Tensor {
        let merged = self.layout.table(Table::Head).and_then(|head| self.merged_table(head));
        let shard = merged.unwrap_or_else(|| self.weights.head.shallow_clone());
        if self.has_whole_head() {
            return shard;
        }

        let whole = self.head_of_zeros();
        if self.shard.is_last() {
            self.vocabulary_shard(&whole).copy_(&shard);
        }
        self.sum_within_replica(&whole);
        whole.to_kind(self.flat.kind())
    }

    /// Calls `add` with a `[vocabulary, hidden]` buffer, to which it adds this rank's part of the gradient of
    /// [`Model::whole_head`]. The parts are summed within the replica, and accumulated into the gradient of the head's
    /// shard or of its LoRA term. `add` gets `None` if the head is frozen.
    pub fn add_head_gradient<T>(&mut self, add: impl FnOnce(Option<&Tensor>) -> T) -> T {
        let d_head = self.gradients().lm_head();
        match &d_head {
            GradBuffer::Dense(d_head) if self.has_whole_head() => return add(Some(d_head)),
            GradBuffer::Lora(_) if !self.adapts_head() => return add(None),
            _ => {}
        }

        let whole = self.head_of_zeros();
        let result = add(Some(&whole));
        self.sum_within_replica(&whole);

        let d_shard = self.vocabulary_shard(&whole);
        match (d_head, self.table_term(Table::Head)) {
            (GradBuffer::Dense(mut d_head), _) if self.shard.is_last() => d_head += d_shard,
            (GradBuffer::Lora(Some(mut d_term)), Some(LoraTerm { a, b })) => {
                add_product(&mut d_term.a, &b.to_kind(whole.kind()).tr(), &d_shard);
                add_product(&mut d_term.b, &d_shard, &a.to_kind(whole.kind()).tr());
            }
            _ => {}
        }
        result
    }

    /// Whether adapters change the LM head. All pipeline stages agree.
    fn adapts_head(&self) -> bool {
        let mut tables = self.adapters().into_iter().flat_map(|adapters| &adapters.map.tables);
        tables.any(|adapted| adapted.table == Table::Head || self.config.tied)
    }

    fn has_whole_head(&self) -> bool {
        self.groups.layout.tp == 1 && self.groups.layout.pp == 1
    }

    fn head_of_zeros(&self) -> Tensor {
        Tensor::zeros([self.config.vocab as i64, self.config.hidden as i64], (wide(self.flat.kind()), self.device()))
    }

    fn vocabulary_shard(&self, whole: &Tensor) -> Tensor {
        let vocabulary = self.shard.vocabulary(&self.config);
        whole.narrow(0, vocabulary.start as i64, vocabulary.len() as i64)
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
