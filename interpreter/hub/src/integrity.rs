//! The check of cached weights against the SHA-256 by which the cache names them.
//!
//! Each file is read once. A *record* of its size and modification time then shows that it has passed and has not changed.
//!
//! Files that other programs have downloaded are checked too. The error for a damaged file says which file to delete,
//! after which the next run downloads it again. A file is also rejected if its size differs from the one that its
//! safetensors header implies.

use std::fs::{self, File};
use std::io::{self, BufReader, Read, Seek, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use digest_io::IoWrapper;
use rlhf_base::disk;
use rlhf_checkpoint::{Error, files};
use rlhf_graph::display::number;
use sha2::{Digest, Sha256};

use super::directory;
use super::progress::{Observer, Task};

/// The folder of the records, beside a repository's `blobs`.
const RECORDS: &str = ".verified";
/// The most files that are hashed at once. More would only wait for the disk.
const MAX_THREADS: usize = 8;

pub fn is_sha256(text: &str) -> bool {
    text.len() == 64 && text.chars().all(|c| c.is_ascii_hexdigit())
}

/// Fails if a weight file of a checkpoint is a blob of the cache, and has other contents than its name says.
pub fn check_weights(dir: &Path, observer: &dyn Observer) -> Result<(), Error> {
    let blobs = directory::weight_files(dir).into_iter().filter_map(|file| Some((files::cached_blob(&file)?, file)));
    let unchecked = Vec::from_iter(blobs.filter(|(blob, _)| is_sha256(&named_hash(blob)) && !is_recorded(blob)));
    if unchecked.is_empty() {
        return Ok(());
    }

    let bytes = unchecked.iter().filter_map(|(blob, _)| fs::metadata(blob).ok()).map(|metadata| metadata.len()).sum();
    let label = format!("checking {} of cached weights, once", number::bytes(bytes));
    let _checking = observer.begin(Task::Wait { label: &label });

    let threads = std::thread::available_parallelism().map_or(1, usize::from).min(MAX_THREADS);
    std::thread::scope(|scope| {
        let shares = unchecked.chunks(unchecked.len().div_ceil(threads));
        let checks = shares.map(|share| scope.spawn(|| share.iter().try_for_each(|(blob, file)| check(blob, file))));
        let checks = Vec::from_iter(checks);
        checks.into_iter().try_for_each(|check| check.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    })
}

/// Checks the blob to which a weight file links. A file that cannot be read is left to the loader.
fn check(blob: &Path, file: &Path) -> Result<(), Error> {
    let Ok(Some(actual)) = wrong_hash(blob) else { return Ok(()) };
    let message = format!("`{}` is damaged: its SHA-256 is {actual}, not {}", file.display(), named_hash(blob));
    Err(Error::new(message).help(files::replacement_advice(file)))
}

fn named_hash(blob: &Path) -> String {
    blob.file_name().unwrap_or_default().to_string_lossy().into()
}

fn is_recorded(blob: &Path) -> bool {
    let mut records = record_paths(blob).filter_map(|path| fs::read_to_string(path).ok());
    stamp(blob).is_ok_and(|stamp| records.any(|record| record == stamp))
}

/// Records that a blob has the right contents. Without the record, it is only read once more.
pub fn record_verified(blob: &Path) {
    if let Some((mut record, stamp)) = open_record(blob).zip(stamp(blob).ok()) {
        let _ = write_record(&mut record, &stamp);
    }
}

/// The hash of a blob, if it is not the one in its name.
fn wrong_hash(blob: &Path) -> io::Result<Option<String>> {
    let stamp = stamp(blob)?;
    // The processes of a run wait for the first of them, instead of each reading the file.
    let mut record = open_record(blob);
    if record.as_ref().is_some_and(|record| record.lock().is_ok()) && is_recorded(blob) {
        return Ok(None);
    }

    let actual = sha256(File::open(blob)?)?;
    if !actual.eq_ignore_ascii_case(&named_hash(blob)) {
        return Ok(Some(actual));
    }
    if let Some(record) = &mut record {
        let _ = write_record(record, &stamp);
    }
    Ok(None)
}

fn sha256(content: impl Read) -> io::Result<String> {
    let mut hash = IoWrapper(Sha256::new());
    io::copy(&mut BufReader::with_capacity(1 << 20, content), &mut hash)?;
    Ok(hex::encode(hash.0.finalize()))
}

fn stamp(blob: &Path) -> io::Result<String> {
    let metadata = fs::metadata(blob)?;
    Ok(format!("{} {}.{:09}\n", metadata.len(), metadata.mtime(), metadata.mtime_nsec()))
}

/// The places of a blob's record: in its repository, or in rlhf's own cache if the repository is read-only.
fn record_paths(blob: &Path) -> impl Iterator<Item = PathBuf> {
    let in_repository = blob.ancestors().nth(2).map(|repository| repository.join(RECORDS));
    let folders = in_repository.into_iter().chain(disk::cache("verified"));
    folders.map(|folder| folder.join(blob.file_name().unwrap_or_default()))
}

fn open_record(blob: &Path) -> Option<File> {
    record_paths(blob).find_map(|path| {
        fs::create_dir_all(disk::parent(&path)).ok()?;
        File::options().write(true).create(true).truncate(false).open(path).ok()
    })
}

fn write_record(record: &mut File, stamp: &str) -> io::Result<()> {
    record.set_len(0)?;
    record.rewind()?;
    record.write_all(stamp.as_bytes())
}
