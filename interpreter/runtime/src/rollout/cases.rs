//! The cases of a `generate` call: the ways to sample, and which one each prompt has.

use rlhf_graph::{NodeKind, With};

use super::prompts::RolloutCall;
use crate::fault::{Fault, Result};
use crate::frame::Frame;
use crate::generate::Sampling;

/// One way to sample.
pub struct SamplingCase<'a> {
    pub sampling: Sampling,
    pub with: Option<&'a With>,
}

impl<'a> RolloutCall<'a> {
    /// The cases of the call, at least one.
    pub fn cases(self) -> Result<Vec<SamplingCase<'a>>> {
        let NodeKind::Generate { sampling, with, cases, .. } = &self.node.kind else {
            return Err(Fault::internal("expected a `Generate` node"));
        };
        let case = |sampling: &rlhf_graph::Sampling, with: &'a Option<With>, max_tokens| SamplingCase {
            sampling: Sampling {
                temperature: sampling.temperature,
                top_p: sampling.top_p,
                min_p: sampling.min_p,
                top_k: sampling.top_k,
                min_tokens: sampling.min_tokens,
                max_tokens,
                stop: sampling.stop.clone(),
                ignore_eos: false,
            },
            with: with.as_ref(),
        };
        Ok(match &cases[..] {
            [] => vec![case(sampling, with, self.max_tokens)],
            cases => cases.iter().map(|own| case(&own.sampling, &own.with, own.max_tokens)).collect(),
        })
    }

    /// The index of each prompt's case.
    pub fn cases_of_prompts(self, frame: &Frame) -> Result<Vec<usize>> {
        let cases = self.node.kind.cases();
        let mut chosen = vec![cases.len().saturating_sub(1); self.rows(frame)?.len()];
        for (index, case) in cases.iter().enumerate().rev() {
            let Some(condition) = case.condition else { continue };
            let holds = frame.per_prompt(self.setup.graph, condition, self.rollout)?.numbers()?;
            chosen.iter_mut().zip(holds).filter(|(_, holds)| *holds != 0.0).for_each(|(case, _)| *case = index);
        }
        Ok(chosen)
    }

    /// The limit of each of the call's responses.
    pub fn limits(self, frame: &Frame) -> Result<Vec<usize>> {
        let group = frame.group_size(self.setup.graph, self.rollout)?;
        Ok(self.cases_of_prompts(frame)?.into_iter().flat_map(|case| vec![self.limit_of_case(case); group]).collect())
    }

    /// The most tokens of a response in one case.
    pub fn limit_of_case(self, case: usize) -> usize {
        self.node.kind.cases().get(case).map_or(self.max_tokens, |case| case.max_tokens)
    }
}
