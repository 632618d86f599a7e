//! Ranks on GPUs: NVIDIA's NCCL.
//!
//! The ranks meet by gloo, which also carries what is not on a GPU. A group's first call with a tensor on a GPU connects
//! the GPUs of its members; all make that call together, as they do every other.
//!
//! What is queued goes to the stream that libtorch uses in the calling thread, so tensors are of that stream. NCCL combines
//! halves in an order and precision of its own.
//!
//! A rank that does not come in time, or a failure on a GPU, ends all groups of this rank: every later call says why. What
//! was computed from an operation that failed is worthless; [`Group::settle`] tells before it is kept.

mod communicator;
mod gpu;
mod group;
mod line;
mod native;
mod watch;

use std::sync::Arc;
use std::time::Duration;

use crate::gloo::{Gloo, Membership};
use crate::known::{Known, Shared};
use crate::{Group, Result, World};
use gpu::Gpu;
use group::Mixed;
use watch::Watch;

/// How long a rank that goes waits for others to take what it has for them.
const LINGER: Duration = Duration::from_secs(2);

/// The ranks of a run, each with a GPU.
#[derive(Debug)]
pub struct Nccl {
    groups: Known,
    watch: Arc<Watch>,
    gloo: Gloo,
}

impl Nccl {
    /// Ranks that met, of which this one has the GPU that CUDA counts as number `ordinal`.
    ///
    /// It fails when the GPU, NVIDIA's driver or NCCL cannot be used. libtorch must have been told of GPUs before.
    pub fn new(gloo: Gloo, ordinal: usize) -> Result<Self> {
        native::open()?;
        Ok(Nccl {
            groups: Known::default(),
            watch: Watch::new(Gpu::open(ordinal)?, gloo.patience()),
            gloo,
        })
    }

    fn connect(&self, name: &str, members: &[usize]) -> Result<Shared> {
        Ok(match self.gloo.connect(name, members)? {
            Membership::Joined(gloo) => Arc::new(Mixed::new(gloo, self.watch.clone())),
            Membership::Quiet(group) => group,
        })
    }
}

impl World for Nccl {
    fn rank(&self) -> usize {
        self.gloo.rank()
    }

    fn size(&self) -> usize {
        self.gloo.size()
    }

    fn group(&self, members: &[usize]) -> Result<Arc<dyn Group>> {
        self.groups
            .find_or(members, || self.connect("group", members))
    }

    fn apart(&self, name: &str, members: &[usize]) -> Result<Arc<dyn Group>> {
        Ok(self.connect(name, members)?)
    }

    fn note(&self, step: u64, place: &str) -> Result<()> {
        self.watch.check()?;
        self.gloo.note(step, place)
    }

    fn notes(&self) -> Result<Vec<Option<(u64, String)>>> {
        self.gloo.notes()
    }

    fn exchange(&self, expected: &str, desired: &str) -> Result<String> {
        self.gloo.exchange(expected, desired)
    }

    fn patience(&self) -> Duration {
        self.gloo.patience()
    }
}
