//! The interpreter's loop. It reads from the top down:
//!
//! `run` loads the models and saves them at the end; `training_loop` iterates, reports, evaluates and saves; `iterate` takes a
//! batch; `run_list` walks this rank's instructions; `execute` does one. `calls.rs` hands each kind of call to its owner.

mod call_tokens;
mod calls;
mod drawn_rows;
mod evaluated_rows;
mod evaluations;
mod gpu_usage;
mod inspection;
mod iteration_end;
mod joint_evaluations;
mod ledger;
mod lookahead;
mod moved_rows;
mod out_of_memory;
mod refill;
mod reward_spreads;
mod row_filter;
mod row_preparation;
mod row_screen;
mod row_usage;
mod sampling_health;
mod schedule;
mod shutdown;
mod source_rewards;
mod start;
mod summary;
mod transfer;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use rlhf_base::fault_policy::FaultPolicy;
use rlhf_graph::Scope;
use rlhf_kernels::cuda::nvtx;
use rlhf_plan::counts::OTHER;
use rlhf_plan::job::{Event, Job, RankArgs};
use rlhf_plan::program::Instruction;
use tch::Device;

use crate::fault::{Result, guarded};
use crate::frame::Frame;
use crate::guards::Guards;
use crate::ranks::{Communicator, WeightCopies, agreement};
use crate::rollout::{Generator, Rewards, ServedModels};
use crate::save::{Saver, TrainingState};
use crate::setup::Setup;
use crate::timeline::Timeline;
use crate::train::Trainer;
use crate::watchdog::{WatchLimits, Watchdog};
use crate::{device, events};
use call_tokens::TokenTally;
use gpu_usage::GpuUsage;
use iteration_end::{OpenIteration, Totals, newest};
use ledger::Ledger;
use reward_spreads::RewardSpreads;
use schedule::Schedule;

/// One rank of a run. Each component owns its state; the loop passes it references to the others.
struct Rank<'a> {
    setup: &'a Setup<'a>,
    watchdog: &'a Watchdog,
    schedule: Schedule<'a>,
    saver: Saver<'a>,
    comm: Communicator,
    copies: WeightCopies<'a>,
    generator: Generator<'a>,
    /// The frames of the evaluations that an earlier one has sampled, by their index.
    early_frames: BTreeMap<usize, Frame>,
    served: ServedModels,
    rewards: Rewards<'a>,
    trainer: Trainer<'a>,
    /// Present on rank 0, if it has a GPU.
    gpu_usage: Option<GpuUsage>,
    ledger: Ledger,
    tokens: TokenTally,
    timeline: Timeline<'a>,
    guards: Guards<'a>,
    reward_spreads: RewardSpreads,
}

/// Runs a job to its end, or until `stop` is raised: then calls that have changed no model are cancelled, and the state is saved.
/// Writes `metrics.jsonl`, `samples.jsonl` and the trained models into the run directory.
///
/// `rank_args` says which of several ranks this is; without it the run has one.
pub fn run(job: &Job, rank_args: Option<&RankArgs>, stop: &Arc<AtomicBool>) -> Result<()> {
    let meeting = agreement::rendezvous(job, rank_args)?;
    let limits = WatchLimits {
        patience: Duration::from_secs_f64(job.patience),
        heartbeat: meeting.rank_args.is_some().then_some(FaultPolicy::from_env()?.heartbeat_timeout),
    };
    let watchdog = &Watchdog::start(&*meeting.world, meeting.hosts.clone(), meeting.device, limits, stop.clone());

    // `Rank::start` stores the `Setup` here, so that it outlives the rank that borrows it.
    let setup = &mut None;
    let started = guarded(move || Rank::start(job, meeting, watchdog, setup));
    let mut rank = started.map_err(|fault| watchdog.explain(fault))?;
    rank.timeline.end_between("load models");
    events::emit(Event::Ready { iterations: rank.setup.last(), done: rank.saver.resumed().iteration });

    let mut open = VecDeque::new();
    let fault = guarded(|| rank.training_loop(&mut open)).err();
    let outcome = guarded(|| rank.shut_down(fault, open));

    watchdog.end();
    rank.timeline.flush();
    // Stop the workers and their child processes before reporting that the run is over.
    drop((rank.rewards, rank.generator));
    if rank.setup.world_size > 1 {
        rank.ledger.attribute(OTHER);
        // A failure to write the counts does not fail a run that has saved.
        let _ = rank.ledger.write(job.out.as_ref(), rank.saver.saved_bytes());
    }

    let verdict = outcome?;
    rank.schedule.report_rows(rank.saver.resumed().iteration);
    rank.schedule.report_left_out();
    events::emit(Event::Done {
        iteration: verdict.iteration,
        stopped: verdict.is_stopped,
        complete: verdict.is_complete,
        peak_memory: match rank.setup.device {
            Device::Cuda(ordinal) => device::memory(ordinal).map_or(0, |(used, _)| used),
            _ => device::peak_memory(),
        },
    });
    Ok(())
}

