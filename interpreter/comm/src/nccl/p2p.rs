//! Point-to-point sends and receives between GPUs.
//!
//! A *link* is one direction between two members. Each link has its own NCCL communicator, and its sender has a thread
//! and a stream for it, so messages and other operations never wait for each other.
//!
//! An NCCL send occupies the GPU until it is received, and CUDA sometimes waits for the whole device, as when it frees
//! memory. A rank that sent too early could thus deadlock with a receiver that still waits for it. So the sender starts
//! only on a *clear-to-send*: a gloo message by which the receiver says that its stream has reached the receive. For
//! the same reason, a receiver posts all the receives that it has cleared at once, each on its own stream.

use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, OnceLock};
use std::thread;

use cudarc::driver::{CudaEvent, CudaStream};
use tch::{Device, Kind, Tensor};

use super::LINGER;
use super::communicator::{Communicator, queue, timed_out};
use super::gpu::is_capturing;
use super::native::{Id, Operation};
use super::watchdog::Watchdog;
use crate::gloo::GlooGroup;
use crate::waits::Wait;
use crate::{CommError, Group, Result, Sending};

/// Most thread blocks (CTAs) per message: enough to saturate the links between two GPUs, and few beside concurrent computation.
const BLOCKS: usize = 4;

/// Ranks within a link's communicator.
const SENDER: usize = 0;
const RECEIVER: usize = 1;

/// One direction between two members, as seen from either end.
#[derive(Clone, Debug)]
pub(super) struct Link {
    pub(super) gloo: Arc<GlooGroup>,
    pub(super) watchdog: Arc<Watchdog>,
    /// The peer's group rank.
    pub(super) other: usize,
}

/// The sender's end.
#[derive(Debug)]
pub(super) struct Outgoing {
    link: Link,
    sender: Option<Sender<SendRequest>>,
    /// Closed when all messages were received.
    drained: Receiver<()>,
}

/// The receiver's end.
#[derive(Debug)]
pub(super) struct Incoming {
    link: Link,
    stream: Arc<CudaStream>,
    /// Created with the first message.
    communicator: OnceLock<Communicator>,
}

/// A queued send.
#[derive(Debug)]
struct SendRequest {
    tensor: Tensor,
    /// Completes when the tensor has been written.
    ready: CudaEvent,
    completion: Sender<Result<()>>,
}

impl Link {
    /// The peer's global rank.
    fn peer_rank(&self) -> usize {
        self.gloo.members()[self.other]
    }

    /// Creates the link's communicator, in which this rank's `role` is [`SENDER`] or [`RECEIVER`].
    fn join(&self, id: Id, role: usize) -> Result<Communicator> {
        let own_rank = self.gloo.members()[self.gloo.group_rank()];
        let ranks = if role == SENDER { [own_rank, self.peer_rank()] } else { [self.peer_rank(), own_rank] };
        Communicator::join(&self.watchdog, id, (role, &ranks), Some(BLOCKS))
    }

    /// The stream on which a message is written or read.
    fn stream(&self) -> Result<Arc<CudaStream>> {
        let stream = self.watchdog.gpu().stream()?;
        if !is_capturing(&stream)? {
            Ok(stream)
        } else {
            Err(CommError::invalid("a send or receive was issued during CUDA graph capture"))
        }
    }

    /// Waits for the next clear-to-send, and sends.
    fn send(&self, communicator: &mut Option<Communicator>, stream: &CudaStream, request: &SendRequest) -> Result<()> {
        // A clear-to-send holds the expected bytes, and the communicator's id if this is the link's first message.
        let ready = Tensor::zeros([1 + Id::WORDS as i64], (Kind::Int64, Device::Cpu));
        self.gloo.wait_ready(&ready, self.other)?;
        let mut header = [0; 1 + Id::WORDS];
        ready.copy_data(&mut header, 1 + Id::WORDS);
        let [expected, id @ ..] = header;

        let sent = bytes(&request.tensor);
        if expected != sent {
            let rank = self.peer_rank();
            let error = CommError::invalid(format!("rank {rank} expects {expected} bytes but was sent {sent}"));
            self.watchdog.fail(error.clone());
            return Err(error);
        }

        let communicator = match communicator {
            Some(communicator) => communicator,
            None => communicator.insert(self.join(Id(id), SENDER)?),
        };

        stream.wait(&request.ready)?;
        let send = Operation::Send { tensor: &request.tensor, to: RECEIVER };
        let queued = communicator.queue(send, stream);
        // The request keeps the tensor alive until the send completes or is aborted.
        stream.synchronize()?;
        queued.and(self.watchdog.check())
    }

