//! A group whose members have GPUs: what is on a processor goes through gloo, what is on a GPU through NCCL.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use cudarc::driver::CudaStream;
use tch::Tensor;

use super::communicator::Communicator;
use super::gpu::captures;
use super::line::{self, Incoming, Line, Outgoing};
use super::native::{Id, Operation};
use super::watch::Watch;
use crate::gloo::Joined;
use crate::recorded::Collective;
use crate::{Broken, Combine, Group, Pending, Result, Sending, check};

/// A group of several members that this rank is in.
#[derive(Debug)]
pub(super) struct Mixed {
    gloo: Arc<Joined>,
    watch: Arc<Watch>,
    /// Of all members; none before the first call with a tensor on a GPU.
    all: Mutex<Option<Communicator>>,
    /// The stream of collectives that go on beside computation.
    aside: OnceLock<Arc<CudaStream>>,
    /// By the other one's place.
    outgoing: Mutex<HashMap<usize, Outgoing>>,
    incoming: Mutex<HashMap<usize, Incoming>>,
}

/// Messages that are received together at most: each occupies a part of the GPU.
const TOGETHER: usize = 16;

impl Mixed {
    pub(super) fn new(gloo: Joined, watch: Arc<Watch>) -> Self {
        Mixed {
            gloo: Arc::new(gloo),
            watch,
            all: Mutex::default(),
            aside: OnceLock::new(),
            outgoing: Mutex::default(),
            incoming: Mutex::default(),
        }
    }

    /// Whether a tensor is on this rank's GPU.
    fn is_on_gpu(&self, tensor: &Tensor) -> Result<bool> {
        self.watch.check()?;
        self.watch.gpu().holds(tensor)
    }

    fn are_on_gpu(&self, part: &Tensor, whole: &Tensor) -> Result<bool> {
        let is = self.is_on_gpu(part)?;
        if is == self.is_on_gpu(whole)? {
            Ok(is)
        } else {
            Err(Broken::because(format!(
                "a part is on {:?} and the whole on {:?}",
                part.device(),
                whole.device()
            )))
        }
    }

    /// The communicator of all members. The first of them draws its id.
    fn meet(&self) -> Result<Communicator> {
        let mut numbers = [0; Id::NUMBERS];
        if self.place() == 0 {
            numbers = Id::draw()?.0;
        }
        let shared = Tensor::from_slice(&numbers);
        self.gloo.broadcast(&shared, 0)?;
        shared.copy_data(&mut numbers, Id::NUMBERS);
        let seat = (self.place(), self.members());
        Communicator::join(&self.watch, Id(numbers), seat, None)
    }

    /// Queues an operation of all members on the current stream: libtorch gives the memory of tensors to nobody else before
    /// that has passed what is queued now.
    fn queue(&self, operation: Operation) -> Result<()> {
        self.queue_on(operation, &*self.watch.gpu().stream()?)
    }

    /// Queues it on a stream of its own, after all that is on the current one. `tensors` are kept until the current one waits
    /// for it, so libtorch gives their memory to nobody before.
    fn begin(&self, operation: Operation, tensors: [&Tensor; 2]) -> Result<Pending> {
        let gpu = self.watch.gpu().clone();
        let aside = match self.aside.get() {
            Some(aside) => aside,
            None => {
                let made = gpu.aside()?;
                self.aside.get_or_init(|| made)
            }
        };
        aside.wait(&gpu.stream()?.record_event(None)?)?;
        self.queue_on(operation, aside)?;
        let (over, kept) = (
            aside.record_event(None)?,
            tensors.map(Tensor::shallow_clone),
        );
        Ok(Pending(Box::new(move || {
            gpu.stream()?.wait(&over)?;
            drop(kept);
            Ok(())
        })))
    }

    fn queue_on(&self, operation: Operation, stream: &CudaStream) -> Result<()> {
        let mut all = lock(&self.all);
        let all = match &mut *all {
            Some(all) => all,
            None if captures(stream)? => {
                return Err(Broken::because(
                    "a group's first operation on GPUs cannot be part of a CUDA graph",
                ));
            }
            none => none.insert(self.meet()?),
        };
        // Ranks may capture a CUDA graph at different times, and one that replays it issues nothing here.
        if !captures(stream)? {
            let (kind, whole) = match operation {
                Operation::AllReduce(tensor, _) => (Collective::AllReduce, tensor),
                Operation::Broadcast { tensor, .. } => (Collective::Broadcast, tensor),
                Operation::AllGather { whole, .. } => (Collective::AllGather, whole),
                Operation::ReduceScatter { whole, .. } => (Collective::ReduceScatter, whole),
                _ => return all.queue(operation, stream),
            };
            self.gloo.sequence.issue(kind, whole);
        }
        all.queue(operation, stream)
    }

    fn line(&self, other: usize) -> Line {
        Line {
            gloo: self.gloo.clone(),
            watch: self.watch.clone(),
            other,
        }
    }
}

