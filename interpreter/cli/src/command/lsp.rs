//! `rlhf lsp`

use rlhf_base::disk;
use rlhf_driver::{Error, Result};
use rlhf_lsp::Options;

/// Runs the language server until the editor shuts it down.
pub fn lsp() -> Result<u8> {
    // Without a cache directory, use a private temporary one: other users could plant files at a fixed path.
    let temporary = disk::cache("std")
        .is_none()
        .then(tempfile::tempdir)
        .transpose();
    let temporary = temporary.map_err(Error::no_temp_dir)?;
    let options = Options {
        library: disk::cache("std")
            .or_else(|| Some(temporary.as_ref()?.path().into()))
            .unwrap_or_default(),
        checks_files: true,
    };
    match rlhf_lsp::serve(&options) {
        Ok(()) => Ok(0),
        Err(failure) => Err(Error::failed(
            failure.to_string(),
            "`rlhf lsp` is started by an editor; `rlhf check FILE` prints the same problems",
        )),
    }
}
