//! Client of `supervisor.py`, the Python process that manages an environment's workers.

use std::path::Path;
use std::process::Command;
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use rlhf_base::Result;
use rlhf_base::progress::{is_cancelled, receive};
use rlhf_graph::diag::{Code, Diagnostic};
use rlhf_graph::{Reward, RewardSource};
use serde::Deserialize;
use serde_json::{Value as Json, json};

use super::{RewardUse, StepResult};
use crate::cause::Cause;
use crate::failure::Failure;
use crate::process::guard::{GuardedProcess, describe_exit};
use crate::process::json_lines::{ChannelError, JsonChannel};
use crate::process::log::{Log, Tail};
use crate::process::{UserCode, command_folder, hidden_variables};
use crate::python::package::EntryPoint;
use crate::reward::{IMPORT_TIMEOUT, Python};

/// Timeout of an environment's `close`.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);

/// A worker's reply to any request.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct WorkerReply {
    pub slot: usize,
    pub error: Option<Failure>,
    /// The end of the error output of an agent's command that has failed.
    pub stderr: String,
    pub tools: Vec<Json>,
    pub has_state: bool,
    pub closes: bool,
    pub schemas: Vec<Json>,
    pub warnings: Vec<Warning>,
    /// The hidden variables that the user's code has read.
    pub hidden: Vec<String>,
    #[serde(flatten)]
    pub outcome: StepResult,
}

/// A warning about an environment; `message` continues a sentence that begins with its name.
#[derive(Deserialize)]
pub(super) struct Warning {
    pub code: String,
    pub message: String,
    pub help: String,
}

impl Warning {
    pub(super) fn about(&self, env: &Reward) -> Diagnostic {
        let message = format!("`{}` {}", env.name, self.message);
        Diagnostic::warning(&self.code, env.span, message).help(&self.help)
    }
}

/// A running supervisor. Dropping it kills its process tree.
pub(super) struct Supervisor {
    channel: JsonChannel,
    /// Replies, read by a thread so that the two processes never both block on a write.
    replies: Receiver<WorkerReply>,
    process: GuardedProcess,
    tail: Tail,
    /// Whether its environments have a `close` to wait for.
    closes: bool,
    /// The reason why an image of a request could not be read.
    pub lost_image: Option<String>,
}

impl Supervisor {
    /// Starts the process, and returns its first worker's description of the environment.
    pub(super) fn start(
        env: &Reward,
        rewards: RewardUse,
        base: &Path,
        python: &Python,
    ) -> Result<(Supervisor, WorkerReply)> {
        let params: Vec<&String> = env.params.iter().map(|(name, _)| name).collect();
        // The `Target` of `protocol.py`.
        let mut target = json!({
            "parent": std::process::id(), "file": "", "url": "", "params": params, "secrets": env.secrets,
            "timeout": env.timeout, "start": python.start.as_secs_f64(), "closing": CLOSE_TIMEOUT.as_secs_f64(),
            "show": env.options.show, "is_scored": rewards == RewardUse::Read,
            "is_agent": env.options.agent.is_some(), "command": "", "folder": base, "args": env.options.args,
            "roles": env.options.roles, "preload": env.options.preload, "rewards": [],
            "import_log": python.import_log(),
        });

        // Add the environment's source to `target`, and choose the diagnostic for a failed start.
        let (code, span, help) = match &env.source {
            RewardSource::Python { file, function, span } => {
                let code_target = UserCode::require(base, file, *span)?.target(base, (file, function), Some(env));
                for (key, value) in code_target.as_object().into_iter().flatten() {
                    target[key] = value.clone();
                }
                let reward = |path: &String| {
                    let (file, function) = path.rsplit_once(':').unwrap_or((file, path));
                    Ok(UserCode::require(base, file, *span)?.target(base, (file, function), None))
                };
                target["rewards"] = env.options.rewards.iter().map(reward).collect::<Result<_>>()?;
                (Code::RewardUnresolvable, *span, "`rlhf doc env` describes the kinds of environment")
            }
            RewardSource::Command { command, span } => {
                hidden_variables::check_command(env, command, *span, command_folder(env, base))?;
                target["command"] = json!(command);
                target["folder"] = json!(command_folder(env, base));
                (Code::RewardUnresolvable, *span, "`rlhf doc agent` describes agents")
            }
            RewardSource::Http { url, span, .. } => {
                target["url"] = json!(url);
                (
                    Code::EnvironmentFailed,
                    *span,
                    "start the server first; the Python that runs rewards needs the package `websockets`",
                )
            }
        };

        let start_error = |failure: Failure| {
            let message = format!("`{}` cannot start: {}", env.name, failure.summary());
            Box::new(Diagnostic::error(code, span, message).help(format!("{}\n{help}", failure.trace()).trim_start()))
        };
        let no_python = |e| start_error(Failure::plain(format!("`{}`: {e}", python.executable.display())));
        let mut supervisor = Supervisor::spawn(env, &target, python).map_err(no_python)?;

        supervisor.send(&json!({ "slot": 0, "do": "describe", "needs_state": false }));
        let handshake = receive(&supervisor.replies, Instant::now().checked_add(python.start));
        let Some(reply) = supervisor.read(handshake).map_err(start_error)? else {
            let what = format!("no answer within {} s", python.start.as_secs());
            return Err(start_error(Failure::plain(what)));
        };
        hidden_variables::refuse(env, &reply.hidden)?;
        if let Some(failure) = reply.error {
            return Err(start_error(failure));
        }
        supervisor.closes = reply.closes;
        Ok((supervisor, reply))
    }

