//! The supervisor's outer loop: launches the ranks, and with `--restarts N` again after one was lost or has stalled. A run that
//! has taken the GPUs by itself, and cannot start on them, is launched again: without direct copies between the GPUs, with a
//! smaller plan, on one GPU, or on the CPU.

use std::path::{Path, PathBuf};
use std::sync::mpsc::Sender;
use std::time::Duration;

use rlhf_base::fault_policy::FaultPolicy;
use rlhf_lang::diag::{Code, Diagnostic};

use super::device::{self, CpuFallback, DeviceChoice};
use super::reporter::{GpuAttempt, Reporter};
use super::supervise::Failure;
use super::validate::{Validated, validate};
use super::{Event, Origin, Request, RunSummary, Status, prepare};
use crate::error::as_warning;
use crate::hardware::gpus;
use crate::launch::{Blame, Inbox};
use crate::run_dir::{failed_plan, resume};
use crate::{DeviceType, Error, ErrorKind, Result, RunDir};

/// Pause of a multi-process run before it reads its directory again: rank 0 may be finishing a save until then.
const PAUSE: Duration = Duration::from_secs(6);

/// Runs the job, and restarts it after a lost rank (R402). `--restarts` limits the restarts since the last new save.
pub(super) fn run(
    mut request: Request,
    mut validated: Option<Validated>,
    events: &Sender<Event>,
    inbox: &mut Inbox,
) -> Result<RunSummary> {
    let policy = FaultPolicy::from_env()?;
    let max_restarts = request.options.restarts;
    let mut restarts = 0;
    let mut known_warnings = vec![];
    let mut device_warnings = Vec::from_iter(validated.as_ref().and_then(|validated| validated.choice.warning()));
    let mut fallback: Option<CpuFallback> = None;

    loop {
        let mut reporter = Reporter::new(&request, events);
        let Some(mut attempt) = validated else {
            let dir = request.options.out.clone().unwrap_or_default();
            report_already_complete(&dir, &request, &reporter);
            return Ok(RunSummary { dir, ..reporter.summary });
        };

        let device = attempt.choice.device();
        let resumed_from = attempt.earlier.as_ref().map(|earlier| (earlier.iteration, earlier.evaluated));

        let sources = attempt.sources.clone();
        reporter.sources = sources.clone();
        reporter.finished = attempt.earlier.as_ref().map_or(0, |earlier| earlier.iteration);
        if request.is_first()
            && let Some(earlier) = attempt.resumed()
        {
            reporter.log.open(&earlier.dir, 0);
        }
        reporter.gpu_attempt = (attempt.choice == DeviceChoice::TryGpus).then(GpuAttempt::default);
        reporter.known_warnings = std::mem::take(&mut known_warnings);
        reporter.warn_once(std::mem::take(&mut attempt.warnings));
        reporter.notices(attempt.choice.notice());
        // Starting over deletes the stored diagnostics, so the warnings about the device are reported again.
        if attempt.earlier.is_none() {
            reporter.warn_once(device_warnings.clone());
            reporter.fallback.clone_from(&fallback);
        }

        // `outcome` is an error if no ranks were started. Otherwise it holds their failure, if they had one.
        let launch = prepare::prepare(&request, attempt, &mut reporter);
        let launch = launch.map_err(|error| with_fallback_reason(error, &mut reporter));
        let known_failure = failed_plan::stamp(&reporter.summary.dir);
        let outcome = launch.and_then(|launch| launch.supervise(&mut reporter, inbox, &policy));
        gpus::forget();

        // The run chose the GPUs by itself, and could not start on them: go round again.
        if let Some(GpuAttempt { failure: Some(failure), warnings, one_gpu_suffices, .. }) = reporter.gpu_attempt.take()
        {
            // The failure may be a download of libtorch that Ctrl-C has ended, which is no reason to fall back.
            if inbox.is_stopping || inbox.receive(Duration::ZERO).is_some() {
                return Ok(RunSummary { status: Status::Aborted, ..reporter.summary });
            }

            let RunSummary { dir, ranks, .. } = reporter.summary;
            let is_out_of_memory = failed_plan::stamp(&dir) != known_failure;
            let has_launched = outcome.is_ok();
            let start = FailedStart { failure, dir, ranks, has_launched, is_out_of_memory, one_gpu_suffices };
            match fall_back(&mut request, start) {
                Fallback::Gpus(warning) => device_warnings.push(warning),
                Fallback::Cpu(reason) => fallback = Some(reason),
            }

            known_warnings = warnings;
            let mut reporter = Reporter::new(&request, events);
            reporter.fallback.clone_from(&fallback);
            validated = validate(&request, &reporter).inspect_err(|_| reporter.warn_of_fallback(None))?;
            continue;
        }

        if let Err(error) = &outcome {
            for refusal in &error.diagnostics {
                reporter.log.push(refusal, None, &sources, reporter.finished);
            }
        }
        let Some(failure) = outcome.map_err(|error| error.with_sources(&sources))? else {
            return Ok(reporter.summary);
        };

        // If another machine has stopped responding, a restart on the same machines would only wait for it again.
        let needs_other_machines = matches!(failure.blame, Blame::SilentTask(_)) && policy.abandons_lost_machines();
        if failure.cause.code != Code::RankLost || inbox.is_stopping || max_restarts == 0 || needs_other_machines {
            return Err(give_up(failure, &request, &policy, reporter, inbox));
        }

        // The ranks have exited, so any message is a request to stop.
        let pause = if request.launched.is_some() { PAUSE } else { Duration::ZERO };
        if inbox.receive(pause).is_some() {
            return Ok(RunSummary { status: Status::Aborted, ..reporter.summary });
        }

        // A new save resets the count. Every process reads it from the disk, so that all count alike.
        if resume::saved_position(&reporter.summary.dir) > resumed_from {
            restarts = 0;
        }
        if restarts == max_restarts {
            return Err(give_up(failure, &request, &policy, reporter, inbox));
        }
        restarts += 1;
        reporter.notice(format!("restart {restarts} of at most {max_restarts}"));
        let summary = reporter.summary;
        // The rank that ran out of memory may be another machine's, so every process goes by the record.
        request.follows_out_of_memory = failed_plan::stamp(&summary.dir) != known_failure;

        // Without a save the device would be chosen anew, and a GPU that has just failed would give way to the CPU.
        request.options.device = Some(device);
        // Resuming reads the stored program, whose secrets are encrypted with a key that this machine may lack. A
        // program with secrets therefore restarts by `--continue`, which takes them from the command.
        let has_secrets = match &request.origin {
            Origin::New(program) => program.has_secrets(),
            Origin::Branch(branch) => branch.open_program().is_ok_and(|program| program.has_secrets()),
            Origin::Resumed(..) => false,
        };
        if resume::has_state(&summary.dir) && !has_secrets {
            request.origin = Origin::Resumed(summary.dir, vec![]);
        } else {
            // If nothing was saved, a new run begins again in the same directory.
            request.options.out = Some(summary.dir);
            request.options.continues = true;
        }
        validated = validate(&request, &Reporter::new(&request, events))?;
    }
}

