//! libtorch's symmetric memory: a buffer on each GPU of a group that all of them map, so that an all-reduce is one short kernel.
//!
//! The kernels spin on *signal pads*: a member sets a word of each peer's pad from 0 to 1, and then resets each word of its own.
//! They have no timeout, and `ncclCommAbort` does not end them.

use std::ffi::c_char;
use std::ptr::null_mut;
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use cudarc::driver::sys::{self, CUdeviceptr};
use tch::{Kind, Tensor};
use torch_sys::C_tensor;

use super::gpu::Gpu;
use super::watchdog::{POLL, Watchdog};
use crate::gloo::GlooGroup;
use crate::gloo::native::{CStore, c_text, call};
use crate::{CommError, Group, Result, lock};

/// Size of a group's symmetric buffer. Larger all-reduces are bound by bandwidth, and go through NCCL.
pub const SYMMETRIC_BYTES: usize = 8 << 20;

/// libtorch's kernels take sizes that are multiples of this many bytes.
const ALIGNMENT: usize = 4;

/// Time for which the signal pads keep a value while waiting kernels are released.
const PULSE: Duration = Duration::from_micros(50);

#[repr(C)]
#[derive(Debug)]
struct CSymmetric {
    _private: [u8; 0],
}

// SAFETY: these are the signatures of `bridge/symmetric.cpp`.
unsafe extern "C" {
    fn rlhf_comm_symmetric_open(
        store: *mut CStore,
        prefix: *const c_char,
        group_rank: i32,
        size: i32,
        gpu: i8,
        capacity: i64,
        out: *mut *mut CSymmetric,
        buffer: *mut *mut C_tensor,
        pads: *mut CUdeviceptr,
        pad_bytes: *mut usize,
        error: *mut c_char,
    ) -> bool;
    fn rlhf_comm_symmetric_all_reduce(symmetric: &CSymmetric, tensor: *const C_tensor, error: *mut c_char) -> bool;
}

/// A member's symmetric buffer. The memory is never freed: CUDA graphs hold its address, and freeing waits for the GPU.
#[derive(Debug)]
pub(super) struct SymmetricBuffer {
    native: &'static CSymmetric,
    bytes: Mutex<Tensor>,
    /// Closed with the buffer, which ends the thread of [`SignalPads::release_on_failure`].
    _keep_alive: Sender<()>,
}

impl SymmetricBuffer {
    /// Allocates the buffer, and maps those of the other members, which do the same.
    pub(super) fn open(group: &Arc<GlooGroup>, watchdog: &Arc<Watchdog>, timeout: Duration) -> Result<Self> {
        let (send, opened) = channel();
        let group = group.clone();
        let gpu = watchdog.gpu().clone();
        // libtorch may wait forever for a member that has failed. The thread is then abandoned.
        thread::spawn(move || send.send(rendezvous(&group, &gpu, timeout)).ok());

        let timed_out = |_| CommError::timeout(format!("no rendezvous within {:.0} s", timeout.as_secs_f64()));
        let outcome = opened.recv_timeout(timeout).map_err(timed_out)?;
        let (native, bytes, pads) = outcome?;
        Ok(SymmetricBuffer { native, bytes: Mutex::new(bytes), _keep_alive: pads.release_on_failure(watchdog)? })
    }

    /// The beginning of the buffer as a tensor, if libtorch's kernels support its size and dtype.
    pub(super) fn view(&self, shape: &[i64], kind: Kind) -> Option<Tensor> {
        let size = shape.iter().product::<i64>() as usize * kind.elt_size_in_bytes();
        is_supported(size, kind).then(|| lock(&self.bytes).narrow(0, 0, size as i64).view_dtype(kind).view(shape))
    }

    /// Whether a contiguous tensor is a [`view`](Self::view).
    pub(super) fn holds(&self, tensor: &Tensor) -> bool {
        let size = tensor.numel() * tensor.kind().elt_size_in_bytes();
        tensor.data_ptr() == lock(&self.bytes).data_ptr() && is_supported(size, tensor.kind())
    }

