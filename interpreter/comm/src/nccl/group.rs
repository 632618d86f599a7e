//! A process group of ranks with GPUs: CPU tensors go through gloo, GPU tensors through NCCL.

use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use cudarc::driver::{CudaEvent, CudaStream};
use tch::{Kind, Tensor};

use super::communicator::Communicator;
use super::gpu::{Gpu, is_capturing};
use super::native::{Id, Operation};
use super::p2p::Links;
use super::symmetric::SymmetricBuffer;
use super::watchdog::Watchdog;
use crate::alone::copy;
use crate::gloo::GlooGroup;
use crate::recorded::Collective;
use crate::waits::Wait;
use crate::{Combine, CommError, Group, MemberRows, Pending, Result, Sending, check, lock};

/// A group of several members that this rank is in.
#[derive(Debug)]
pub(super) struct NcclGroup {
    gloo: Arc<GlooGroup>,
    watchdog: Arc<Watchdog>,
    /// Communicator of all members; created at the first call with a GPU tensor.
    communicator: Mutex<Option<Communicator>>,
    /// Side stream for collectives that overlap with computation.
    side_stream: OnceLock<Arc<CudaStream>>,
    symmetric: OnceLock<SymmetricBuffer>,
    links: Mutex<Links>,
}

/// A collective on the side stream, with the tensors that it uses.
struct Overlapped {
    gpu: Gpu,
    /// Completes with the collective; `None` once the current stream has waited for it.
    finished: Option<CudaEvent>,
    _kept: [Tensor; 2],
}

impl Overlapped {
    fn wait(&mut self) -> Result<()> {
        if let Some(finished) = self.finished.take() {
            let _wait = Wait::begin();
            self.gpu.stream()?.wait(&finished)?;
        }
        Ok(())
    }
}

/// An abandoned collective still uses its tensors, so they are freed only after a wait.
impl Drop for Overlapped {
    fn drop(&mut self) {
        let _ = self.wait();
    }
}

impl NcclGroup {
    pub(super) fn new(gloo: GlooGroup, watchdog: Arc<Watchdog>) -> Self {
        let gloo = Arc::new(gloo);
        NcclGroup {
            links: Mutex::new(Links::new(gloo.clone(), watchdog.clone())),
            gloo,
            watchdog,
            communicator: Mutex::default(),
            side_stream: OnceLock::new(),
            symmetric: OnceLock::new(),
        }
    }

    /// Whether a tensor is on this rank's GPU.
    fn is_on_gpu(&self, tensor: &Tensor) -> Result<bool> {
        self.watchdog.check()?;
        self.watchdog.gpu().holds(tensor)
    }

    /// Whether both tensors are on this rank's GPU. It is an error if only one is.
    fn are_on_gpu(&self, part: &Tensor, whole: &Tensor) -> Result<bool> {
        let on_gpu = self.is_on_gpu(part)?;
        if on_gpu == self.is_on_gpu(whole)? {
            Ok(on_gpu)
        } else {
            Err(CommError::invalid(format!(
                "a shard is on {:?} and the full tensor on {:?}",
                part.device(),
                whole.device()
            )))
        }
    }

    /// Creates the communicator of all members. Group rank 0 generates its unique id.
    fn create_communicator(&self) -> Result<Communicator> {
        let mut id_words = [0; Id::WORDS];
        if self.group_rank() == 0 {
            id_words = Id::generate()?.0;
        }

        let shared = Tensor::from_slice(&id_words);
        self.gloo.broadcast(&shared, 0)?;
        shared.copy_data(&mut id_words, Id::WORDS);

        let position = (self.group_rank(), self.members());
        Communicator::join(&self.watchdog, Id(id_words), position, None)
    }

    /// Enqueues a collective on the current stream. libtorch's allocator reuses memory in stream order, so the tensors stay
    /// valid.
    fn queue(&self, operation: Operation) -> Result<()> {
        let _wait = Wait::begin();
        self.queue_on(operation, &*self.watchdog.gpu().stream()?)
    }

