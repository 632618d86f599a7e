//! The interpreter's loop. It reads from the top down:
//!
//! `run` loads the models and saves them at the end; `training_loop` iterates, reports, evaluates and saves; `iterate` takes a
//! batch; `run_list` walks this rank's instructions; `execute` does one. `calls.rs` has what each kind of call does.

mod answer;
mod calls;
mod carried_state;
mod changed_inputs;
mod context;
mod copies;
mod derived_rollouts;
mod drift;
mod engines;
mod environments;
mod export;
mod export_config;
mod gpu_usage;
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
mod model_changes;
mod needed_rows;
mod no_gradient;
mod non_finite;
mod outputs;
mod pass;
mod ranks_agree;
mod reallocation;
mod refill;
mod resume_state;
mod rewards;
mod rollout;
mod run_files;
mod samples;
mod saving;
mod schedule;
mod train;
mod transfer;

use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use rlhf_lang::graph::Scope;
use rlhf_plan::job::{Event, Job, Party, Report};
use rlhf_plan::program::Instruction;
use tch::Device;

use crate::device;
use crate::fault::Result;
use crate::watchdog::Watchdog;
use context::Context;
use iteration_end::OpenIteration;
use pass::Pass;

pub use drift::Drift;
pub use loss::measure;
pub use pass::Drawn;
pub use train::{Step, Update, update};

/// Where events go.
pub type Emit<'a> = &'a mut dyn FnMut(Event);

/// Runs a job to its end, or until `stop` is raised: then calls that have changed no model are given up, and the state is saved.
/// Writes `metrics.jsonl`, `samples.jsonl` and the trained models into the run directory.
///
/// `party` says which of several ranks this is; without it the run has one.
pub fn run(job: &Job, party: Option<&Party>, emit: Emit, stop: &Arc<AtomicBool>) -> Result<()> {
    let meeting = ranks_agree::meet(job, party, emit)?;
    let patience = Duration::from_secs_f64(job.patience);
    let watchdog = Rc::new(Watchdog::start(
        &*meeting.world,
        meeting.device,
        patience,
        stop.clone(),
    ));
    let prepared = lost_ranks::guarded(|| Context::prepare(job, meeting, emit, watchdog.clone()));
    let mut context = prepared.map_err(|fault| watchdog.failure().unwrap_or(fault))?;
    (context.emit)(Event::Ready {
        iterations: context.last,
        done: context.beginning.iteration,
    });
    let mut open = VecDeque::new();
    let fault = lost_ranks::guarded(|| context.training_loop(&mut open)).err();
    let ended = lost_ranks::guarded(|| context.end(fault, open));
    watchdog.end();
    // With them ends what they have started, before anybody hears that the run is over.
    context.rewards.clear();
    context.environments.clear();
    context.engines.clear();
    let verdict = ended?;
    (context.emit)(Event::Done {
        iteration: verdict.iteration,
        stopped: verdict.is_stopped,
        complete: verdict.is_complete,
        peak_memory: match context.device {
            Device::Cuda(ordinal) => device::memory(ordinal).map_or(0, |(taken, _)| taken),
            _ => device::peak_memory(),
        },
    });
    Ok(())
}

impl Context<'_> {
    /// All iterations with their evaluations. If it fails, `open` has those that a save may need.
    fn training_loop(&mut self, open: &mut VecDeque<OpenIteration>) -> Result<()> {
        let begun = self.beginning.iteration;
        self.watchdog.stop().finished(begun);
        if !self.beginning.evaluated {
            self.evaluations(begun)?;
        }
        for iteration in begun + 1..=self.last {
            // Sample, score and train.
            self.watchdog.stop().reaches(iteration)?;
            self.iterate(iteration, open)?;

            // Report. With `stale` rollouts iterations overlap, and each is reported when the calls of the next are done.
            if open.len() > 1 {
                self.close(open)?;
                open[0].start = Instant::now();
            }
            if self.program.overlaps {
                self.watchdog.stop().finished(iteration);
            }
            let evaluates = self.evaluates_after(iteration);
            if !self.program.overlaps || evaluates || iteration == self.last {
                self.close(open)?;
            }

            // Evaluate, then save on all ranks together. After the last iteration `run` saves.
            self.evaluations(iteration)?;
            if (evaluates || self.saving.models.due()) && iteration < self.last && !self.job.no_save
            {
                // A run that resumes here needs the metrics of all earlier iterations.
                self.close(open)?;
                self.watchdog.stop().reaches(iteration + 1)?;
                self.save_in_background(iteration)?;
            }
        }
        Ok(())
    }

    /// Opens an iteration and runs its calls.
    fn iterate(&mut self, iteration: usize, open: &mut VecDeque<OpenIteration>) -> Result<()> {
        let start = Instant::now();
        if let Some(gpu_usage) = &self.gpu_usage {
            gpu_usage.begin();
        }
        let mut cursors = self.cursors.clone();
        let rows = self.step_rows(iteration, &mut cursors, |_| true)?;
        let (pass, before) = (self.begin(iteration, rows)?, self.position());
        let index = open.len();
        open.push_back(OpenIteration {
            pass,
            before,
            start,
            rest: vec![],
            told: None,
            moved_bytes: 0,
        });
        let OpenIteration {
            pass, rest, told, ..
        } = &mut open[index];
        let done = self.refill(pass, &mut cursors)?;
        let mut list = self.program.step.clone();
        if self.program.overlaps {
            *rest = list.split_off(
                self.program
                    .reports(&self.job.graph, &self.job.placement)
                    .max(done),
            );
        }
        self.run_list(&list[done..], Scope::Step, pass)?;
        self.cursors = cursors;
        self.states.extend(pass.next.drain());
        *told = self.program.overlaps.then(|| self.announce()).transpose()?;
        Ok(())
    }

    /// Runs instructions of the step or of an evaluation.
    fn run_list(&mut self, list: &[Instruction], scope: Scope, pass: &mut Pass) -> Result<()> {
        list.iter()
            .try_for_each(|instruction| self.execute(*instruction, scope, pass))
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

    fn evaluates_after(&self, iteration: usize) -> bool {
        (0..self.job.graph.evals.len()).any(|eval| self.is_due(eval, iteration))
    }

    /// Whether no evaluation is left to run after an iteration that is finished.
    fn is_evaluated(&self, iteration: usize) -> bool {
        self.evaluated >= Some(iteration) || !self.evaluates_after(iteration)
    }

    /// Runs the evaluations that are due after an iteration.
    fn evaluations(&mut self, iteration: usize) -> Result<()> {
        let mut report = Report {
            iteration,
            ..Report::default()
        };
        for index in 0..self.job.graph.evals.len() {
            let eval = &self.job.graph.evals[index];
            if !self.is_due(index, iteration) {
                continue;
            }
            self.watchdog.stop().reaches(iteration + 1)?;
            let start = Instant::now();
            let mut pass = self.begin(iteration, self.eval_rows(index))?;
            let scope = Scope::Eval(index as u32);
            self.run_list(&self.program.evals[index].clone(), scope, &mut pass)?;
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
        self.evaluated = Some(iteration);
        if self.evaluates_after(iteration) && self.world.rank() == 0 {
            self.saving.evaluated(self.job, &report);
            self.write_metrics("eval", &report);
            (self.emit)(Event::Eval(report));
        }
        Ok(())
    }

    fn write_metrics(&mut self, kind: &str, report: &Report) {
        if let Some(record) = &mut self.record {
            let written = record.metrics(kind, report);
            self.unless_written(written);
        }
    }
}
