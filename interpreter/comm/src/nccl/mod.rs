//! Ranks on GPUs: NVIDIA's NCCL.
//!
//! The ranks meet by gloo, which also carries what is not on a GPU. A group's first call with a tensor on a GPU connects
//! the GPUs of its members; all make that call together, as they do every other.
//!
//! What is queued goes to the stream that libtorch uses in the calling thread, so tensors are of that stream. NCCL combines
//! halves in an order and precision of its own.
//!
//! A rank that does not come in time, or a failure on a GPU, ends all groups of this rank: every later call says why, but
//! for messages on the host. Anything computed from an operation that failed is worthless; [`Group::settle`] tells before it is kept.

mod communicator;
mod gpu;
mod group;
mod line;
mod native;
mod watch;

use std::sync::{Arc, Weak};
use std::time::Duration;

use crate::gloo::{Gloo, Membership};
use crate::known::{Known, Shared};
use crate::{Broken, Control, Group, Result, Traffic, World};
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

    fn connect(&self, traffic: Traffic, name: &str, members: &[usize]) -> Result<Shared> {
        Ok(match self.gloo.connect(traffic, name, members)? {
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
        self.groups.find_or(members, || {
            self.connect(Traffic::Collectives, "group", members)
        })
    }

    fn apart(&self, name: &str, members: &[usize]) -> Result<Arc<dyn Group>> {
        Ok(self.connect(Traffic::Messages, name, members)?)
    }

    fn for_checkpoints(&self) -> Result<Arc<dyn Group + Send + Sync>> {
        self.gloo.for_checkpoints()
    }

    fn control(&self) -> Arc<dyn Control> {
        Arc::new(NcclControl {
            gloo: self.gloo.control(),
            watch: Arc::downgrade(&self.watch),
        })
    }
}

/// gloo's control, which aborts NCCL's communicators too.
#[derive(Debug)]
struct NcclControl {
    gloo: Arc<dyn Control>,
    watch: Weak<Watch>,
}

impl Control for NcclControl {
    fn get(&self, key: &str) -> Result<String> {
        self.gloo.get(key)
    }

    fn set(&self, key: &str, value: &str) -> Result<()> {
        self.gloo.set(key, value)
    }

    fn exchange(&self, key: &str, expected: &str, desired: &str) -> Result<String> {
        self.gloo.exchange(key, expected, desired)
    }

    fn add(&self, key: &str, amount: i64) -> Result<i64> {
        self.gloo.add(key, amount)
    }

    fn is_waiting(&self) -> bool {
        self.gloo.is_waiting()
    }

    fn has_lost_a_rank(&self) -> bool {
        self.gloo.has_lost_a_rank()
    }

    fn abort(&self, up_to: Traffic) {
        if let Some(watch) = self.watch.upgrade() {
            watch.fail(Broken::because("the run ends"));
        }
        self.gloo.abort(up_to);
    }
}