    /// Enqueues a collective on the side stream, after all work on the current one. `tensors` are kept until the current stream
    /// waits for it, so libtorch's allocator does not reuse their memory before.
    fn begin(&self, operation: Operation, tensors: [&Tensor; 2]) -> Result<Pending> {
        let gpu = self.watchdog.gpu().clone();
        let side_stream = match self.side_stream.get() {
            Some(side_stream) => side_stream,
            None => {
                let stream = gpu.side_stream()?;
                self.side_stream.get_or_init(|| stream)
            }
        };

        side_stream.wait(&gpu.stream()?.record_event(None)?)?;
        self.queue_on(operation, side_stream)?;
        let mut collective = Overlapped {
            gpu,
            finished: Some(side_stream.record_event(None)?),
            _kept: tensors.map(Tensor::shallow_clone),
        };
        Ok(Pending(Box::new(move || collective.wait())))
    }

    /// Enqueues a collective on `stream`, creating the communicator at the first use. It also adds the collective to
    /// the sequence that members compare to detect mismatches; the callers do so for an all-to-all.
    fn queue_on(&self, operation: Operation, stream: &CudaStream) -> Result<()> {
        let mut communicator = lock(&self.communicator);
        let communicator = match &mut *communicator {
            Some(communicator) => communicator,
            None if is_capturing(stream)? => {
                return Err(CommError::new("a group's first operation on GPUs cannot be part of a CUDA graph"));
            }
            none => none.insert(self.create_communicator()?),
        };

        // A capture may fail midway on some ranks, so its collectives are not part of the sequence.
        if !is_capturing(stream)? {
            let (kind, whole) = match operation {
                Operation::AllReduce(tensor, _) => (Collective::AllReduce, tensor),
                Operation::Broadcast { tensor, .. } => (Collective::Broadcast, tensor),
                Operation::AllGather { whole, .. } => (Collective::AllGather, whole),
                Operation::ReduceScatter { whole, .. } => (Collective::ReduceScatter, whole),
                _ => return communicator.queue(operation, stream),
            };
            self.gloo.sequence.issue(kind, whole);
        }
        communicator.queue(operation, stream)
    }

    /// The non-empty parts of an all-to-all that belong to other members, each with its group rank.
    fn peer_parts(&self, parts: Vec<Tensor>) -> Vec<(usize, Tensor)> {
        parts
            .into_iter()
            .enumerate()
            .filter(|(member, part)| *member != self.group_rank() && part.numel() > 0)
            .collect()
    }

    /// Divides messages into those on the host, and the non-empty ones on the GPU.
    fn by_device<'t>(&self, messages: &[(&'t Tensor, usize)]) -> Result<[Vec<(&'t Tensor, usize)>; 2]> {
        let mut on_host = vec![];
        let mut on_gpu = vec![];
        for &(tensor, peer) in messages {
            check::contiguous(tensor)?;
            check::peer(peer, self.group_rank(), self.members())?;
            if !self.watchdog.gpu().holds(tensor)? {
                on_host.push((tensor, peer));
            } else if tensor.numel() > 0 {
                on_gpu.push((tensor, peer));
            }
        }
        Ok([on_host, on_gpu])
    }
}

impl Group for NcclGroup {
    fn group_rank(&self) -> usize {
        self.gloo.group_rank()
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

        // Only a sum of a tensor in the symmetric buffer takes the low-latency kernel. All others go through NCCL.
        let Some(buffer) = self.symmetric.get().filter(|buffer| how == Combine::Sum && buffer.holds(tensor)) else {
            return self.queue(Operation::AllReduce(tensor, how));
        };
        if !is_capturing(&*self.watchdog.gpu().stream()?)? {
            self.gloo.sequence.issue(Collective::AllReduce, tensor);
        }
        let _wait = Wait::begin();
        buffer.all_reduce(tensor)
    }

    fn open_symmetric_buffer(&self, timeout: Duration) -> Result<()> {
        if self.symmetric.get().is_none() {
            let buffer = SymmetricBuffer::open(&self.gloo, &self.watchdog, timeout)?;
            self.symmetric.get_or_init(|| buffer);
        }
        Ok(())
    }

