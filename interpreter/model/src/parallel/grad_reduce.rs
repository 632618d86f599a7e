//! Data-parallel gradient reduction in buckets: a reduce-scatter, then an all-gather if gradients are replicated. A bucket is sent
//! in the weights' dtype, overlapped with the backward pass of the next.

use std::sync::Arc;

use rlhf_comm::Group;
use tch::{Kind, Tensor};

use crate::counts::{self, Payload};
use crate::parallel::process_groups::{PendingTensor, begin_all_gather_rows, begin_reduce_scatter_rows};

/// The destination of this replica's shard of a reduced bucket.
#[derive(Debug)]
pub(crate) enum GradDestination {
    /// Accumulated into this gradient shard.
    AddToShard(Tensor),
    /// Copied over this gradient shard.
    Shard(Tensor),
    /// All-gathered over the whole bucket, which completes an all-reduce.
    Bucket(Tensor),
}

/// A pipeline of bucket reductions. All replicas send the same buckets in the same order.
#[derive(Debug)]
pub(crate) struct GradReducer {
    replicas: Arc<dyn Group>,
    wire_kind: Kind,
    scattering: Option<(PendingTensor, GradDestination)>,
    gathering: Option<(PendingTensor, Tensor)>,
}

impl GradReducer {
    pub(crate) fn new(replicas: Arc<dyn Group>, wire_kind: Kind) -> GradReducer {
        GradReducer { replicas, wire_kind, scattering: None, gathering: None }
    }

    /// Begins to reduce a bucket, which must not change before [`GradReducer::finish`].
    pub(crate) fn send(&mut self, bucket: &Tensor, destination: GradDestination) {
        let _payload = counts::sending(Payload::Weights);
        let next = begin_reduce_scatter_rows(&*self.replicas, &bucket.to_kind(self.wire_kind));
        self.advance();
        self.scattering = Some((next, destination));
    }

    /// Waits until every bucket has reached its destination.
    pub(crate) fn finish(&mut self) {
        // A bucket has two stages: the reduce-scatter, then the all-gather.
        self.advance();
        self.advance();
    }

    fn advance(&mut self) {
        if let Some((sum, mut whole)) = self.gathering.take() {
            whole.copy_(&sum.wait());
        }

        let Some((part, destination)) = self.scattering.take() else {
            return;
        };
        let part = part.wait();
        match destination {
            GradDestination::AddToShard(mut shard) => shard += part,
            GradDestination::Shard(mut shard) => shard.copy_(&part),
            GradDestination::Bucket(whole) => {
                let _payload = counts::sending(Payload::Weights);
                let sum = begin_all_gather_rows(&*self.replicas, &part, whole.size()[0]);
                self.gathering = Some((sum, whole));
            }
        }
    }
}
