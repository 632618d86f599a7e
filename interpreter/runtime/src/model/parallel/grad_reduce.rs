//! Gradients on their way to being summed over replicas. A bucket travels while the next one is computed, in the type of the
//! weights.

use std::sync::Arc;

use rlhf_comm::Group;
use tch::{Kind, Tensor};

use crate::model::parallel::process_groups::{Coming, gathering, scattering};

/// What becomes of this replica's part of a bucket's sum.
#[derive(Debug)]
pub(crate) enum Destination {
    /// It is added to these numbers.
    Added(Tensor),
    /// It takes their place.
    Own(Tensor),
    /// With the parts of the others it takes the place of the whole bucket.
    Whole(Tensor),
}

/// All replicas send the same buckets in the same order.
#[derive(Debug)]
pub(crate) struct ReplicaSums {
    replicas: Arc<dyn Group>,
    wire: Kind,
    scattering: Option<(Coming, Destination)>,
    gathering: Option<(Coming, Tensor)>,
}

impl ReplicaSums {
    pub(crate) fn new(replicas: Arc<dyn Group>, wire: Kind) -> ReplicaSums {
        ReplicaSums {
            replicas,
            wire,
            scattering: None,
            gathering: None,
        }
    }

    /// Sends a bucket off, which nothing changes before [`ReplicaSums::finish`].
    pub(crate) fn send(&mut self, bucket: &Tensor, to: Destination) {
        let next = scattering(&*self.replicas, &bucket.to_kind(self.wire));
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
            Destination::Added(mut own) => own += part,
            Destination::Own(mut own) => own.copy_(&part),
            Destination::Whole(whole) => {
                self.gathering = Some((gathering(&*self.replicas, &part, whole.size()[0]), whole))
            }
        }
    }
}
