//! Decoding without a cache: every step computes all sequences again from their first token.
//!
//! Slow, and true for every type of weights and every way in which a model is cut, since it runs the same pass as
//! scoring: the reference of the decoder with a cache.

use rlhf_comm::Combine;
use rlhf_kernels::sample;
use tch::{Kind, Tensor};

use super::draws::{Drawn, tell, told};
use super::wave::{Sample, Wave};
use super::{Generated, Progress};
use crate::batch::Rows;
use crate::fault::Result;
use crate::model::{Model, connected};

impl Wave<'_> {
    /// Decodes all samples; `max_tokens` is at least 1. Every rank that shares the model draws the same tokens.
    pub(super) fn run_plainly(
        &self,
        model: &Model,
        poll: &mut dyn FnMut(Progress) -> bool,
    ) -> Result<Generated> {
        let count = self.prompts.len() * self.group;
        let mut samples = vec![Sample::default(); count];
        let mut live: Vec<usize> = (0..count).collect();
        let mut progress = Progress {
            rows: count,
            done: 0,
            tokens: 0,
        };
        while !live.is_empty() {
            let logits = model.next_logits(&self.rows_of(&live, &samples));
            for (s, draw) in live.iter().zip(self.draws(model, logits, &live, &samples)?) {
                let draw = draw.map_err(|fault| self.explain(fault, *s, &samples[*s]))?;
                self.push(&mut samples[*s], draw);
            }
            progress.tokens += live.len();
            live.retain(|&s| {
                !samples[s].finished && samples[s].tokens.len() < self.sampling.max_tokens
            });
            progress.done = count - live.len();
            if !poll(progress) {
                return Ok(self.collect(samples, live.is_empty()));
            }
        }
        Ok(self.collect(samples, true))
    }

    /// The sequences so far, each with its prompt.
    fn rows_of(&self, live: &[usize], samples: &[Sample]) -> Rows {
        Rows {
            prompts: live
                .iter()
                .map(|s| self.prompts[s / self.group].clone())
                .collect(),
            group: 1,
            responses: live.iter().map(|s| samples[*s].tokens.clone()).collect(),
        }
    }

    /// A token for each live sample. The last stage draws and tells the others.
    fn draws(
        &self,
        model: &Model,
        logits: Option<Tensor>,
        live: &[usize],
        samples: &[Sample],
    ) -> Result<Vec<Drawn>> {
        let stages = &*model.peers.stages;
        let Some(logits) = logits else {
            return told(stages, live.len());
        };
        let vocabulary = logits.size()[1] as usize;
        let logits = Vec::<f32>::try_from(logits.to_kind(Kind::Float).contiguous().view(-1))?;
        let requests: Vec<sample::Request> = (0..live.len())
            .map(|row| self.request(row, live[row], samples))
            .collect();
        let drawn = sample::sample_rows(&logits, vocabulary, &self.rule, &requests);
        tell(stages, &drawn)?;
        Ok(drawn)
    }
}

impl Model {
    /// Logits of the token after each sequence, `[rows, vocabulary]`, on every rank of the last stage; none on
    /// the others.
    fn next_logits(&self, rows: &Rows) -> Option<Tensor> {
        Some(self.whole_logits(self.last_logits(rows)?))
    }

    /// Logits of all tokens, `[rows, vocabulary]`, given those of the tokens that are here.
    pub(super) fn whole_logits(&self, own: Tensor) -> Tensor {
        let tensor = &self.peers.tensor;
        if tensor.members().len() == 1 {
            return own;
        }
        let tokens = self.cut.vocabulary(&self.config);
        let shape = [own.size()[0], self.config.vocab as i64];
        let all = Tensor::zeros(shape, (own.kind(), own.device()));
        all.narrow(1, tokens.start as i64, tokens.len() as i64)
            .copy_(&own);
        connected(tensor.all_reduce(&all, Combine::Sum));
        all
    }
}
