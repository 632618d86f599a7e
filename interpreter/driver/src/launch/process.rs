//! A running rank: its events, and how it ended.

use std::ffi::{OsStr, OsString};
use std::io::{BufRead, BufReader, Write};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::mpsc::Sender;
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread::JoinHandle;

use rlhf_base::untrusted;
use rlhf_plan::job::Party;
use rlhf_workers::process::environment::{LIBRARY_PATH, USERS_LIBRARY_PATH};
use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process_group, waitid};

use super::{Inbox, Launcher, Message, process_groups, settings};

/// How a rank ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RankExit {
    /// It returned this code.
    Code(i32),
    /// This signal ended it.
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

/// A rank that was started. Dropped, it is killed.
#[derive(Debug)]
pub struct RankProcess {
    pid: Pid,
    /// Whether its process was waited for, so that its number may be another's.
    gone: Arc<Mutex<bool>>,
    watcher: Option<JoinHandle<()>>,
    input: Option<ChildStdin>,
    log: PathBuf,
}

impl Launcher {
    /// Starts `rlhf-rank WORDS` in a process group of its own, so that Ctrl-C reaches this process alone.
    /// Its events go to `send` as those of its rank, and after them [`Message::Exited`]; its standard error,
    /// and what is no event on its standard output, go to the end of `log`.
    pub fn start(
        &self,
        party: Option<&Party>,
        words: &[&OsStr],
        log: &Path,
        threads: usize,
        inbox: &Inbox,
    ) -> std::io::Result<RankProcess> {
        let rank = party.map_or(0, |party| party.rank);
        let errors = untrusted::append(log)?;
        let mut child = Command::new(&self.rank)
            .args(words)
            .args(party.into_iter().flat_map(Party::words))
            .env(LIBRARY_PATH, self.library_path())
            .env(
                USERS_LIBRARY_PATH,
                std::env::var_os(LIBRARY_PATH).unwrap_or_default(),
            )
            .env("OMP_NUM_THREADS", threads.to_string())
            .envs(settings::of_rank(party))
            // torchrun says by it that its own store is at the meeting point; ours is at another port.
            .env_remove("TORCHELASTIC_USE_AGENT_STORE")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(errors)
            .process_group(0)
            .spawn()?;
        let pid = Pid::from_child(&child);
        process_groups::started(pid);
        let input = child.stdin.take();
        let gone = Arc::new(Mutex::new(false));
        let watcher = {
            let (log, gone, send) = (log.to_path_buf(), gone.clone(), inbox.send.clone());
            std::thread::spawn(move || watch(rank, child, &gone, &log, &send))
        };
        Ok(RankProcess {
            pid,
            gone,
            watcher: Some(watcher),
            input,
            log: log.into(),
        })
    }

    fn library_path(&self) -> OsString {
        let before = std::env::var_os(LIBRARY_PATH).unwrap_or_default();
        let all = self
            .libraries
            .iter()
            .cloned()
            // To the linker an empty entry is the working directory.
            .chain(std::env::split_paths(&before).filter(|path| !path.as_os_str().is_empty()));
        // Only a folder with a colon in its name cannot be joined; nothing could be found in it.
        std::env::join_paths(all).unwrap_or(before)
    }
}

impl RankProcess {
    /// Asks the rank to save and end.
    pub fn stop(&mut self) {
        self.tell("stop");
    }

    /// Writes a line to the rank's input.
    pub fn tell(&mut self, line: &str) {
        // A rank that is gone cannot be asked; its end is noticed elsewhere.
        if let Some(input) = &mut self.input {
            let _ = writeln!(input, "{line}").and_then(|()| input.flush());
        }
    }

    /// Ends the rank and its reward workers now.
    pub fn kill(&self) {
        if !*lock(&self.gone) {
            let _ = kill_process_group(self.pid, Signal::KILL);
        }
    }

    /// What the rank's libraries wrote.
    pub fn log(&self) -> &Path {
        &self.log
    }

    /// The last lines of it.
    pub fn log_tail(&self, lines: usize) -> Vec<String> {
        let text = std::fs::read(&self.log).unwrap_or_default();
        let text = String::from_utf8_lossy(&text);
        let all: Vec<&str> = text.lines().filter(|l| !l.trim().is_empty()).collect();
        let from = all.len().saturating_sub(lines);
        all[from..].iter().map(|l| l.to_string()).collect()
    }
}

impl Drop for RankProcess {
    fn drop(&mut self) {
        self.kill();
        // It ends with the process.
        let _ = self.watcher.take().map(JoinHandle::join);
    }
}

/// The flag is valid whatever happened to the thread that held it.
fn lock(gone: &Mutex<bool>) -> MutexGuard<'_, bool> {
    gone.lock().unwrap_or_else(|e| e.into_inner())
}

/// Passes on what the rank says until it has ended.
fn watch(rank: usize, mut child: Child, gone: &Mutex<bool>, log: &Path, send: &Sender<Message>) {
    let output = child.stdout.take();
    let end = std::thread::scope(|scope| {
        if let Some(output) = output {
            scope.spawn(|| listen(rank, BufReader::new(output), send, log));
        }
        let pid = Pid::from_child(&child);
        // Not waited for yet, the process keeps its number, which is also its group's.
        let _ = waitid(
            WaitId::Pid(pid),
            WaitIdOptions::EXITED | WaitIdOptions::NOWAIT,
        );
        process_groups::ended(pid);
        let mut gone = lock(gone);
        // Reward workers do not outlive their rank, nor do they hold its standard output open.
        let _ = kill_process_group(pid, Signal::KILL);
        let status = child.wait();
        *gone = true;
        match status {
            Ok(status) => match status.signal() {
                Some(signal) => RankExit::Signal(signal),
                None => RankExit::Code(status.code().unwrap_or(1)),
            },
            // Only something that waits for every process could have taken the answer.
            Err(_) => RankExit::Code(1),
        }
    });
    // Nobody listens once the run is over.
    let _ = send.send(Message::Exited(rank, end));
}

fn listen(rank: usize, output: impl BufRead, send: &Sender<Message>, log: &Path) {
    for line in output.split(b'\n') {
        let Ok(line) = line else { break };
        if line.is_empty() {
            continue;
        }
        match serde_json::from_slice(&line) {
            Ok(event) => {
                // A rank is read to its end, so that it never waits for a reader.
                let _ = send.send(Message::Event(rank, Box::new(event)));
            }
            Err(_) => {
                // A library printed to standard output: keep it, it is nobody's event.
                if let Ok(mut file) = untrusted::append(log) {
                    let _ = file.write_all(&[line.as_slice(), b"\n"].concat());
                }
            }
        }
    }
}
