//! The supervisor's output: sends the events of one launch to the caller, and accumulates its summary.
//!
//! A *note* is a status line. A *notice* is a line that is shown even in a quiet run.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::mpsc::Sender;

use rlhf_base::secrets;
use rlhf_data::RowReview;
use rlhf_hub::progress::{Observer, Progress, Task};
use rlhf_lang::diag::{Code, Diagnostic, Level};
use rlhf_lang::source::{Sources, Span};
use rlhf_plan::job;

use super::device::CpuFallback;
use super::progress_warnings::ProgressWarnings;
use super::{Event, Request, RunSummary};
use crate::Result;
use crate::run_dir::diagnostics::DiagnosticLog;

/// Sender of [`Event`]s. As an [`Observer`] it turns status messages into notes.
pub struct Reporter<'a> {
    request: &'a Request,
    events: &'a Sender<Event>,
    /// Texts that diagnostics point into.
    pub sources: Arc<Sources>,
    /// The summary so far.
    pub summary: RunSummary,
    /// The first error that was reported.
    pub failure: Option<Diagnostic>,
    pub log: DiagnosticLog,
    /// Iterations that this process knows to be finished.
    pub finished: usize,
    /// Code and span of the warnings about data rows so far. The check and the ranks can both find these, and only the
    /// first is reported.
    row_warnings: BTreeSet<(Code, Option<Span>)>,
    /// Messages of the warnings about rewards so far. Every rank and worker can find these, and only the first is
    /// reported.
    reward_warnings: BTreeSet<String>,
    /// Set until the ranks are ready, if the run has chosen the GPUs, or more of them than it needs, automatically.
    pub gpu_attempt: Option<GpuAttempt>,
    /// Warnings already sent during an abandoned attempt on the GPUs, which are not sent again.
    pub known_warnings: Vec<Diagnostic>,
    /// The fallback that has led to this launch, until its warning is sent.
    pub fallback: Option<CpuFallback>,
    /// The guard of a launch that trains, in the process that gets the metrics.
    pub progress: Option<ProgressWarnings>,
}

/// A launch on the GPUs that may still fall back to a smaller plan, to one GPU or to the CPU.
#[derive(Default)]
pub struct GpuAttempt {
    /// The error that ended the attempt. The caller gets a warning of the fallback instead.
    pub failure: Option<Diagnostic>,
    /// The warnings sent during the attempt, which the start on the CPU does not repeat.
    pub warnings: Vec<Diagnostic>,
    /// Whether a rank has sent [`job::Event::DeviceFault`].
    pub rank_blames_device: bool,
    /// Whether the planner has chosen several GPUs, though one has enough memory.
    pub one_gpu_suffices: bool,
}

impl GpuAttempt {
    /// Whether a diagnostic of the starting ranks is a fault of the device, which the CPU may not have.
    fn is_device_fault(&self, diagnostic: &Diagnostic) -> bool {
        let blames_device = match diagnostic.known_code() {
            // A rank has crashed, stalled or run out of memory, or the collectives have failed their trial.
            Some(Code::RankLost | Code::CollectivesFailed | Code::DirectCopiesHang) => true,
            Some(_) => false,
            None => self.rank_blames_device,
        };
        blames_device && diagnostic.level == Level::Error
    }
}

