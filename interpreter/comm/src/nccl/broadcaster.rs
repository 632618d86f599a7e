//! Rank 0 of an NCCL communicator whose other ranks belong to another program, such as vLLM's workers.
//!
//! It has a watchdog of its own, so a failure here leaves the run's process groups intact, and the run can still save.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tch::{Device, Kind, Tensor};

use super::communicator::Communicator;
use super::gpu::Gpu;
use super::native::{Id, Operation};
use super::watchdog::Watchdog;
use crate::{Combine, CommError, Result};

/// The sender of broadcasts to another program.
#[derive(Debug)]
pub struct Broadcaster {
    id: Id,
    ordinal: usize,
    members: Vec<usize>,
    watchdog: Arc<Watchdog>,
    communicator: OnceLock<Communicator>,
}

impl Broadcaster {
    /// Prepares a communicator of `size` ranks on the GPU `ordinal`. No wait for the others takes longer than `timeout`.
    pub fn new(ordinal: usize, size: usize, timeout: Duration) -> Result<Broadcaster> {
        Ok(Broadcaster {
            watchdog: Watchdog::new(Gpu::open(ordinal)?, timeout),
            id: Id::generate()?,
            ordinal,
            members: (0..size).collect(),
            communicator: OnceLock::new(),
        })
    }

    /// The `ncclUniqueId` with which the other ranks join.
    pub fn id(&self) -> Vec<u8> {
        self.id.0.iter().flat_map(|word| word.to_ne_bytes()).collect()
    }

    /// Waits for the other ranks, and all-reduces one f32 with them, which is the first operation of vLLM's communicators.
    pub fn join(&self) -> Result<()> {
        let joined = Communicator::join(&self.watchdog, self.id, (0, &self.members), None)?;
        self.communicator.get_or_init(|| joined);
        self.run(Operation::AllReduce(&Tensor::zeros([1], (Kind::Float, Device::Cuda(self.ordinal))), Combine::Sum))
    }

    /// Broadcasts a tensor of any device, and waits until it is sent.
    pub fn send(&self, tensor: &Tensor) -> Result<()> {
        let tensor = &tensor.to_device(Device::Cuda(self.ordinal)).contiguous();
        self.run(Operation::Broadcast { tensor, from: 0 })
    }

    /// Fails the current call and all later ones. Any thread may call it.
    pub fn abort(&self) {
        self.watchdog.fail(CommError::new("the broadcast was aborted"));
    }

    fn run(&self, operation: Operation) -> Result<()> {
        let communicator =
            self.communicator.get().ok_or_else(|| CommError::invalid("broadcast: the ranks have not joined yet"))?;
        let stream = self.watchdog.gpu().stream()?;
        communicator.queue(operation, &stream)?;
        self.watchdog.synchronize(&stream, &self.members[1..])
    }
}

impl Drop for Broadcaster {
    /// Aborts, since the other program would not take part in finalising the communicator.
    fn drop(&mut self) {
        self.abort();
    }
}
