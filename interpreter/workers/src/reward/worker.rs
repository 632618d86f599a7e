//! One child process that runs the user's function.

use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use serde_json::Value as Json;

use super::results::{CallResults, Failure};
use super::run_context::ContextSlice;
use crate::process::guard::{GUARD, GuardedProcess, describe_exit};
use crate::process::json_lines::{ChannelError, JsonChannel};
use crate::process::log::{Log, Tail};
use crate::service::outage::Cause;

pub(crate) const USER_CODE: &str = include_str!("../process/user_code.py");
pub(crate) const FAILURES: &str = include_str!("../process/failures.py");
const CALLING: &str = include_str!("calling.py");
const DRIVER: &str = include_str!("driver.py");

/// Default number of concurrent calls of an async function.
const DEFAULT_CONCURRENCY: usize = 256;

/// Extra time for a worker that enforces timeouts itself to report one.
const GRACE: Duration = Duration::from_secs(1);

/// Time for a worker to exit after the socket is closed.
const EXIT_GRACE: Duration = Duration::from_secs(1);

/// The launch configuration of a worker.
#[derive(Clone, Debug)]
pub(crate) struct Target {
    pub python: PathBuf,
    /// The file, the function and its options, as `user_code.py` reads them.
    pub code: Json,
    /// Names of the declared parameters.
    pub params: Vec<String>,
    /// The declared result type.
    pub result: &'static str,
    /// Secret environment variables that the worker may see.
    pub secrets: Vec<String>,
    /// The log for the user's output.
    pub log: Log,
    /// The import timeout.
    pub start: Duration,
}

/// The way a function is called.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum CallStyle {
    /// Once per response.
    Each,
    /// Once per batch, with lists.
    Batch,
    /// Once per response, concurrently: an `async def`.
    Concurrent,
}

/// The failure of a worker's start.
pub(crate) enum StartError {
    /// Python could not be started.
    NoPython(std::io::Error),
    /// Importing the file failed.
    Import(Failure),
    /// The function does not exist: the names of those that do.
    Missing(Vec<String>),
    /// The function requires an argument that the program does not declare: its description.
    Arguments(String),
}

/// A worker's first message.
#[derive(Deserialize)]
struct Handshake {
    ready: Option<CallStyle>,
    #[serde(default)]
    asks: Vec<String>,
    wants: Option<String>,
    error: Option<Failure>,
    missing: Option<Vec<String>>,
}

/// A request with some calls. Only replies with the same `id` belong to it.
#[derive(Serialize)]
struct WorkerRequest<'r> {
    id: u64,
    calls: &'r [Vec<Json>],
    run: ContextSlice<'r>,
    limit: Option<f64>,
    concurrency: usize,
}

#[derive(Deserialize)]
struct Reply {
    id: u64,
    /// A failure of all calls.
    error: Option<Failure>,
    #[serde(flatten)]
    answer: CallResults,
}

/// A running worker process. Dropping it kills its process tree.
pub(crate) struct Worker {
    /// Closed first, so that the process has a moment to exit by itself.
    channel: JsonChannel,
    process: GuardedProcess,
    tail: Tail,
    asked: u64,
    /// The way the function is called.
    pub style: CallStyle,
    /// The arguments of the run context that the function takes.
    pub asks: Vec<String>,
}

impl Worker {
    /// Starts the process and waits until the user's file is imported.
    pub(crate) fn start(target: &Target) -> Result<Worker, StartError> {
        let (own, theirs) = UnixStream::pair().map_err(StartError::NoPython)?;
        let (printed, out) = std::io::pipe().map_err(StartError::NoPython)?;
        let err = out.try_clone().map_err(StartError::NoPython)?;
        let process = GuardedProcess::start(
            Command::new(&target.python)
                .args([
                    "-u",
                    "-c",
                    &[GUARD, FAILURES, USER_CODE, CALLING, DRIVER].concat(),
                ])
                .arg(std::process::id().to_string())
                .args([&target.code.to_string(), target.result])
                .args(&target.params)
                .stdin(Stdio::from(OwnedFd::from(theirs)))
                .stdout(Stdio::from(out))
                .stderr(Stdio::from(err)),
            &target.secrets,
        );
        let mut worker = Worker {
            channel: JsonChannel::new(own),
            process: process.map_err(StartError::NoPython)?,
            tail: Tail::follow(printed, target.log.clone()),
            asked: 0,
            style: CallStyle::Each,
            asks: vec![],
        };
        let limit = Some(target.start);
        let handshake = worker.receive(until(limit), limit);
        let handshake: Handshake = handshake.map_err(StartError::Import)?;
        match handshake {
            Handshake {
                error: Some(failure),
                ..
            } => Err(StartError::Import(failure)),
            Handshake {
                missing: Some(names),
                ..
            } => Err(StartError::Missing(names)),
            Handshake {
                wants: Some(what), ..
            } => Err(StartError::Arguments(what)),
            Handshake { ready, asks, .. } => {
                worker.style = ready.unwrap_or(CallStyle::Each);
                worker.asks = asks;
                Ok(worker)
            }
        }
    }