impl Group for Mixed {
    fn place(&self) -> usize {
        self.gloo.place()
    }

    fn members(&self) -> &[usize] {
        self.gloo.members()
    }

    fn all_reduce(&self, tensor: &Tensor, how: Combine) -> Result<()> {
        if !self.is_on_gpu(tensor)? {
            return self.gloo.all_reduce(tensor, how);
        }
        check::contiguous(tensor)?;
        if tensor.numel() == 0 {
            return Ok(());
        }
        self.queue(Operation::AllReduce(tensor, how))
    }

    fn broadcast(&self, tensor: &Tensor, from: usize) -> Result<()> {
        if !self.is_on_gpu(tensor)? {
            return self.gloo.broadcast(tensor, from);
        }
        check::contiguous(tensor)?;
        check::member(from, self.members())?;
        if tensor.numel() == 0 {
            return Ok(());
        }
        self.queue(Operation::Broadcast { tensor, from })
    }

    fn all_gather(&self, part: &Tensor, whole: &Tensor) -> Result<()> {
        if !self.are_on_gpu(part, whole)? {
            return self.gloo.all_gather(part, whole);
        }
        check::parts(part, whole, self.members().len())?;
        if part.numel() == 0 {
            return Ok(());
        }
        self.queue(Operation::AllGather { part, whole })
    }

    fn reduce_scatter(&self, whole: &Tensor, part: &Tensor) -> Result<()> {
        if !self.are_on_gpu(part, whole)? {
            return self.gloo.reduce_scatter(whole, part);
        }
        check::parts(part, whole, self.members().len())?;
        if part.numel() == 0 {
            return Ok(());
        }
        self.queue(Operation::ReduceScatter { whole, part })
    }

    fn begin_all_gather(&self, part: &Tensor, whole: &Tensor) -> Result<Pending> {
        if !self.are_on_gpu(part, whole)? || part.numel() == 0 {
            return self.gloo.begin_all_gather(part, whole);
        }
        check::parts(part, whole, self.members().len())?;
        self.begin(Operation::AllGather { part, whole }, [part, whole])
    }

    fn begin_reduce_scatter(&self, whole: &Tensor, part: &Tensor) -> Result<Pending> {
        if !self.are_on_gpu(part, whole)? || part.numel() == 0 {
            return self.gloo.begin_reduce_scatter(whole, part);
        }
        check::parts(part, whole, self.members().len())?;
        self.begin(Operation::ReduceScatter { whole, part }, [part, whole])
    }

    fn send(&self, tensor: &Tensor, to: usize) -> Result<Sending> {
        if !self.watch.gpu().holds(tensor)? {
            return self.gloo.send(tensor, to);
        }
        self.watch.check()?;
        check::contiguous(tensor)?;
        check::peer(to, self.place(), self.members())?;
        if tensor.numel() == 0 {
            return Ok(Sending(Box::new(|| Ok(()))));
        }
        let mut outgoing = lock(&self.outgoing);
        let line = outgoing
            .entry(to)
            .or_insert_with(|| Outgoing::open(self.line(to)));
        line.send(tensor)
    }

    fn receive(&self, tensor: &Tensor, from: usize) -> Result<()> {
        self.receive_all(&[(tensor, from)])
    }

    fn receive_all(&self, messages: &[(&Tensor, usize)]) -> Result<()> {
        let mut incoming = lock(&self.incoming);
        let mut on_gpu = vec![];
        for &(tensor, from) in messages {
            if !self.watch.gpu().holds(tensor)? {
                self.gloo.receive(tensor, from)?;
                continue;
            }
            self.watch.check()?;
            check::contiguous(tensor)?;
            check::peer(from, self.place(), self.members())?;
            if let Entry::Vacant(line) = incoming.entry(from) {
                line.insert(Incoming::open(self.line(from))?);
            }
            on_gpu.extend((tensor.numel() > 0).then_some((from, tensor)));
        }
        let mut some: Vec<(&Incoming, &Tensor)> = vec![];
        for (from, tensor) in on_gpu {
            let line = &incoming[&from];
            let is_new = !line.is_connected();
            let again = some.iter().any(|(other, _)| std::ptr::eq(*other, line));
            if is_new || again || some.len() == TOGETHER {
                line::receive(&std::mem::take(&mut some))?;
            }
            some.push((line, tensor));
            if is_new {
                line::receive(&std::mem::take(&mut some))?;
            }
        }
        line::receive(&some)
    }

    fn agrees_on_collectives(&self) -> Result<bool> {
        self.gloo.agrees_on_collectives()
    }

    fn settle(&self) -> Result<()> {
        let others = self.members().iter().copied();
        let others = others.filter(|rank| *rank != self.members()[self.place()]);
        let stream = self.watch.gpu().stream()?;
        self.watch.settle(&stream, &others.collect::<Vec<_>>())
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
