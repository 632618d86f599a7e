//! `rlhf lsp`

use rlhf_base::disk;
use rlhf_driver::{Error, Result};
use rlhf_lsp::Options;

/// Runs the language server until the editor shuts it down.
pub fn lsp() -> Result<u8> {
    // Without a cache directory, use a private temporary one: other users could plant files at a fixed path.
    let temporary;
    let library = match disk::cache("std") {
        Some(cache) => cache,
        None => {
            temporary = tempfile::tempdir().map_err(Error::no_temp_dir)?;
            temporary.path().into()
        }
    };
    let options = Options { library, checks_files: true };
    let help = "`rlhf lsp` is started by an editor; `rlhf check FILE` prints the same problems";
    rlhf_lsp::serve(&options).map_err(|why| Error::failed(why, help))?;
    Ok(0)
}
