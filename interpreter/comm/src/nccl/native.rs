//! NCCL's functions, from the library that is found when a run first needs it.
//!
//! They ask of their callers what [`Communicator`](super::communicator::Communicator) and its owners see to: one call at a
//! time on a communicator and none after its end, and tensors that are contiguous, on its GPU, and keep their memory until
//! the stream has passed.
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

use crate::{Broken, Combine, Result};

/// The version that all later ones are compatible with.
const LIBRARY: &str = "libnccl.so.2";

#[repr(C)]
struct Communicator {
    _private: [u8; 0],
}

/// What all members of a communicator that is to be made must know.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(C)]
pub(super) struct Id(pub(super) [i64; Id::NUMBERS]);

/// How a communicator is made, as of version 2.17: later ones have more to choose.
#[repr(C)]
struct Config {
    size: usize,
    magic: c_uint,
    version: c_uint,
    blocking: c_int,
    cluster: c_int,
    least_blocks: c_int,
    most_blocks: c_int,
    network: *const c_char,
}

/// What NCCL takes for a number that was not chosen.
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

type Comm = *mut Communicator;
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

/// Opens the library, or says what is missing.
pub(super) fn open() -> Result<()> {
    functions().map(drop)
}

fn functions() -> Result<&'static Functions> {
    static FOUND: OnceLock<Result<Functions>> = OnceLock::new();
    let found = FOUND.get_or_init(|| {
        let missing = |error: libloading::Error| {
            // The reason is in the source of the error, if it has one.
            let why = error.source().map(ToString::to_string);
            let why = why.unwrap_or_else(|| error.to_string());
            Broken::because(format!(
                "GPUs speak by NCCL 2.17 or later, which cannot be opened: {why}"
            ))
        };
        // SAFETY: NVIDIA's library runs nothing on loading that depends on this process.
        let library = unsafe { Library::new(LIBRARY) }.map_err(missing)?;
        let functions = Functions::find(&library).map_err(missing)?;
        // The functions are there as long as the process.
        std::mem::forget(library);
        Ok(functions)
    });
    found.as_ref().map_err(Clone::clone)
}

/// NCCL's answer as a result.
fn said(functions: &Functions, answer: c_int) -> Result<()> {
    if answer == 0 {
        return Ok(());
    }
    // SAFETY: both give texts that live as long as the library, or until its next error in this thread.
    let [what, why] = unsafe {
        [
            (functions.ncclGetErrorString)(answer),
            (functions.ncclGetLastError)(null_mut()),
        ]
        .map(|text| {
            if text.is_null() {
                String::new()
            } else {
                CStr::from_ptr(text).to_string_lossy().into_owned()
            }
        })
    };
    let why = why.lines().next().unwrap_or_default().trim();
    Err(Broken::because(if why.is_empty() {
        format!("NCCL: {what}")
    } else {
        format!("NCCL: {what}: {why}")
    }))
}

impl Id {
    /// Numbers that it is made of.
    pub(super) const NUMBERS: usize = 16;

    /// A new one.
    pub(super) fn draw() -> Result<Id> {
        let functions = functions()?;
        let mut id = Id([0; Id::NUMBERS]);
        // SAFETY: the call writes the 128 bytes of an id.
        said(functions, unsafe { (functions.ncclGetUniqueId)(&mut id) })?;
        Ok(id)
    }
}

