//! Communication between ranks, like `torch.distributed`: process groups, collectives, and point-to-point messages.
//!
//! A single rank has groups of one, whose operations are no-ops, so callers need no second path.
//!
//! | backend | for |
//! |---|---|
//! | [`alone::Alone`] | a run of one rank |
//! | [`gloo::Gloo`] | ranks on CPUs, by libtorch's gloo over TCP |
//! | [`nccl::Nccl`] | ranks on GPUs, by NVIDIA's NCCL |
//! | [`fake::Fake`] | one rank of a large run, without its peers |
//! | [`recorded::Recorded`] | any other backend, with a count of the bytes sent or, for tests, a log of the calls |

pub mod alone;
mod check;
pub mod fake;
pub mod gloo;
mod group_cache;
mod member_rows;
pub mod nccl;
pub mod recorded;
pub mod waits;

use std::fmt;
use std::panic::Location;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tch::{Kind, Tensor};

pub use member_rows::MemberRows;

/// A failed operation: a one-line message, without the C++ stack trace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CommError {
    /// The backend's message.
    pub message: String,
    /// Whether the operation timed out waiting for other ranks.
    pub timed_out: bool,
    /// The rank that did not answer, if known.
    pub missing: Option<usize>,
    /// The cause, where a caller acts on it.
    pub kind: CommErrorKind,
}

/// The cause of a [`CommError`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommErrorKind {
    /// The caller has broken a precondition, which is checked at this location. It is a bug.
    InvalidArgument(&'static Location<'static>),
    /// The backend could not allocate memory.
    OutOfMemory,
    /// Any other cause, such as a lost connection or a timeout.
    Other,
}

impl CommErrorKind {
    /// Classifies an error of gloo, NCCL or libtorch, which give the cause as text only.
    fn from_backend(text: &str) -> Self {
        let text = text.to_lowercase();
        // Under MIG, libtorch's allocator fails an assertion instead of reporting that memory has run out.
        let is_hidden = text.contains("nvml_success ==") && text.contains("cudacachingallocator");
        if is_hidden || text.contains("out of memory") || text.contains("can't allocate memory") {
            CommErrorKind::OutOfMemory
        } else {
            CommErrorKind::Other
        }
    }
}

impl CommError {
    /// An error that is no timeout, and has no particular kind.
    pub fn new(message: impl Into<String>) -> Self {
        CommError { message: message.into(), timed_out: false, missing: None, kind: CommErrorKind::Other }
    }

    /// A broken precondition.
    #[track_caller]
    pub(crate) fn invalid(message: impl Into<String>) -> Self {
        CommError { kind: CommErrorKind::InvalidArgument(Location::caller()), ..CommError::new(message) }
    }

    /// An error of CUDA or NCCL, shown as `context: error`.
    pub(crate) fn from_gpu(context: &str, error: impl fmt::Display) -> Self {
        let text = error.to_string();
        CommError { kind: CommErrorKind::from_backend(&text), ..CommError::new(format!("{context}: {text}")) }
    }

    /// A timeout that this crate has noticed.
    pub(crate) fn timeout(message: String) -> Self {
        CommError { timed_out: true, ..CommError::new(message) }
    }

    /// A backend's error: its first line, without the source location.
    pub(crate) fn from_backend(text: &str) -> Self {
        let line = text.lines().next().unwrap_or_default();
        let message = match line.strip_prefix('[').and_then(|rest| rest.split_once("] ")) {
            Some((location, rest)) if location.contains(".cc:") => rest.trim_start_matches(['.', ' ']),
            _ => line,
        };

        let lowercase = text.to_lowercase();
        CommError {
            timed_out: lowercase.contains("timed out") || lowercase.contains("timeout"),
            kind: CommErrorKind::from_backend(message),
            ..CommError::new(message)
        }
    }

    /// Adds the rank that was waited for.
    pub(crate) fn waiting_for(self, rank: usize) -> Self {
        let message = format!("waiting for rank {rank}: {}", self.message);
        CommError { message, missing: Some(rank), ..self }
    }
}

impl fmt::Display for CommError {
    fn fmt(&self, f: &mut fmt::Formatter) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for CommError {}

/// Results of this crate.
pub type Result<T> = std::result::Result<T, CommError>;

/// The reduction of an all-reduce (PyTorch's `ReduceOp`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Combine {
    /// Element-wise sum.
    Sum,
    /// Element-wise maximum.
    Max,
}

