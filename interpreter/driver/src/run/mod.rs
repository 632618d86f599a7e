//! [`start`] and [`resume`]: a training run, supervised by a thread of this process.
//!
//! Each launch of the ranks goes through `validate`, `prepare` and `supervise`; `restarts` repeats them.

mod address_space;
mod branch;
mod changed_inputs;
mod continuation;
mod dependencies;
mod device;
mod disk_space;
mod event;
mod heartbeat;
mod host_memory;
mod host_needs;
mod keep;
mod machine_inputs;
mod models;
mod options;
pub(crate) mod parent;
mod placing;
mod plan_line;
mod prepare;
mod progress_warnings;
mod publish;
mod reporter;
mod restarts;
mod save_size;
mod shown_warnings;
mod sizing;
mod submission;
mod supervise;
mod tensor_samples;
mod trackers;
mod upgrade;
mod validate;

use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, channel};
use std::thread::JoinHandle;

use crate::hardware::gpus;
use crate::launch::{Inbox, LauncherEnv, LocalRanks, StopHandle};
use crate::params::Params;
use crate::plan::allocation::Allocation;
use crate::program::Overrides;
use crate::run_dir::branch_point::BranchPoint;
use crate::{Error, Program, Result};
pub use branch::Branch;
pub(crate) use continuation::all_changes;
pub(crate) use dependencies::Measures;
pub use device::{check_all_reduce, requested_device, required_device};
pub use event::{Event, RunSummary, Status};
pub use models::download_inputs;
pub use options::RunOptions;
pub use save_size::{SaveSettings, SaveSize};
pub use submission::{JobCheck, Submission, check_job};
pub use trackers::TRACKERS;
pub(crate) use upgrade::BeforeUpgrade;
use validate::Validated;
pub(crate) use validate::preflight;

/// Stack of the supervising thread, as large as a main thread's: a restart compiles the program there.
const STACK_BYTES: usize = 8 << 20;

/// Checks a program and starts training it, as `rlhf run` does. This **runs the program's reward code**.
///
/// It returns after the check. Placing the calls, downloading weights, creating the run directory and launching the ranks happen in the
/// background. Under torchrun, SLURM or MPI, each process calls this and starts its share of the ranks.
///
/// # Errors
///
/// The options are invalid, or the check finds errors. Later failures come from [`Run::wait`].
pub fn start(program: &Program, options: &RunOptions) -> Result<Run> {
    PendingRun::new(program, options)?.start()
}

/// Resumes the run in a directory from its last save, with its own program, params, seed and placement, as
/// `rlhf run --resume` does. [`RunOptions::seed`] and [`RunOptions::out`] are ignored.
///
/// # Errors
///
/// As for [`start`]; also if the run is still going, or has nothing left to resume.
pub fn resume(dir: impl AsRef<Path>, options: &RunOptions) -> Result<Run> {
    extend(dir, &[], options)
}

/// Resumes a run, saved or complete, with a greater length, as `rlhf run --resume DIR steps=60` does. `length` has names and values:
/// `steps`, `epochs`, or the program's own param for its length.
///
/// # Errors
///
/// As for [`resume`]; also if a param is not the length, or makes the run shorter.
pub fn extend(dir: impl AsRef<Path>, length: &[(String, String)], options: &RunOptions) -> Result<Run> {
    PendingRun::of(Origin::Resumed(dir.as_ref().into(), length.into()), options)?.start()
}

/// Starts a new run from a state of another, as `rlhf run --from RUN@ITERATION` does. It has the parent's params under `params`,
/// and the parent's program unless `program` replaces it. [`RunOptions::seed`] is ignored.
///
/// # Errors
///
/// As for [`start`]; also if there is no such state, or it does not fit the models.
pub fn branch(
    from: impl AsRef<Path>,
    program: Option<&Program>,
    params: &[(String, String)],
    options: &RunOptions,
) -> Result<Run> {
    let mut branch =
        Branch { from: BranchPoint::parse(from.as_ref()), program: program.cloned(), params: Params::default() };
    params.iter().for_each(|(name, value)| branch.params.set(name, [value.clone()]));
    PendingRun::of(Origin::Branch(branch), options)?.start()
}

/// A run in progress, and the iterator over its [`Event`]s. Training does not wait for the events to be read.
///
/// Dropping it stops the run and blocks until it has saved.
#[derive(Debug)]
#[must_use = "dropping a run stops it"]
pub struct Run {
    events: Receiver<Event>,
    stop: StopHandle,
    supervisor: Option<JoinHandle<Result<RunSummary>>>,
}

impl Run {
    /// Asks the run to save and end, so that [`resume`] can continue it. Events keep coming until it has.
    pub fn stop(&self) {
        self.stop.stop();
    }

    /// Returns a handle that stops the run from another thread, such as one that receives signals.
    pub fn stop_handle(&self) -> StopHandle {
        self.stop.clone()
    }

    /// Blocks until the run has ended, and discards the events that were not read.
    ///
    /// # Errors
    ///
    /// The run could not be launched, a rank failed, or the final upload did. Being stopped is no error.
    pub fn wait(mut self) -> Result<RunSummary> {
        let supervisor = self.supervisor.take().expect("only `wait` and `drop` take it");
        supervisor.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }
}

