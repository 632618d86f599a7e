//! The end of an iteration: what the ranks tell each other, and what rank 0 reports.
//!
//! Where ranks [overlap iterations](rlhf_plan::program::RankProgram), one is closed when the calls of the next are
//! done: whoever samples that one waits for no training, and nobody gets further ahead.

use std::collections::VecDeque;
use std::time::Instant;

use rlhf_comm::Combine;
use rlhf_lang::graph::Scope;
use rlhf_plan::job::{Event, Report};
use rlhf_plan::program::Instruction;
use tch::Tensor;

use super::context::Context;
use super::lost_ranks::guarded;
use super::messages::Topic;
use super::pass::Pass;
use super::resume_state::Position;
use crate::fault::{Fault, Result};

/// An iteration that this rank has begun, and that not all ranks are known to have finished.
pub struct OpenIteration {
    /// The values computed so far.
    pub pass: Pass,
    /// The place from which it began.
    pub before: Position,
    /// Since when its time counts.
    pub start: Instant,
    /// The instructions that are left for the report alone.
    pub rest: Vec<Instruction>,
    /// The news that the others were told without waiting for their answers.
    pub told: Option<Tensor>,
    /// Bytes of weights that all ranks have moved, once they have said so.
    pub moved_bytes: u64,
}

impl Context<'_> {
    /// Agrees with the other ranks whether it is time to save. Returns the bytes of weights that all ranks have
    /// moved since the last time.
    fn agree(&mut self) -> Result<u64> {
        let news = self.news();
        self.ranks.all_reduce(&news, Combine::Sum)?;
        Ok(self.learn(&news))
    }

    /// Begins to do so, and waits for no one.
    pub fn announce(&mut self) -> Result<Tensor> {
        let news = self.news();
        let parcel = vec![news.shallow_clone()];
        let others = self.others();
        guarded(|| {
            let mut others = others.iter();
            others.try_for_each(|other| self.messages.send(Topic::End, &parcel, *other))
        })?;
        Ok(news)
    }

    /// Ends what [`Context::announce`] began.
    fn hear(&mut self, told: Tensor) -> Result<u64> {
        let mut sum = told;
        for other in self.others() {
            let parcel = guarded(|| self.messages.receive(Topic::End, other))?;
            let news = parcel.first();
            // The own part may still be on its way to others, and stays as it is.
            sum = &sum + news.ok_or_else(|| Fault::new("a rank that has nothing to tell"))?;
        }
        Ok(self.learn(&sum))
    }

    /// The bytes of weights that this rank has moved since it was last asked, and 1 for each pace at which it wants to
    /// save.
    fn news(&mut self) -> Tensor {
        let mut news = [self.copies.take_moved() as i64, 0, 0];
        if self.world.rank() == 0 {
            self.saving.poll();
            let now = Instant::now();
            news[1] = self.saving.models.asks(now).into();
            news[2] = self.saving.state.asks(now).into();
        }
        Tensor::from_slice(&news)
    }

    fn learn(&mut self, all: &Tensor) -> u64 {
        self.saving.models.told(all.int64_value(&[1]) > 0);
        self.saving.state.told(all.int64_value(&[2]) > 0);
        all.int64_value(&[0]) as u64
    }

    fn others(&self) -> Vec<usize> {
        let own = self.world.rank();
        (0..self.world.size()).filter(|rank| *rank != own).collect()
    }

    /// Waits until all ranks have finished the oldest open iteration, and reports it.
    pub fn close(&mut self, open: &mut VecDeque<OpenIteration>) -> Result<()> {
        let Some(oldest) = open.front_mut() else {
            return Ok(());
        };
        oldest.moved_bytes = match oldest.told.take() {
            Some(told) => self.hear(told)?,
            None => self.agree()?,
        };
        // An iteration without an update is not committed yet, and a reported one is never taken back.
        self.watchdog.stop().commit(oldest.pass.iteration)?;
        self.watchdog.stop().finished(oldest.pass.iteration);
        self.stored_rollouts.clear();
        open.pop_front()
            .map_or(Ok(()), |oldest| self.report(oldest))
    }

    /// Reports an iteration that all ranks have finished.
    pub fn report(&mut self, mut ended: OpenIteration) -> Result<()> {
        let moved_bytes = ended
            .told
            .take()
            .map_or(Ok(ended.moved_bytes), |told| self.hear(told))?;
        let mut pass = ended.pass;
        self.run_list(&ended.rest, Scope::Step, &mut pass)?;
        if self.world.rank() > 0 {
            return Ok(());
        }
        for metric in &self.job.graph.metrics {
            pass.report_metric(&self.job.graph, metric)?;
        }
        self.notice_standstill(&pass);
        let written = self.write_samples(pass.iteration, &pass);
        self.unless_written(written);
        let mut report = Report {
            moved_bytes,
            ..pass.finish(ended.start.elapsed().as_secs_f64())
        };
        if let Some(gpu_usage) = &self.gpu_usage {
            gpu_usage.read(&mut report);
        }
        self.write_metrics("step", &report);
        (self.emit)(Event::Iteration(report));
        Ok(())
    }
}
