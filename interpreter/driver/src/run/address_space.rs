//! The limit on address space, `ulimit -v`. Unlike the machine's memory, it applies to each rank alone.

use rlhf_base::memory::address_space_limit;
use rlhf_lang::diag::{Code, Diagnostic};
use rlhf_lang::display::number;

use super::host_needs::HostNeeds;

/// The least that a rank maps before it loads a model, most of it libtorch.
const CODE_BYTES: u64 = 400_000_000;

/// The stack and the allocator's arena of a thread, and the number of threads beside those that compute.
const THREAD_BYTES: u64 = 110_000_000;
const OTHER_THREADS: u64 = 2;

/// The address space that a rank has for tensors and responses, if it is limited.
pub fn per_rank() -> Option<u64> {
    Some(address_space_limit()?.saturating_sub(CODE_BYTES))
}

/// P201 if a rank's tensors in host memory and its responses exceed its address space.
pub fn refusal(tensor_bytes: u64, host: &HostNeeds, threads: usize) -> Option<Diagnostic> {
    // Threads do without an arena if there is no room for it, so a small batch runs under a tight limit.
    let thread_bytes = ((threads as u64 + OTHER_THREADS) * THREAD_BYTES).min(host.response_bytes());
    let own_bytes = CODE_BYTES + thread_bytes;
    let total = own_bytes.saturating_add(tensor_bytes).saturating_add(host.response_bytes());
    let limit = address_space_limit().filter(|limit| total > *limit)?;

    let [total, limit, own, tensors, responses] =
        [total, limit, own_bytes, tensor_bytes, host.response_bytes()].map(number::bytes);
    let message = format!("a rank needs about {total} of address space, and `ulimit -v` allows {limit}");
    let help = format!(
        "code and threads {own} · models {tensors} · responses and pools {responses}; raise the limit, lower the batch, or use more ranks"
    );
    Some(Diagnostic::error(Code::OutOfMemory, host.span(), message).help(help))
}
