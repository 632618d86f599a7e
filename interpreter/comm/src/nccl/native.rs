//! Bindings to NCCL, which is loaded when a run first needs it.
//!
//! [`Communicator`](super::communicator::Communicator) and its owners uphold NCCL's preconditions: one call at a time per
//! communicator and none after its end, and tensors that are contiguous, on its GPU, and keep their memory until the stream has
//! passed the operation.
//!
//! cudarc binds them too. But it looks for `libnccl.so`, while NVIDIA's packages and PyTorch's have `libnccl.so.2`, and it
//! panics where it finds none.

use std::error::Error;
use std::ffi::{CStr, c_char, c_int, c_uint, c_void};
use std::ptr::{null, null_mut};
use std::sync::OnceLock;

use cudarc::driver::CudaStream;
use libloading::Library;
use tch::{Kind, Tensor};

use crate::{Combine, CommError, Result};

/// The version that all later ones are compatible with.
const LIBRARY: &str = "libnccl.so.2";

#[repr(C)]
struct CComm {
    _private: [u8; 0],
}

/// `ncclUniqueId`, which all members need to create a communicator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(C)]
pub(super) struct Id(pub(super) [i64; Id::WORDS]);

/// `ncclConfig_t` as of version 2.17; later versions have more fields.
#[repr(C)]
struct Config {
    size: usize,
    magic: c_uint,
    version: c_uint,
    blocking: c_int,
    cluster: c_int,
    min_blocks: c_int,
    max_blocks: c_int,
    network: *const c_char,
}

/// NCCL's value for an unset option.
const UNDEFINED: c_int = c_int::MIN;

/// Declares the functions that are looked up.
macro_rules! functions {
    ($($name:ident($($argument:ty),*) -> $result:ty;)*) => {
        #[allow(non_snake_case)]
        struct Functions {
            $($name: unsafe extern "C" fn($($argument),*) -> $result,)*
        }

        impl Functions {
            fn find(library: &Library) -> std::result::Result<Self, libloading::Error> {
                // SAFETY: these are the signatures of `nccl.h`.
                unsafe {
                    Ok(Functions { $($name: *library.get(stringify!($name))?,)* })
                }
            }
        }
    };
}

type Comm = *mut CComm;
type Stream = *mut c_void;

functions! {
    ncclGetUniqueId(*mut Id) -> c_int;
    ncclCommInitRankConfig(*mut Comm, c_int, Id, c_int, *const Config) -> c_int;
    ncclCommFinalize(Comm) -> c_int;
    ncclCommDestroy(Comm) -> c_int;
    ncclCommAbort(Comm) -> c_int;
    ncclCommGetAsyncError(Comm, *mut c_int) -> c_int;
    ncclGetErrorString(c_int) -> *const c_char;
    ncclGetLastError(Comm) -> *const c_char;
    ncclAllReduce(*const c_void, *mut c_void, usize, c_int, c_int, Comm, Stream) -> c_int;
    ncclBroadcast(*const c_void, *mut c_void, usize, c_int, c_int, Comm, Stream) -> c_int;
    ncclAllGather(*const c_void, *mut c_void, usize, c_int, Comm, Stream) -> c_int;
    ncclReduceScatter(*const c_void, *mut c_void, usize, c_int, c_int, Comm, Stream) -> c_int;
    ncclGroupStart() -> c_int;
    ncclGroupEnd() -> c_int;
    ncclSend(*const c_void, usize, c_int, c_int, Comm, Stream) -> c_int;
    ncclRecv(*mut c_void, usize, c_int, c_int, Comm, Stream) -> c_int;
}

/// Loads the library, or says what is missing.
pub(super) fn open() -> Result<()> {
    functions().map(drop)
}

fn functions() -> Result<&'static Functions> {
    static LOADED: OnceLock<Result<Functions>> = OnceLock::new();
    let loaded = LOADED.get_or_init(|| {
        let missing = |error: libloading::Error| {
            // The reason is in the source of the error, if it has one.
            let detail = error.source().map(ToString::to_string);
            let detail = detail.unwrap_or_else(|| error.to_string());
            CommError::new(format!("GPU communication needs NCCL 2.17 or later, which cannot be loaded: {detail}"))
        };

        // SAFETY: NVIDIA's library runs nothing on loading that depends on this process.
        let library = unsafe { Library::new(LIBRARY) }.map_err(missing)?;
        let functions = Functions::find(&library).map_err(missing)?;
        // The functions must live as long as the process.
        std::mem::forget(library);
        Ok(functions)
    });
    loaded.as_ref().map_err(Clone::clone)
}

