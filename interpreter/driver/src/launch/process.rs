//! One rank's child process: its pipes, its log and its exit status.

use std::ffi::{OsStr, OsString};
use std::io::{BufRead, BufReader, Write};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::mpsc::Sender;
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread::JoinHandle;

use rlhf_base::{disk, secrets, untrusted};
use rlhf_plan::job::RankArgs;
use rlhf_workers::process::environment::{LIBRARY_PATH, USERS_LIBRARY_PATH};
use rlhf_workers::process::gpu::VISIBLE_DEVICES;
use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process_group, waitid};
use tempfile::TempDir;

use super::{Inbox, Launcher, Message, process_groups, settings};

/// Exit status of a rank.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RankExit {
    /// Exit code.
    Code(i32),
    /// Number of the signal that killed it.
    Signal(i32),
}

impl std::fmt::Display for RankExit {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            RankExit::Code(code) => write!(f, "exit code {code}"),
            RankExit::Signal(9) => f.write_str("signal 9: likely out of host memory"),
            RankExit::Signal(11) => f.write_str("signal 11: invalid memory reference"),
            RankExit::Signal(6) => f.write_str("signal 6: aborted"),
            RankExit::Signal(signal) => write!(f, "signal {signal}"),
        }
    }
}

/// A spawned rank. Dropping it kills the process.
#[derive(Debug)]
pub struct RankProcess {
    pid: Pid,
    /// Whether the process was reaped, after which its pid may be reused.
    is_reaped: Arc<Mutex<bool>>,
    watcher: Option<JoinHandle<()>>,
    input: Option<ChildStdin>,
    /// A folder on the rank's library path, which must outlive it.
    _driver_link: Option<TempDir>,
    /// Path of the rank's log.
    pub log: PathBuf,
}

impl Launcher {
    /// Spawns `rlhf-rank ARGUMENTS` in its own process group, so that Ctrl-C reaches this process alone. Its events go to `inbox`,
    /// followed by [`Message::Exited`]. Its standard error, and lines of standard output that are no events, are appended to
    /// `log`.
    pub fn start(
        &self,
        rank_args: Option<&RankArgs>,
        arguments: &[&OsStr],
        log: &Path,
        threads: usize,
        inbox: &Inbox,
    ) -> std::io::Result<RankProcess> {
        let rank = rank_args.map_or(0, |rank_args| rank_args.rank);
        let log_file = untrusted::append(log)?;
        let user_library_path = std::env::var_os(LIBRARY_PATH).unwrap_or_default();
        let driver_link = self.quirks.link_driver()?;
        let libraries = driver_link.iter().map(|folder| folder.path().into()).chain(self.libraries.iter().cloned());

        let mut child = Command::new(&self.rank)
            .args(arguments)
            .args(rank_args.into_iter().flat_map(RankArgs::words))
            .env(LIBRARY_PATH, library_path(&Vec::from_iter(libraries)))
            .env(USERS_LIBRARY_PATH, user_library_path)
            .envs(self.visible_devices.iter().map(|devices| (VISIBLE_DEVICES, devices)))
            .env("OMP_NUM_THREADS", threads.to_string())
            // NGC's images set this to 1, which rounds the inputs of f32 matrix products to TF32.
            .env_remove("TORCH_ALLOW_TF32_CUBLAS_OVERRIDE")
            .envs(settings::of_rank(self, rank_args))
            .envs(secrets::key_variable())
            // A reward that uses torch.distributed must not join torchrun's store.
            .env_remove("TORCHELASTIC_USE_AGENT_STORE")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(log_file)
            .process_group(0)
            .spawn()?;
        let pid = Pid::from_child(&child);
        process_groups::started(pid);

        let input = child.stdin.take();
        let is_reaped = Arc::new(Mutex::new(false));
        let watcher = {
            let log = log.to_path_buf();
            let is_reaped = is_reaped.clone();
            let sender = inbox.send.clone();
            std::thread::spawn(move || watch(rank, child, &is_reaped, &log, &sender))
        };
        Ok(RankProcess { pid, is_reaped, watcher: Some(watcher), input, _driver_link: driver_link, log: log.into() })
    }
}