    fn spawn(env: &Reward, target: &Json, python: &Python) -> std::io::Result<Supervisor> {
        let mut command = Command::new(&python.executable);
        let package = EntryPoint::Supervisor.prepare(command.arg("-u"), target);
        let log = Log::open(python.log.as_deref());
        let (process, socket, tail) = GuardedProcess::connect(command, &env.secrets, log)?;

        let mut reader = JsonChannel::new(socket.try_clone()?);
        let (sender, replies) = channel();
        std::thread::spawn(move || {
            while let Some(reply) = read_reply(&mut reader) {
                if sender.send(reply).is_err() {
                    break;
                }
            }
            // On cancellation, all environments start to close at once.
            reader.shutdown();
        });

        let mut channel = JsonChannel::new(socket);
        // If Python does not read it, the handshake fails and says why.
        let _ = channel.send_text(&package, Instant::now().checked_add(python.start));
        Ok(Supervisor { channel, replies, process, tail, closes: false, lost_image: None })
    }

    /// Sends a request. A process that cannot be written to is killed, which [`Supervisor::receive`] then reports.
    pub(super) fn send(&mut self, request: &Json) {
        match self.channel.send(request, Some(Instant::now() + IMPORT_TIMEOUT)) {
            Err(ChannelError::Image(why)) => self.lost_image = Some(why),
            Err(_) if !is_cancelled() => {
                self.process.end();
            }
            _ => {}
        }
    }

    /// Waits at most `within` for a reply; fails if the process is gone.
    pub(super) fn receive(&mut self, within: Duration) -> std::result::Result<Option<WorkerReply>, Failure> {
        self.read(self.replies.recv_timeout(within))
    }

    fn read(
        &mut self,
        received: std::result::Result<WorkerReply, RecvTimeoutError>,
    ) -> std::result::Result<Option<WorkerReply>, Failure> {
        match received {
            Ok(reply) => Ok(Some(reply)),
            Err(RecvTimeoutError::Disconnected) if !is_cancelled() => {
                let what = format!("its worker process {}", describe_exit(self.process.end()));
                Err(Failure { trace: self.tail.text(), ..Failure::new(Cause::Transient, what) })
            }
            Err(_) => Ok(None),
        }
    }
}

impl Drop for Supervisor {
    fn drop(&mut self) {
        self.channel.shutdown();
        let time_to_close = if self.closes { CLOSE_TIMEOUT } else { Duration::ZERO };
        self.process.wait_for_exit(time_to_close + Duration::from_secs(1));
    }
}

/// Waits for the next reply, and moves its images into the store. `None` if the channel is closed or the reply malformed.
fn read_reply(channel: &mut JsonChannel) -> Option<WorkerReply> {
    let line = channel.receive(None).ok()?;
    let line = String::from_utf8_lossy(&line);
    serde_json::from_str(&rlhf_text::big_integers::wrap(&rlhf_image::reference::without_bytes(&line))).ok()
}
