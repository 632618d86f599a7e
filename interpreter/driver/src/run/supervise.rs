//! Last stage of a launch: starts the ranks, relays their events until all have exited, and records the outcome.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rlhf_base::disk;
use rlhf_base::fault_policy::FaultPolicy;
use rlhf_lang::diag::{Code, Diagnostic, Level};
use rlhf_lang::display::number;
use rlhf_plan::job::{CURVES, Event, Job};
use rlhf_reports::{Run, curves_svg};

use super::Status;
use super::changed_inputs::LaunchInputs;
use super::heartbeat::{HEARTBEAT, Heartbeat};
use super::publish::{self, Publisher};
use super::reporter::Reporter;
use super::shown_warnings::ShownWarnings;
use super::trackers::Trackers;
use crate::Result;
use crate::hardware::claims::Claims;
use crate::launch::{Blame, Cause, Inbox, Launcher, LocalRanks, Message, Ranks};
use crate::run_dir::failed_plan::FailedPlan;
use crate::run_dir::lock::DirectoryLock;
use crate::run_dir::manifest::{Manifest, RunOutcome};
use crate::run_dir::{RunDir, inputs, resume};

/// Time that ranks get to exit once the run is over. Ranks notice a failed peer themselves, mostly at once.
const GRACE: Duration = Duration::from_secs(5);

/// A prepared launch of this process's ranks.
pub struct Launch {
    pub launcher: Launcher,
    pub local: LocalRanks,
    pub job: Job,
    /// The file that holds `job`.
    pub job_path: PathBuf,
    /// `None` in all processes but the first.
    pub manifest: Option<Manifest>,
    pub inputs: LaunchInputs,
    /// Lock on the run directory, held until the launch is over.
    pub lock: Option<DirectoryLock>,
    /// The claims on the GPUs, held until the ranks have exited.
    pub claims: Claims,
    pub publisher: Option<Publisher>,
    /// The record that a launch on GPUs leaves if it runs out of memory.
    pub memory_record: Option<FailedPlan>,
}

/// The end of a launch that has failed.
pub struct Failure {
    pub cause: Diagnostic,
    pub blame: Blame,
}

/// Reason for which the supervisor killed the ranks.
enum Kill {
    /// A second interrupt, or one before there was anything to save.
    Interrupt,
    /// All ranks were frozen.
    Stall(Box<Diagnostic>),
}

impl Launch {
    /// Starts the ranks and waits for them to exit. However they end, it then records the outcome in the run directory,
    /// and lets uploads and trackers finish.
    ///
    /// Returns the failure of the ranks or of the final upload, if any. An `Err` means that the ranks could not be
    /// started.
    pub fn supervise(
        mut self,
        reporter: &mut Reporter,
        inbox: &mut Inbox,
        policy: &FaultPolicy,
    ) -> Result<Option<Failure>> {
        let job = &self.job;
        let local = &self.local;
        let out = Path::new(&job.out);
        let start = Instant::now();
        reporter.send(super::Event::Launched { dir: out.into() });
        let started =
            self.launcher.for_program(&job.graph).start_all("run", local, &self.job_path, out, job.threads, inbox);
        let mut ranks = started.map_err(|e| self.launcher.start_error(&e))?;

        let mut trackers = None;
        let heartbeat = Heartbeat::new(Duration::from_secs_f64(job.patience), policy.heartbeat_timeout);
        let killed = self.relay(&mut ranks, heartbeat, &mut trackers, reporter, inbox);
        self.claims = Claims::default();
        let job = &self.job;
        let local = &self.local;
        let out = Path::new(&job.out);
        reporter.summary.seconds = start.elapsed().as_secs_f64();

        let ranks_succeeded = ranks.succeeded() && reporter.failure.is_none();
        let blame = if matches!(killed, Some(Kill::Stall(_))) { Blame::OwnRank } else { ranks.blame() };
        let (status, mut cause) = match killed {
            None if ranks_succeeded && ranks.stopped() => (Status::Stopped, None),
            None if ranks_succeeded => (Status::Completed, None),
            None => (Status::Failed, Some(root_cause(job, local, &ranks))),
            Some(Kill::Stall(error)) => (Status::Failed, Some(*error)),
            Some(Kill::Interrupt) => (Status::Aborted, None),
        };
        reporter.summary.status = status;
        let ended_cleanly = matches!(status, Status::Completed | Status::Stopped);

        if reporter.failure.is_none()
            && let Some(cause) = cause.clone()
        {
            match ranks.cause() {
                // The process of rank 0, or of the failed rank, reports the details.
                Some((_, Cause::Lost(..))) if !local.has_rank_zero() => reporter.notice(cause.message),
                _ => reporter.diagnostic(cause),
            }
        }
        if ended_cleanly && let Some(rank) = ranks.killed().first() {
            reporter.notice(format!("rank {rank} did not exit after the run finished, so it was killed"));
        }

        // Only the process that holds the directory's lock writes there, and only if no other run has taken it over.
        let is_owner = self.lock.as_ref().is_some_and(|lock| lock.check().is_ok());
        if is_owner && let Some(manifest) = &mut self.manifest {
            // Move the list of Python files that the workers imported into the manifest. If the ranks never became
            // ready, no result depends on those files, and the list is only deleted.
            if !ranks.ready() || manifest.record_inputs(job, &BTreeSet::new()).is_ok() {
                inputs::forget_imports(out);
            }
            let is_recorded = record_outcome(manifest, reporter, ranks.stopped());
            // A complete run needs no resume state. It is removed only once the manifest says that the run is complete:
            // finding neither, `--continue` would start the run over.
            if ended_cleanly
                && ranks.complete()
                && is_recorded
                && let Err(error) = resume::remove_state(out).map(|moved| reporter.notices(moved))
            {
                reporter.notice(format!("the resume state in {} cannot be removed: {error}", out.display()));
            }
            publish::write_model_cards(reporter);
        }
        reporter.send(super::Event::Exited(Box::new(reporter.summary.clone())));

        if reporter.gpu_attempt.as_ref().is_some_and(|attempt| attempt.failure.is_some()) {
            // The run will be launched again. Tracking and uploading are left to that launch.
            return Ok(cause.map(|cause| Failure { cause, blame }));
        }

        // A second Ctrl-C skips the waits for uploads and trackers.
        let trackers = trackers.unwrap_or_else(|| self.start_trackers());
        let may_wait = inbox.interrupts < 2;
        if let Some(mut publisher) = self.publisher
            && may_wait
        {
            publisher.wait(reporter);
            if status == Status::Completed && inbox.interrupts == 0 {
                cause = publisher.push_last_save(reporter);
            }
        }

        if ended_cleanly {
            trackers.succeed();
        }
        if may_wait {
            trackers.finish(reporter, inbox);
        }
        Ok(cause.map(|cause| Failure { cause, blame }))
    }

