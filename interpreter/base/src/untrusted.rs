//! File access in an untrusted folder, such as a run directory, where a name may be a symlink, a pipe or a device.

use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use rustix::fs::OFlags;

/// Opens a regular file; anything else might never end.
pub fn open(path: &Path) -> io::Result<File> {
    if !fs::metadata(path)?.is_file() {
        return Err(io::Error::other("it is not a file"));
    }
    File::open(path)
}

/// Reads a regular file. Invalid UTF-8, as at the end of a truncated line, is replaced.
pub fn read(path: &Path) -> io::Result<String> {
    let mut bytes = vec![];
    open(path)?.read_to_end(&mut bytes)?;
    let text = String::from_utf8(bytes);
    Ok(text.unwrap_or_else(|e| String::from_utf8_lossy(e.as_bytes()).into_owned()))
}

/// Opens a file for appending and reading. A symlink or a pipe of that name is replaced.
pub fn append(path: &Path) -> io::Result<File> {
    if path.symlink_metadata().is_ok_and(|metadata| !metadata.is_file()) {
        fs::remove_file(path)?;
    }
    File::options().create(true).read(true).append(true).custom_flags(OFlags::NOFOLLOW.bits() as i32).open(path)
}

/// Creates a folder if there is none. A symlink of that name is replaced.
pub fn folder(path: &Path) -> io::Result<()> {
    if path.is_symlink() {
        fs::remove_file(path)?;
    }
    fs::create_dir_all(path)
}