/// A launch that could not start on the GPUs that the run chose.
struct FailedStart {
    failure: Diagnostic,
    dir: PathBuf,
    ranks: usize,
    has_launched: bool,
    is_out_of_memory: bool,
    one_gpu_suffices: bool,
}

/// The device of the launch after a [`FailedStart`], with the reason that the user is given.
enum Fallback {
    Gpus(Diagnostic),
    Cpu(CpuFallback),
}

/// Changes `request` to the first fallback that applies: no direct copies, a smaller plan, one GPU, or the CPU.
fn fall_back(request: &mut Request, start: FailedStart) -> Fallback {
    let FailedStart { failure, dir, ranks, has_launched, is_out_of_memory, one_gpu_suffices } = start;

    // Ranks that were launched have left a directory without a save, in which the run begins again.
    if has_launched {
        request.options.out = Some(dir.clone());
        request.options.continues = true;
    }

    if failure.code == Code::DirectCopiesHang {
        request.avoids_direct_copies = true;
        let message = format!("{}, so the run starts again with it", failure.message);
        Fallback::Gpus(as_warning(Diagnostic { message, ..failure }))
    } else if is_out_of_memory && !request.follows_out_of_memory {
        request.follows_out_of_memory = true;
        Fallback::Gpus(as_warning(failure))
    } else if one_gpu_suffices {
        request.options.placement.ranks = Some(1);
        // The memory of a sharded plan says nothing about that of one GPU.
        request.follows_out_of_memory = false;
        let _ = std::fs::remove_file(dir.join(failed_plan::FILE));
        Fallback::Gpus(device::one_gpu_warning(failure, ranks))
    } else {
        request.options.device = Some(DeviceType::Cpu);
        Fallback::Cpu(if has_launched { CpuFallback::Failed(failure) } else { CpuFallback::Refused(failure) })
    }
}