    /// Enqueues the sum of the members' views on the current stream.
    pub(super) fn all_reduce(&self, view: &Tensor) -> Result<()> {
        // SAFETY: the tensor lives through the call, and its memory forever.
        call(|error| unsafe { rlhf_comm_symmetric_all_reduce(self.native, view.as_ptr(), error) })
    }
}

fn is_supported(size: usize, kind: Kind) -> bool {
    matches!(kind, Kind::BFloat16 | Kind::Float)
        && (1..=SYMMETRIC_BYTES).contains(&size)
        && size.is_multiple_of(ALIGNMENT)
}

fn rendezvous(group: &GlooGroup, gpu: &Gpu, timeout: Duration) -> Result<(&'static CSymmetric, Tensor, SignalPads)> {
    gpu.bind_thread()?;
    let store = group.connect_to_store(timeout)?;
    let prefix = c_text(&format!("{}/symmetric", group.prefix))?;

    let mut native = null_mut();
    let mut bytes = null_mut();
    let mut pads = SignalPads { addresses: vec![0; group.members().len()], group_rank: group.group_rank(), bytes: 0 };
    // SAFETY: the store is open, the prefix lives through the call, and there is room for an address per member.
    call(|error| unsafe {
        rlhf_comm_symmetric_open(
            store.as_ptr(),
            prefix.as_ptr(),
            group.group_rank() as i32,
            group.members().len() as i32,
            gpu.ordinal() as i8,
            SYMMETRIC_BYTES as i64,
            &mut native,
            &mut bytes,
            pads.addresses.as_mut_ptr(),
            &mut pads.bytes,
            error,
        )
    })?;
    // SAFETY: the call has written both pointers. The first is never freed or changed, and the second is ours to free.
    Ok(unsafe { (&*native, Tensor::from_ptr(bytes), pads) })
}

/// The signal pads of all members, as this GPU maps them.
struct SignalPads {
    addresses: Vec<CUdeviceptr>,
    /// This rank's index among them.
    group_rank: usize,
    bytes: usize,
}

impl SignalPads {
    /// Starts a thread that stands in for the peers once this rank's groups are aborted, until the result is dropped.
    ///
    /// A run that stops amid decoding has queued all-reduces that some member never joins, and needs its GPU to save. As with
    /// NCCL's aborted collectives, their results are garbage.
    fn release_on_failure(self, watchdog: &Arc<Watchdog>) -> Result<Sender<()>> {
        let (keep_alive, shutdown) = channel();
        let gpu = watchdog.gpu().clone();
        let stream = gpu.side_stream()?;
        let has_failed = watchdog.failure_probe();

        // If this thread fails, the run's watchdog ends the process.
        thread::spawn(move || -> Result<()> {
            // Sleep until a group fails or the buffer is dropped.
            let is_open_after = |pause| shutdown.recv_timeout(pause) == Err(RecvTimeoutError::Timeout);
            while !has_failed() && is_open_after(POLL) {}

            gpu.bind_thread()?;
            // Alternate between two phases. Zeros in all pads let a blocked kernel signal its peers, and ones in this
            // rank's pad look to it like their answers.
            let phases = [(&self.addresses[..], 0), (&self.addresses[self.group_rank..=self.group_rank], 1)];
            for (pads, value) in phases.into_iter().cycle() {
                if !is_open_after(PULSE) {
                    break;
                }
                for &pad in pads {
                    let words = self.bytes / size_of::<u32>();
                    // SAFETY: a pad has that many words and stays mapped, also after its owner's exit.
                    unsafe { sys::cuMemsetD32Async(pad, value, words, stream.cu_stream()) }.result()?;
                }
                stream.synchronize()?;
            }
            Ok(())
        });
        Ok(keep_alive)
    }
}
