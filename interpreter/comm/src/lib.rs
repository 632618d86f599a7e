//! How ranks speak to each other: groups of ranks, their collectives, and messages between two.
//!
//! A rank that is alone has groups of one, whose operations do nothing, so callers need no second path.
//!
//! | engine | for |
//! |---|---|
//! | [`alone::Alone`] | a run of one rank |
//! | [`gloo::Gloo`] | ranks on processors, by libtorch's gloo over TCP |
//! | [`nccl::Nccl`] | ranks on GPUs, by NVIDIA's NCCL |
//! | [`recorded::Recorded`] | tests: any other engine, with a list of the calls |

pub mod alone;
mod check;
pub mod gloo;
mod known;
pub mod nccl;
pub mod recorded;

use std::fmt;
use std::sync::Arc;

use tch::Tensor;

/// Why an operation failed: one line, without the C++ stack.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Broken {
    /// What the engine says.
    pub message: String,
    /// Whether it is that others did not come in time.
    pub late: bool,
    /// The rank that did not answer, where it is known.
    pub missing: Option<usize>,
}

impl Broken {
    /// An error of ours.
    pub(crate) fn because(message: impl Into<String>) -> Self {
        let (message, late) = (message.into(), false);
        Broken {
            message,
            late,
            missing: None,
        }
    }

    /// An error of the engine: its first line, without the place in its source.
    pub(crate) fn said(text: &str) -> Self {
        let line = text.lines().next().unwrap_or_default();
        let bare = match line.strip_prefix('[').and_then(|l| l.split_once("] ")) {
            Some((place, rest)) if place.contains(".cc:") => rest.trim_start_matches(['.', ' ']),
            _ => line,
        };
        let small = text.to_lowercase();
        Broken {
            message: bare.to_string(),
            late: small.contains("timed out") || small.contains("timeout"),
            missing: None,
        }
    }

    /// The same, with the rank that was waited for.
    pub(crate) fn about(self, rank: usize) -> Self {
        let message = format!("waiting for rank {rank}: {}", self.message);
        Broken {
            message,
            missing: Some(rank),
            ..self
        }
    }
}

impl fmt::Display for Broken {
    fn fmt(&self, f: &mut fmt::Formatter) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for Broken {}

/// Results of this crate.
pub type Result<T> = std::result::Result<T, Broken>;

/// How numbers of several ranks become one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Combine {
    /// Their sum.
    Sum,
    /// The largest.
    Max,
}

/// Some ranks of a run. All of them make the same calls in the same order. Tensors are contiguous.
///
/// A call returns when its result is there. With tensors on a GPU it returns when it is queued there: what libtorch
/// queues after it sees the result, and only [`Group::settle`] waits for it.
pub trait Group: std::fmt::Debug {
    /// This rank's place among the members.
    fn place(&self) -> usize;

    /// The members, by their ranks in the run.
    fn members(&self) -> &[usize];

    /// Combines the tensors of all members, in place.
    fn all_reduce(&self, tensor: &Tensor, how: Combine) -> Result<()>;

    /// Gives every member the tensor of the one at `from`, in place.
    fn broadcast(&self, tensor: &Tensor, from: usize) -> Result<()>;

    /// Puts the members' parts, all of one size, one after another into `whole`.
    fn all_gather(&self, part: &Tensor, whole: &Tensor) -> Result<()>;

    /// Adds the members' `whole` and gives each its part of the sum: the inverse of the way of
    /// [`Group::all_gather`].
    fn reduce_scatter(&self, whole: &Tensor, part: &Tensor) -> Result<()>;

    /// Begins a [`Group::all_gather`] that goes on while this rank computes. Until it was waited for, neither tensor is touched.
    fn begin_all_gather(&self, part: &Tensor, whole: &Tensor) -> Result<Pending> {
        self.all_gather(part, whole).map(|()| Pending::done())
    }

    /// The same for [`Group::reduce_scatter`].
    fn begin_reduce_scatter(&self, whole: &Tensor, part: &Tensor) -> Result<Pending> {
        self.reduce_scatter(whole, part).map(|()| Pending::done())
    }

    /// Begins to send a tensor to the member at `to`. Messages between two members arrive in order.
    fn send(&self, tensor: &Tensor, to: usize) -> Result<Sending>;

