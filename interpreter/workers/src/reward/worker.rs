//! One child process that runs the user's function.

use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use serde_json::Value as Json;

use super::answer::{Answer, Failure};
use super::run_context::Given;
use crate::process::json_lines::{Broken, Line};
use crate::process::log::{Log, Tail};
use crate::process::process_guard::{GUARD, Guarded, how};
use crate::service::outage::Cause;

pub(crate) const USER_CODE: &str = include_str!("../process/user_code.py");
pub(crate) const FAILURES: &str = include_str!("../process/failures.py");
const CALLING: &str = include_str!("calling.py");
const DRIVER: &str = include_str!("driver.py");

/// So many calls of a function that waits run side by side, unless the program says.
const TOGETHER: usize = 256;

/// A worker that ends calls at their limit itself has so much longer to say so.
const GRACE: Duration = Duration::from_secs(1);

/// A worker that hangs up has ended, or is about to.
const ENDING: Duration = Duration::from_secs(1);

/// What a worker runs.
#[derive(Clone, Debug)]
pub(crate) struct Target {
    pub python: PathBuf,
    /// The file, the function and its options, as `user_code.py` reads them.
    pub code: Json,
    /// What the program declares, by name.
    pub params: Vec<String>,
    /// `float`, `int` or `bool`.
    pub result: &'static str,
    /// The secrets that it may see.
    pub secrets: Vec<String>,
    /// Where the user's output goes.
    pub log: Log,
    /// How long the import may take.
    pub start: Duration,
}

/// How a function is called.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Style {
    /// Once a response.
    Each,
    /// Once for all, with lists.
    Batch,
    /// Once a response, for many at a time: it waits rather than computes.
    Together,
}

/// Why a worker did not start.
pub(crate) enum Unready {
    /// No process: the interpreter could not be started.
    NoPython(std::io::Error),
    /// The file failed while it was imported.
    Import(Failure),
    /// No such function; those there are.
    Missing(Vec<String>),
    /// The function wants an argument that the program does not declare: what it takes.
    Arguments(String),
}

/// The first thing a worker says.
#[derive(Deserialize)]
struct Greeting {
    ready: Option<Style>,
    #[serde(default)]
    asks: Vec<String>,
    wants: Option<String>,
    error: Option<Failure>,
    missing: Option<Vec<String>>,
}

/// Some calls. Only answers with its number are taken for answers to it.
#[derive(Serialize)]
struct Request<'r> {
    id: u64,
    calls: &'r [Vec<Json>],
    run: Given<'r>,
    limit: Option<f64>,
    most: usize,
}

#[derive(Deserialize)]
struct Reply {
    id: u64,
    /// All calls failed for one reason.
    error: Option<Failure>,
    #[serde(flatten)]
    answer: Answer,
}

/// A running process. Dropped, it ends with everything it has started.
pub(crate) struct Worker {
    /// Closed before the process is ended, which then has a moment to end by itself.
    line: Line,
    process: Guarded,
    tail: Tail,
    asked: u64,
    /// How its function is called.
    pub style: Style,
    /// What the function takes of what the run can give.
    pub asks: Vec<String>,
}

impl Worker {
    /// Starts the process and waits until the user's file is imported.
    pub(crate) fn start(target: &Target) -> Result<Worker, Unready> {
        let (own, theirs) = UnixStream::pair().map_err(Unready::NoPython)?;
        let (printed, out) = std::io::pipe().map_err(Unready::NoPython)?;
        let err = out.try_clone().map_err(Unready::NoPython)?;
        let process = Guarded::start(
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
            line: Line::new(own),
            process: process.map_err(Unready::NoPython)?,
            tail: Tail::follow(printed, target.log.clone()),
            asked: 0,
            style: Style::Each,
            asks: vec![],
        };
        let limit = Some(target.start);
        let greeting = worker.receive(until(limit), limit);
        let greeting: Greeting = greeting.map_err(Unready::Import)?;
        match greeting {
            Greeting {
                error: Some(failure),
                ..
            } => Err(Unready::Import(failure)),
            Greeting {
                missing: Some(names),
                ..
            } => Err(Unready::Missing(names)),
            Greeting {
                wants: Some(what), ..
            } => Err(Unready::Arguments(what)),
            Greeting { ready, asks, .. } => {
                worker.style = ready.unwrap_or(Style::Each);
                worker.asks = asks;
                Ok(worker)
            }
        }
    }

    /// The answers to some calls, each within the limit. After a failure the process may be gone: ask
    /// [`Worker::alive`].
    pub(crate) fn ask(
        &mut self,
        calls: &[Vec<Json>],
        run: Given,
        limit: Option<Duration>,
        most: Option<usize>,
    ) -> Vec<Answer> {
        self.asked += 1;
        let request = Request {
            id: self.asked,
            calls,
            run,
            limit: limit.map(|l| l.as_secs_f64()),
            most: most.unwrap_or(TOGETHER).max(1),
        };
        let patience = match self.style {
            Style::Together => limit.map(|l| l + GRACE),
            _ => limit,
        };
        let sent = self.line.send(&request, until(limit));
        let mut answers: Vec<Answer> = vec![];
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
            answers.extend(left.map(|(i, _)| Answer::failed(i, 1, &failure)));
        }
        answers
    }

    /// Whether another call can be made.
    pub(crate) fn alive(&mut self) -> bool {
        self.process.runs()
    }

    /// Says that it is no longer needed, so that several can end at a time.
    pub(crate) fn hang_up(&self) {
        self.line.hang_up();
    }

    fn receive<T: for<'d> Deserialize<'d>>(
        &mut self,
        until: Option<Instant>,
        limit: Option<Duration>,
    ) -> Result<T, Failure> {
        let line = self.line.receive(until);
        let line = line.map_err(|broken| self.broken(broken, limit))?;
        serde_json::from_slice(&line).map_err(|e| {
            self.process.end();
            Failure::plain(format!("the worker's reply is not JSON: {e}"))
        })
    }

    /// Why nothing was said. The process is over then.
    fn broken(&mut self, broken: Broken, limit: Option<Duration>) -> Failure {
        if broken != Broken::Closed {
            self.process.end();
            let seconds = limit.unwrap_or_default().as_secs_f64();
            return Failure::new(
                Cause::Call,
                match broken {
                    Broken::Long => "its answer is too long".into(),
                    _ => format!("no answer within {seconds} s"),
                },
            );
        }
        let status = self.process.farewell(ENDING).or_else(|| self.process.end());
        Failure {
            trace: self.tail.last_words(),
            ..Failure::new(Cause::Call, format!("the worker process {}", how(status)))
        }
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        self.hang_up();
        self.process.farewell(ENDING);
    }
}

fn until(limit: Option<Duration>) -> Option<Instant> {
    Instant::now().checked_add(limit?)
}