    /// Writes the record at once, so that the processes of all machines find it when they restart.
    fn record_out_of_memory(&self, reporter: &Reporter) {
        let Some(record) = &self.memory_record else { return };
        if let Err(error) = record.write(Path::new(&self.job.out)) {
            reporter.notice(format!(
                "the next launch may repeat this plan, since {} cannot be written: {error}",
                self.job.out
            ));
        }
    }

    fn start_trackers(&self) -> Trackers {
        Trackers::start(if self.local.has_rank_zero() { &self.job.trackers } else { &[] }, &self.job)
    }

    /// Relays events and handles stop requests until all ranks have exited. Returns the reason if it killed them for an
    /// interrupt or a stall. It also starts the `trackers`, as soon as the run can no longer fall back to the CPU.
    fn relay(
        &mut self,
        ranks: &mut Ranks,
        mut heartbeat: Heartbeat,
        trackers: &mut Option<Trackers>,
        reporter: &mut Reporter,
        inbox: &mut Inbox,
    ) -> Option<Kill> {
        let local = &self.local;
        let mut shown_warnings = ShownWarnings::default();
        let mut killed = None;
        let mut deadline = None;

        while ranks.running() {
            if reporter.gpu_attempt.is_none() {
                trackers.get_or_insert_with(|| self.start_trackers()).relay(reporter);
            }

            match inbox.receive(HEARTBEAT) {
                Some(Message::Event(rank, event)) => {
                    heartbeat.reset();
                    ranks.record_event(rank, &event);
                    // Only rank 0's reports of finished iterations are relayed, so other processes infer the count from
                    // progress.
                    if let Event::Progress { iteration, .. } = *event
                        && !local.has_rank_zero()
                    {
                        reporter.finished = iteration.saturating_sub(1);
                    }
                    if let Some(publisher) = &self.publisher {
                        publisher.on_event(&event, reporter);
                    }

                    if let Event::OutOfMemory = *event {
                        self.record_out_of_memory(reporter);
                    }

                    // The manifest is written again at the end, where a failure is reported.
                    let _ = match (&*event, &mut self.manifest) {
                        (Event::Fallbacks { fallbacks }, Some(manifest)) => {
                            manifest.record_fallbacks(Path::new(&self.job.out), fallbacks.clone())
                        }
                        (Event::OtherHeldOutRows, _) => {
                            self.inputs.note_other_rows();
                            Ok(())
                        }
                        (Event::Ready { .. }, Some(manifest)) if rank == local.first => {
                            self.inputs.record(&self.job, manifest)
                        }
                        (Event::Iteration(report), Some(manifest)) => {
                            self.inputs.report_edits(&self.job, report.iteration, manifest, reporter)
                        }
                        _ => Ok(()),
                    };

                    if is_relayed(&event, rank, local, &mut shown_warnings) {
                        reporter.rank_event(*event);
                    }
                }
                Some(Message::Exited(rank, exit)) => ranks.record_exit(rank, exit),
                Some(Message::Stop) => ranks.stop(),
                Some(Message::Interrupt) if inbox.interrupts == 1 && ranks.ready() => {
                    ranks.stop();
                    reporter.notice_once("saving and stopping, after this iteration if it has changed a model; Ctrl-C quits without saving");
                }
                Some(Message::Interrupt) => killed = Some(Kill::Interrupt),
                None => match heartbeat.missed(ranks, local) {
                    Some(stall) if stall.level == Level::Warning => reporter.diagnostic(stall),
                    Some(stall) => killed = killed.or(Some(Kill::Stall(Box::new(stall)))),
                    None => {}
                },
            }

            if killed.is_some() || deadline.is_some_and(|deadline| Instant::now() >= deadline) {
                ranks.kill();
            }
            // Once the run is over, the remaining ranks are asked to stop, and are killed after `GRACE`. A single rank
            // exits by itself.
            if local.ranks > 1 && deadline.is_none() && ranks.over() {
                ranks.stop();
                deadline = Some(Instant::now() + GRACE);
            }
        }
        killed
    }
}

