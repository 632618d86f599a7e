//! How many tokens the micro-batches of a run have.

use super::memory::{self, MICRO_TOKENS};
use super::simulate::Calls;
use super::work::{Batch, Work};
use crate::placement::Placement;

const SIZES: [usize; 7] = [32768, 16384, 8192, 4096, 2048, 1024, 512];
/// A processor multiplies no faster in larger passes.
const ON_PROCESSORS: usize = 4096;
/// Room that a pass larger than planned must have, over its estimate.
const MARGIN: f64 = 1.5;

impl Calls<'_> {
    /// As many as `free` bytes per device allow; what plans count on where none do.
    pub fn pass_tokens(&self, placement: &Placement, free: u64) -> usize {
        let device = &self.costs.cluster.device;
        let resident = self
            .memory_of(placement)
            .shares
            .iter()
            .map(|share| share.memory.total() - share.memory.activations)
            .max();
        let room = free
            .saturating_sub(resident.unwrap_or(0))
            .saturating_sub(device.process) as f64;
        let fits = |tokens: &usize| {
            let mut workload = self.costs.workload;
            workload.cuts.training = *tokens as f64;
            self.all()
                .iter()
                .zip(self.meshes(placement))
                .all(|(call, mesh)| {
                    let (Work::Train(batch, head, updates), Some(model)) =
                        (call.longest, call.model)
                    else {
                        return true;
                    };
                    let needed = |batch| {
                        memory::needed(
                            &workload,
                            model,
                            Work::Train(batch, head, updates),
                            &mesh.layout,
                            self.width(call),
                        ) as f64
                    };
                    if *tokens <= MICRO_TOKENS {
                        return needed(batch) <= room;
                    }
                    // Prompts may be longer than expected, so the pass counts as full.
                    MARGIN
                        * needed(Batch {
                            prompts: (tokens * mesh.layout.dp) as f64,
                            ..batch
                        })
                        <= room
                })
        };
        SIZES
            .into_iter()
            .filter(|tokens| !device.is_host() || *tokens <= ON_PROCESSORS)
            .find(fits)
            .unwrap_or(MICRO_TOKENS)
    }
}