impl<'a> Reporter<'a> {
    pub(super) fn new(request: &'a Request, events: &'a Sender<Event>) -> Reporter<'a> {
        Reporter {
            request,
            events,
            sources: Arc::default(),
            summary: RunSummary::default(),
            failure: None,
            log: DiagnosticLog::default(),
            finished: 0,
            row_warnings: BTreeSet::new(),
            reward_warnings: BTreeSet::new(),
            gpu_attempt: None,
            known_warnings: vec![],
            fallback: None,
            progress: None,
        }
    }

    pub fn send(&self, event: Event) {
        // The receiver outlives the supervisor.
        let _ = self.events.send(event);
    }

    pub fn note(&self, line: impl Into<String>) {
        self.send(Event::Note(secrets::mask(&line.into())));
    }

    pub fn notice(&self, line: impl Into<String>) {
        self.send(Event::Notice(secrets::mask(&line.into())));
    }

    pub fn notices(&self, lines: impl IntoIterator<Item = String>) {
        lines.into_iter().for_each(|line| self.notice(line));
    }

    /// Sends a notice that every process of the run has, from the first one only.
    pub fn notice_once(&self, line: impl Into<String>) {
        if self.request.is_first() {
            self.notice(line);
        }
    }

    /// Sends warnings that every process of the run has, from the first one only.
    pub fn warn_once(&mut self, warnings: Vec<Diagnostic>) {
        if self.request.is_first() {
            warnings.into_iter().for_each(|diagnostic| self.diagnostic(diagnostic));
        }
    }

    /// Sends the warning of a fallback to the CPU, if one is due. `seconds` is the forecast of an iteration there.
    pub fn warn_of_fallback(&mut self, seconds: Option<f64>) {
        if let Some(fallback) = self.fallback.take() {
            self.diagnostic(fallback.warning(seconds));
        }
    }

    /// Returns `outcome` unchanged. If it is a fault of the device during a [`GpuAttempt`], this records it as the
    /// attempt's failure, which makes the run fall back to the CPU.
    pub fn blame_gpus<T>(&mut self, outcome: Result<T>) -> Result<T> {
        if let (Some(attempt), Err(error)) = (&mut self.gpu_attempt, &outcome) {
            attempt.failure = if error.is_device_fault { error.diagnostics.first().cloned() } else { None };
        }
        outcome
    }

    /// Logs a diagnostic and sends it to the caller, with its secrets masked. Repeated and allowed warnings are
    /// dropped. A fault of the device during a [`GpuAttempt`] is only recorded, since the run will fall back to the
    /// CPU.
    pub fn diagnostic(&mut self, diagnostic: Diagnostic) {
        self.diagnostic_of_task(diagnostic, None);
    }

    /// [`Reporter::diagnostic`], which logs the `task` of a mixture with it.
    fn diagnostic_of_task(&mut self, mut diagnostic: Diagnostic, task: Option<String>) {
        crate::caller_terms::reword(&mut diagnostic, &self.sources);
        secrets::mask_diagnostic(&mut diagnostic);
        if diagnostic.level == Level::Error {
            self.failure.get_or_insert_with(|| diagnostic.clone());
        } else if !self.admit_warning(&diagnostic) {
            return;
        }

        match &mut self.gpu_attempt {
            Some(attempt) if attempt.is_device_fault(&diagnostic) => {
                attempt.failure.get_or_insert(diagnostic);
                return;
            }
            Some(attempt) if diagnostic.level != Level::Error => attempt.warnings.push(diagnostic.clone()),
            _ => {}
        }

        self.log.push(&diagnostic, task, &self.sources, self.finished);
        if !self.known_warnings.contains(&diagnostic) {
            self.send(Event::Diagnostic { diagnostic: Box::new(diagnostic), sources: self.sources.clone() });
        }
    }

    /// Notes a warning, and returns whether to report it: not if it is a repetition, or if the program allows it.
    fn admit_warning(&mut self, warning: &Diagnostic) -> bool {
        match warning.known_code() {
            _ if self.progress.as_ref().is_some_and(|progress| progress.covers(warning)) => false,
            Some(code @ (Code::TooFewRows | Code::UnseenMedia)) => self.row_warnings.insert((code, warning.span())),
            Some(Code::ThoughtScored) => self.reward_warnings.insert(warning.message.clone()),
            // Ranks do not see the program's comments, so `allow` is applied here.
            Some(Code::NoSupervisedToken | Code::TextTruncated) => !self.is_allowed(warning),
            Some(code) if RowReview::CODES.contains(&code) => !self.is_allowed(warning),
            Some(
                Code::OtherRoleTrained | Code::SkippedInBaseline | Code::PrefixTrained | Code::EpisodeWithoutPrompt,
            ) => !self.is_allowed(warning),
            _ => true,
        }
    }

    /// Whether an `// allow(…)` in the program covers a warning.
    fn is_allowed(&self, warning: &Diagnostic) -> bool {
        let Some(span) = warning.span() else { return false };
        let source = self.sources.iter().find(|(file, _)| *file == span.file);
        source.is_some_and(|(_, source)| rlhf_lang::lint::allowed(source, source.line_column(span.lo).0, &warning.code))
    }

    /// Records a rank's event in the summary and forwards it, if it concerns the caller.
    pub fn rank_event(&mut self, event: job::Event) {
        let summary = &mut self.summary;
        let event = match event {
            job::Event::Note { text } => return self.note(text),
            job::Event::Diagnostic(diagnostic) => return self.diagnostic(diagnostic),
            job::Event::DeviceFault => {
                if let Some(attempt) = &mut self.gpu_attempt {
                    attempt.rank_blames_device = true;
                }
                return;
            }
            job::Event::LossInBf16 { path, share } => return summary.losses_in_bf16.push((path, share)),
            job::Event::LeftOut { text } => return summary.left_out.push(secrets::mask(&text)),
            job::Event::Shortened { iterations } => {
                self.progress.iter_mut().for_each(|progress| progress.end_after(iterations));
                return self.note(format!("data  iteration {iterations} reads the last rows, and ends the run"));
            }
            job::Event::Recorded { iteration, path } => Event::Recorded { iteration, path },
            job::Event::Ready { iterations, done } => {
                self.gpu_attempt = None;
                Event::Ready { iterations, done }
            }
            job::Event::Progress { call, done, total, .. } => Event::Progress { call, done, total },
            job::Event::Iteration(report) => {
                self.finished = report.iteration;
                summary.steps.push(report.clone());
                Event::Iteration(report)
            }
            job::Event::Eval(report) => {
                summary.evals.push(report.clone());
                Event::Eval(report)
            }
            job::Event::Saved { iteration, path } => {
                summary.saved_iteration = Some(iteration);
                if !summary.checkpoints.contains(&path) {
                    summary.checkpoints.push(path.clone());
                }
                Event::Saved { iteration, path }
            }
            job::Event::Done { iteration, stopped, complete, peak_memory } => {
                summary.peak_memory = Some(peak_memory).filter(|bytes| *bytes > 0);
                Event::Done { iteration, stopped, complete, peak_memory }
            }
            _ => return,
        };

        let warnings = self.check_progress(&event);
        self.send(event);
        warnings.into_iter().for_each(|(warning, task)| self.diagnostic_of_task(warning, task));
    }

    fn check_progress(&mut self, event: &Event) -> Vec<(Diagnostic, Option<String>)> {
        let Some(progress) = &mut self.progress else { return vec![] };
        match event {
            Event::Ready { iterations, .. } => {
                progress.begin(*iterations, &self.summary);
                vec![]
            }
            Event::Iteration(report) => progress.after_iteration(report),
            Event::Eval(report) => progress.after_evaluation(report),
            _ => vec![],
        }
    }
}

impl Observer for Reporter<'_> {
    fn message(&self, line: &str) {
        self.note(line);
    }

    fn begin(&self, task: Task) -> Box<dyn Progress> {
        self.request.options.observer.begin(task)
    }
}
