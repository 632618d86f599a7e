//! The metrics and samples of an iteration. One section computes them, and rank 0 logs them.
//!
//! If iterations overlap, that is the section that trains, so the ranks that sample wait for nothing.

use rlhf_graph::Scope;
use rlhf_plan::estimate::lengths::RunLengths;
use rlhf_plan::job::Report;
use serde::{Deserialize, Serialize};

use super::{Rank, sampling_health, source_rewards};
use crate::fault::{Fault, Result, guarded};
use crate::frame::Frame;
use crate::ranks::{Topic, pack_json, unpack_json};
use crate::save::{run_lengths, sample_lines};

/// The contents of the logs for one iteration.
#[derive(Serialize, Deserialize)]
pub struct Summary {
    pub report: Report,
    /// Lines of `samples.jsonl`.
    pub samples: Vec<String>,
    pub lengths: RunLengths,
}

impl Rank<'_> {
    /// Computes the summary if this rank's section reports. Rank 0 gets it at once if it is in that section, and else by a message.
    pub fn summarize(&mut self, frame: &mut Frame) -> Result<Option<Summary>> {
        let setup = self.setup;
        let reporter = setup.program.reporter;
        if setup.program.section(setup.rank).start != reporter {
            return Ok(None);
        }

        for metric in &setup.graph.metrics {
            frame.report_metric(setup.graph, metric)?;
        }
        frame.read_rewards(setup.graph, Scope::Step)?;
        sampling_health::log(setup, frame)?;
        self.guards.check_iteration(&self.rewards, frame)?;

        let mut report = frame.report();
        source_rewards::add(setup, frame, &mut report)?;
        self.reward_spreads.add(setup, frame, &mut report)?;
        let summary = Summary { samples: sample_lines(setup, frame)?, report, lengths: run_lengths(setup, frame)? };
        if setup.rank == reporter && reporter > 0 {
            self.comm.messages().send(Topic::Summary, &vec![pack_json(&[&summary])?], 0)?;
        }
        Ok((setup.rank == 0).then_some(summary))
    }

    /// Waits for the next summary from another section.
    pub fn receive_summary(&mut self) -> Result<Summary> {
        let parcel = guarded(|| self.comm.messages().receive(Topic::Summary, self.setup.program.reporter))?;
        let summary = parcel.first().map(unpack_json).transpose()?.and_then(|mut summaries| summaries.pop());
        summary.ok_or_else(|| Fault::internal("a rank has sent an empty report"))
    }
}