/// Completes the error of a launch that was to replace one on the GPUs. If neither has the memory, the GPUs' error is the one
/// with useful advice.
fn with_fallback_reason(error: Error, reporter: &mut Reporter) -> Error {
    let on_gpus = reporter.fallback.as_ref().and_then(CpuFallback::lack_of_memory);
    let on_cpu = error.diagnostics.iter().find(|diagnostic| diagnostic.code == Code::OutOfMemory);
    let Some((on_gpus, on_cpu)) = on_gpus.zip(on_cpu) else {
        reporter.warn_of_fallback(None);
        return error;
    };

    let advice = on_gpus.help.as_deref().unwrap_or_default();
    on_gpus.clone().help(format!("{advice}\non the CPU, {}", on_cpu.message)).into()
}

/// Tells the user that `--continue` has found nothing left to do.
fn report_already_complete(dir: &Path, request: &Request, reporter: &Reporter) {
    reporter.notice(format!("`{}` has completed all its iterations", dir.display()));

    let outcome = RunDir::new(dir).manifest().ok().and_then(|manifest| manifest.outcome);
    if let Some(asked) = request.options.iterations
        && outcome.is_some_and(|outcome| asked > outcome.iteration)
    {
        reporter.notice_once(format!("`--iterations {asked}` only stops a run early; `steps={asked}` extends it"));
    }
}

/// Makes the error of a run that this process does not restart, and tells the launcher whom it blames.
fn give_up(failure: Failure, request: &Request, policy: &FaultPolicy, reporter: Reporter, inbox: &mut Inbox) -> Error {
    let Failure { cause, blame } = failure;
    // An error during a stop may come from the scheduler's signal rather than from the program. No blame is recorded
    // then, since blaming the program would keep a preempted job from being requeued.
    let is_doubtful = blame == Blame::Program && inbox.is_stopping;
    if let Some(dir) = &policy.failure_dir
        && !is_doubtful
    {
        let task = request.launched.as_ref().map_or(0, |launched| launched.task);
        if let Err(error) = blame.record(dir, task) {
            reporter.notice(format!("RLHF_FAILURE_DIR={} cannot be written: {error}", dir.display()));
        }
        // The launcher ends all processes as soon as one exits. This one has only lost contact, so it waits to let the
        // process that knows the cause report first.
        if blame == Blame::Peers && request.launched.is_some() && !inbox.is_stopping {
            inbox.receive(PAUSE);
        }
    }

    let error = Error::from(reporter.failure.unwrap_or(cause)).with_sources(&reporter.sources);
    Error { kind: ErrorKind::Run, is_cluster_fault: blame != Blame::Program, ..error }
}
