//! The end of an iteration: the ranks sum their tallies (bytes of weights moved, requests to save, tokens), and rank 0 reports.
//!
//! An iteration is *open* from its start until the rank *closes* it: the rank waits for the tallies of all others,
//! which show that they have finished the iteration too.
//!
//! If ranks [overlap iterations](rlhf_plan::program::RankProgram), a rank closes iteration `i` just before its first
//! update in `i + 1`. A rank without updates closes it after its calls of `i + 1`. So sampling does not wait for the
//! training of another model, and no rank has more than two open iterations.

use std::collections::VecDeque;
use std::time::Instant;

use indexmap::IndexMap;
use rlhf_comm::Combine;
use rlhf_plan::counts::CallTokens;
use rlhf_plan::job::{Event, Flops};
use tch::Tensor;

use super::Rank;
use super::summary::Summary;
use crate::events;
use crate::fault::{Fault, Result, guarded};
use crate::frame::Frame;
use crate::ranks::Topic;
use crate::save::{Position, run_lengths};

/// An iteration that this rank has begun, and that not all ranks are known to have finished.
pub struct OpenIteration {
    /// The values computed so far.
    pub frame: Frame,
    /// The data position at the start of the iteration.
    pub before: Position,
    /// The start of its reported time.
    pub start: Instant,
    /// The iteration's metrics and samples, on rank 0 if its section has computed them.
    pub summary: Option<Summary>,
    /// This rank's tally, if it was sent without waiting for the others'.
    pub announced: Option<Tensor>,
    /// Empty until the tallies are summed.
    pub totals: Totals,
}

/// The work of all ranks since their last tallies.
#[derive(Default)]
pub struct Totals {
    /// Bytes of weights that they have moved.
    moved_bytes: u64,
    tokens: IndexMap<String, CallTokens>,
    flops: IndexMap<String, Flops>,
}

/// The most recently started iteration. `open` must not be empty.
pub fn newest(open: &mut VecDeque<OpenIteration>) -> &mut OpenIteration {
    let last = open.len() - 1;
    &mut open[last]
}

impl Rank<'_> {
    /// Agrees with the other ranks whether it is time to save.
    fn all_reduce_tally(&mut self) -> Result<Totals> {
        let tally = self.tally();
        self.comm.all().all_reduce(&tally, Combine::Sum)?;
        self.apply_tally(&tally)
    }

    /// Sends this rank's tally to all others, and waits for none.
    pub fn announce(&mut self) -> Result<Tensor> {
        let tally = self.tally();
        let parcel = vec![tally.shallow_clone()];
        let others = self.other_ranks();
        guarded(|| {
            let mut others = others.iter();
            others.try_for_each(|other| self.comm.messages().send(Topic::End, &parcel, *other))
        })?;
        Ok(tally)
    }

    /// Receives the others' tallies after [`Rank::announce`].
    fn receive_tallies(&mut self, announced: Tensor) -> Result<Totals> {
        let mut sum = announced;
        if self.comm.messages().is_fake() {
            return self.apply_tally(&sum);
        }
        for other in self.other_ranks() {
            let parcel = guarded(|| self.comm.messages().receive(Topic::End, other))?;
            let tally = parcel.first();
            // Not in place: this rank's tally may still be in flight.
            sum = &sum + tally.ok_or_else(|| Fault::internal("a rank has sent an empty report"))?;
        }
        self.apply_tally(&sum)
    }

    /// This rank's tally: the bytes of weights that it has moved since the last tally, whether it asks to save the
    /// models, whether it asks to save the resume state, and its tokens.
    fn tally(&mut self) -> Tensor {
        let [models, state] = self.saver.requests();
        let leading = [self.copies.take_moved() as i64, models.into(), state.into()];
        Tensor::from_slice(&Vec::from_iter(leading.into_iter().chain(self.tokens.take())))
    }

    /// Applies the sum of all ranks' tallies.
    fn apply_tally(&mut self, sum: &Tensor) -> Result<Totals> {
        let [moved_bytes, model_requests, state_requests] = [0, 1, 2].map(|i| sum.int64_value(&[i]));
        self.saver.agreed([model_requests > 0, state_requests > 0]);

        let sums = &Vec::<i64>::try_from(sum)?[3..];
        // Only rank 0 reports, and fake peers compute nothing.
        let has_flops = self.setup.rank == 0 && self.setup.job.only_rank.is_none();
        Ok(Totals {
            moved_bytes: moved_bytes as u64,
            tokens: self.tokens.tokens(self.setup.graph, sums),
            flops: if has_flops { self.tokens.flops(self.setup, sums) } else { IndexMap::new() },
        })
    }

    fn other_ranks(&self) -> Vec<usize> {
        (0..self.setup.world_size).filter(|rank| *rank != self.setup.rank).collect()
    }

    /// Closes the iteration before the newest, if it is still open.
    pub fn close_previous(&mut self, open: &mut VecDeque<OpenIteration>) -> Result<()> {
        if open.len() > 1 { self.close(open) } else { Ok(()) }
    }

    /// Waits until all ranks have finished the oldest open iteration, and reports it.
    pub fn close(&mut self, open: &mut VecDeque<OpenIteration>) -> Result<()> {
        let Some(oldest) = open.front_mut() else {
            return Ok(());
        };

        let iteration = oldest.frame.iteration;
        self.timeline.gather(iteration, self.comm.messages())?;
        oldest.totals = match oldest.announced.take() {
            Some(announced) => self.receive_tallies(announced)?,
            None => self.all_reduce_tally()?,
        };

        // A stop must not discard an iteration that was reported. Updates commit to their iteration, but this one may
        // have had none.
        self.watchdog.stop().commit(iteration)?;
        self.watchdog.stop().finished(iteration);
        if let Some(oldest) = open.pop_front() {
            self.report(oldest, open.front())?;
        }

        if open.is_empty() {
            self.timeline.realign(iteration, self.comm.messages())?;
        }
        self.timeline.end_between("end previous iteration");
        Ok(())
    }

    /// Reports an iteration that all ranks have finished. Only rank 0 has the program's metrics.
    /// If the `next` iteration has begun, the reported time ends at its start.
    pub fn report(&mut self, mut ended: OpenIteration, next: Option<&OpenIteration>) -> Result<()> {
        let totals = match ended.announced.take() {
            Some(announced) => self.receive_tallies(announced)?,
            None => ended.totals,
        };
        let frame = ended.frame;
        let has_fake_peers = self.setup.job.only_rank.is_some();
        let Summary { mut report, samples, lengths } = match ended.summary {
            Some(summary) => summary,
            // A rank with fake peers logs its own times.
            None if has_fake_peers => {
                Summary { report: frame.report(), samples: vec![], lengths: run_lengths(self.setup, &frame)? }
            }
            None if self.setup.rank == 0 => self.receive_summary()?,
            None => return Ok(()),
        };

        self.saver.log_samples(&samples, &lengths);

        report.seconds.extend(frame.seconds);
        report.moved_bytes = totals.moved_bytes;
        report.tokens = totals.tokens;
        report.flops = totals.flops;
        report.total_seconds = (next.map_or_else(Instant::now, |next| next.start) - ended.start).as_secs_f64();
        if let Some(gpu_usage) = &self.gpu_usage {
            gpu_usage.read(&mut report);
            gpu_usage.begin();
        }

        self.saver.log_metrics("step", &report);
        self.timeline.write(lengths);
        events::emit(Event::Iteration(report));
        Ok(())
    }
}
