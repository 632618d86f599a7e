//! The interpreter's loop. It reads from the top down:
//!
//! `run` loads the models and saves them at the end; `training_loop` iterates, reports, evaluates and saves; `iterate` takes a
//! batch; `run_list` walks this rank's instructions; `execute` does one. `calls.rs` has what each kind of call does.

mod answer;
mod calls;
mod carried_state;
mod context;
mod copies;
mod derived_rollouts;
mod drift;
mod engines;
mod environments;
mod export;
mod export_config;
mod gpu_usage;
mod interrupt;
mod iteration_end;
mod live_passes;
mod loading;
mod local_loss;
mod loss;
mod lost_ranks;
mod members;
mod messages;
mod micro_batches;
mod minibatches;
mod needed_rows;
mod no_gradient;
mod non_finite;
mod outputs;
mod pass;
mod ranks_agree;
mod reallocation;
mod refill;
mod resume_state;
mod retention;
mod rewards;
mod rollout;
mod run_files;
mod samples;
mod saving;
mod schedule;
mod train;
mod transfer;

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Instant;

use rlhf_lang::graph::Scope;
use rlhf_plan::job::{Event, Job, Party, Report};
use rlhf_plan::program::Instruction;
use tch::Device;

use crate::device;
use crate::fault::Result;
use context::Context;
use iteration_end::Ended;
use pass::Pass;

pub use drift::Drift;
pub use interrupt::call_of;
pub use loss::measure;
pub use pass::Drawn;
pub use train::{Step, Update, update};

/// Where events go.
pub type Emit<'a> = &'a mut dyn FnMut(Event);

/// Runs a job to its end, or until `stop` is raised: then after the current call, or the iteration once it has changed a
/// model, with the checkpoint saved. Writes `metrics.jsonl`, `samples.jsonl` and the trained models into the run directory.
///
/// `party` says which of several ranks this is; without it the run has one.
pub fn run(job: &Job, party: Option<&Party>, emit: Emit, stop: &Arc<AtomicBool>) -> Result<()> {
    let meeting = ranks_agree::meet_and_agree(job, party, emit)?;
    let mut context = lost_ranks::guarded(|| Context::prepare(job, meeting, emit, stop.clone()))?;
    if context.world.rank() == 0 {
        (context.emit)(Event::Ready {
            iterations: context.last,
            done: context.beginning.iteration,
        });
    }
    let mut done = context.beginning.iteration;
    if let Err(fault) = context.training_loop(&mut done) {
        // What was learnt so far is worth more than the failure. Of several ranks the others are gone or wait
        // at another place, so only what is whole here can be saved.
        if context.updated {
            context.save_own(done);
        }
        return Err(context.explained(fault));
    }
    let saved = lost_ranks::guarded(|| {
        context.save_last(done)?;
        // Rank 0 may still be writing one model while others have sent it the next: who left now would take that
        // along.
        context.agree()
    });
    saved.map_err(|fault| context.explained(fault))?;
    let stopped = context.interrupt.is_asked() && !context.is_complete(done);
    // With them ends what they have started, before anybody hears that the run is over.
    context.rewards.clear();
    context.environments.clear();
    context.engines.clear();
    (context.emit)(Event::Done {
        iteration: done,
        stopped,
        peak_memory: match context.device {
            Device::Cuda(ordinal) => device::memory(ordinal).map_or(0, |(taken, _)| taken),
            _ => device::peak_memory(),
        },
    });
    Ok(())
}

