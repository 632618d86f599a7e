//! The reduction of the adapters' gradient among the ranks that [hold the same adapters](super::sharding), and its norm.

use rlhf_comm::Combine;
use tch::Tensor;

use crate::counts::{self, Payload};
use crate::lora::sharding::AdapterShard;
use crate::parallel::zero::length;
use crate::params::gradients::sum_of_squares;
use crate::sizes::SIZES;
use crate::{Model, unwind_if_lost};

impl Model {
    /// Sums this rank's gradient of its adapters with those of the other ranks, in place. Collective over the mesh.
    pub(crate) fn reduce_adapters(&self, shard: &AdapterShard, gradient: &Tensor) {
        let _payload = counts::sending(Payload::Weights);
        let [replicated, experts] = split(shard, gradient);
        if replicated.numel() > 0 {
            unwind_if_lost(self.groups.all.all_reduce(&replicated, Combine::Sum));
        }
        if shard.is_whole() {
            return;
        }

        self.sum_over_expert_width(&experts);
        if experts.numel() > 0 && self.groups.expert_data.members().len() > 1 {
            unwind_if_lost(self.groups.expert_data.all_reduce(&experts, Combine::Sum));
        }
    }

    /// The squared norm of the reduced gradient of all adapters, each counted once. Collective over the mesh.
    pub(crate) fn adapters_squared_norm(&self, shard: &AdapterShard, gradient: &Tensor) -> f64 {
        if shard.is_whole() {
            return sum_of_squares(gradient);
        }

        let [replicated, experts] = split(shard, gradient);
        let squares = |part: &Tensor| if part.numel() > 0 { sum_of_squares(part) } else { 0.0 };
        let is_counted = self.is_primary_of_experts() && self.groups.expert_data.group_rank() == 0;
        let expert_squares = Tensor::from_slice(&[if is_counted { squares(&experts) } else { 0.0 }]);
        unwind_if_lost(self.groups.all.all_reduce(&expert_squares, Combine::Sum));
        squares(&replicated) + expert_squares.double_value(&[0])
    }

    /// Whether this rank is the first of the tensor-parallel ranks that shard the width of its experts.
    pub(crate) fn is_primary_of_experts(&self) -> bool {
        let [_, width_shard] = self.shard.expert_shards();
        width_shard.index == 0
    }

    /// Sums the gradient of the experts' adapters over the tensor-parallel ranks that shard the width of the same experts.
    fn sum_over_expert_width(&self, gradient: &Tensor) {
        let [expert_shard, width_shard] = self.shard.expert_shards();
        if width_shard.count == 1 {
            return;
        }

        // `targets:` may name single experts, so the ranks' gradients can differ in length.
        let len = gradient.size()[0];
        let longest = Tensor::from_slice(&[len]);
        unwind_if_lost(self.groups.tensor.all_reduce(&longest, Combine::Max));
        let longest = longest.int64_value(&[0]);

        // These ranks have no process group, whose communicator would take GPU memory. So the whole tensor-parallel group sums
        // a message with a row per set of experts, and a rank sends zeros in the rows of the other sets.
        let rows = expert_shard.count as i64;
        let columns = (SIZES.bucket / rows).max(1);
        for start in (0..longest).step_by(columns as usize) {
            let message = Tensor::zeros([rows, columns.min(longest - start)], (gradient.kind(), gradient.device()));
            let mut bucket = gradient.slice(0, start, start + columns, 1);
            let mut row = message.get(expert_shard.index as i64).narrow(0, 0, bucket.size()[0]);
            row.copy_(&bucket);
            unwind_if_lost(self.groups.tensor.all_reduce(&message, Combine::Sum));
            bucket.copy_(&row);
        }
    }
}

/// Views of the replicated adapters and of the experts' in a rank's buffer.
fn split(shard: &AdapterShard, buffer: &Tensor) -> [Tensor; 2] {
    [0..shard.replicated, shard.experts()].map(|range| buffer.narrow(0, range.start, length(&range)))
}
