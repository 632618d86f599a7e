//! The prefixes that the prompts of a rollout share, on every rank of a section.

use rlhf_comm::Combine;
use rlhf_plan::micro_batch::Lengths;
use rlhf_plan::prefixes::{self, SharedPrefix};
use tch::Tensor;

use super::Rollout;
use crate::fault::Result;
use crate::sizes::SIZES;
use crate::value::Shapes;

impl Rollout {
    /// The prefixes that each prompt shares with others; empty if none does. Collective over the ranks of `shapes`, which
    /// exchange one hash per block.
    pub fn shared_prefixes(&self, shapes: &Shapes) -> Result<Vec<Vec<SharedPrefix>>> {
        let block = SIZES.prefix_block;
        let mut hashes = vec![];
        let mut ranges = vec![];
        for (prompt, responses) in self.held.chunks(self.group).enumerate() {
            let range = hashes.len()..hashes.len() + self.prompt(prompt) / block;
            if let Some(response) = responses.iter().flatten().next() {
                hashes.extend(prefixes::hashes(&response.prompt, block));
            }
            hashes.resize(range.end, 0);
            ranges.push(range);
        }
        if ranges.iter().filter(|range| !range.is_empty()).count() < 2 {
            return Ok(vec![]);
        }

        let hashes = Vec::<i64>::try_from(shapes.all_reduce(&Tensor::from_slice(&hashes), Combine::Max))?;
        let found = prefixes::find(&Vec::from_iter(ranges.into_iter().map(|range| &hashes[range])), block);
        Ok(if found.iter().all(Vec::is_empty) { vec![] } else { found })
    }
}
