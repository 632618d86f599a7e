//! Rewards from an external program: one JSON object per line in, one number per line out.

use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::sync::mpsc::channel;
use std::time::{Duration, Instant};

use rlhf_base::Result;
use rlhf_base::files::{elsewhere, find};
use rlhf_base::progress::receive;
use rlhf_graph::diag::{Code, Diagnostic};
use rlhf_graph::display::number;
use rlhf_graph::source::Span;
use rlhf_graph::{Elem, Reward};
use serde_json::Value as Json;

use super::results::{CallResult, CallResults};
use super::{Python, brief, limit, object, outcome};
use crate::cause::Cause;
use crate::failure::{Failure, GPU_IS_FULL};
use crate::process::guard::{GuardedProcess, describe_exit};
use crate::process::installation::Installation;
use crate::process::log::{Log, Tail};
use crate::python::package::EntryPoint;

/// Output limit per call in bytes, far more than a number takes.
const MAX_REPLY_BYTES: u64 = 1 << 16;

/// Time for a program to exit after it has closed its output, which completes its results.
const EXIT_GRACE: Duration = Duration::from_secs(1);

/// `EX_TEMPFAIL`: the exit status that asks for a retry. A guard that got SIGTERM or SIGINT exits with it too.
const TRY_AGAIN: i32 = 75;

/// A program with its arguments. It is started for every batch and gets EOF after the last call, so it may buffer its output.
pub(super) struct RewardCommand {
    python: PathBuf,
    path: PathBuf,
    arguments: Vec<String>,
    log: Log,
    installation: Installation,
}

impl RewardCommand {
    /// Splits the command as a shell does, without running one. A path is resolved against the program's folder, then the working
    /// directory; a bare name against `PATH`.
    pub(super) fn find(command: &str, span: Span, base: &Path, python: &Python) -> Result<RewardCommand> {
        let fail = |message: String, help: String| {
            Box::new(Diagnostic::error(Code::RewardUnresolvable, span, message).help(help))
        };
        let words = shell_words::split(command).unwrap_or_default();
        let Some((first, arguments)) = words.split_first() else {
            let message = format!("`{command}` is not a command");
            let help = "it is split into words as in a shell; close every quote";
            return Err(fail(message, help.into()));
        };

        let missing = |help| fail(format!("there is no program `{first}`"), help);
        let path = if first.contains('/') {
            let path = find(base, first).and_then(|p| p.canonicalize().ok());
            path.ok_or_else(|| missing(elsewhere(base, first)))?
        } else if on_path(first) {
            PathBuf::from(first)
        } else if base.join(first).is_file() {
            return Err(missing(format!("the file beside the program is `./{first}`")));
        } else {
            let help = "a name without `/` is looked for in the folders of PATH";
            return Err(missing(help.into()));
        };

        // An argument that names a file in the program's folder refers to it, whatever the working directory.
        let argument = |word: &String| {
            if base.join(word).is_file() { base.join(word).display().to_string() } else { word.clone() }
        };
        Ok(RewardCommand {
            python: python.executable.clone(),
            path,
            arguments: arguments.iter().map(argument).collect(),
            log: Log::open(python.log.as_deref()),
            installation: Installation::new(Path::new(".")),
        })
    }

    /// Scores the calls, split into contiguous chunks over `workers:` processes (default 1).
    pub(super) fn score(&self, reward: &Reward, calls: &[Vec<Json>], seed: u32) -> Vec<CallResults> {
        let workers = reward.workers.unwrap_or(1).clamp(1, calls.len().max(1));
        let size = calls.len().div_ceil(workers).max(1);
        std::thread::scope(|scope| {
            let threads = calls.chunks(size).enumerate().map(|(index, chunk)| {
                let at = index * size;
                let count = chunk.len();
                (at, count, scope.spawn(move || self.score_chunk(reward, at, chunk, seed)))
            });
            let threads: Vec<_> = threads.collect();
            let answers = threads.into_iter().map(|(at, count, thread)| {
                let lost = Failure::plain(
                    "bug in rlhf: the thread that runs it panicked; please report it with the log".into(),
                );
                thread.join().unwrap_or_else(|_| CallResults::failed(at, count, &lost))
            });
            answers.collect()
        })
    }

    fn score_chunk(&self, reward: &Reward, at: usize, calls: &[Vec<Json>], seed: u32) -> CallResults {
        let lines = calls.iter().map(|call| Ok(crate::external_json(&object(reward, call))? + "\n"));
        let max_bytes = MAX_REPLY_BYTES * (1 + calls.len() as u64);
        let output = match lines
            .collect::<std::result::Result<_, Failure>>()
            .and_then(|lines| self.run(lines, max_bytes, reward, seed))
        {
            Ok(output) => output,
            Err(failure) => return CallResults::failed(at, calls.len(), &failure),
        };

        let answers: Vec<&str> = output.out.lines().collect();
        // A program that exits successfully with too few lines may have skipped any of the calls, so no line can be
        // matched to its call. After a crash, the lines so far belong to the first calls.
        let has_skipped = answers.len() < calls.len() && output.status.is_some_and(|status| status.success());
        let scored = if output.asks_again() || has_skipped { &[] } else { &answers[..] };
        let is_broken = scored.len() < calls.len() && self.installation.is_broken(&output.err);
        let cause = if is_broken { Cause::Installation } else { output.cause() };

        let result = |i: usize| match scored.get(i) {
            Some(line) => parse_line(reward, line),
            None => {
                let lines = number::count(answers.len(), "line");
                let how = describe_exit(output.status);
                let calls = calls.len();
                let what = format!("the program {how} after {lines} for {calls} calls");
                Err(Failure {
                    trace: output.err.clone(),
                    is_shared: calls - scored.len() > 1,
                    ..Failure::new(cause, what)
                })
            }
        };
        CallResults::of(at, (0..calls.len()).map(result))
    }

