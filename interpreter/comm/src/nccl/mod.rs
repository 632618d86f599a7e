//! The GPU backend: NVIDIA's NCCL.
//!
//! The rendezvous is gloo's, which also carries CPU tensors. A group's first call with a GPU tensor creates its NCCL
//! communicator; all members make that call together, as they do every other.
//!
//! Operations are enqueued on the calling thread's current libtorch stream, so tensors belong to that stream. NCCL reduces half
//! precision in an order and precision of its own.
//!
//! A timeout or a failure on a GPU aborts all groups of this rank: every later call, except messages on the host, returns that
//! error. Results of a failed operation are garbage; call [`Group::synchronize`] before keeping any.

mod broadcaster;
mod communicator;
mod gpu;
mod group;
mod native;
mod p2p;
mod stream_timer;
mod symmetric;
mod watchdog;

use std::sync::{Arc, Weak};
use std::time::Duration;

use crate::gloo::{Gloo, Membership};
use crate::group_cache::{GroupCache, SharedGroup};
use crate::{CommError, Control, Group, Result, Traffic, World};
pub use broadcaster::Broadcaster;
use gpu::Gpu;
use group::NcclGroup;
pub(crate) use stream_timer::StreamTimer;
pub use symmetric::SYMMETRIC_BYTES;
use watchdog::Watchdog;

/// Time for which an exiting rank waits for its peers to receive its messages.
const LINGER: Duration = Duration::from_secs(2);

/// An NCCL world: one GPU per rank.
#[derive(Debug)]
pub struct Nccl {
    groups: GroupCache,
    watchdog: Arc<Watchdog>,
    gloo: Gloo,
}

impl Nccl {
    /// Extends a gloo world; this rank uses the GPU with CUDA device ordinal `ordinal`.
    ///
    /// It fails if the GPU, NVIDIA's driver or NCCL is unusable. libtorch's CUDA library must already be loaded.
    pub fn new(gloo: Gloo, ordinal: usize) -> Result<Self> {
        native::open()?;
        Ok(Nccl { groups: GroupCache::default(), watchdog: Watchdog::new(Gpu::open(ordinal)?, gloo.timeout()), gloo })
    }

    fn connect(&self, traffic: Traffic, name: &str, members: &[usize]) -> Result<SharedGroup> {
        Ok(match self.gloo.connect(traffic, name, members)? {
            Membership::Member(gloo) => Arc::new(NcclGroup::new(gloo, self.watchdog.clone())),
            Membership::Unconnected(group) => group,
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
        self.groups.get_or_connect(members, || self.connect(Traffic::Collectives, "group", members))
    }

    fn dedicated_group(&self, name: &str, members: &[usize]) -> Result<Arc<dyn Group>> {
        Ok(self.connect(Traffic::Messages, name, members)?)
    }

    fn for_checkpoints(&self) -> Result<Arc<dyn Group + Send + Sync>> {
        self.gloo.for_checkpoints()
    }

    fn control(&self) -> Arc<dyn Control> {
        Arc::new(NcclControl { gloo: self.gloo.control(), watchdog: Arc::downgrade(&self.watchdog) })
    }
}

/// gloo's control, which aborts NCCL's communicators too.
#[derive(Debug)]
struct NcclControl {
    gloo: Arc<dyn Control>,
    watchdog: Weak<Watchdog>,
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
        if let Some(watchdog) = self.watchdog.upgrade() {
            watchdog.fail(CommError::new("the run is ending"));
        }
        self.gloo.abort(up_to);
    }
}