/// A process group. All members make the same calls in the same order. Tensors are contiguous.
///
/// Calls on CPU tensors block. Calls on GPU tensors return once they are enqueued on the current stream: later libtorch ops see
/// the result, and only [`Group::synchronize`] waits for it.
///
/// NCCL needs one order of launches on all GPUs, across all groups. So one thread makes a rank's calls on GPU tensors, in an order
/// that would not deadlock if each call, a send too, blocked until its peers made theirs.
pub trait Group: std::fmt::Debug {
    /// This rank's group rank: its index among the members.
    fn group_rank(&self) -> usize;

    /// Global ranks of the members.
    fn members(&self) -> &[usize];

    /// Whether the other members are [fake]. Received data then has no valid header or JSON.
    fn is_fake(&self) -> bool {
        false
    }

    /// Reduces the tensors of all members, in place.
    fn all_reduce(&self, tensor: &Tensor, how: Combine) -> Result<()>;

    /// Allocates the buffer of [`Group::symmetric_tensor`], once, on GPUs of one machine. It may fail on some members only, and
    /// then none may use it.
    fn open_symmetric_buffer(&self, _timeout: Duration) -> Result<()> {
        Err(CommError::new("only a group of several GPUs has symmetric memory"))
    }

    /// A tensor that [`Group::all_reduce`] sums with low latency. All such tensors of a group share their memory, and belong to
    /// one stream. `None` without an open buffer, and for a dtype or a size that it does not take.
    fn symmetric_tensor(&self, _shape: &[i64], _kind: Kind) -> Option<Tensor> {
        None
    }

    /// Copies the tensor of group rank `from` to every member, in place.
    fn broadcast(&self, tensor: &Tensor, from: usize) -> Result<()>;

    /// Concatenates the members' equally sized shards `part` into `whole`.
    fn all_gather(&self, part: &Tensor, whole: &Tensor) -> Result<()>;

    /// Sums the members' `whole` and gives each its shard of the sum, in the layout of [`Group::all_gather`].
    fn reduce_scatter(&self, whole: &Tensor, part: &Tensor) -> Result<()>;

    /// Sends each member its consecutive rows of `send`, and concatenates those that it is sent into `receive`, as PyTorch's
    /// `all_to_all_single` does. Both lists have a number of rows for each member, this one included; any may be 0. The counts of a
    /// sender and its receiver must agree. The tensors do not overlap.
    fn all_to_all(&self, send: &Tensor, send_rows: &[i64], receive: &Tensor, receive_rows: &[i64]) -> Result<()>;

    /// Starts an asynchronous [`Group::all_gather`] that overlaps with computation. Neither tensor may be used before the wait.
    fn begin_all_gather(&self, part: &Tensor, whole: &Tensor) -> Result<Pending> {
        self.all_gather(part, whole).map(|()| Pending::done())
    }

    /// Starts an asynchronous [`Group::reduce_scatter`]. Neither tensor may be used before the wait.
    fn begin_reduce_scatter(&self, whole: &Tensor, part: &Tensor) -> Result<Pending> {
        self.reduce_scatter(whole, part).map(|()| Pending::done())
    }

    /// Starts a [`Group::all_reduce`], which is asynchronous on GPUs. The tensor may not be used before the wait.
    fn begin_all_reduce(&self, tensor: &Tensor, how: Combine) -> Result<Pending> {
        self.all_reduce(tensor, how).map(|()| Pending::done())
    }

    /// Starts a [`Group::all_to_all`] of some rows of two tensors, which is asynchronous on GPUs. Only their other rows may be used
    /// before the wait.
    fn begin_all_to_all(&self, send: MemberRows, receive: MemberRows) -> Result<Pending> {
        member_rows::exchange_packed(self, send, receive).map(|()| Pending::done())
    }

    /// Starts an asynchronous send to group rank `to`. Messages between two members arrive in order.
    fn send(&self, tensor: &Tensor, to: usize) -> Result<Sending>;

    /// Receives the next tensor from group rank `from`, which has this dtype and size.
    fn receive(&self, tensor: &Tensor, from: usize) -> Result<()>;

