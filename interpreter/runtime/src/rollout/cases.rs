//! The cases of a `generate` call: which one each prompt has, and the passes that sample them.
//!
//! The cases of single turns that differ only in their limits are sampled together. Each other case has a pass of its own.

use rlhf_graph::{NodeKind, Sampling, With};

use super::prompts::RolloutCall;
use crate::fault::{Fault, Result};
use crate::frame::Frame;

/// One call of the sampler, for the prompts of some cases.
pub struct SamplingPass<'a> {
    /// The indices of its cases. A call without cases has the one case 0.
    pub cases: Vec<usize>,
    pub sampling: &'a Sampling,
    pub with: Option<&'a With>,
    /// The largest limit among its cases.
    pub max_tokens: usize,
}

impl<'a> RolloutCall<'a> {
    /// The passes of the call. They are the same on all ranks, whichever prompts those have.
    pub fn passes(self) -> Result<Vec<SamplingPass<'a>>> {
        let NodeKind::Generate { sampling, with, cases, .. } = &self.node.kind else {
            return Err(Fault::internal("expected a `Generate` node"));
        };
        if cases.is_empty() {
            return Ok(vec![SamplingPass {
                cases: vec![0],
                sampling,
                with: with.as_ref(),
                max_tokens: self.max_tokens,
            }]);
        }

        let mut passes: Vec<SamplingPass> = vec![];
        for (index, case) in cases.iter().enumerate() {
            let is_alike = |pass: &&mut SamplingPass| pass.with.is_none() && *pass.sampling == case.sampling;
            match passes.iter_mut().find(is_alike).filter(|_| case.with.is_none()) {
                Some(pass) => {
                    pass.cases.push(index);
                    pass.max_tokens = pass.max_tokens.max(case.max_tokens);
                }
                None => passes.push(SamplingPass {
                    cases: vec![index],
                    sampling: &case.sampling,
                    with: case.with.as_ref(),
                    max_tokens: case.max_tokens,
                }),
            }
        }
        Ok(passes)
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
