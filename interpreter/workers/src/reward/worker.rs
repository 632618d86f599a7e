//! One child process that runs the user's function.

use std::process::Command;
use std::time::{Duration, Instant};

use rlhf_graph::Reward;
use rlhf_graph::diag::{Code, Diagnostic, NO_CODE};
use rlhf_graph::source::Span;
use serde::{Deserialize, Serialize};
use serde_json::Value as Json;

use super::call_limit::RunningCalls;
use super::columns::ColumnArguments;
use super::results::CallResults;
use super::{Python, RunContext, no_function};
use crate::cause::Cause;
use crate::failure::Failure;
use crate::process::guard::{GuardedProcess, describe_exit};
use crate::process::json_lines::{ChannelError, JsonChannel};
use crate::process::log::{Log, Tail};
use crate::process::{gpu, hidden_variables};
use crate::python::package::EntryPoint;

/// Default number of concurrent calls of an async function.
pub(super) const DEFAULT_CONCURRENCY: usize = 256;

/// Extra time for a worker that enforces timeouts itself to report one.
const GRACE: Duration = Duration::from_secs(1);

/// Time for a worker to exit after the socket is closed.
const EXIT_GRACE: Duration = Duration::from_secs(1);

/// The launch configuration of a worker.
#[derive(Clone, Debug)]
pub(crate) struct Target {
    pub python: Python,
    /// The file, the function and its options, as `user_code.py` reads them.
    pub code: Json,
    /// The file, the function's name and its span in the program.
    pub function: (String, String, Span),
    pub reward: Reward,
    /// The log for the user's output.
    pub log: Log,
    /// Whether the function is rlhf's own.
    pub is_shipped: bool,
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

/// A worker's first message.
#[derive(Deserialize)]
struct Handshake {
    ready: Option<CallStyle>,
    #[serde(default)]
    asks: Vec<String>,
    /// An argument that the function requires and the program does not declare.
    wants: Option<String>,
    columns: Option<ColumnArguments>,
    #[serde(default)]
    uses_gpu: bool,
    error: Option<Failure>,
    /// The functions that exist, if the named one does not.
    missing: Option<Vec<String>>,
    /// The hidden variables that the import has read.
    hidden: Vec<String>,
}

/// A request with some calls. Only replies with the same `id` belong to it.
#[derive(Serialize)]
struct WorkerRequest<'r> {
    id: u64,
    calls: &'r [Vec<Json>],
    run: &'r RunContext,
    limit: Option<f64>,
    concurrency: usize,
}

#[derive(Deserialize)]
struct Reply {
    id: u64,
    /// A failure of all calls.
    error: Option<Failure>,
    /// The hidden variables that the user's code has read.
    #[serde(default)]
    hidden: Vec<String>,
    #[serde(default)]
    uses_gpu: bool,
    #[serde(flatten)]
    answer: CallResults,
}

/// A running worker process. Dropping it kills its process tree.
pub(crate) struct Worker {
    /// Closed first, so that the process has a moment to exit by itself.
    channel: JsonChannel,
    process: GuardedProcess,
    tail: Tail,
    request_id: u64,
    reward: Reward,
    /// The way the function is called.
    pub style: CallStyle,
    /// The arguments of the run context that the function takes.
    pub asks: Vec<String>,
    pub columns: Option<ColumnArguments>,
    /// Whether the user's code has taken GPU memory so far.
    pub uses_gpu: bool,
}

impl Worker {
    /// Starts the process and waits until the user's file is imported.
    pub(crate) fn start(target: &Target) -> rlhf_base::Result<Worker> {
        let (file, function, span) = &target.function;
        let reward = &target.reward;
        let error = |code, message: String, help: &str| Box::new(Diagnostic::error(code, *span, message).help(help));
        let params: Vec<&str> = reward.params.iter().map(|(name, _)| &**name).collect();
        let python = &target.python.executable;

        let mut code = target.code.clone();
        code["import_log"] = target.python.import_log().into();
        code["accepts_none"] = reward.accepts_none().into();
        code["is_score"] = reward.options.is_score.into();
        code["reward"] = reward.name.as_str().into();
        code["messages"] = reward.options.messages.into();
        code["shares_gpu"] = gpu::is_shared().into();
        code["parent"] = std::process::id().into();
        code["result"] = reward.result.name().into();
        code["params"] = params.as_slice().into();

        let mut command = Command::new(python);
        if target.is_shipped {
            crate::python::isolate(&mut command);
        }
        let package = EntryPoint::RewardWorker.prepare(command.arg("-u"), &code);
        let started = GuardedProcess::connect(command, &reward.secrets, target.log.clone());
        let (process, socket, tail) = started.map_err(|e| {
            let message = format!("`{}` cannot be started: {e}", python.display());
            Box::new(Diagnostic::error(NO_CODE, *span, message).help("rewards written in Python need a Python 3"))
        })?;
        let mut worker = Worker {
            channel: JsonChannel::new(socket),
            process,
            tail,
            request_id: 0,
            reward: reward.clone(),
            style: CallStyle::Each,
            asks: vec![],
            columns: None,
            uses_gpu: false,
        };

        let not_imported = |failure: Failure| {
            let message = format!("`{file}` cannot be imported: {}", failure.summary());
            error(Code::RewardUnresolvable, message, &failure.trace())
        };
        let limit = Some(target.python.start);
        let deadline = until(limit);
        worker
            .channel
            .send_text(&package, deadline)
            .map_err(|error| not_imported(worker.channel_failure(error, limit)))?;
        let handshake: Handshake = worker.receive(deadline, limit).map_err(not_imported)?;

        hidden_variables::refuse(reward, &handshake.hidden)?;
        if let Some(failure) = handshake.error {
            return Err(not_imported(failure));
        }
        if let Some(names) = &handshake.missing {
            let names = names.iter().map(String::as_str);
            return Err(Box::new(no_function(file, function, names, *span)));
        }
        if let Some(what) = handshake.wants {
            let message = format!("`{function}` of `{file}` takes {what}");
            let help =
                format!("the reward declares ({}); such a function gets its arguments by name", params.join(", "));
            return Err(error(Code::RewardUnresolvable, message, &help));
        }

        worker.style = handshake.ready.unwrap_or(CallStyle::Each);
        worker.asks = handshake.asks;
        worker.columns = handshake.columns;
        worker.uses_gpu = handshake.uses_gpu;
        Ok(worker)
    }