    /// Sends and receives several tensors, each with its peer's group rank, like PyTorch's `batch_isend_irecv`. Members whose
    /// messages on GPUs cross, or form a ring, need this call: it launches them in an order on which all members agree. Of two
    /// messages that cross, that of the lower group rank is first.
    fn exchange(&self, sends: &[(&Tensor, usize)], receives: &[(&Tensor, usize)]) -> Result<Sending> {
        let handles = sends.iter().map(|(tensor, to)| self.send(tensor, *to)).collect::<Result<_>>()?;
        receives.iter().try_for_each(|(tensor, from)| self.receive(tensor, *from))?;
        Ok(Sending::all(handles))
    }

    /// Whether all members have issued the same collectives, of the same sizes, so far. It is a collective itself.
    fn agrees_on_collectives(&self) -> Result<bool> {
        Ok(true)
    }

    /// Waits for all operations so far, and fails if one did. Until then a failure on a GPU goes unnoticed, so results must not
    /// be kept.
    fn synchronize(&self) -> Result<()> {
        Ok(())
    }
}

/// Handle of an asynchronous send. The send continues if it is dropped; [`Sending::wait`] returns once it was received.
pub struct Sending(Box<dyn FnOnce() -> Result<()>>);

impl Sending {
    /// One handle for several sends.
    pub fn all(handles: Vec<Sending>) -> Sending {
        Sending(Box::new(|| handles.into_iter().try_for_each(Sending::wait)))
    }

    /// Waits until the tensor may be written again.
    pub fn wait(self) -> Result<()> {
        (self.0)()
    }
}

/// Handle of an asynchronous collective.
#[must_use = "its result is there only after `wait`"]
pub struct Pending(Box<dyn FnOnce() -> Result<()>>);

impl Pending {
    /// The handle of a collective that is complete.
    pub fn done() -> Pending {
        Pending(Box::new(|| Ok(())))
    }

    /// Waits as the synchronous collective would have.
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
    /// This process's global rank.
    fn rank(&self) -> usize;

    /// The world size.
    fn size(&self) -> usize;

    /// The process group of these ranks, ascending. Every rank of the run asks for the same groups in the same order; a
    /// non-member gets a group that it must not use.
    fn group(&self, members: &[usize]) -> Result<Arc<dyn Group>>;

    /// A new process group that is never shared, so its messages cannot mix with those of other callers. All members ask for it
    /// once per name.
    fn dedicated_group(&self, name: &str, members: &[usize]) -> Result<Arc<dyn Group>>;

    /// A group of all ranks for threads that save checkpoints, with tensors on the host. All ranks ask for it once.
    fn for_checkpoints(&self) -> Result<Arc<dyn Group + Send + Sync>>;

    /// The handle by which any thread of this rank coordinates with other ranks.
    fn control(&self) -> Arc<dyn Control>;
}

/// The purpose of a group, in the order in which a stopping run no longer needs them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Traffic {
    /// Groups of [`World::group`], and everything between GPUs.
    Collectives,
    /// Groups of [`World::dedicated_group`].
    Messages,
    /// The group of [`World::for_checkpoints`].
    Checkpoints,
}

/// A key-value store that all ranks share, and the means to abort this rank's groups. It works while other threads wait for ranks.
///
/// Rank 0 serves the store: a call fails when that rank is gone, and blocks while it is frozen.
pub trait Control: std::fmt::Debug + Send + Sync {
    /// The value of a key; empty if it was never set. At most 1,024 bytes are read.
    fn get(&self, key: &str) -> Result<String>;

    /// Sets the value of a key.
    fn set(&self, key: &str, value: &str) -> Result<()>;

    /// Compare-and-set: sets a key to `desired` if it is `expected`, and returns the resulting value.
    fn exchange(&self, key: &str, expected: &str, desired: &str) -> Result<String>;

    /// Adds to a counter, which begins at 0, and returns its new value.
    fn add(&self, key: &str, amount: i64) -> Result<i64>;

    /// Whether this rank is blocked on the host, waiting for another rank.
    fn is_waiting(&self) -> bool;

    /// Whether the next rank has closed its connection in the group of [`World::for_checkpoints`], as its death does.
    fn has_lost_a_rank(&self) -> bool;

    /// Makes current and future operations of these groups fail, here and on their other members.
    ///
    /// A member that is in the middle of a transfer with this rank waits until it aborts too.
    fn abort(&self, up_to: Traffic);
}

/// Locks a mutex, even if a thread panicked while holding it.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