/// What the members of a communicator do together. Messages go between the two members of one.
#[derive(Debug)]
pub(super) enum Operation<'a> {
    AllReduce(&'a Tensor, Combine),
    Broadcast { tensor: &'a Tensor, from: usize },
    AllGather { part: &'a Tensor, whole: &'a Tensor },
    ReduceScatter { whole: &'a Tensor, part: &'a Tensor },
    Send { tensor: &'a Tensor, to: usize },
    Receive { tensor: &'a Tensor, from: usize },
}

/// Queues all that `queue` does at once: none of it waits for the rest.
pub(super) fn together(queue: impl FnOnce() -> Result<()>) -> Result<()> {
    let functions = functions()?;
    // SAFETY: what is queued between the two calls follows the rules of `Handle::queue`, and the second one always comes.
    said(functions, unsafe { (functions.ncclGroupStart)() })?;
    let queued = queue();
    queued.and(said(functions, unsafe { (functions.ncclGroupEnd)() }))
}

/// A communicator of NCCL's. It is freed by [`Handle::close`] or [`Handle::abort`] alone, after which nothing may be
/// called on it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Handle(Comm);

// SAFETY: a communicator belongs to no thread. NCCL asks for one call at a time, but for an abort.
unsafe impl Send for Handle {}
// SAFETY: as above.
unsafe impl Sync for Handle {}

impl Handle {
    /// Waits for all members, each of which calls this with its place and the same `id` in a thread that is bound to its
    /// GPU. At most `blocks` of the GPU's work for it at a time, if there is a limit.
    pub(super) fn join(
        id: Id,
        (place, size): (usize, usize),
        blocks: Option<usize>,
    ) -> Result<Handle> {
        let functions = functions()?;
        let config = Config {
            size: size_of::<Config>(),
            magic: 0xcafe_beef,
            version: 21700,
            // Otherwise NCCL starts a thread for every operation.
            blocking: 1,
            cluster: UNDEFINED,
            least_blocks: UNDEFINED,
            most_blocks: blocks.map_or(UNDEFINED, |blocks| blocks as c_int),
            network: null(),
        };
        let mut made = null_mut();
        // SAFETY: the call reads the configuration and writes the pointer if it succeeds.
        said(functions, unsafe {
            let (place, size) = (place as c_int, size as c_int);
            (functions.ncclCommInitRankConfig)(&mut made, size, id, place, &config)
        })?;
        Ok(Handle(made))
    }

    /// Queues an operation on a stream.
    pub(super) fn queue(self, operation: &Operation, stream: &CudaStream) -> Result<()> {
        let functions = functions()?;
        let (comm, stream) = (self.0, stream.cu_stream().cast());
        // What is only moved is moved as bytes.
        const BYTE: c_int = 0;
        let bytes = |tensor: &Tensor| tensor.numel() * tensor.kind().elt_size_in_bytes();
        // SAFETY: the module says who sees to what is asked; counts are those of the tensors.
        let answer = unsafe {
            match *operation {
                Operation::AllReduce(tensor, how) => {
                    let (data, kind) = (tensor.data_ptr(), number(tensor.kind())?);
                    let how = reduction(how);
                    (functions.ncclAllReduce)(data, data, tensor.numel(), kind, how, comm, stream)
                }
                Operation::ReduceScatter { whole, part } => {
                    let (from, to) = (whole.data_ptr(), part.data_ptr());
                    let (kind, how) = (number(part.kind())?, reduction(Combine::Sum));
                    (functions.ncclReduceScatter)(from, to, part.numel(), kind, how, comm, stream)
                }
                Operation::Broadcast { tensor, from } => {
                    let (data, from) = (tensor.data_ptr(), from as c_int);
                    (functions.ncclBroadcast)(data, data, bytes(tensor), BYTE, from, comm, stream)
                }
                Operation::AllGather { part, whole } => {
                    let (from, to) = (part.data_ptr(), whole.data_ptr());
                    (functions.ncclAllGather)(from, to, bytes(part), BYTE, comm, stream)
                }
                Operation::Send { tensor, to } => {
                    let (data, to) = (tensor.data_ptr(), to as c_int);
                    (functions.ncclSend)(data, bytes(tensor), BYTE, to, comm, stream)
                }
                Operation::Receive { tensor, from } => {
                    let (data, from) = (tensor.data_ptr(), from as c_int);
                    (functions.ncclRecv)(data, bytes(tensor), BYTE, from, comm, stream)
                }
            }
        };
        said(functions, answer)
    }

    /// What failed since it was made, if something did.
    pub(super) fn failure(self) -> Result<()> {
        let functions = functions()?;
        let mut answer = 0;
        // SAFETY: as for `queue`; the call writes the number.
        said(functions, unsafe {
            (functions.ncclCommGetAsyncError)(self.0, &mut answer)
        })?;
        said(functions, answer)
    }

    /// Waits until all members are done with each other, and frees it.
    pub(super) fn close(self) -> Result<()> {
        let functions = functions()?;
        // SAFETY: as for `queue`.
        unsafe {
            said(functions, (functions.ncclCommFinalize)(self.0))?;
            said(functions, (functions.ncclCommDestroy)(self.0))
        }
    }

    /// Ends what it does wherever it is, and frees it. A call that waits for other members returns.
    pub(super) fn abort(self) -> Result<()> {
        let functions = functions()?;
        // SAFETY: as for `queue`, but that a call may hang.
        said(functions, unsafe { (functions.ncclCommAbort)(self.0) })
    }
}

/// NCCL's number for a kind of numbers that it can combine.
fn number(kind: Kind) -> Result<c_int> {
    Ok(match kind {
        Kind::Int64 => 4,
        Kind::Half => 6,
        Kind::Float => 7,
        Kind::Double => 8,
        Kind::BFloat16 => 9,
        kind => {
            return Err(Broken::because(format!(
                "GPUs do not combine tensors of {kind:?}"
            )));
        }
    })
}

fn reduction(how: Combine) -> c_int {
    match how {
        Combine::Sum => 0,
        Combine::Max => 2,
    }
}
