//! `lengths.json`: the token counts of the last iteration, from which `rlhf plan --like` forecasts other plans.

use std::path::Path;

use rlhf_base::disk;
use rlhf_plan::estimate::lengths::{RolloutLengths, RunLengths};
use rlhf_plan::job::LENGTHS;

use crate::fault::Result;
use crate::frame::Frame;
use crate::setup::Setup;

/// The token counts of a frame's rollouts.
/// Collective over the section.
pub fn run_lengths(setup: &Setup, frame: &Frame) -> Result<RunLengths> {
    let mut rollouts: Vec<_> = frame.rollouts.iter().collect();
    rollouts.sort_by_key(|(id, _)| id.0);
    let rollouts = rollouts.into_iter().map(|(id, rollout)| {
        let prefixes = rollout.shared_prefixes(&frame.env.shapes)?;
        Ok(RolloutLengths { prefixes, ..RolloutLengths::of(&setup.graph.rollout(*id).name, rollout) })
    });
    Ok(RunLengths { rollouts: rollouts.collect::<Result<_>>()? })
}

/// Replaces the file. A run does not need it, and the logs already warn of a full disk, so a failure is ignored.
pub fn write(setup: &Setup, lengths: &RunLengths) {
    if let Ok(text) = serde_json::to_vec(lengths) {
        let _ = disk::put(&Path::new(&setup.job.out).join(LENGTHS), &text);
    }
}