impl Iterator for Run {
    type Item = Event;

    /// Blocks until the next event; `None` once the run has ended.
    fn next(&mut self) -> Option<Event> {
        self.events.recv().ok()
    }
}

impl Drop for Run {
    fn drop(&mut self) {
        self.stop();
        let _ = self.supervisor.take().map(JoinHandle::join);
    }
}

/// A run that has passed its checks and has not started. `--watch` needs one before it stops the previous run.
pub struct PendingRun {
    request: Request,
    /// `None` if `--continue` finds nothing left to do.
    validated: Option<Validated>,
}

impl PendingRun {
    /// Validates the options and checks the program: the first half of [`start`].
    pub fn new(program: &Program, options: &RunOptions) -> Result<PendingRun> {
        PendingRun::of(Origin::New(program.clone()), options)
    }

    /// [`PendingRun::new`] for a run of any origin.
    pub fn of(origin: Origin, options: &RunOptions) -> Result<PendingRun> {
        options.validate()?;
        let launched = LauncherEnv::detect()?;

        let has_directory = options.out.is_some() || matches!(origin, Origin::Resumed(..));
        if options.restarts > 0 && launched.is_some() && !has_directory {
            return Err(Error::usage(
                "with `--restarts`, the processes of a run need an explicit run directory",
                "add `--out DIR`, on a volume that all machines share",
            ));
        }

        let is_one_of_several = launched.as_ref().is_some_and(|launched| launched.tasks > 1);
        if is_one_of_several && matches!(origin, Origin::Branch(_)) && !has_directory {
            return Err(Error::usage(
                "the processes of a branch need an explicit run directory",
                "add `--out DIR`, on a volume that all machines share",
            ));
        }
        let is_resumed = !matches!(origin, Origin::New(_));
        if options.only_rank.is_some() && (is_one_of_several || is_resumed) {
            return Err(Error::usage(
                "`--only-rank` starts a new run in one process",
                "leave out the launcher and `--resume`",
            ));
        }

        if let Origin::New(program) = &origin {
            let program = &program.clone().for_iterations(options.iterations);
            crate::model_settings::fetch_config(program, &options.observer);
            parent::prompts::fetch_rows(program, &options.observer);
        }
        gpus::forget();

        let request = Request { launched, ..Request::new(origin, options) };
        let validated = validate::validate(&request, &options.observer)?;
        Ok(PendingRun { request, validated })
    }

    /// Sets the time that chat templates read, so that all runs of a sweep render the same date.
    pub(crate) fn with_template_time(self, template_time: i64) -> PendingRun {
        PendingRun { request: Request { template_time, ..self.request }, ..self }
    }

    /// Spawns the thread that launches and supervises the ranks: the second half of [`start`].
    pub fn start(self) -> Result<Run> {
        let (sender, events) = channel();
        let mut inbox = Inbox::default();
        let stop = inbox.stop_handle();

        let supervise = move || restarts::run(self.request, self.validated, &sender, &mut inbox);
        let supervisor = std::thread::Builder::new().stack_size(STACK_BYTES).spawn(supervise);
        let supervisor =
            supervisor.map_err(|e| Error::failed(format!("no thread can be started: {e}"), "start again"))?;
        Ok(Run { events, stop, supervisor: Some(supervisor) })
    }
}

/// The caller's request, and this process's place among those of an external launcher.
struct Request {
    origin: Origin,
    options: RunOptions,
    launched: Option<LauncherEnv>,
    /// The allocation of a job that this process only checks, before it is queued.
    submitted: Option<Allocation>,
    /// The time that chat templates read, unless the run has stored one.
    template_time: i64,
    /// Whether this process repeats a launch that has just run out of GPU memory.
    follows_out_of_memory: bool,
    /// Whether an earlier launch has found that direct copies between the GPUs hang.
    avoids_direct_copies: bool,
}

/// Source of a run's program.
pub enum Origin {
    New(Program),
    /// A run directory, and the params that extend its run.
    Resumed(PathBuf, Overrides),
    Branch(Branch),
}

impl Request {
    /// The request of a process that no launcher has started.
    fn new(origin: Origin, options: &RunOptions) -> Request {
        Request {
            origin,
            options: options.clone(),
            launched: None,
            submitted: None,
            template_time: rlhf_text::local_time(),
            follows_out_of_memory: false,
            avoids_direct_copies: false,
        }
    }

    /// The ranks that this process starts, of `ranks` in all.
    fn local_ranks(&self, ranks: usize) -> Result<LocalRanks> {
        match self.options.only_rank {
            Some(rank) => LocalRanks::only(rank, ranks),
            None => LocalRanks::new(self.launched.as_ref(), Some(ranks)),
        }
    }

    /// Counts the ranks on this machine, of `ranks` in all.
    fn ranks_on_node(&self, ranks: usize) -> usize {
        match (self.options.only_rank, &self.launched) {
            (Some(_), _) => 1,
            (None, Some(launched)) => ranks.div_ceil(launched.tasks) * launched.on_node,
            (None, None) => ranks,
        }
    }

    /// Whether this process has rank 0, and so reports progress and writes the run's files.
    fn is_first(&self) -> bool {
        self.submitted.is_none() && self.launched.as_ref().is_none_or(|launched| launched.task == 0)
    }
}
