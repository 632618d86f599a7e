//! Claims on GPUs. A starting run holds no memory for minutes, so a second run learns from its claim that a card is taken.
//!
//! A claim is a locked file in rlhf's cache, named after the GPU, which holds the bytes that the run plans to use. The lock
//! ends with its process, however that ends.

use std::collections::BTreeMap;
use std::fs::{self, File, Permissions, TryLockError};
use std::io::{Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rlhf_base::{disk, host_name};
use tempfile::NamedTempFile;

use super::gpus::{self, Gpu};

const SUFFIX: &str = ".claim";
/// Time after which a run chooses without its turn, since the run before it may have been suspended.
const MAX_WAIT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The right to choose GPUs, which one run of a machine has at a time.
pub struct Turn {
    _lock: Option<File>,
}

/// A run's claims, until this is dropped.
#[derive(Debug, Default)]
pub struct Claims {
    _files: Vec<NamedTempFile>,
}

impl Turn {
    /// Waits for the runs that are choosing now, and brings the probe of the GPUs up to date with their claims.
    pub fn take() -> Turn {
        let lock = folder().and_then(|folder| {
            fs::create_dir_all(&folder).ok()?;
            // Another user who shares the cache may own the file.
            let path = folder.join("turn");
            File::create(&path).or_else(|_| File::open(&path)).ok()
        });
        let deadline = Instant::now() + MAX_WAIT;
        let is_taken = |file: &File| matches!(file.try_lock(), Err(TryLockError::WouldBlock));
        while lock.as_ref().is_some_and(is_taken) && Instant::now() < deadline {
            std::thread::sleep(POLL_INTERVAL);
        }

        for path in claim_files().filter(|path| claimed_bytes(path).is_none()) {
            // A killed run has left it.
            let _ = fs::remove_file(path);
        }
        gpus::read_claims_again();
        Turn { _lock: lock }
    }

    /// Claims `bytes` on each of the GPUs. Without a writable cache that has locks, nothing is claimed.
    pub fn claim(self, gpus: &[Gpu], bytes: u64) -> Claims {
        let claim = |gpu: &Gpu| {
            let prefix = format!("{}.", gpu.uuid);
            let mut builder = tempfile::Builder::new();
            builder.prefix(&prefix).suffix(SUFFIX).permissions(Permissions::from_mode(0o644));
            let mut file = builder.tempfile_in(folder()?).ok()?;
            // The first claim on a GPU includes what other programs hold, so that the sum of its claims is all its use.
            let others = if gpu.is_claimed { 0 } else { gpu.held() };
            write!(file, "{}", bytes + others).ok()?;
            file.as_file().lock().ok()?;
            Some(file)
        };
        Claims { _files: gpus.iter().filter_map(claim).collect() }
    }
}

/// The bytes that live runs have claimed, by the UUID of the GPU.
pub fn by_gpu() -> BTreeMap<String, u64> {
    let mut claimed = BTreeMap::<String, u64>::new();
    for path in claim_files() {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        if let Some(((uuid, _), bytes)) = name.split_once('.').zip(claimed_bytes(&path)) {
            let total = claimed.entry(uuid.into()).or_default();
            *total = total.saturating_add(bytes);
        }
    }
    claimed
}

/// The folder of this machine's claims. Machines may share a home, but not always its locks.
fn folder() -> Option<PathBuf> {
    Some(disk::cache("gpus")?.join(host_name().replace('/', "-")))
}

fn claim_files() -> impl Iterator<Item = PathBuf> {
    let entries = folder().and_then(|folder| fs::read_dir(folder).ok()).into_iter().flatten().flatten();
    entries.map(|entry| entry.path()).filter(|path| path.to_string_lossy().ends_with(SUFFIX))
}

/// The bytes of a claim; `None` if its run has ended.
fn claimed_bytes(path: &Path) -> Option<u64> {
    let file = File::open(path).ok()?;
    if !matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock)) {
        return None;
    }
    let mut text = String::new();
    file.take(32).read_to_string(&mut text).ok()?;
    text.parse().ok()
}
