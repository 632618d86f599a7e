//! The thread on which binary formats are decoded. A library's panic on a damaged file becomes a diagnostic.

use rlhf_graph::Data;

use super::jsonl;
use crate::DECODER;
use crate::read_error::ReadError;

/// Runs `decode`; D300 with `help` if it panics.
pub(super) fn run<T: Send>(
    data: &Data,
    help: &str,
    decode: impl FnOnce() -> Result<T, Box<ReadError>> + Send,
) -> Result<T, Box<ReadError>> {
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().name(DECODER.into()).spawn_scoped(scope, decode);
        let outcome = thread.map_err(|error| jsonl::not_opened(data, &error))?.join();
        outcome.map_err(|_| ReadError::new(data, format!("`{}` is damaged and cannot be decoded", data.path), help))?
    })
}
