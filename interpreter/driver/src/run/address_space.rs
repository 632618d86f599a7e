//! The limit on address space, `ulimit -v`. Unlike the machine's memory, it applies to each rank alone.

use rlhf_base::memory::address_space_limit;
use rlhf_lang::diag::{Code, Diagnostic};
use rlhf_lang::display::number;

use super::host_needs::HostNeeds;

/// Minimum bytes that a rank maps before it loads a model, mostly for libtorch.
const CODE_BYTES: u64 = 400_000_000;

/// Bytes of one thread's stack and allocator arena.
const THREAD_BYTES: u64 = 110_000_000;
/// Number of a rank's threads other than its compute threads.
const OTHER_THREADS: u64 = 2;

/// The address space that a rank has for tensors and responses, if it is limited.
pub fn per_rank() -> Option<u64> {
    Some(address_space_limit()?.saturating_sub(CODE_BYTES))
}

/// Returns the out-of-memory error P201 if a rank's host tensors and responses exceed its address space.
pub fn refusal(tensor_bytes: u64, host: &HostNeeds, threads: usize) -> Option<Diagnostic> {
    // A thread works without an allocator arena if there is no room for one. So the threads count for no more than the
    // responses do, and a small batch is not refused under a tight limit.
    let thread_bytes = ((threads as u64 + OTHER_THREADS) * THREAD_BYTES).min(host.response_bytes());
    let overhead_bytes = CODE_BYTES + thread_bytes;
    let total = overhead_bytes.saturating_add(tensor_bytes).saturating_add(host.response_bytes());
    let limit = address_space_limit().filter(|limit| total > *limit)?;

    let [total, limit, overhead, tensors, responses] =
        [total, limit, overhead_bytes, tensor_bytes, host.response_bytes()].map(number::bytes);
    let message = format!("a rank needs about {total} of address space, and `ulimit -v` allows {limit}");
    let help = format!(
        "code and threads {overhead} · models {tensors} · responses and pools {responses}; raise the limit, lower the batch, or use more ranks"
    );
    Some(Diagnostic::error(Code::OutOfMemory, host.span(), message).help(help))
}
