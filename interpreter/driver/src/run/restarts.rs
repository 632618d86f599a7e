//! The supervisor's outer loop: launches the ranks, and with `--restarts N` again after one was lost or has stalled. A run that
//! has taken the GPUs by itself, and cannot start on them, is launched again on the CPU.

use std::path::Path;
use std::sync::mpsc::Sender;
use std::time::Duration;

use rlhf_base::fault_policy::FaultPolicy;
use rlhf_lang::diag::Code;

use super::device::{self, DeviceChoice};
use super::reporter::{GpuAttempt, Reporter};
use super::supervise::Failure;
use super::validate::{Validated, validate};
use super::{Event, Origin, Request, RunSummary, Status, prepare};
use crate::hardware::gpus;
use crate::launch::{Blame, Inbox};
use crate::run_dir::resume;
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
    let mut fallback = validated.as_ref().and_then(|validated| validated.choice.warning());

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
            && let Some(earlier) = &attempt.earlier
        {
            reporter.log.open(&earlier.dir, 0);
        }
        reporter.gpu_attempt = (attempt.choice == DeviceChoice::TryGpus).then(GpuAttempt::default);
        reporter.known_warnings = std::mem::take(&mut known_warnings);
        reporter.warn_once(std::mem::take(&mut attempt.warnings));
        reporter.notices(attempt.choice.notice());
        // Starting over deletes the stored diagnostics, so the fallback warning is reported again.
        if let (Some(warning), None) = (&fallback, &attempt.earlier) {
            reporter.diagnostic(warning.clone());
        }

        // `outcome` is an error if no ranks were started. Otherwise it holds their failure, if they had one.
        let launch = prepare::prepare(&request, attempt, &mut reporter);
        let outcome = launch.and_then(|launch| launch.supervise(&mut reporter, inbox, &policy));
        gpus::forget();

        // The run chose the GPUs by itself, and could not start on them: go round again on the CPU.
        if let Some(GpuAttempt { failure: Some(failure), warnings, .. }) = reporter.gpu_attempt.take() {
            // The failure may be a download of libtorch that Ctrl-C has ended, which is no reason to fall back.
            if inbox.is_stopping || inbox.receive(Duration::ZERO).is_some() {
                return Ok(RunSummary { status: Status::Aborted, ..reporter.summary });
            }

            let has_launched = outcome.is_ok();
            let warning = fallback.insert(device::fallback_warning(&failure, has_launched));
            known_warnings = warnings;

            // Ranks that were launched have left a directory without a save, in which the run begins again.
            let dir = reporter.summary.dir;
            if has_launched {
                request.options.out = Some(dir);
                request.options.continues = true;
            }
            request.options.device = Some(DeviceType::Cpu);
            let mut reporter = Reporter::new(&request, events);
            validated = validate(&request, &reporter).inspect_err(|_| reporter.diagnostic(warning.clone()))?;
            continue;
        }

        if let Err(error) = &outcome {
            for refusal in &error.diagnostics {
                reporter.log.push(refusal, &sources, reporter.finished);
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

        // Without a save the device would be chosen anew, and a GPU that has just failed would give way to the CPU.
        request.options.device = Some(device);
        // Resuming reads the stored program, whose secrets are encrypted with a key that this machine may lack. A
        // program with secrets therefore restarts by `--continue`, which takes them from the command.
        let has_secrets = matches!(&request.origin, Origin::New(program) if program.has_secrets());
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