impl Context<'_> {
    /// All iterations with their evaluations; `done` counts those that ended.
    fn training_loop(&mut self, done: &mut usize) -> Result<()> {
        let begun = self.beginning.iteration;
        if !self.beginning.evaluated {
            self.evaluations(begun)?;
        }
        // With `stale` rollouts iterations overlap, and each is reported when the calls of the next are done.
        let mut unreported: Option<Ended> = None;
        for iteration in begun + 1..=self.last {
            // Sample, score and train.
            let (mut ended, is_whole) = self.iterate(iteration)?;
            if let Some(previous) = unreported.take() {
                self.close(previous)?;
                ended.start = Instant::now();
            }
            if !is_whole {
                // The user interrupted it.
                self.take_rest(&ended.rest, Scope::Step, iteration)?;
                break;
            }
            *done = iteration;

            // Report.
            let evals = self.job.graph.evals.len();
            let evaluates = (0..evals).any(|i| self.is_due(i, iteration));
            let overlaps_next = ended.told.is_some() && !evaluates && iteration < self.last;
            if overlaps_next {
                unreported = Some(ended);
            } else {
                self.close(ended)?;
            }

            // Evaluate, then save on all ranks together. After the last iteration `run` saves.
            let evaluated = self.evaluations(iteration)?;
            let saves =
                (evaluated || self.pace.due()) && iteration < self.last && !self.job.no_save;
            if saves && self.reaches([iteration, 1 + evals, 0])? {
                // A run that resumes here needs the metrics of all earlier iterations.
                if let Some(previous) = unreported.take() {
                    self.close(previous)?;
                }
                self.save_or_warn(iteration);
            }
        }
        Ok(())
    }

    /// The calls of one iteration; false when it was stopped before the last.
    fn iterate(&mut self, iteration: usize) -> Result<(Ended, bool)> {
        let start = Instant::now();
        if let Some(gpu_usage) = &self.gpu_usage {
            gpu_usage.begin();
        }
        let mut cursors = self.cursors.clone();
        let rows = self.step_rows(iteration, &mut cursors, |_| true)?;
        let mut pass = self.begin(iteration, rows)?;
        let done = self.refill(&mut pass, &mut cursors)?;
        let mut list = self.program.step.clone();
        let overlaps = self.program.overlaps;
        let rest = if overlaps {
            list.split_off(
                self.program
                    .reports(&self.job.graph, &self.job.placement)
                    .max(done.unwrap_or(0)),
            )
        } else {
            vec![]
        };
        let is_whole = done.map_or(Ok(false), |done| {
            self.run_list(&list[done..], Scope::Step, &mut pass)
        })?;
        let mut told = None;
        if is_whole {
            self.cursors = cursors;
            self.states.extend(pass.next.drain());
            told = overlaps.then(|| self.announce()).transpose()?;
        }
        let ended = Ended {
            pass,
            start,
            rest,
            told,
        };
        Ok((ended, is_whole))
    }

    /// Runs the step or an evaluation; false when the run ends before its last call.
    fn run_list(&mut self, list: &[Instruction], scope: Scope, pass: &mut Pass) -> Result<bool> {
        for (i, place) in self.places(list, scope, pass.iteration).iter().enumerate() {
            if let Some(place) = place
                && !self.reaches(*place)?
            {
                self.take_rest(&list[i..], scope, pass.iteration)?;
                return Ok(false);
            }
            self.execute(list[i], scope, pass)?;
        }
        self.reaches_end(scope, pass.iteration)
    }

    /// Runs one instruction of a list.
    fn execute(&mut self, instruction: Instruction, scope: Scope, pass: &mut Pass) -> Result<()> {
        match instruction {
            Instruction::Call(node) => self.call(node, pass),
            Instruction::Send { node, to } => self.send(node, to, pass),
            Instruction::Receive { node, from } => self.receive(node, from, pass),
            Instruction::Reallocate { from, to } => self.reallocate((from, to), scope, pass),
            Instruction::Offload(copy) => self.copies.offload(copy),
            Instruction::Reload(copy) => self.copies.reload(copy),
        }
    }

    /// Whether an evaluation runs after an iteration. All of them do before the first one and after the last.
    fn is_due(&self, eval: usize, iteration: usize) -> bool {
        iteration.is_multiple_of(self.job.graph.evals[eval].every) || iteration == self.last
    }

    /// Runs the evaluations that are due at an iteration; true when there was one.
    fn evaluations(&mut self, iteration: usize) -> Result<bool> {
        let mut report = Report {
            iteration,
            ..Report::default()
        };
        let (mut ran, mut is_whole) = (false, true);
        for index in 0..self.job.graph.evals.len() {
            let eval = &self.job.graph.evals[index];
            if !self.is_due(index, iteration) {
                continue;
            }
            let start = Instant::now();
            let mut pass = self.begin(iteration, self.eval_rows(index))?;
            let scope = Scope::Eval(index as u32);
            if !self.run_list(&self.program.evals[index].clone(), scope, &mut pass)? {
                is_whole = false;
                break;
            }
            ran = true;
            if self.world.rank() > 0 {
                continue;
            }
            for metric in &eval.metrics {
                pass.report_metric(&self.job.graph, metric)?;
            }
            let part = pass.finish(start.elapsed().as_secs_f64());
            report.metrics.extend(part.metrics);
            report.seconds.extend(part.seconds);
            report.total_seconds += part.total_seconds;
            report.sampled_tokens += part.sampled_tokens;
        }
        self.evaluated = is_whole.then_some(iteration);
        if ran && self.world.rank() == 0 {
            self.retention.evaluated(&report);
            self.write_metrics("eval", &report);
            (self.emit)(Event::Eval(report));
        }
        Ok(ran)
    }

    fn write_metrics(&mut self, kind: &str, report: &Report) {
        if let Some(record) = &mut self.record {
            let written = record.metrics(kind, report);
            self.unless_written(written);
        }
    }
}