/// Whether an event is relayed as it arrives. Progress comes from rank 0 alone. Of several ranks' errors only the root cause is
/// reported, at the end.
fn is_relayed(event: &Event, rank: usize, local: &LocalRanks, warned: &mut ShownWarnings) -> bool {
    if !local.has_peers() {
        return true;
    }

    match event {
        Event::Diagnostic(diagnostic) if diagnostic.level == Level::Error => false,
        Event::Diagnostic(diagnostic) => warned.admit(diagnostic, rank),
        Event::Recorded { .. } | Event::LossInBf16 { .. } | Event::DeviceFault => true,
        _ => rank == 0,
    }
}

/// Returns the error that ended the run: a rank's own, or R402 for a rank that exited without one.
fn root_cause(job: &Job, local: &LocalRanks, ranks: &Ranks) -> Diagnostic {
    let has_other_machines = !local.on_host().is_empty();
    let (rank, cause) = match ranks.cause() {
        Some((rank, Cause::Reported(diagnostic)))
            if local.ranks > 1 && (diagnostic.help.is_none() || has_other_machines) =>
        {
            let advice = diagnostic.help.as_ref().map_or(String::new(), |help| format!("{help}\n"));
            let log = ranks.process(rank).log.display();
            return diagnostic.help(format!("{advice}rank {rank}{} reported this; its log is {log}", local.on_host()));
        }
        Some((_, Cause::Reported(diagnostic) | Cause::Lost(_, Some(diagnostic)))) => return diagnostic,
        Some((rank, Cause::Ended(exit))) => (rank, format!("({exit})")),
        Some((rank, Cause::Lost(text, None))) => (rank, format!("because others were lost: {text}")),
        None => (local.first, "before the run finished".into()),
    };

    let subject = match local.ranks {
        1 => "the rank".into(),
        ranks => format!("rank {rank} of {ranks}{}", local.on_host()),
    };
    let (call, during) = ranks.last_position(rank);
    let message = format!("{subject} stopped {during} {cause}");

    let graph = &job.graph;
    let node = graph.dag.order().find(|id| Some(graph.dag.node(*id).name.as_str()) == call);
    let diagnostic = match node {
        Some(id) => Diagnostic::error(Code::RankLost, graph.dag.node(id).span, message),
        None => Diagnostic::bare(Code::RankLost, message),
    };

    let process = ranks.process(rank);
    let log = process.log.display();
    diagnostic.help(match process.log_tail(12).as_str() {
        "" => format!("{log} is empty"),
        tail => format!("the end of {log}:\n{tail}"),
    })
}

/// Finishes the manifest and draws the curves. Returns whether the manifest was written.
fn record_outcome(manifest: &mut Manifest, reporter: &Reporter, stopped: bool) -> bool {
    let summary = &reporter.summary;
    let out = &summary.dir;
    let seconds = summary.seconds;
    let iteration = summary.steps.last().map_or(0, |report| report.iteration);
    let outcome = RunOutcome {
        completed: summary.status == Status::Completed,
        stopped,
        failure: reporter.failure.as_ref().map(|diagnostic| diagnostic.message.clone()),
        iteration,
        seconds: (seconds * 10.0).round() / 10.0,
        peak_memory: summary.peak_memory,
        checkpoints: summary.checkpoints.clone(),
        saved_iteration: summary.saved_iteration,
    };
    let written = manifest.finish(out, outcome);

    let name = out.file_name().unwrap_or_default().to_string_lossy();
    let title = format!("{name}  ·  {}, {}", number::count(iteration, "iteration"), number::duration(seconds));
    let history = RunDir::new(out).history();
    let run =
        Run { name: title, history, steps: summary.steps.clone(), evals: summary.evals.clone(), ..Run::default() };
    let drawn = curves_svg(&run).map_or(Ok(()), |svg| disk::put(&out.join(CURVES), svg.as_bytes()));

    let is_recorded = written.is_ok();
    for error in [written.err(), drawn.err()].into_iter().flatten() {
        reporter.notice(format!("the run directory {} cannot be written: {error}", out.display()));
    }
    is_recorded
}
