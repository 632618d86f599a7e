//! The rank executable: `rlhf-rank run|eval|examples|profile|chat|export|doctor JOB.json`.
//!
//! Started by `rlhf`, not by people. Events go to standard output, one JSON object per line; `stop` or the end of standard input
//! requests an orderly stop. One rank of several gets its [`RankArgs`] as arguments after the job.

use std::io::{BufRead, Write};
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use rlhf_base::{progress, secrets};
use rlhf_plan::job::{EvalJob, Event, ExportJob, HEARTBEAT_MILLIS, Job, ProfileJob, RankArgs};
use rustix::process::{Signal, getpgrp, getpid, kill_current_process_group, kill_process};
use signal_hook::consts::{SIGINT, SIGTERM, SIGXFSZ};

use crate::chat;
use crate::doctor;
use crate::eval;
use crate::events::emit;
use crate::fault::{self, Fault, FaultKind, Result};
use crate::interpret;
use crate::profile;
use crate::save::export;
use crate::stop::IS_ORPHANED;

/// Time that a rank may go without progress once its parent is gone.
const ORPHAN_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs the subcommand on the command line.
pub fn main() -> ExitCode {
    install_panic_hook();

    let args: Vec<String> = std::env::args().skip(1).collect();
    let outcome = match args.iter().map(String::as_str).collect::<Vec<_>>().as_slice() {
        ["run", path, ..] => run(path, &args[2..]),
        ["eval", path] => read(path).and_then(|job: EvalJob| evaluate(job)),
        ["examples", path] => read(path).map(evaluate_examples),
        ["chat", path] => run_chat(path),
        ["export", path] => read(path).and_then(run_export),
        ["profile", path, ..] => run_profile(path, &args[2..]),
        ["system", _] => {
            emit(Event::System(doctor::system()));
            Ok(())
        }
        ["doctor", path] => read(path).and_then(|job| doctor::run(&job)),
        [doctor::WORKER] => doctor::work(),
        [doctor::TRIAL, ..] => run_trial(&args[1..]),
        ["collectives", path, ..] => run_collectives(path, &args[2..]),
        _ => Err(Fault::new("usage: rlhf-rank run|eval|examples|profile|chat|export|doctor JOB.json")),
    };

    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(fault) => {
            if let Some(broken) = fault.lost {
                emit(Event::Lost { text: broken.message });
            }
            emit(Event::Diagnostic(*fault.diagnostic));
            ExitCode::FAILURE
        }
    }
}

fn run(path: &str, rank_args: &[String]) -> Result<()> {
    let rank_args = RankArgs::read(rank_args).map_err(Fault::new)?;
    let stop = stop_flag(rank_args.as_ref());
    progress::report_to(|warning| emit(Event::Diagnostic(warning)));

    // With a handler, exceeding `ulimit -f` fails the write instead of killing the process.
    let _ = signal_hook::flag::register(SIGXFSZ, Arc::default());
    std::thread::spawn(|| {
        loop {
            emit(Event::Alive);
            std::thread::sleep(Duration::from_millis(HEARTBEAT_MILLIS));
        }
    });

    let job: Job = read(path)?;
    secrets::learn_graph(&job.graph);
    let outcome = interpret::run(&job, rank_args.as_ref(), &stop);
    if outcome.as_ref().is_err_and(Fault::may_depend_on_device) {
        emit(Event::DeviceFault);
    }
    if outcome.as_ref().is_err_and(Fault::is_out_of_memory) {
        emit(Event::OutOfMemory);
    }
    outcome
}

/// Makes every panic say in the log that it is a bug, and where. The driver quotes the log of a rank that dies.
fn install_panic_hook() {
    let default_hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        default_hook(panic);
        if let Some(location) = panic.location() {
            fault::record_panic(panic.payload(), location);
        }

        // A decoder's panic on a corrupt file is reported as a data error instead.
        let is_decoder = std::thread::current().name() == Some(rlhf_data::DECODER);
        let fault = fault::unwound(panic.payload());
        if fault.kind == FaultKind::Internal && !is_decoder {
            // `eprintln!` would abort the process here if the disk is full.
            let _ = writeln!(std::io::stderr(), "{fault}\n{}", fault.diagnostic.help.as_deref().unwrap_or_default());
        }
    }));
}

