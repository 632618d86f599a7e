//! Messages from the GPU of one rank to that of another.
//!
//! Each direction between two members has a communicator of its own, and the sender a thread and a stream for it: no
//! message waits for another operation, and no operation for a message.
//!
//! The receiver invites a message when its GPU has come to it, and only then the sender's GPU begins. A message that
//! nobody takes yet would occupy a GPU, and CUDA sometimes waits until a GPU has nothing to do, as when it frees memory:
//! the sender might never come to what the receiver does first. Invitations go through gloo. For the same reason a receiver
//! takes all messages that it has invited at once, each on a stream of its own.

use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, OnceLock};
use std::thread;

use cudarc::driver::{CudaEvent, CudaStream};
use tch::{Device, Kind, Tensor};

use super::LINGER;
use super::communicator::{Communicator, late, queue};
use super::gpu::captures;
use super::native::{Id, Operation};
use super::watch::Watch;
use crate::gloo::Joined;
use crate::{Broken, Group, Result, Sending};

/// Blocks of a GPU's work that a message takes at most: enough for the links between two GPUs, and few beside what is
/// computed meanwhile.
const BLOCKS: usize = 4;

/// Places in the communicator of a line.
const SENDER: usize = 0;
const RECEIVER: usize = 1;

/// The way from one member to another, as one of them sees it.
#[derive(Clone, Debug)]
pub(super) struct Line {
    pub(super) gloo: Arc<Joined>,
    pub(super) watch: Arc<Watch>,
    /// The other one's place.
    pub(super) other: usize,
}

/// The sender's end.
#[derive(Debug)]
pub(super) struct Outgoing {
    line: Line,
    put: Option<Sender<Letter>>,
    /// Closed when all were taken.
    empty: Receiver<()>,
}

/// The receiver's end.
#[derive(Debug)]
pub(super) struct Incoming {
    line: Line,
    stream: Arc<CudaStream>,
    /// Made with the first message.
    end: OnceLock<Communicator>,
}

/// A tensor on its way.
#[derive(Debug)]
struct Letter {
    tensor: Tensor,
    /// The tensor is written.
    ready: CudaEvent,
    taken: Sender<Result<()>>,
}

impl Line {
    /// The other one's rank in the run.
    fn rank(&self) -> usize {
        self.gloo.members()[self.other]
    }

    fn join(&self, id: Id, place: usize) -> Result<Communicator> {
        let mut ranks = [self.gloo.members()[self.gloo.place()]; 2];
        ranks[1 - place] = self.rank();
        Communicator::join(&self.watch, id, (place, &ranks), Some(BLOCKS))
    }

    /// The stream on which a message is written or read.
    fn stream(&self) -> Result<Arc<CudaStream>> {
        let stream = self.watch.gpu().stream()?;
        if !captures(&stream)? {
            Ok(stream)
        } else {
            Err(Broken::because("a message cannot be part of a CUDA graph"))
        }
    }

    /// Waits for the next invitation and sends.
    fn send(
        &self,
        end: &mut Option<Communicator>,
        stream: &CudaStream,
        letter: &Letter,
    ) -> Result<()> {
        let invitation = Tensor::zeros([1 + Id::NUMBERS as i64], (Kind::Int64, Device::Cpu));
        self.gloo.invited(&invitation, self.other)?;
        let mut numbers = [0; 1 + Id::NUMBERS];
        invitation.copy_data(&mut numbers, 1 + Id::NUMBERS);
        let [wanted, id @ ..] = numbers;
        let sent = bytes(&letter.tensor);
        if wanted != sent {
            let rank = self.rank();
            let error = Broken::because(format!(
                "rank {rank} waits for {wanted} bytes and is sent {sent}"
            ));
            self.watch.fail(error.clone());
            return Err(error);
        }
        let end = match end {
            Some(end) => end,
            None => end.insert(self.join(Id(id), SENDER)?),
        };
        stream.wait(&letter.ready)?;
        let send = Operation::Send {
            tensor: &letter.tensor,
            to: RECEIVER,
        };
        end.queue(send, stream)?;
        // Until then the letter keeps the tensor.
        stream.synchronize()?;
        self.watch.check()
    }

