//! Records when this rank's calls began and ended, and how long it waited in them.
//!
//! A span runs from the end of the one before. Model calls and moves end by synchronizing with their GPU, so their times are
//! the GPU's. Machines may share no disk: each rank sends its spans without waiting, and rank 0 takes them where it waits for
//! the end of that iteration anyway.
//!
//! A *span* is one named interval of a rank's time, a *record* holds the spans of one iteration, and a *move* is a
//! weight sync.
//!
//! An iteration that does not finish is not stored. If iterations overlap, an alignment of the clocks that is due waits
//! for the next save or evaluation.

mod clock;
mod labels;
mod load;
mod writer;

use std::collections::VecDeque;

use rlhf_comm::waits;
use rlhf_graph::Scope;
use rlhf_plan::counts::Counts;
use rlhf_plan::estimate::lengths::RunLengths;
use rlhf_plan::estimate::timeline::{IterationRecord, RankLoad, RankRecord, TimedSpan};
use rlhf_plan::program::Instruction;
use tch::Device;

use crate::counts;
use crate::fault::{Result, guarded};
use crate::ranks::{Messages, Topic, pack_json};
use crate::setup::Setup;
use clock::SharedClock;
pub use load::count_load;
use writer::{GatheredRecord, TimelineWriter};

/// Maximum number of spans of a rank in one iteration.
const MAX_SPANS: usize = 512;
/// Microseconds below which a span is omitted, unless it is a model call, a reward or a move.
const SHORTEST: u64 = 500;
/// Maximum number of records that rank 0 receives per iteration, on average over a long run.
const RECORDS_PER_ITERATION: usize = 128;
/// Number of consecutive iterations that are recorded together: one that overlaps is drawn with its neighbours.
const BURST: usize = 4;
/// Iterations after which clocks are aligned again, since they drift.
const ALIGNMENT_INTERVAL: usize = 32;

/// The recorder of one rank.
pub struct Timeline<'a> {
    setup: &'a Setup<'a>,
    clock: SharedClock,
    /// The first iteration of this launch.
    first: usize,
    /// The iteration after which the clock was last aligned.
    aligned_after: usize,
    /// The time and the running counts at the end of the last span.
    last_end: u64,
    last_counts: Counts,
    /// The spans since the last [`Timeline::submit`].
    current: RankRecord,
    /// On rank 0, its records of the iterations that are not yet gathered.
    submitted: VecDeque<RankRecord>,
    /// On rank 0, the record that waits for the lengths of its iteration.
    gathered: Option<GatheredRecord>,
    writer: Option<TimelineWriter>,
}

impl<'a> Timeline<'a> {
    /// Aligns the clocks of a launch that begins after iteration `resumed`. All ranks take part.
    pub fn connect(setup: &'a Setup<'a>, resumed: usize, messages: &mut Messages) -> Result<Self> {
        let mut clock = SharedClock::start();
        if setup.world_size > 1 && !messages.is_fake() {
            uncounted(|| clock.align(messages, setup.world_size))?;
            if let Device::Cuda(ordinal) = setup.device {
                waits::time_on_gpu(ordinal)?;
            }
        }

        waits::take();
        Ok(Timeline {
            setup,
            first: resumed + 1,
            aligned_after: resumed,
            last_end: clock.now(),
            last_counts: counts::total(),
            clock,
            current: RankRecord::default(),
            submitted: VecDeque::new(),
            gathered: None,
            writer: (setup.rank == 0).then(|| TimelineWriter::start(setup.job.out.clone().into(), resumed + 1)),
        })
    }

    /// Ends the span of an instruction.
    pub fn end_instruction(&mut self, instruction: Instruction, scope: Scope) {
        self.end_span(labels::of_instruction(self.setup, instruction, scope));
    }

    /// Ends a span of the step that is not an instruction.
    pub fn end_in_step(&mut self, name: &str) {
        self.end_span(labels::in_step(name.into()));
    }

    /// Ends a span between two iterations.
    pub fn end_between(&mut self, name: &str) {
        self.end_span(labels::between(name.into()));
    }

    /// Hands the spans of an iteration to rank 0, without waiting.
    pub fn submit(&mut self, iteration: usize, messages: &Messages) -> Result<()> {
        let record = RankRecord { host: rlhf_base::host_name(), ..std::mem::take(&mut self.current) };
        if !self.records(iteration) {
            return Ok(());
        }

        if self.setup.rank == 0 {
            self.submitted.push_back(record);
            return Ok(());
        }
        uncounted(|| messages.send(Topic::Timeline, &vec![pack_json(&[record])?], 0))
    }

