//! Point-to-point sends and receives between GPUs.
//!
//! Each direction between two members has its own communicator, and the sender a thread and a stream for it: no message waits
//! for another operation, and no operation for a message.
//!
//! The receiver sends a clear-to-send, through gloo, when its stream reaches the receive, and only then does the sender's GPU
//! begin. An unmatched send would occupy a GPU, and CUDA sometimes synchronises the device, as when it frees memory: the sender
//! might never reach what the receiver does first. For the same reason a receiver posts all receives that it has cleared at
//! once, each on its own stream.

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

/// Ranks within a channel's communicator.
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
    put: Option<Sender<SendRequest>>,
    /// Closed when all messages were received.
    empty: Receiver<()>,
}

/// The receiver's end.
#[derive(Debug)]
pub(super) struct Incoming {
    link: Link,
    stream: Arc<CudaStream>,
    /// Created with the first message.
    end: OnceLock<Communicator>,
}

/// A queued send.
#[derive(Debug)]
struct SendRequest {
    tensor: Tensor,
    /// Completes when the tensor has been written.
    ready: CudaEvent,
    taken: Sender<Result<()>>,
}

impl Link {
    /// The peer's global rank.
    fn rank(&self) -> usize {
        self.gloo.members()[self.other]
    }

    fn join(&self, id: Id, place: usize) -> Result<Communicator> {
        let mut ranks = [self.gloo.members()[self.gloo.group_rank()]; 2];
        ranks[1 - place] = self.rank();
        Communicator::join(&self.watchdog, id, (place, &ranks), Some(BLOCKS))
    }

    /// The stream on which a message is written or read.
    fn stream(&self) -> Result<Arc<CudaStream>> {
        let stream = self.watchdog.gpu().stream()?;
        if !is_capturing(&stream)? {
            Ok(stream)
        } else {
            Err(CommError::invalid("a message cannot be part of a CUDA graph"))
        }
    }

    /// Waits for the next clear-to-send, and sends.
    fn send(&self, end: &mut Option<Communicator>, stream: &CudaStream, request: &SendRequest) -> Result<()> {
        let ready = Tensor::zeros([1 + Id::NUMBERS as i64], (Kind::Int64, Device::Cpu));
        self.gloo.wait_ready(&ready, self.other)?;
        let mut numbers = [0; 1 + Id::NUMBERS];
        ready.copy_data(&mut numbers, 1 + Id::NUMBERS);
        let [wanted, id @ ..] = numbers;
        let sent = bytes(&request.tensor);
        if wanted != sent {
            let rank = self.rank();
            let error = CommError::invalid(format!("rank {rank} expects {wanted} bytes but was sent {sent}"));
            self.watchdog.fail(error.clone());
            return Err(error);
        }
        let end = match end {
            Some(end) => end,
            None => end.insert(self.join(Id(id), SENDER)?),
        };
        stream.wait(&request.ready)?;
        let send = Operation::Send { tensor: &request.tensor, to: RECEIVER };
        let queued = end.queue(send, stream);
        // The request keeps the tensor alive until the send completes or is aborted.
        stream.synchronize()?;
        queued.and(self.watchdog.check())
    }

    /// The sender thread: sends the queued tensors in order.
    fn work(&self, requests: Receiver<SendRequest>) -> Result<()> {
        self.watchdog.gpu().bind_thread()?;
        let stream = self.watchdog.gpu().side_stream()?;
        let mut end = None;
        for request in requests {
            let sent = self.send(&mut end, &stream, &request);
            // A sender that waits does so to use the memory again.
            drop(request.tensor);
            // The sender may have dropped its handle.
            let _ = request.taken.send(sent);
        }
        Ok(())
    }
}

impl Incoming {
    pub(super) fn open(link: Link) -> Result<Incoming> {
        Ok(Incoming { stream: link.watchdog.gpu().side_stream()?, link, end: OnceLock::new() })
    }

    /// Whether the communicator exists, which the first message creates.
    pub(super) fn is_connected(&self) -> bool {
        self.end.get().is_some()
    }

    /// Sends the clear-to-send for the next message, which has this tensor's size.
    fn signal_ready(&self, tensor: &Tensor) -> Result<&Communicator> {
        let id = match self.end.get() {
            None => Id::generate()?,
            Some(_) => Id([0; Id::NUMBERS]),
        };
        let mut numbers = vec![bytes(tensor)];
        numbers.extend(id.0);
        let Link { gloo, other, .. } = &self.link;
        gloo.signal_ready(&Tensor::from_slice(&numbers), *other)?;
        match self.end.get() {
            Some(end) => Ok(end),
            None => {
                let end = self.link.join(id, RECEIVER)?;
                Ok(self.end.get_or_init(|| end))
            }
        }
    }
}

/// Receives the next message of each channel. A channel that is not connected yet must be the only one: connecting needs the
/// peer's GPU, which must not wait for us meanwhile.
pub(super) fn receive(messages: &[(&Incoming, &Tensor)]) -> Result<()> {
    let Some((first, _)) = messages.first() else {
        return Ok(());
    };
    let now = first.link.stream()?;
    let ranks: Vec<usize> = messages.iter().map(|(own, _)| own.link.rank()).collect();
    first.link.watchdog.synchronize(&now, &ranks)?;
    let mut receipts = vec![];
    for (own, tensor) in messages {
        let end = own.signal_ready(tensor)?;
        let from = SENDER;
        receipts.push((end, Operation::Receive { tensor, from }, &*own.stream));
    }
    queue(&receipts)?;
    // The host waits, not the current stream: work queued there could block this rank's own sends.
    messages.iter().try_for_each(|(own, _)| {
        let rank = own.link.rank();
        first.link.watchdog.synchronize(&own.stream, &[rank])
    })
}

impl Outgoing {
    pub(super) fn open(link: Link) -> Outgoing {
        let (put, requests) = channel();
        let (done, empty) = channel();
        let carrier = link.clone();
        thread::spawn(move || {
            if let Err(error) = carrier.work(requests) {
                carrier.watchdog.fail(error);
            }
            drop(carrier);
            drop(done);
        });
        Outgoing { link, put: Some(put), empty }
    }

    /// Starts sending a tensor once the current stream has finished writing it.
    pub(super) fn send(&self, tensor: &Tensor) -> Result<Sending> {
        let ready = self.link.stream()?.record_event(None)?;
        let (taken, told) = channel();
        let tensor = tensor.detach();
        if let Some(put) = &self.put {
            // If the thread is gone, so is the other end of `taken`.
            let _ = put.send(SendRequest { tensor, ready, taken });
        }
        let link = self.link.clone();
        Ok(Sending(Box::new(move || {
            let _wait = Wait::begin();
            let timeout = link.watchdog.timeout();
            let taken = told.recv_timeout(timeout);
            taken.unwrap_or_else(|_| {
                link.watchdog.check()?;
                Err(timed_out(&[link.rank()], timeout))
            })
        })))
    }
}

impl Drop for Outgoing {
    fn drop(&mut self) {
        self.put = None;
        if self.link.watchdog.check().is_ok() {
            let _ = self.empty.recv_timeout(LINGER);
        }
    }
}

fn bytes(tensor: &Tensor) -> i64 {
    (tensor.numel() * tensor.kind().elt_size_in_bytes()) as i64
}
