//! Gradients on their way to being summed over replicas. A bucket travels while the next one is computed, in the type of the
//! weights.

use std::sync::Arc;

use rlhf_comm::Group;
use tch::{Kind, Tensor};

use crate::model::parallel::process_groups::{
    PendingTensor, begin_all_gather_rows, begin_reduce_scatter_rows,
};

/// What becomes of this replica's part of a bucket's sum.
#[derive(Debug)]
pub(crate) enum GradDestination {
    /// It is added to these numbers.
    AddToShard(Tensor),
    /// It takes their place.
    Shard(Tensor),
    /// With the parts of the others it takes the place of the whole bucket.
    Bucket(Tensor),
}

/// All replicas send the same buckets in the same order.
#[derive(Debug)]
pub(crate) struct GradReducer {
    replicas: Arc<dyn Group>,
    wire: Kind,
    scattering: Option<(PendingTensor, GradDestination)>,
    gathering: Option<(PendingTensor, Tensor)>,
}

impl GradReducer {
    pub(crate) fn new(replicas: Arc<dyn Group>, wire: Kind) -> GradReducer {
        GradReducer {
            replicas,
            wire,
            scattering: None,
            gathering: None,
        }
    }

    /// Sends a bucket off, which nothing changes before [`GradReducer::finish`].
    pub(crate) fn send(&mut self, bucket: &Tensor, to: GradDestination) {
        let next = begin_reduce_scatter_rows(&*self.replicas, &bucket.to_kind(self.wire));
        self.advance();
        self.scattering = Some((next, to));
    }

    /// Waits until all sums are where they belong.
    pub(crate) fn finish(&mut self) {
        self.advance();
        self.advance();
    }

    fn advance(&mut self) {
        if let Some((sum, mut whole)) = self.gathering.take() {
            whole.copy_(&sum.wait());
        }
        let Some((part, to)) = self.scattering.take() else {
            return;
        };
        let part = part.wait();
        match to {
            GradDestination::AddToShard(mut own) => own += part,
            GradDestination::Shard(mut own) => own.copy_(&part),
            GradDestination::Bucket(whole) => {
                self.gathering = Some((
                    begin_all_gather_rows(&*self.replicas, &part, whole.size()[0]),
                    whole,
                ))
            }
        }
    }
}
