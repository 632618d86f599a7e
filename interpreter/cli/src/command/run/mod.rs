//! `rlhf run`

mod help;
mod watch;

use rlhf_base::fault_policy::FaultPolicy;
use rlhf_driver::launch::LauncherEnv;
use rlhf_driver::program::Overrides;
use rlhf_driver::run::{Branch, Origin, PendingRun};
use rlhf_driver::run_dir::branch_point::BranchPoint;
use rlhf_driver::run_dir::resume::StoredRun;
use rlhf_driver::{Error, ErrorKind, Level, Program, Result, RunDir, RunOptions, RunSummary, Status};

use crate::args::Run;
use crate::report::{self, Format};
use crate::signals::{self, INTERRUPTED};
use crate::terminal::{Mode, Terminal};
use crate::{output, words};

/// Exit code of the first process after a fault of the cluster, for a launcher that has asked for it: `EX_TEMPFAIL`.
const CLUSTER_FAULT: u8 = 75;
/// Exit code of the other processes, so that a launcher that counts failed processes can count the fault once.
const CLUSTER_FAULT_SECONDARY: u8 = 76;

/// Starts or resumes a run, and shows its events until it ends.
pub fn run(args: &Run) -> Result<u8> {
    if args.help {
        return help::print(args);
    }

    let launched = LauncherEnv::detect()?;
    if args.watch && launched.is_some() {
        return Err(Error::usage(
            "a run that a cluster started cannot restart",
            "omit `--watch`, or run the program on one machine",
        ));
    }

    // A cluster starts this command once per node or rank. All processes but the first are secondary, and print no
    // progress.
    let secondary = launched.filter(|launched| launched.task > 0);
    let mode = match secondary {
        Some(_) => Mode::Secondary,
        None => Mode::of(&args.output),
    };
    let options = options(args, mode);
    options.validate()?;

    if args.watch {
        return watch::run(args, &options, mode);
    }
    match train(args, &options, mode) {
        // Only a complete run exits with 0: schedulers and `&&` in a shell take that code to mean "finished".
        Ok(summary) if summary.status == Status::Completed => Ok(0),
        Ok(_) => Ok(INTERRUPTED),
        Err(error) if error.kind == ErrorKind::Usage => Err(error),
        Err(error) => {
            show(&error, args, secondary.as_ref());
            if error.is_cluster_fault && FaultPolicy::from_env()?.has_exit_codes {
                return Ok(if secondary.is_some() { CLUSTER_FAULT_SECONDARY } else { CLUSTER_FAULT });
            }
            Ok(1)
        }
    }
}

fn train(args: &Run, options: &RunOptions, mode: Mode) -> Result<RunSummary> {
    let mut run = PendingRun::of(origin(args)?, options)?.start()?;
    let handle = run.stop_handle();
    signals::on_interrupt(move || handle.interrupt())?;

    let mut terminal = Terminal::new(mode);
    run.by_ref().for_each(|event| terminal.show(event));
    run.wait()
}

/// Returns what the arguments ask to run.
pub fn origin(args: &Run) -> Result<Origin> {
    if let Some(dir) = &args.resume {
        return Ok(Origin::Resumed(dir.clone(), new_length(args)?));
    }
    let Some(from) = &args.from else {
        return Ok(Origin::New(words::program(&args.words, &args.params)?));
    };

    let (programs, overrides) = words::split(&args.words)?;
    let program = if programs.is_empty() { None } else { Some(Program::open(words::program_name(&args.words)?.0)?) };
    Ok(Origin::Branch(Branch {
        from: BranchPoint::parse(from),
        program,
        params: words::params(&overrides, &args.params)?,
    }))
}

/// Opens the program of a new run, a resumed one or a branch.
pub fn program(args: &Run) -> Result<Program> {
    match origin(args)? {
        Origin::New(program) => Ok(program.for_iterations(args.iterations)),
        Origin::Resumed(dir, _) => Ok(StoredRun::read(&RunDir::new(dir))?.program),
        Origin::Branch(branch) => branch.open_program(),
    }
}

/// Returns the params given with `--resume`, such as `steps=60`, which extend the run.
pub fn new_length(args: &Run) -> Result<Overrides> {
    let (programs, params) = words::split(&args.words)?;
    match programs.first() {
        None => Ok(params),
        Some(program) => Err(Error::usage(
            format!("`--resume` cannot be used with a program, and `{program}` was given"),
            "a run resumes with its stored program; only `steps=N` or `epochs=N` may be added, to extend it. `--from` in place of `--resume` takes another program",
        )),
    }
}

/// Converts the flags to the library's options.
pub fn options(args: &Run, mode: Mode) -> RunOptions {
    RunOptions {
        out: args.out.clone(),
        continues: args.continues,
        iterations: args.iterations,
        seed: args.seed,
        device: args.device.map(Into::into),
        dtype: args.dtype.map(Into::into),
        threads: args.threads,
        placement: args.plan.options(),
        on: args.on.clone(),
        track: args.track.clone(),
        track_samples: args.track_samples,
        no_save: args.no_save,
        only_rank: args.only_rank,
        keep: args.keep,
        keep_best: args.keep_best.clone(),
        keep_optimizer: args.keep_optimizer,
        keep_every: args.keep_every,
        push: args.push.clone(),
        push_every_save: args.push_every_save,
        skip_non_finite: args.skip_non_finite,
        inspect: args.inspect.clone(),
        allow_other_weights: args.allow_other_weights,
        patience: Some(args.patience),
        restarts: args.restarts,
        rank_executable: None,
        observer: mode.observer(),
    }
}

/// Prints an error, unless the run has already reported it as an event. With `--json` it goes to standard output too.
///
/// A `secondary` process of a multi-process run prints one line per error, such as a file that its machine lacks.
pub fn show(error: &Error, args: &Run, secondary: Option<&LauncherEnv>) {
    let Error { diagnostics, sources, .. } = error;
    if error.kind == ErrorKind::Run {
        return;
    }

    if let Some(LauncherEnv { task, tasks, .. }) = secondary {
        for diagnostic in diagnostics.iter().filter(|diagnostic| diagnostic.level == Level::Error) {
            output::err(&format!(
                "process {task} of {tasks} on {}: {}",
                rlhf_base::host_name(),
                report::concise(sources, diagnostic)
            ));
        }
        return;
    }

    report::print(Format::Human, sources, diagnostics);
    if args.output.json {
        for diagnostic in diagnostics {
            output::object(&report::event(sources, diagnostic));
        }
    }
}