    fn symmetric_tensor(&self, shape: &[i64], kind: Kind) -> Option<Tensor> {
        self.symmetric.get()?.view(shape, kind)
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

    fn all_to_all(&self, send: &Tensor, send_rows: &[i64], receive: &Tensor, receive_rows: &[i64]) -> Result<()> {
        if !self.are_on_gpu(send, receive)? {
            return self.gloo.all_to_all(send, send_rows, receive, receive_rows);
        }

        let group_rank = self.group_rank();
        let sides = [(send, send_rows), (receive, receive_rows)];
        let [outgoing, incoming] = check::splits(sides, group_rank, self.members().len())?;
        copy(&outgoing[group_rank], &incoming[group_rank]);

        let [sends, receives] = &[outgoing, incoming].map(|parts| self.peer_parts(parts));
        // This is queued even without any rows, since all members create the communicator together.
        self.queue(Operation::AllToAll { sends, receives })?;
        if !is_capturing(&*self.watchdog.gpu().stream()?)? {
            self.gloo.sequence.issue(Collective::AllToAll, send);
        }
        Ok(())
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

    fn begin_all_reduce(&self, tensor: &Tensor, how: Combine) -> Result<Pending> {
        if !self.is_on_gpu(tensor)? || tensor.numel() == 0 {
            return self.all_reduce(tensor, how).map(|()| Pending::done());
        }
        check::contiguous(tensor)?;
        self.begin(Operation::AllReduce(tensor, how), [tensor, tensor])
    }

    fn begin_all_to_all(&self, send: MemberRows, receive: MemberRows) -> Result<Pending> {
        if !self.are_on_gpu(send.tensor, receive.tensor)? {
            return self.gloo.begin_all_to_all(send, receive);
        }

        let parts = [send.parts(self.members().len())?, receive.parts(self.members().len())?];
        let [own_source, own_target] = parts.each_ref().map(|parts| parts[self.group_rank()].shallow_clone());
        check::own_rows(&own_source, &own_target)?;

        let [sends, receives] = &parts.map(|parts| self.peer_parts(parts));
        let pending = self.begin(Operation::AllToAll { sends, receives }, [send.tensor, receive.tensor])?;
        self.gloo.sequence.issue(Collective::AllToAll, send.tensor);
        copy(&own_source, &own_target);
        Ok(pending)
    }

    fn send(&self, tensor: &Tensor, to: usize) -> Result<Sending> {
        self.exchange(&[(tensor, to)], &[])
    }

    fn receive(&self, tensor: &Tensor, from: usize) -> Result<()> {
        self.exchange(&[], &[(tensor, from)]).map(drop)
    }

    fn exchange(&self, sends: &[(&Tensor, usize)], receives: &[(&Tensor, usize)]) -> Result<Sending> {
        let _wait = (!receives.is_empty()).then(Wait::begin);
        let [host_sends, gpu_sends] = self.by_device(sends)?;
        let [host_receives, gpu_receives] = self.by_device(receives)?;

        let mut handles = vec![Group::exchange(&*self.gloo, &host_sends, &host_receives)?];
        if !gpu_sends.is_empty() || !gpu_receives.is_empty() {
            self.watchdog.check()?;
            let launched = lock(&self.links).exchange(&gpu_sends, &gpu_receives);
            // After a partial exchange, the ends of a link are out of step.
            handles.extend(launched.inspect_err(|error| self.watchdog.fail(error.clone()))?);
        }
        Ok(Sending::all(handles))
    }

    fn agrees_on_collectives(&self) -> Result<bool> {
        self.gloo.agrees_on_collectives()
    }

    fn synchronize(&self) -> Result<()> {
        let mut others = self.members().to_vec();
        others.remove(self.group_rank());
        let stream = self.watchdog.gpu().stream()?;
        self.watchdog.synchronize(&stream, &others)
    }
}