/// A profile has nothing to save, so it has no stop protocol and ends with its parent.
fn run_profile(path: &str, rank_args: &[String]) -> Result<()> {
    let rank_args = RankArgs::read(rank_args).map_err(Fault::new)?;
    let job: ProfileJob = read(path)?;
    profile::run(&job, rank_args.as_ref())
}

fn run_collectives(path: &str, rank_args: &[String]) -> Result<()> {
    let rank_args = RankArgs::read(rank_args).map_err(Fault::new)?;
    doctor::collectives(&read(path)?, rank_args.as_ref())
}

fn run_trial(rank_args: &[String]) -> Result<()> {
    doctor::try_collectives(RankArgs::read(rank_args).map_err(Fault::new)?.as_ref())
}

/// Reads the input in a thread, so that an answer ends when nobody waits for it any more.
fn run_chat(path: &str) -> Result<()> {
    static INPUT_CLOSED: AtomicBool = AtomicBool::new(false);
    let (send, lines) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        let mut input = std::io::stdin().lines().map_while(std::io::Result::ok);
        // Sending fails only when the chat is over.
        let _ = input.try_for_each(|line| send.send(line));
        INPUT_CLOSED.store(true, Ordering::SeqCst);
    });
    chat::run(&read(path)?, lines.into_iter(), &INPUT_CLOSED)
}

fn run_export(job: ExportJob) -> Result<()> {
    export::write_narrowed(job.out.as_ref(), job.checkpoint.as_ref())?;
    emit(Event::Saved { iteration: 0, path: job.out });
    Ok(())
}

fn read<T: serde::de::DeserializeOwned>(path: &str) -> Result<T> {
    let text = std::fs::read_to_string(path).map_err(|e| Fault::new(format!("cannot read `{path}`: {e}")))?;
    secrets::from_sealed_json(&text).map_err(|e| Fault::new(format!("`{path}` is not a job for this version: {e}")))
}

fn evaluate(job: EvalJob) -> Result<()> {
    let mut answer = eval::run(&job.into())?;
    let grad = answer.get_mut("grad").map(serde_json::Value::take);
    emit(Event::Value { value: answer["value"].take(), grad });
    Ok(())
}

/// Answers with one list, which has the value or the error of each expression.
fn evaluate_examples(jobs: Vec<EvalJob>) {
    let value_of = |job: EvalJob| eval::run(&job.into()).map(|mut answer| answer["value"].take());
    let outcomes = Vec::from_iter(jobs.into_iter().map(|job| value_of(job).map_err(|fault| fault.diagnostic)));
    emit(Event::Value { value: serde_json::json!(outcomes), grad: None });
}

/// A flag that is raised on a signal, and when the parent says `stop` or exits. A rank of several that then hangs, waiting for
/// others, is killed.
fn stop_flag(rank_args: Option<&RankArgs>) -> Arc<AtomicBool> {
    let flag = Arc::new(AtomicBool::new(false));
    // A scheduler that ends a job may signal every process, and the models are still to be saved.
    for signal in [SIGINT, SIGTERM] {
        // Registering fails only for signals that cannot be handled.
        let _ = signal_hook::flag::register(signal, flag.clone());
        let _ = signal_hook::flag::register(signal, progress::stopping_flag());
    }

    let raised = flag.clone();
    let has_peers = rank_args.is_some();
    std::thread::spawn(move || {
        for line in std::io::stdin().lock().lines().map_while(std::io::Result::ok) {
            if line.trim() == "stop" {
                raised.store(true, Ordering::SeqCst);
            }
        }

        // The input has ended, so the parent is gone.
        IS_ORPHANED.store(true, Ordering::SeqCst);
        raised.store(true, Ordering::SeqCst);

        // A committed iteration is finished, unless it waits for a reward that may never end.
        wait_until_idle();
        progress::cancel();
        if has_peers {
            wait_until_idle();
            kill_self();
        }
    });
    flag
}

/// Returns once the rank has made no progress for [`ORPHAN_TIMEOUT`].
fn wait_until_idle() {
    let mut steps = progress::steps();
    loop {
        std::thread::sleep(ORPHAN_TIMEOUT);
        let latest = progress::steps();
        if latest == steps {
            return;
        }
        steps = latest;
    }
}

/// Kills this process, with its reward workers if it leads its process group.
fn kill_self() {
    // Neither can fail: a process may always signal itself.
    let _ = if getpgrp() == getpid() {
        kill_current_process_group(Signal::KILL)
    } else {
        kill_process(getpid(), Signal::KILL)
    };
}