    /// On rank 0, waits for the spans of the oldest open iteration.
    pub fn gather(&mut self, iteration: usize, messages: &mut Messages) -> Result<()> {
        if self.setup.rank > 0 || !self.records(iteration) {
            return Ok(());
        }

        let senders = Vec::from_iter(1..self.setup.world_size);
        let others = guarded(|| messages.receive_all(Topic::Timeline, &senders))?;
        let record = IterationRecord {
            iteration,
            launch: self.clock.launch(),
            overlaps: self.setup.program.overlaps,
            lengths: RunLengths::default(),
            ranks: Vec::from_iter(self.submitted.pop_front()),
        };
        self.gathered = Some(GatheredRecord { record, others });
        Ok(())
    }

    /// Writes the iteration that was gathered last, in the background.
    pub fn write(&mut self, lengths: RunLengths) {
        if let Some((writer, mut gathered)) = self.writer.as_ref().zip(self.gathered.take()) {
            gathered.record.lengths = lengths;
            writer.queue(gathered);
        }
    }

    /// Aligns the clocks if that is due. All ranks call it when they have just waited for each other to end `iteration`.
    pub fn realign(&mut self, iteration: usize, messages: &mut Messages) -> Result<()> {
        if iteration < self.aligned_after + ALIGNMENT_INTERVAL || iteration == self.setup.last() || messages.is_fake() {
            return Ok(());
        }

        self.aligned_after = iteration;
        uncounted(|| self.clock.align(messages, self.setup.world_size))
    }

    /// Waits until all records are written.
    pub fn flush(&mut self) {
        if let Some(writer) = self.writer.take() {
            writer.join();
        }
    }

    fn records(&self, iteration: usize) -> bool {
        self.setup.job.only_rank.is_none() && is_recorded(iteration - self.first, self.setup.world_size)
    }

    fn end_span(&mut self, label: TimedSpan) {
        // An alignment may have set the clock back.
        let end = self.clock.now().max(self.last_end);
        let start = std::mem::replace(&mut self.last_end, end);
        let waited = (waits::take().as_micros() as u64).min(end - start);

        let total = counts::total();
        let counts = total - std::mem::replace(&mut self.last_counts, total);
        let sizes = load::take();
        let load = if sizes.tokens > 0 { label.load } else { None };
        let load = load.map(|RankLoad { shard, .. }| RankLoad {
            shard,
            passes: counts.micro_batches + counts.decode_steps,
            images: counts.tower_passes,
            ..sizes
        });

        append(&mut self.current, TimedSpan { start, end, waited, load, ..label });
    }
}

/// Adds a span to a record, which stays small however many instructions a rank has.
fn append(record: &mut RankRecord, span: TimedSpan) {
    let is_minor = span.kind.is_none();
    let is_full = record.spans.len() == MAX_SPANS;
    match record.spans.last_mut() {
        // A result is sent to each of its receivers by a separate instruction; their spans are merged.
        Some(last) if is_minor && last.name == span.name && last.end == span.start => {
            last.end = span.end;
            last.waited += span.waited;
        }
        _ if is_minor && span.end - span.start < SHORTEST => {}
        _ if is_full => record.dropped += 1,
        _ => record.spans.push(span),
    }
}

/// Whether a launch records its iteration with this index, from 0. The first burst is twice as long, since it has the warm-up.
fn is_recorded(index: usize, world_size: usize) -> bool {
    let burst = index.saturating_sub(BURST) / BURST;
    // With many ranks only some bursts are recorded: every eighth with 1,000 ranks.
    let burst_stride = world_size.div_ceil(RECORDS_PER_ITERATION);
    burst.is_multiple_of(burst_stride)
}

/// Communicates without adding to the rank's counts, which must not depend on times.
fn uncounted(communicate: impl FnOnce() -> Result<()>) -> Result<()> {
    let before = counts::total();
    let result = guarded(communicate);
    counts::add(|counts| *counts = before);
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeline_of_many_ranks_is_recorded_in_bursts() {
        assert!((0..100).all(|index| is_recorded(index, 128)));
        let recorded = Vec::from_iter((0..70).filter(|index| is_recorded(*index, 1000)));
        assert_eq!(recorded, [0, 1, 2, 3, 4, 5, 6, 7, 36, 37, 38, 39, 68, 69]);
    }

    #[test]
    fn timeline_merges_sends_and_counts_spans_beyond_its_limit() {
        let mut record = RankRecord::default();
        for index in 0..2000 {
            let name = if index < 1000 { "send roll".into() } else { index.to_string() };
            append(&mut record, TimedSpan { start: index * 1000, end: (index + 1) * 1000, ..labels::in_step(name) });
        }
        assert_eq!((record.spans[0].end, record.spans.len(), record.dropped), (1_000_000, 512, 489));
    }
}