    /// The sender thread: sends the queued tensors in order.
    fn work(&self, requests: Receiver<SendRequest>) -> Result<()> {
        self.watchdog.gpu().bind_thread()?;
        let stream = self.watchdog.gpu().side_stream()?;

        let mut communicator = None;
        for request in requests {
            let sent = self.send(&mut communicator, &stream, &request);
            // Release the tensor first: the caller waits in order to reuse its memory.
            drop(request.tensor);
            // The sender may have dropped its handle.
            let _ = request.completion.send(sent);
        }
        Ok(())
    }
}

impl Incoming {
    pub(super) fn open(link: Link) -> Result<Incoming> {
        Ok(Incoming { stream: link.watchdog.gpu().side_stream()?, link, communicator: OnceLock::new() })
    }

    /// Whether the communicator exists, which the first message creates.
    pub(super) fn is_connected(&self) -> bool {
        self.communicator.get().is_some()
    }

    /// Sends the clear-to-send for the next message, which has this tensor's size, and returns the link's communicator.
    /// The first clear-to-send carries a new id, with which both ends then create that communicator.
    fn signal_ready(&self, tensor: &Tensor) -> Result<&Communicator> {
        let id = match self.communicator.get() {
            None => Id::generate()?,
            Some(_) => Id([0; Id::WORDS]),
        };

        let mut header = vec![bytes(tensor)];
        header.extend(id.0);
        let Link { gloo, other, .. } = &self.link;
        gloo.signal_ready(&Tensor::from_slice(&header), *other)?;

        match self.communicator.get() {
            Some(communicator) => Ok(communicator),
            None => {
                let communicator = self.link.join(id, RECEIVER)?;
                Ok(self.communicator.get_or_init(|| communicator))
            }
        }
    }
}

/// Receives the next message of each link. A link that is not connected yet must be the only one: connecting needs the
/// peer's GPU, which must not wait for us meanwhile.
pub(super) fn receive(messages: &[(&Incoming, &Tensor)]) -> Result<()> {
    let Some((first, _)) = messages.first() else {
        return Ok(());
    };

    let current_stream = first.link.stream()?;
    let ranks: Vec<usize> = messages.iter().map(|(incoming, _)| incoming.link.peer_rank()).collect();
    first.link.watchdog.synchronize(&current_stream, &ranks)?;

    let mut receives = vec![];
    for (incoming, tensor) in messages {
        let communicator = incoming.signal_ready(tensor)?;
        let from = SENDER;
        receives.push((communicator, Operation::Receive { tensor, from }, &*incoming.stream));
    }
    queue(&receives)?;

    // The host waits, not the current stream: work queued there could block this rank's own sends.
    messages.iter().try_for_each(|(incoming, _)| {
        let rank = incoming.link.peer_rank();
        first.link.watchdog.synchronize(&incoming.stream, &[rank])
    })
}

impl Outgoing {
    pub(super) fn open(link: Link) -> Outgoing {
        let (sender, requests) = channel();
        let (done, drained) = channel();
        let thread_link = link.clone();
        thread::spawn(move || {
            if let Err(error) = thread_link.work(requests) {
                thread_link.watchdog.fail(error);
            }
            drop(thread_link);
            drop(done);
        });
        Outgoing { link, sender: Some(sender), drained }
    }

    /// Starts sending a tensor once the current stream has finished writing it.
    pub(super) fn send(&self, tensor: &Tensor) -> Result<Sending> {
        let ready = self.link.stream()?.record_event(None)?;
        let (completion, completed) = channel();
        let tensor = tensor.detach();
        if let Some(sender) = &self.sender {
            // If the thread is gone, so is the other end of `completion`.
            let _ = sender.send(SendRequest { tensor, ready, completion });
        }

        let link = self.link.clone();
        Ok(Sending(Box::new(move || {
            let _wait = Wait::begin();
            let timeout = link.watchdog.timeout();
            let completion = completed.recv_timeout(timeout);
            completion.unwrap_or_else(|_| {
                link.watchdog.check()?;
                Err(timed_out(&[link.peer_rank()], timeout))
            })
        })))
    }
}

impl Drop for Outgoing {
    fn drop(&mut self) {
        self.sender = None;
        if self.link.watchdog.check().is_ok() {
            let _ = self.drained.recv_timeout(LINGER);
        }
    }
}

fn bytes(tensor: &Tensor) -> i64 {
    (tensor.numel() * tensor.kind().elt_size_in_bytes()) as i64
}