/// Returns a child's library path: `RLHF_CUDA`, which can supply another driver or CUDA library, then `libraries`, then the user's.
pub fn library_path(libraries: &[PathBuf]) -> OsString {
    let user_path = std::env::var_os(LIBRARY_PATH).unwrap_or_default();
    // To the linker an empty entry is the working directory.
    let user_folders = std::env::split_paths(&user_path).filter(|path| !path.as_os_str().is_empty());
    let folders = disk::path_from_env("RLHF_CUDA").into_iter().chain(libraries.iter().cloned()).chain(user_folders);
    // Joining fails only for a folder with a colon in its name, which the linker could not search anyway.
    std::env::join_paths(folders).unwrap_or(user_path)
}

impl RankProcess {
    /// Writes a line to the rank's input.
    pub fn tell(&mut self, line: &str) {
        // Writing to a dead rank fails; its exit is noticed elsewhere.
        if let Some(input) = &mut self.input {
            let _ = writeln!(input, "{line}").and_then(|()| input.flush());
        }
    }

    /// Kills the rank and its reward workers.
    pub fn kill(&self) {
        if !*lock(&self.is_reaped) {
            let _ = kill_process_group(self.pid, Signal::KILL);
        }
    }

    /// Reads the last lines of the rank's log that are not blank.
    pub fn log_tail(&self, count: usize) -> String {
        let text = std::fs::read(&self.log).unwrap_or_default();
        let text = String::from_utf8_lossy(&text);
        let lines: Vec<&str> = text.lines().filter(|line| !line.trim().is_empty()).collect();
        lines[lines.len().saturating_sub(count)..].join("\n")
    }
}

impl Drop for RankProcess {
    fn drop(&mut self) {
        self.kill();
        // The watcher thread ends with the process.
        let _ = self.watcher.take().map(JoinHandle::join);
    }
}

/// Locks the flag, which is valid even if the mutex is poisoned.
fn lock(is_reaped: &Mutex<bool>) -> MutexGuard<'_, bool> {
    is_reaped.lock().unwrap_or_else(|e| e.into_inner())
}

/// Forwards the rank's events until it exits. Then kills its remaining children, reaps it, and sends its exit status.
fn watch(rank: usize, mut child: Child, is_reaped: &Mutex<bool>, log: &Path, sender: &Sender<Message>) {
    let output = child.stdout.take();
    let exit = std::thread::scope(|scope| {
        if let Some(output) = output {
            scope.spawn(|| forward_events(rank, BufReader::new(output), sender, log));
        }

        let pid = Pid::from_child(&child);
        // Wait for the exit without reaping the process. Its pid is also the id of its process group, and must not be
        // reused before that group is killed below.
        let _ = waitid(WaitId::Pid(pid), WaitIdOptions::EXITED | WaitIdOptions::NOWAIT);
        process_groups::ended(pid);

        let mut is_reaped = lock(is_reaped);
        // Reward workers do not outlive their rank, nor do they hold its standard output open.
        let _ = kill_process_group(pid, Signal::KILL);
        let status = child.wait();
        *is_reaped = true;

        match status.map(|status| (status.signal(), status.code())) {
            Ok((Some(signal), _)) => RankExit::Signal(signal),
            Ok((None, code)) => RankExit::Code(code.unwrap_or(1)),
            // Only a `wait` for any child could have taken the status.
            Err(_) => RankExit::Code(1),
        }
    });

    // The receiver is gone once the run is over.
    let _ = sender.send(Message::Exited(rank, exit));
}

fn forward_events(rank: usize, output: impl BufRead, sender: &Sender<Message>, log: &Path) {
    let lines = output.split(b'\n').map_while(Result::ok);
    for line in lines.filter(|line| !line.is_empty()) {
        if let Ok(event) = serde_json::from_slice(&line) {
            // The pipe is drained even without a receiver, so that the rank never blocks on it.
            let _ = sender.send(Message::Event(rank, Box::new(event)));
        } else if let Ok(mut file) = untrusted::append(log) {
            // A line that is no event was printed by a library, and goes to the log.
            let _ = file.write_all(&[line.as_slice(), b"\n"].concat());
        }
    }
}