    /// Runs the program once. The timeout covers its output, its exit, and the processes that it leaves behind.
    fn run(
        &self,
        input: String,
        max_bytes: u64,
        reward: &Reward,
        seed: u32,
    ) -> std::result::Result<ProgramOutput, Failure> {
        let limit = limit(reward);
        let deadline = limit.and_then(|limit| Instant::now().checked_add(limit));

        // A Python wrapper, `command.py`, starts the program, so that its whole process tree can be killed.
        let mut command = Command::new(&self.python);
        let input = EntryPoint::RewardCommand.prepare(command.args(["-I", "-S"]), &Json::Null) + &input;
        command
            .arg(std::process::id().to_string())
            .arg(std::env::var_os("LC_CTYPE").unwrap_or_default())
            .arg(&self.path)
            .args(&self.arguments)
            .env("RLHF_SEED", seed.to_string())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        let mut program = GuardedProcess::start(&mut command, &reward.secrets).map_err(|e| {
            let python = self.python.display();
            let cause = if e.kind() == std::io::ErrorKind::NotFound { Cause::Installation } else { Cause::Exhausted };
            Failure::new(cause, format!("`{python}`, which starts it, cannot be started: {e}"))
        })?;

        let child = program.child();
        let stdin = child.stdin.take();
        let stdout = child.stdout.take();
        let err = child.stderr.take().map(|err| Tail::follow(err, self.log.clone()));
        let (sender, receiver) = channel();
        std::thread::spawn(move || {
            // A program that does not read all input is judged by its output.
            let _ = stdin.map(|mut stdin| stdin.write_all(input.as_bytes()));
        });
        std::thread::spawn(move || {
            let mut bytes = vec![];
            if let Some(stdout) = stdout {
                // Output before a read error still counts.
                let _ = stdout.take(max_bytes).read_to_end(&mut bytes);
            }
            sender.send(bytes)
        });

        let Ok(out) = receive(&receiver, deadline) else {
            program.end();
            let seconds = limit.unwrap_or_default().as_secs_f64();
            return Err(Failure::new(Cause::Call, format!("no answer within {seconds} s")));
        };
        if out.len() as u64 >= max_bytes {
            program.end();
            return Err(Failure::plain("it writes more than numbers".into()));
        }

        let status = program.wait_for_exit(EXIT_GRACE).or_else(|| program.end());
        Ok(ProgramOutput {
            out: String::from_utf8_lossy(&out).into_owned(),
            err: err.map(|err| err.text()).unwrap_or_default(),
            status,
        })
    }
}

/// Whether `PATH` has a program of this name.
fn on_path(name: &str) -> bool {
    let folders = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&folders).any(|folder| folder.join(name).is_file())
}

/// The output and exit status of a program.
struct ProgramOutput {
    out: String,
    err: String,
    status: Option<ExitStatus>,
}

impl ProgramOutput {
    fn asks_again(&self) -> bool {
        self.status.and_then(|status| status.code()) == Some(TRY_AGAIN)
    }

    /// The cause of missing results, by the exit status and the last line of stderr.
    fn cause(&self) -> Cause {
        let last = self.err.lines().last().unwrap_or_default().to_lowercase();
        let mentions = |signs: &[&str]| signs.iter().any(|sign| last.contains(sign));
        let refusals =
            ["connection refused", "connectionrefused", "connectionerror", "connecterror", "failed to connect"];
        if self.asks_again() || mentions(&refusals) {
            Cause::Unavailable
        } else if mentions(&["connection reset", "remotedisconnected", "incompleteread", "empty reply from server"]) {
            Cause::Disconnected
        } else if mentions(&["cannot fork", "resource temporarily unavailable", "too many open files", "no space left"])
            || mentions(&GPU_IS_FULL)
        {
            Cause::Exhausted
        } else {
            Cause::of_exit(self.status)
        }
    }
}

fn parse_line(reward: &Reward, line: &str) -> std::result::Result<CallResult, Failure> {
    let word = line.trim();
    let value = match word {
        "" | "none" | "None" | "nan" | "NaN" => Json::Null,
        _ => serde_json::from_str(word).map_err(|_| {
            let quoted = brief(&format!("{word:?}"));
            let wanted = match reward.result {
                Elem::Text => "a JSON string",
                _ => "a number",
            };
            Failure::plain(format!("wrote {quoted}, not {wanted}"))
        })?,
    };
    outcome(reward, &value)
}