    /// Sends one letter after another.
    fn work(&self, letters: Receiver<Letter>) -> Result<()> {
        self.watch.gpu().attend()?;
        let stream = self.watch.gpu().aside()?;
        let mut end = None;
        for letter in letters {
            let sent = self.send(&mut end, &stream, &letter);
            // Perhaps nobody waits to hear it.
            let _ = letter.taken.send(sent);
        }
        Ok(())
    }
}

impl Incoming {
    pub(super) fn open(line: Line) -> Result<Incoming> {
        Ok(Incoming {
            stream: line.watch.gpu().aside()?,
            line,
            end: OnceLock::new(),
        })
    }

    /// Whether a message has come.
    pub(super) fn is_connected(&self) -> bool {
        self.end.get().is_some()
    }

    /// Asks for the next message, of this size.
    fn invite(&self, tensor: &Tensor) -> Result<&Communicator> {
        let id = match self.end.get() {
            None => Id::draw()?,
            Some(_) => Id([0; Id::NUMBERS]),
        };
        let mut numbers = vec![bytes(tensor)];
        numbers.extend(id.0);
        let Line { gloo, other, .. } = &self.line;
        gloo.invite(&Tensor::from_slice(&numbers), *other)?;
        match self.end.get() {
            Some(end) => Ok(end),
            None => {
                let end = self.line.join(id, RECEIVER)?;
                Ok(self.end.get_or_init(|| end))
            }
        }
    }
}

/// Receives the next message of each line. Only one that is alone may not be connected yet: that takes the
/// other one's GPU, which must not wait for us meanwhile.
pub(super) fn receive(messages: &[(&Incoming, &Tensor)]) -> Result<()> {
    let Some((first, _)) = messages.first() else {
        return Ok(());
    };
    let now = first.line.stream()?;
    let ranks: Vec<usize> = messages.iter().map(|(own, _)| own.line.rank()).collect();
    first.line.watch.settle(&now, &ranks)?;
    let mut receipts = vec![];
    for (own, tensor) in messages {
        let end = own.invite(tensor)?;
        let from = SENDER;
        receipts.push((end, Operation::Receive { tensor, from }, &*own.stream));
    }
    queue(&receipts)?;
    // The host waits, not the current stream: what is queued there could keep this rank's own messages from leaving.
    messages.iter().try_for_each(|(own, _)| {
        let rank = own.line.rank();
        first.line.watch.settle(&own.stream, &[rank])
    })
}

impl Outgoing {
    pub(super) fn open(line: Line) -> Outgoing {
        let (put, letters) = channel();
        let (done, empty) = channel();
        let carrier = line.clone();
        thread::spawn(move || {
            if let Err(error) = carrier.work(letters) {
                carrier.watch.fail(error);
            }
            drop(carrier);
            drop(done);
        });
        Outgoing {
            line,
            put: Some(put),
            empty,
        }
    }

    /// Begins to send a tensor as the current stream leaves it.
    pub(super) fn send(&self, tensor: &Tensor) -> Result<Sending> {
        let ready = self.line.stream()?.record_event(None)?;
        let (taken, told) = channel();
        let tensor = tensor.detach();
        if let Some(put) = &self.put {
            // If the thread is gone, so is the other end of `taken`.
            let _ = put.send(Letter {
                tensor,
                ready,
                taken,
            });
        }
        let line = self.line.clone();
        Ok(Sending(Box::new(move || {
            let patience = line.watch.patience();
            let taken = told.recv_timeout(patience);
            taken.unwrap_or_else(|_| {
                line.watch.check()?;
                Err(late(&[line.rank()], patience))
            })
        })))
    }
}

impl Drop for Outgoing {
    fn drop(&mut self) {
        self.put = None;
        if self.line.watch.check().is_ok() {
            let _ = self.empty.recv_timeout(LINGER);
        }
    }
}

fn bytes(tensor: &Tensor) -> i64 {
    (tensor.numel() * tensor.kind().elt_size_in_bytes()) as i64
}
