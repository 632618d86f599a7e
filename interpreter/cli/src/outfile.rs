//! Output files at paths that the user names.

use std::path::Path;

use rlhf_base::disk;
use rlhf_driver::{Error, Result};

const HELP: &str = "name a file in a folder that exists and can be written to";

/// Checks that `path` can be written, and that writing it destroys none of the user's work. An existing file must be
/// empty, or `is_earlier_output` must recognise its text. For example, a plan may overwrite a plan, but not a program.
/// `kind` names the output in the error, as in "a plan".
pub fn check_writable(path: Option<&Path>, kind: &str, is_earlier_output: impl Fn(&str) -> bool) -> Result<()> {
    let Some(path) = path else {
        return Ok(());
    };
    if !path.exists() {
        let probe = tempfile::tempfile_in(disk::parent(path));
        return probe.map(drop).map_err(|e| Error::unwritable(path, e, HELP));
    }
    if !path.is_file() && !path.is_dir() {
        // A pipe or a terminal.
        return Ok(());
    }

    match std::fs::read_to_string(path) {
        Ok(text) if text.trim().is_empty() || is_earlier_output(&text) => {
            let opened = std::fs::OpenOptions::new().append(true).open(path);
            opened.map(drop).map_err(|e| Error::unwritable(path, e, HELP))
        }
        _ => Err(Error::usage(
            format!("`{}` exists and is not {kind}", path.display()),
            "name another file; only an existing file of the same kind is overwritten",
        )),
    }
}

/// Whether a text is HTML or SVG.
pub fn is_markup(text: &str) -> bool {
    text.trim_start().starts_with('<')
}

/// Writes a file atomically, replacing a symlink. Streams such as `/dev/stdout` are written to directly.
pub fn write(path: &Path, text: &str) -> Result<()> {
    let is_stream = path.symlink_metadata().is_ok_and(|metadata| !metadata.is_file() && !metadata.is_symlink());
    let streams = ["/dev/stdout", "/dev/stderr", "/dev/fd", "/proc"];
    let written = if is_stream || streams.iter().any(|stream| path.starts_with(stream)) {
        std::fs::write(path, text)
    } else {
        disk::put(path, text.as_bytes())
    };
    written.map_err(|e| Error::unwritable(path, e, HELP))
}
