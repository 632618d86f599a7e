//! Rewards by a program of its own: one JSON object per line in, one number per line out.

use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::sync::mpsc::channel;
use std::time::{Duration, Instant};

use rlhf_base::Result;
use rlhf_base::files::{elsewhere, find};
use rlhf_base::progress::receive;
use rlhf_lang::diag::Diagnostic;
use rlhf_lang::graph::{Elem, Reward};
use rlhf_lang::source::Span;
use serde_json::Value as Json;

use super::answer::{Answer, Failure, Outcome};
use super::{Python, brief, limit, object, outcome};
use crate::process::log::{Log, Tail};
use crate::process::process_guard::{GUARD, Guarded, how};
use crate::service::outage::Cause;

/// Becomes the program, below a guard.
const BECOME: &str = include_str!("command.py");

/// Bytes of the answers to a call at most: a number has fewer.
const LONGEST: u64 = 1 << 16;

/// A program that has closed its output has given all its answers. So much longer it may take to end.
const FAREWELL: Duration = Duration::from_secs(1);

/// `EX_TEMPFAIL`: the exit status that asks for another try. A guard that got SIGTERM or SIGINT ends with it too.
const TRY_AGAIN: i32 = 75;

/// A program with its arguments. It is started for every batch, gets the end of its input after the last
/// call, and so may write its answers as late as it likes.
pub(super) struct RewardCommand {
    python: PathBuf,
    path: PathBuf,
    arguments: Vec<String>,
    log: Log,
}

impl RewardCommand {
    /// Splits the words as a shell does, without running one. A path is looked for in the program's folder
    /// and in the working directory, a bare name by the system.
    pub(super) fn find(
        command: &str,
        span: Span,
        base: &Path,
        python: &Python,
    ) -> Result<RewardCommand> {
        let fail = |message: String, help: String| {
            Box::new(Diagnostic::error("D312", span, message).help(help))
        };
        let words = shell_words::split(command).unwrap_or_default();
        let Some((first, arguments)) = words.split_first() else {
            let message = format!("`{command}` is not a command");
            let help = "words as a shell splits them; every quote is closed";
            return Err(fail(message, help.into()));
        };
        let path = match first.contains('/') {
            false if !on_path(first) => {
                let beside = if base.join(first).is_file() {
                    format!("the file beside the program is `./{first}`")
                } else {
                    "a name without `/` is looked for in the folders of PATH".into()
                };
                return Err(fail(format!("there is no program `{first}`"), beside));
            }
            false => PathBuf::from(first),
            true => find(base, first)
                .and_then(|p| p.canonicalize().ok())
                .ok_or_else(|| {
                    fail(
                        format!("there is no program `{first}`"),
                        elsewhere(base, first),
                    )
                })?,
        };
        // What names a file of the program's folder is that file, wherever the run was started.
        let argument = |word: &String| {
            if base.join(word).is_file() {
                base.join(word).display().to_string()
            } else {
                word.clone()
            }
        };
        Ok(RewardCommand {
            python: python.executable.clone(),
            path,
            arguments: arguments.iter().map(argument).collect(),
            log: Log::open(python.log.as_deref()),
        })
    }

    /// The results of the calls: contiguous shares of them to as many processes as the program says, one
    /// without that.
    pub(super) fn score(&self, reward: &Reward, calls: &[Vec<Json>]) -> Vec<Answer> {
        let workers = reward.workers.unwrap_or(1).clamp(1, calls.len().max(1));
        let size = calls.len().div_ceil(workers).max(1);
        std::thread::scope(|scope| {
            let shares = calls.chunks(size).enumerate().map(|(k, share)| {
                let (at, count) = (k * size, share.len());
                (
                    at,
                    count,
                    scope.spawn(move || self.share(reward, at, share)),
                )
            });
            let shares: Vec<_> = shares.collect();
            let answers = shares.into_iter().map(|(at, count, thread)| {
                let lost = Failure::plain("the thread that runs it panicked".into());
                thread
                    .join()
                    .unwrap_or_else(|_| Answer::failed(at, count, &lost))
            });
            answers.collect()
        })
    }