    /// Runs the calls, each within `limit`. After a failure the process may be gone: check [`Worker::alive`].
    /// `running` is the part of its limit that an async function has for these calls.
    pub(super) fn ask(
        &mut self,
        calls: &[Vec<Json>],
        run: &RunContext,
        limit: Option<Duration>,
        mut running: Option<RunningCalls>,
    ) -> rlhf_base::Result<Vec<CallResults>> {
        self.request_id += 1;
        let request = WorkerRequest {
            id: self.request_id,
            calls,
            run,
            limit: limit.map(|l| l.as_secs_f64()),
            concurrency: running.as_ref().map_or(1, RunningCalls::count).max(1),
        };
        let reply_timeout = match self.style {
            CallStyle::Concurrent => limit.map(|l| l + GRACE),
            _ => limit,
        };
        let sent = self.channel.send(&request, until(limit));

        let mut answers: Vec<CallResults> = vec![];
        let mut is_pending = vec![true; calls.len()];
        let mut failure = sent.map_err(|error| self.channel_failure(error, limit)).err();
        while failure.is_none() && is_pending.contains(&true) {
            match self.receive::<Reply>(until(reply_timeout), limit) {
                Ok(reply) if reply.id != self.request_id => {}
                Ok(Reply { error, hidden, uses_gpu, answer, .. }) => {
                    if uses_gpu && !self.uses_gpu {
                        self.uses_gpu = true;
                        warn_of_late_gpu_use(&self.reward);
                    }
                    hidden_variables::refuse(&self.reward, &hidden)?;
                    failure = error;
                    let end = answer.at + answer.results.len();
                    if let Some(answered) = is_pending.get_mut(answer.at..end)
                        && !answered.is_empty()
                    {
                        answered.fill(false);
                        answers.push(answer);
                        running
                            .iter_mut()
                            .for_each(|running| running.shrink_to(calls.len().saturating_sub(answers.len())));
                    }
                }
                Err(lost) => failure = Some(lost),
            }
        }

        if let Some(mut failure) = failure {
            let pending = is_pending.iter().enumerate().filter(|(_, is_pending)| **is_pending);
            failure.is_shared = pending.clone().count() > 1;
            answers.extend(pending.map(|(i, _)| CallResults::failed(i, 1, &failure)));
        }
        Ok(answers)
    }

    /// Whether another call can be made.
    pub(crate) fn alive(&mut self) -> bool {
        self.process.is_running()
    }

    /// Tells the worker to exit without waiting, so that several can exit in parallel.
    pub(crate) fn shutdown(&self) {
        self.channel.shutdown();
    }

    /// Reads one message before the deadline `until`. `limit` is only quoted in the message of a timeout.
    fn receive<T: for<'d> Deserialize<'d>>(
        &mut self,
        until: Option<Instant>,
        limit: Option<Duration>,
    ) -> Result<T, Failure> {
        let line = self.channel.receive(until);
        let line = line.map_err(|error| self.channel_failure(error, limit))?;
        serde_json::from_slice(&line).map_err(|e| {
            self.process.end();
            Failure::plain(format!("the worker's reply is not JSON: {e}"))
        })
    }

    /// Kills the process after a channel error, and describes the failure.
    fn channel_failure(&mut self, error: ChannelError, limit: Option<Duration>) -> Failure {
        let failure = match error {
            ChannelError::Closed => return self.exit_failure(),
            ChannelError::Image(why) => Failure::new(Cause::Unavailable, why),
            ChannelError::TooLong => Failure::new(Cause::Call, "its answer is too long".into()),
            ChannelError::Timeout => {
                let seconds = limit.unwrap_or_default().as_secs_f64();
                Failure::new(Cause::Call, format!("no answer within {seconds} s"))
            }
        };
        self.process.end();
        failure
    }

    /// Describes the end of a process that has closed its socket.
    fn exit_failure(&mut self) -> Failure {
        let status = self.process.wait_for_exit(EXIT_GRACE).or_else(|| self.process.end());
        Failure {
            trace: self.tail.text(),
            ..Failure::new(Cause::of_exit(status), format!("the worker process {}", describe_exit(status)))
        }
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        self.shutdown();
        self.process.wait_for_exit(EXIT_GRACE);
    }
}

fn warn_of_late_gpu_use(reward: &Reward) {
    let message = format!("`{}` takes GPU memory in a call, after the run has divided what was free", reward.name);
    let help = "load its model when the file is imported: the run then leaves room for it";
    rlhf_base::progress::warn(Diagnostic::warning(NO_CODE, reward.span, message).help(help));
}

fn until(limit: Option<Duration>) -> Option<Instant> {
    Instant::now().checked_add(limit?)
}
