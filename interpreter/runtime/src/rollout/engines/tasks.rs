//! The work on the weights that all ranks of a call do together, whenever its leader asks for it.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use tch::Tensor;

use crate::batch::TokenBatch;
use crate::counts::{self, Payload};
use crate::fault::{Fault, Result};
use crate::frame::WeightSyncCost;
use crate::model::WeightForm;
use crate::ranks::{Messages, broadcast_json};
use crate::save::Writers;
use crate::save::export::Export;
use crate::save::live_export::LiveExport;
use crate::value::to_f64s;

/// One rank of a call with an engine. The leader calls the other methods while the rest [follow](CallRanks::follow).
pub struct CallRanks<'a> {
    pub model: LiveExport<'a>,
    pub writers: &'a Writers,
    pub messages: &'a mut Messages,
}

/// The leader's last message of a call.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct CallEnd {
    /// The responses whose log-probabilities need rescoring.
    pub inexact: Vec<usize>,
    pub cost: WeightSyncCost,
}

#[derive(Serialize, Deserialize)]
enum Task {
    Write(WeightForm, PathBuf),
    Stream,
    Score { prompt: Vec<u32>, response: Vec<u32>, temperature: f64 },
    Finish(CallEnd),
}

impl CallRanks<'_> {
    /// Does the leader's tasks until the call ends.
    pub fn follow(&mut self) -> Result<CallEnd> {
        loop {
            match broadcast_json(&*self.model.shard.groups.all, vec![])?.pop() {
                Some(Task::Write(form, folder)) => self.write(form, folder).map(drop)?,
                Some(Task::Stream) => self.stream(&self.model.plan(1)?, &mut drop)?,
                Some(Task::Score { prompt, response, temperature }) => {
                    self.score(&prompt, &response, temperature).map(drop)?
                }
                Some(Task::Finish(end)) => return Ok(end),
                None => return Err(Fault::mismatch("a call with an engine got no task")),
            }
        }
    }

    /// Writes a checkpoint into a folder of the run directory, and returns the bytes of its tensors.
    pub fn write(&mut self, form: WeightForm, folder: PathBuf) -> Result<u64> {
        let dir = self.writers.out.join(&folder);
        self.announce(Task::Write(form, folder))?;
        self.model.write(form, &dir, self.writers, self.messages)
    }

    /// See [`LiveExport::stream`].
    pub fn stream(&self, export: &Export, send: &mut dyn FnMut(Tensor)) -> Result<()> {
        self.announce(Task::Stream)?;
        self.model.stream(export, send)
    }

    /// The log-probabilities of one response, computed in the call's own layout.
    pub fn score(&self, prompt: &[u32], response: &[u32], temperature: f64) -> Result<Vec<f64>> {
        self.announce(Task::Score { prompt: prompt.into(), response: response.into(), temperature })?;

        let shard = self.model.shard;
        let _payload = counts::sending(Payload::Activations);
        let rows = TokenBatch { responses: vec![response.into()], ..TokenBatch::unanswered(vec![prompt.into()]) };
        let logp = shard.score(&rows, temperature, false).logp;
        shard.groups.stages.broadcast(&logp, shard.groups.layout.pp - 1)?;
        to_f64s(&logp)
    }

    /// Ends the call.
    pub fn finish(&self, end: CallEnd) -> Result<()> {
        self.announce(Task::Finish(end))
    }

    /// Broadcasts a task from the leader. The other ranks have received it already.
    fn announce(&self, task: Task) -> Result<()> {
        let ranks = &*self.model.shard.groups.all;
        if ranks.group_rank() == 0 {
            broadcast_json(ranks, vec![task])?;
        }
        Ok(())
    }
}