    fn share(&self, reward: &Reward, at: usize, calls: &[Vec<Json>]) -> Answer {
        let lines = calls.iter().map(|call| {
            format!(
                "{}\n",
                rlhf_text::big_integers::unwrap(&object(reward, call).to_string())
            )
        });
        let longest = LONGEST * (1 + calls.len() as u64);
        let ran = match self.run(lines.collect(), longest, reward) {
            Ok(ran) => ran,
            Err(failure) => return Answer::failed(at, calls.len(), &failure),
        };
        let answers: Vec<&str> = ran.out.lines().collect();
        let result = |i: usize| match answers.get(i).filter(|_| !ran.asks_again()) {
            Some(line) => answer(reward, line),
            None => {
                let count = answers.len();
                let lines = if count == 1 { "line" } else { "lines" };
                let (how, calls) = (how(ran.status), calls.len());
                let what = format!("the program {how} after {count} {lines} for {calls} calls");
                Err(Failure {
                    trace: ran.err.clone(),
                    ..Failure::new(ran.cause(), what)
                })
            }
        };
        Answer::of(at, (0..calls.len()).map(result))
    }

    /// Runs the program once. The limit is for all of it: its answers, its end, and what it has left behind.
    fn run(
        &self,
        input: String,
        longest: u64,
        reward: &Reward,
    ) -> std::result::Result<Ran, Failure> {
        let limit = limit(reward);
        let until = limit.and_then(|limit| Instant::now().checked_add(limit));
        let mut command = Command::new(&self.python);
        command
            .args(["-I", "-S", "-c", &[GUARD, BECOME].concat()])
            .arg(std::process::id().to_string())
            .arg(std::env::var_os("LC_CTYPE").unwrap_or_default())
            .arg(&self.path)
            .args(&self.arguments)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        let mut program = Guarded::start(&mut command, &reward.secrets).map_err(|e| {
            let python = self.python.display();
            Failure::new(
                Cause::Call,
                format!("`{python}`, which starts it, cannot be started: {e}"),
            )
        })?;
        let child = program.child();
        let (stdin, stdout) = (child.stdin.take(), child.stdout.take());
        let err = child
            .stderr
            .take()
            .map(|err| Tail::follow(err, self.log.clone()));
        let (send, answers) = channel();
        std::thread::spawn(move || {
            // A program that does not read everything is judged by its answers.
            let _ = stdin.map(|mut stdin| stdin.write_all(input.as_bytes()));
        });
        std::thread::spawn(move || {
            let mut bytes = vec![];
            if let Some(stdout) = stdout {
                // What was read before a failure counts.
                let _ = stdout.take(longest).read_to_end(&mut bytes);
            }
            send.send(bytes)
        });
        let Ok(out) = receive(&answers, until) else {
            program.end();
            let seconds = limit.unwrap_or_default().as_secs_f64();
            return Err(Failure::new(
                Cause::Call,
                format!("no answer within {seconds} s"),
            ));
        };
        if out.len() as u64 >= longest {
            program.end();
            return Err(Failure::plain("it writes more than numbers".into()));
        }
        let status = program.farewell(FAREWELL).or_else(|| program.end());
        Ok(Ran {
            out: String::from_utf8_lossy(&out).into_owned(),
            err: err.map(|err| err.last_words()).unwrap_or_default(),
            status,
        })
    }
}

/// Whether the system finds a program by its bare name.
fn on_path(name: &str) -> bool {
    let folders = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&folders).any(|folder| folder.join(name).is_file())
}

/// What a program did.
struct Ran {
    out: String,
    err: String,
    status: Option<ExitStatus>,
}

impl Ran {
    fn asks_again(&self) -> bool {
        self.status.and_then(|status| status.code()) == Some(TRY_AGAIN)
    }

    /// The cause of missing answers, by the exit status and the last line of standard error.
    fn cause(&self) -> Cause {
        let last = self.err.lines().last().unwrap_or_default().to_lowercase();
        let signs = [
            "connection refused",
            "connectionrefused",
            "connectionerror",
            "connecterror",
            "failed to connect",
        ];
        if self.asks_again() || signs.iter().any(|sign| last.contains(sign)) {
            Cause::Unavailable
        } else {
            Cause::Call
        }
    }
}

fn answer(reward: &Reward, line: &str) -> std::result::Result<Outcome, Failure> {
    let word = line.trim();
    let value = match word {
        "" | "none" | "None" | "nan" | "NaN" => Json::Null,
        _ => match serde_json::from_str(word) {
            Ok(value) => value,
            Err(_) => {
                let said = brief(&format!("{word:?}"));
                let wanted = if reward.result == Elem::Text {
                    "a JSON string"
                } else {
                    "a number"
                };
                return Err(Failure::plain(format!("wrote {said}, not {wanted}")));
            }
        },
    };
    outcome(reward, &value)
}