impl Rank<'_> {
    /// Runs all iterations and evaluations. On failure, `open` keeps the unreported iterations for the last save.
    fn training_loop(&mut self, open: &mut VecDeque<OpenIteration>) -> Result<()> {
        let setup = self.setup;
        let resumed_after = self.saver.resumed().iteration;
        self.watchdog.stop().finished(resumed_after);
        self.warn_of_unreached_inspections(resumed_after);
        // A launch ends where it begins if it only evaluates, if an edit has removed the remaining rows, or if the stored
        // run has already read its epochs.
        let is_shortened =
            setup.job.iterations.is_some() || !setup.moved_rows.is_empty() || setup.end.get() < setup.scheduled;
        if !self.saver.resumed().evaluated || (is_shortened && setup.last() == resumed_after) {
            self.evaluate_and_save(resumed_after, open)?;
        }

        // An iteration that reads the last rows moves the end of the run.
        for iteration in (resumed_after + 1..).take_while(|iteration| *iteration <= setup.last()) {
            // Sample, score and train.
            self.watchdog.stop().reaches(iteration)?;
            let range = nvtx::range("iteration");
            self.iterate(iteration, open)?;

            // Report. An iteration that overlaps the next is reported during that one.
            if self.setup.program.overlaps {
                self.watchdog.stop().finished(iteration);
            }
            let evaluates = self.setup.evaluates_after(iteration);
            if !self.setup.program.overlaps || evaluates || iteration == setup.last() {
                self.close(open)?;
            }
            drop(range);

            self.evaluate_and_save(iteration, open)?;
        }
        Ok(())
    }

    /// Runs the evaluations after an iteration, then saves a checkpoint if one is due. The save after the last
    /// iteration is left to `shut_down`. Under `--only-rank` it happens here too, to measure a mid-run save, which
    /// takes more memory.
    fn evaluate_and_save(&mut self, iteration: usize, open: &mut VecDeque<OpenIteration>) -> Result<()> {
        let job = self.setup.job;
        self.run_evaluations(iteration)?;
        self.timeline.end_between("log metrics");

        let is_due = iteration > 0 && (self.setup.evaluates_after(iteration) || self.saver.is_due(iteration));
        let has_next_iteration = iteration < self.setup.last() || job.only_rank.is_some();
        if !is_due || !has_next_iteration || job.no_save {
            return Ok(());
        }

        // A run that resumes here needs the metrics of all earlier iterations.
        self.close(open)?;
        self.watchdog.stop().reaches(iteration + 1)?;
        self.watchdog.note(format!("the save after iteration {iteration}"));
        let training = TrainingState {
            copies: &self.copies,
            position: self.schedule.position(),
            skipped: self.trainer.skipped(),
            sampled_ahead: vec![],
            responses: self.generator.stored_responses(iteration)?,
        };
        self.saver.save_checkpoint(iteration, &training)?;
        self.timeline.end_between("save checkpoint");
        Ok(())
    }

    /// Opens an iteration and runs its calls.
    fn iterate(&mut self, iteration: usize, open: &mut VecDeque<OpenIteration>) -> Result<()> {
        let program = &self.setup.program;
        let start = Instant::now();
        if let Some(gpu_usage) = &self.gpu_usage
            && open.is_empty()
        {
            gpu_usage.begin();
        }

        let before = self.schedule.position().clone();
        let mut position = before.clone();
        let frame = self.schedule.step_frame(iteration, &mut position, None)?;
        self.timeline.end_in_step("read batch");
        open.push_back(OpenIteration {
            frame,
            before,
            start,
            summary: None,
            announced: None,
            totals: Totals::default(),
        });

        let current = newest(open);
        self.refresh_prefetched(&mut current.frame)?;
        let executed = self.refill(&mut current.frame, &mut position)?;
        if executed > 0 {
            self.timeline.end_in_step("join rounds");
        }
        self.schedule.end_if_exhausted(iteration, &position);

        // Sample and score: run everything before the first update.
        let remaining = &program.step[executed..];
        let first_update = remaining.iter().take_while(|instruction| !self.is_update(**instruction)).count();
        let (reads, updates) = remaining.split_at(first_update);
        self.run_list(reads, Scope::Step, &mut current.frame)?;

        // Wait until all ranks have finished the previous iteration before changing a model. Then a failure leaves at
        // most one iteration with only some of its updates.
        if !updates.is_empty() {
            self.close_previous(open)?;
        }
        let current = newest(open);
        self.run_list(updates, Scope::Step, &mut current.frame)?;

        self.inspect_step(&current.frame)?;
        current.summary = self.summarize(&mut current.frame)?;
        self.timeline.end_in_step("compute metrics");
        self.timeline.submit(iteration, self.comm.messages())?;
        self.schedule.advance(position, &mut current.frame);
        current.announced = program.overlaps.then(|| self.announce()).transpose()?;

        // The frame may stay open during the next iteration, whose calls need the memory of its hidden states.
        current.frame.env.distributions.clear();
        self.close_previous(open)
    }

    /// Whether an instruction of the step changes a model, or prefetches the changed weights.
    fn is_update(&self, instruction: Instruction) -> bool {
        match instruction {
            Instruction::Call(node) => self.setup.graph.dag.node(node).kind.changes().is_some(),
            Instruction::Reallocate { to, .. } => self.setup.program.prefetched.contains(&to),
            _ => false,
        }
    }

    /// Runs instructions of the step or of an evaluation.
    fn run_list(&mut self, list: &[Instruction], scope: Scope, frame: &mut Frame) -> Result<()> {
        for &instruction in list {
            self.ledger.attribute(OTHER);
            self.execute(instruction, scope, frame)?;
            // A reallocation ends its own span, if it has anything to move.
            if !matches!(instruction, Instruction::Reallocate { .. }) {
                self.timeline.end_instruction(instruction, scope);
            }
            let prefix = if scope == Scope::Step { "" } else { "eval " };
            self.ledger.attribute(&format!("{prefix}{}", self.name_of(instruction)));
        }
        Ok(())
    }

    /// The name under which an instruction is counted.
    fn name_of(&self, instruction: Instruction) -> String {
        let Setup { graph, program, .. } = self.setup;
        match instruction {
            Instruction::Call(node) | Instruction::Send { node, .. } | Instruction::Receive { node, .. } => {
                graph.dag.node(node).name.clone()
            }
            Instruction::Reallocate { to, .. } => {
                format!("move {}", graph.model(program.copy(to).model).name)
            }
            Instruction::Offload(_) | Instruction::Reload(_) | Instruction::Release(_) => OTHER.into(),
        }
    }

    /// Runs one instruction of a list.
    fn execute(&mut self, instruction: Instruction, scope: Scope, frame: &mut Frame) -> Result<()> {
        match instruction {
            Instruction::Call(node) => self.call(node, frame),
            Instruction::Send { node, to } => self.send(node, to, frame),
            Instruction::Receive { node, from } => self.receive(node, from, frame),
            Instruction::Reallocate { from, to } => self.reallocate((from, to), scope, frame),
            Instruction::Offload(copy) => self.copies.offload(copy),
            Instruction::Reload(copy) => self.copies.reload(copy),
            Instruction::Release(copy) => self.copies.release(copy),
        }
    }
}