    /// Runs the calls, each within `limit`. After a failure the process may be gone: check [`Worker::alive`].
    pub(crate) fn ask(
        &mut self,
        calls: &[Vec<Json>],
        run: ContextSlice,
        limit: Option<Duration>,
        concurrency: Option<usize>,
    ) -> Vec<CallResults> {
        self.asked += 1;
        let request = WorkerRequest {
            id: self.asked,
            calls,
            run,
            limit: limit.map(|l| l.as_secs_f64()),
            concurrency: concurrency.unwrap_or(DEFAULT_CONCURRENCY).max(1),
        };
        let patience = match self.style {
            CallStyle::Concurrent => limit.map(|l| l + GRACE),
            _ => limit,
        };
        let sent = self.channel.send(&request, until(limit));
        let mut answers: Vec<CallResults> = vec![];
        let mut open = vec![true; calls.len()];
        let mut failure = sent.map_err(|broken| self.broken(broken, limit)).err();
        while failure.is_none() && open.contains(&true) {
            match self.receive::<Reply>(until(patience), limit) {
                Ok(reply) if reply.id != self.asked => {}
                Ok(Reply { error, answer, .. }) => {
                    failure = error;
                    let end = answer.at + answer.results.len();
                    if let Some(own @ [_, ..]) = open.get_mut(answer.at..end) {
                        own.fill(false);
                        answers.push(answer);
                    }
                }
                Err(lost) => failure = Some(lost),
            }
        }
        if let Some(failure) = failure {
            let left = open.iter().enumerate().filter(|(_, open)| **open);
            answers.extend(left.map(|(i, _)| CallResults::failed(i, 1, &failure)));
        }
        answers
    }

    /// Whether another call can be made.
    pub(crate) fn alive(&mut self) -> bool {
        self.process.is_running()
    }

    /// Tells the worker to exit without waiting, so that several can exit in parallel.
    pub(crate) fn shutdown(&self) {
        self.channel.shutdown();
    }

    fn receive<T: for<'d> Deserialize<'d>>(
        &mut self,
        until: Option<Instant>,
        limit: Option<Duration>,
    ) -> Result<T, Failure> {
        let line = self.channel.receive(until);
        let line = line.map_err(|broken| self.broken(broken, limit))?;
        serde_json::from_slice(&line).map_err(|e| {
            self.process.end();
            Failure::plain(format!("the worker's reply is not JSON: {e}"))
        })
    }

    /// Kills the process after a channel error, and describes the failure.
    fn broken(&mut self, broken: ChannelError, limit: Option<Duration>) -> Failure {
        if broken != ChannelError::Closed {
            self.process.end();
            let seconds = limit.unwrap_or_default().as_secs_f64();
            return Failure::new(
                Cause::Call,
                match broken {
                    ChannelError::TooLong => "its answer is too long".into(),
                    _ => format!("no answer within {seconds} s"),
                },
            );
        }
        let status = self
            .process
            .wait_for_exit(EXIT_GRACE)
            .or_else(|| self.process.end());
        Failure {
            trace: self.tail.text(),
            ..Failure::new(
                Cause::Call,
                format!("the worker process {}", describe_exit(status)),
            )
        }
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        self.shutdown();
        self.process.wait_for_exit(EXIT_GRACE);
    }
}

fn until(limit: Option<Duration>) -> Option<Instant> {
    Instant::now().checked_add(limit?)
}
