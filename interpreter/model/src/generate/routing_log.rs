//! The [routing records](crate::routing_replay) of a generation call, collected step by step.
//!
//! A record describes the experts that an MoE selected for one token, in a fixed number of i64 *words*. Each pipeline
//! stage records its own layers, and a sum over the stages completes the records.

use rlhf_comm::{Combine, Group};
use tch::{Device, Tensor};

use super::GenerationRequest;
use crate::fault::Result;
use crate::routing_replay::RoutingCodec;
use crate::{Model, NO_RECORD, RoutingDetail};

/// Words of records per all-reduce, unless one response has more.
const BUCKET_WORDS: usize = 1 << 22;

/// This pipeline stage's part of the records, by response.
pub(super) struct RoutingLog {
    codec: RoutingCodec,
    detail: RoutingDetail,
    records: Vec<Vec<i64>>,
}

impl RoutingLog {
    /// None unless the request asks an MoE for records.
    pub fn new(model: &Model, request: &GenerationRequest) -> Option<RoutingLog> {
        Some(RoutingLog {
            detail: request.routing?,
            codec: RoutingCodec::new(model)?,
            records: vec![vec![]; request.prompts.len() * request.group],
        })
    }

    /// Records a decode step. `selected` has the experts of each repetition of the step. `draws` yields, for each
    /// sampled row, its response and the number of tokens that this call has sampled for it so far.
    ///
    /// An earlier step may have run past the end of a turn. Its surplus tokens were dropped, and their records are
    /// overwritten here.
    pub fn add(&mut self, selected: &[Tensor], draws: impl Iterator<Item = (usize, usize)>) -> Result<()> {
        let width = self.codec.width(self.detail);
        let by_draw = Tensor::f_stack(selected, 2)?.flatten(1, 2);
        let words = Vec::<i64>::try_from(self.codec.encode(&by_draw, self.detail).to_device(Device::Cpu).view(-1))?;
        for ((response, sampled), words) in draws.zip(words.chunks(selected.len() * width)) {
            self.records[response].resize(sampled * width, NO_RECORD);
            self.records[response].extend(words);
        }
        Ok(())
    }

    /// The whole records of the new tokens of all `responses`. Collective over the pipeline `stages`.
    pub fn finish(mut self, responses: &[Vec<u32>], stages: &dyn Group) -> Result<Vec<Vec<i64>>> {
        for (records, tokens) in self.records.iter_mut().zip(responses) {
            records.resize(tokens.len() * self.codec.width(self.detail), NO_RECORD);
        }

        let longest = self.records.iter().map(Vec::len).max().unwrap_or(0);
        if stages.members().len() > 1 && longest > 0 {
            for bucket in self.records.chunks_mut(BUCKET_WORDS.div_ceil(longest)) {
                let sums = Tensor::f_from_slice(&bucket.concat())?;
                stages.all_reduce(&sums, Combine::Sum)?;
                bucket.iter_mut().flatten().zip(Vec::<i64>::try_from(sums)?).for_each(|(word, sum)| *word = sum);
            }
        }
        Ok(self.records)
    }
}
