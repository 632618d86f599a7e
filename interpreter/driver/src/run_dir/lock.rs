//! The lock of a run's or a sweep's directory, which has two layers.
//!
//! The first is `flock` on the file [`LOCK`]. It is a regular file that is open for writing, since NFS shares no other
//! lock between machines.
//!
//! Some file systems share no locks at all, so there is also a *lease*. The [owner](rlhf_base::owner) writes three
//! lines into the file [`OWNER`]: a random id, its host and its pid. It renews the lease by touching that file every
//! second, and ends it by truncating the file to the id.

use std::fs::{File, TryLockError};
use std::hash::{BuildHasher, RandomState};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::thread;
use std::time::{Duration, Instant, SystemTime};

use rlhf_base::fault_policy::FaultPolicy;
use rlhf_base::owner::{self, LOCK, OWNER};
use rlhf_base::{disk, host_name, untrusted};
use rustix::io::Errno;
use rustix::process::{Pid, test_kill_process};

use crate::{Error, Result};

/// Time that the processes of a killed run get to release its directory.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(10);
const LEASE_DURATION: Duration = Duration::from_secs(10);
const RENEWAL: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Ownership of a directory, until it is dropped.
#[derive(Debug)]
pub struct DirectoryLock {
    dir: PathBuf,
    /// The owner's id.
    pub id: String,
    _file: File,
    /// Dropping it ends the thread that renews the lease.
    _lease: Sender<()>,
}

impl DirectoryLock {
    /// Fails if another run or sweep has the directory.
    pub fn acquire(dir: &Path) -> Result<DirectoryLock> {
        let file = lock_file(dir)?;
        if let Some(host) = lease_holder(dir) {
            return Err(still_running(dir, &format!(" on {host}")));
        }

        let id = format!("{:016x}", RandomState::new().hash_one(SystemTime::now()));
        let record = format!("{id}\n{}\n{}\n", host_name(), std::process::id());
        disk::put(&dir.join(OWNER), record.as_bytes()).map_err(|e| unlockable(dir, e))?;
        let record = File::options().write(true).open(dir.join(OWNER)).map_err(|e| unlockable(dir, e))?;

        owner::check(dir, &id)?;
        Ok(DirectoryLock { dir: dir.into(), _lease: renew_lease(record, id.clone()), id, _file: file })
    }

    /// Fails if another run has taken the directory over.
    pub fn check(&self) -> rlhf_base::Result<()> {
        owner::check(&self.dir, &self.id)
    }
}

impl Drop for DirectoryLock {
    /// Ends the lease. The id stays, so that an earlier owner that wakes up still finds itself replaced.
    fn drop(&mut self) {
        if self.check().is_ok() && self.dir.join(OWNER).is_file() {
            // If this fails, the lease expires.
            let _ = untrusted::append(&self.dir.join(OWNER)).and_then(|file| file.set_len(self.id.len() as u64));
        }
    }
}

/// Waits for a locked directory. A scheduler may restart a job before the killed one's ranks have exited.
pub fn wait_for_release(dir: &Path, policy: &FaultPolicy) {
    // An owner that is cut off from its peers needs a heartbeat timeout to notice, and then saves.
    let cut_off = if policy.relaunch.is_some() { 2 * policy.heartbeat_timeout } else { Duration::ZERO };
    let deadline = Instant::now() + cut_off + RELEASE_TIMEOUT;
    while dir.join(LOCK).exists() && lock_file(dir).is_err() && Instant::now() < deadline {
        thread::sleep(POLL_INTERVAL);
    }
}

/// Takes the `flock` alone, without the lease. It locks exclusively, to prove that nobody else holds the file, and then
/// downgrades to a shared lock, so that the rank which writes to the directory can hold it too.
pub fn lock_file(dir: &Path) -> Result<File> {
    let file = untrusted::append(&dir.join(LOCK)).map_err(|e| unlockable(dir, e))?;
    if let Err(TryLockError::WouldBlock) = file.try_lock() {
        return Err(still_running(dir, ""));
    }
    let _ = file.try_lock_shared();
    Ok(file)
}

/// Returns the host of a live owner. Clocks differ between machines, so this waits to see the lease being renewed.
fn lease_holder(dir: &Path) -> Option<String> {
    let path = dir.join(OWNER);
    let deadline = Instant::now() + LEASE_DURATION;
    let mut first_seen = None;
    while Instant::now() < deadline {
        // Opening a file makes NFS fetch its attributes.
        let record = untrusted::read(&path).ok()?;
        let [_, host, pid] = record.lines().collect::<Vec<_>>()[..] else {
            return None;
        };
        let pid = Pid::from_raw(pid.parse().ok().filter(|pid| *pid > 0)?)?;
        let is_known_dead = host == host_name() && test_kill_process(pid) == Err(Errno::SRCH);
        if is_known_dead {
            return None;
        }

        let renewed = path.metadata().ok()?.modified().ok()?;
        let first_renewal = *first_seen.get_or_insert(renewed);
        if renewed != first_renewal {
            return Some(host.into());
        }
        thread::sleep(POLL_INTERVAL);
    }
    None
}

/// Starts a thread that keeps rewriting the id in `record`, which advances its modification time, until the returned
/// sender is dropped. A later owner replaces the file, so the thread cannot overwrite that owner's id.
fn renew_lease(record: File, id: String) -> Sender<()> {
    let (lease, ended) = channel();
    thread::spawn(move || {
        while ended.recv_timeout(RENEWAL) == Err(RecvTimeoutError::Timeout) {
            // The next renewal tries again.
            let _ = record.write_all_at(id.as_bytes(), 0).and_then(|()| record.sync_data());
        }
    });
    lease
}

fn still_running(dir: &Path, place: &str) -> Error {
    Error::usage(
        format!("`{}` is still running{place}", dir.display()),
        "Ctrl-C in its terminal saves and stops it; ranks whose terminal has closed exit shortly",
    )
}

fn unlockable(dir: &Path, error: std::io::Error) -> Error {
    Error::unwritable(dir, error, "it needs free space and write permission; a new run writes elsewhere with `--out`")
}