    /// Waits for the next tensor of the member at `from`, of this type and size.
    fn receive(&self, tensor: &Tensor, from: usize) -> Result<()>;

    /// Waits for the next tensor of each of several members, as [`Group::receive`] does for one. GPUs take them together.
    fn receive_all(&self, messages: &[(&Tensor, usize)]) -> Result<()> {
        let mut messages = messages.iter();
        messages.try_for_each(|(tensor, from)| self.receive(tensor, *from))
    }

    /// Whether all members have issued the same collectives, of the same sizes, so far. It is a collective itself.
    fn agrees_on_collectives(&self) -> Result<bool> {
        Ok(true)
    }

    /// Waits for the results of all calls so far, and fails if one of them did. Before that a failure on a GPU is not
    /// known, and its numbers are not to be kept.
    fn settle(&self) -> Result<()> {
        Ok(())
    }
}

/// A tensor on its way. Dropped, it goes on; [`Sending::wait`] returns when it was taken.
pub struct Sending(Box<dyn FnOnce() -> Result<()>>);

impl Sending {
    /// Waits until the tensor may be written again.
    pub fn wait(self) -> Result<()> {
        (self.0)()
    }
}

/// A collective that has begun.
#[must_use = "its result is there only after `wait`"]
pub struct Pending(Box<dyn FnOnce() -> Result<()>>);

impl Pending {
    fn done() -> Pending {
        Pending(Box::new(|| Ok(())))
    }

    /// Returns as the collective itself would have.
    pub fn wait(self) -> Result<()> {
        (self.0)()
    }
}

impl fmt::Debug for Pending {
    fn fmt(&self, f: &mut fmt::Formatter) -> fmt::Result {
        f.write_str("Pending")
    }
}

/// All ranks of a run.
pub trait World: std::fmt::Debug {
    /// This rank.
    fn rank(&self) -> usize;

    /// How many there are.
    fn size(&self) -> usize;

    /// A group of some ranks, ascending. Every rank of the run asks for the same groups in the same order;
    /// one that is not among the members gets a group that it must not use.
    fn group(&self, members: &[usize]) -> Result<Arc<dyn Group>>;

    /// A group of the same kind that nobody else is given: what is sent in it meets no messages of others. All
    /// members ask for it once a name.
    fn apart(&self, name: &str, members: &[usize]) -> Result<Arc<dyn Group>>;

    /// A group of all ranks for threads that save checkpoints, with tensors on the host. All ranks ask for it once.
    fn for_checkpoints(&self) -> Result<Arc<dyn Group + Send + Sync>>;

    /// The handle by which any thread of this rank coordinates with other ranks.
    fn control(&self) -> Arc<dyn Control>;
}

/// The use of a group, in the order in which a run that ends no longer needs them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Traffic {
    /// Groups of [`World::group`], and everything between GPUs.
    Collectives,
    /// Groups of [`World::apart`].
    Messages,
    /// The group of [`World::for_checkpoints`].
    Checkpoints,
}

/// A key-value store that all ranks share, and the means to abort this rank's groups. It works while other threads wait for ranks.
///
/// Rank 0 serves the store: a call fails when that rank is gone, and blocks while it is frozen.
pub trait Control: std::fmt::Debug + Send + Sync {
    /// The text of a key; empty if it was never set. At most 1,024 bytes are read.
    fn get(&self, key: &str) -> Result<String>;

    /// Sets the text of a key.
    fn set(&self, key: &str, value: &str) -> Result<()>;

    /// Sets a key to `desired` if it is `expected`, and gives its text afterwards.
    fn exchange(&self, key: &str, expected: &str, desired: &str) -> Result<String>;

    /// Adds to a counter, which begins at 0, and gives its new value.
    fn add(&self, key: &str, amount: i64) -> Result<i64>;

    /// Whether this rank waits for a message of another one on the host.
    fn is_waiting(&self) -> bool;

    /// Whether the next rank has closed its connection in the group of [`World::for_checkpoints`], as its death does.
    fn has_lost_a_rank(&self) -> bool;

    /// Makes current and future operations of these groups fail, here and on their other members.
    fn abort(&self, up_to: Traffic);
}