/// Converts an `ncclResult_t` to a result.
fn to_result(functions: &Functions, status: c_int) -> Result<()> {
    if status == 0 {
        return Ok(());
    }

    // SAFETY: both return strings that live as long as the library, or until its next error in this thread.
    let [summary, detail] = unsafe {
        [(functions.ncclGetErrorString)(status), (functions.ncclGetLastError)(null_mut())].map(|text| {
            if text.is_null() { String::new() } else { CStr::from_ptr(text).to_string_lossy().into_owned() }
        })
    };
    let detail = detail.lines().next().unwrap_or_default().trim();
    Err(CommError::from_gpu("NCCL", if detail.is_empty() { summary } else { format!("{summary}: {detail}") }))
}

impl Id {
    /// Length in i64 words.
    pub(super) const WORDS: usize = 16;

    /// Generates a new id.
    pub(super) fn generate() -> Result<Id> {
        let functions = functions()?;
        let mut id = Id([0; Id::WORDS]);
        // SAFETY: the call writes the 128 bytes of an id.
        to_result(functions, unsafe { (functions.ncclGetUniqueId)(&mut id) })?;
        Ok(id)
    }
}

/// An NCCL operation. Single sends and receives use communicators of two members. An all-to-all has the tensors to
/// send and to receive, each with its peer's group rank, and is queued within a [`group_call`].
#[derive(Debug)]
pub(super) enum Operation<'a> {
    AllReduce(&'a Tensor, Combine),
    Broadcast { tensor: &'a Tensor, from: usize },
    AllGather { part: &'a Tensor, whole: &'a Tensor },
    ReduceScatter { whole: &'a Tensor, part: &'a Tensor },
    AllToAll { sends: Parts<'a>, receives: Parts<'a> },
    Send { tensor: &'a Tensor, to: usize },
    Receive { tensor: &'a Tensor, from: usize },
}

/// Non-empty tensors, each with a group rank.
pub(super) type Parts<'a> = &'a [(usize, Tensor)];

/// Runs `queue` between `ncclGroupStart` and `ncclGroupEnd`, so that none of its operations waits for another.
pub(super) fn group_call(queue: impl FnOnce() -> Result<()>) -> Result<()> {
    let functions = functions()?;
    // SAFETY: what is queued between the two calls follows the rules of `Handle::queue`, and the second one always comes.
    to_result(functions, unsafe { (functions.ncclGroupStart)() })?;
    let queued = queue();
    queued.and(to_result(functions, unsafe { (functions.ncclGroupEnd)() }))
}

/// An `ncclComm_t`. Only [`Handle::close`] or [`Handle::abort`] frees it, after which nothing may be called on it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Handle(Comm);

// SAFETY: a communicator belongs to no thread. NCCL asks for one call at a time, except for an abort.
unsafe impl Send for Handle {}
// SAFETY: as above.
unsafe impl Sync for Handle {}

impl Handle {
    /// Creates a communicator; blocks until all members have called this with their group rank and the same `id`, each in a
    /// thread that is bound to its GPU. `blocks` limits the thread blocks (CTAs) that it uses at a time.
    pub(super) fn join(id: Id, (group_rank, size): (usize, usize), blocks: Option<usize>) -> Result<Handle> {
        let functions = functions()?;
        let config = Config {
            size: size_of::<Config>(),
            magic: 0xcafe_beef,
            version: 21700,
            // Otherwise NCCL starts a thread for every operation.
            blocking: 1,
            cluster: UNDEFINED,
            min_blocks: UNDEFINED,
            max_blocks: blocks.map_or(UNDEFINED, |blocks| blocks as c_int),
            network: null(),
        };

        let mut comm = null_mut();
        // SAFETY: the call reads the configuration and writes the pointer if it succeeds.
        to_result(functions, unsafe {
            let group_rank = group_rank as c_int;
            let size = size as c_int;
            (functions.ncclCommInitRankConfig)(&mut comm, size, id, group_rank, &config)
        })?;
        Ok(Handle(comm))
    }

    /// Enqueues an operation on a stream.
    pub(super) fn queue(self, operation: &Operation, cuda_stream: &CudaStream) -> Result<()> {
        let functions = functions()?;
        let comm = self.0;
        let stream = cuda_stream.cu_stream().cast();
        // Operations without a reduction move bytes.
        const BYTE: c_int = 0;
        let bytes = |tensor: &Tensor| tensor.numel() * tensor.kind().elt_size_in_bytes();

        // SAFETY: callers uphold the preconditions in the module's docs; counts are those of the tensors.
        let status = unsafe {
            match *operation {
                Operation::AllReduce(tensor, how) => {
                    let data = tensor.data_ptr();
                    let kind = data_type(tensor.kind())?;
                    let how = reduction(how);
                    (functions.ncclAllReduce)(data, data, tensor.numel(), kind, how, comm, stream)
                }
                Operation::ReduceScatter { whole, part } => {
                    let from = whole.data_ptr();
                    let to = part.data_ptr();
                    let kind = data_type(part.kind())?;
                    let how = reduction(Combine::Sum);
                    (functions.ncclReduceScatter)(from, to, part.numel(), kind, how, comm, stream)
                }
                Operation::Broadcast { tensor, from } => {
                    let data = tensor.data_ptr();
                    let from = from as c_int;
                    (functions.ncclBroadcast)(data, data, bytes(tensor), BYTE, from, comm, stream)
                }
                Operation::AllGather { part, whole } => {
                    let from = part.data_ptr();
                    let to = whole.data_ptr();
                    (functions.ncclAllGather)(from, to, bytes(part), BYTE, comm, stream)
                }
                Operation::AllToAll { sends, receives } => {
                    let sends = sends.iter().map(|(to, tensor)| Operation::Send { tensor, to: *to });
                    let receives = receives.iter().map(|(from, tensor)| Operation::Receive { tensor, from: *from });
                    return sends.chain(receives).try_for_each(|operation| self.queue(&operation, cuda_stream));
                }
                Operation::Send { tensor, to } => {
                    let data = tensor.data_ptr();
                    let to = to as c_int;
                    (functions.ncclSend)(data, bytes(tensor), BYTE, to, comm, stream)
                }
                Operation::Receive { tensor, from } => {
                    let data = tensor.data_ptr();
                    let from = from as c_int;
                    (functions.ncclRecv)(data, bytes(tensor), BYTE, from, comm, stream)
                }
            }
        };
        to_result(functions, status)
    }

    /// The communicator's asynchronous error, if it has one.
    pub(super) fn failure(self) -> Result<()> {
        let functions = functions()?;
        let mut status = 0;
        // SAFETY: as for `queue`; the call writes the number.
        to_result(functions, unsafe { (functions.ncclCommGetAsyncError)(self.0, &mut status) })?;
        to_result(functions, status)
    }

    /// Finalises the communicator with all members, and frees it.
    pub(super) fn close(self) -> Result<()> {
        let functions = functions()?;
        // SAFETY: as for `queue`.
        unsafe {
            to_result(functions, (functions.ncclCommFinalize)(self.0))?;
            to_result(functions, (functions.ncclCommDestroy)(self.0))
        }
    }

    /// Aborts all operations, and frees the communicator. A call that waits for other members returns.
    pub(super) fn abort(self) -> Result<()> {
        let functions = functions()?;
        // SAFETY: as for `queue`, except that NCCL allows an abort while another call is blocked.
        to_result(functions, unsafe { (functions.ncclCommAbort)(self.0) })
    }
}

/// The `ncclDataType_t` of a dtype that NCCL can reduce.
fn data_type(kind: Kind) -> Result<c_int> {
    Ok(match kind {
        Kind::Int64 => 4,
        Kind::Half => 6,
        Kind::Float => 7,
        Kind::Double => 8,
        Kind::BFloat16 => 9,
        kind => {
            return Err(CommError::invalid(format!("NCCL cannot reduce tensors of {kind:?}")));
        }
    })
}

fn reduction(how: Combine) -> c_int {
    match how {
        Combine::Sum => 0,
        Combine::Max => 2,
    }
}
