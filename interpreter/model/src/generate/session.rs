//! Generation for one prompt after another, as in a chat, on a KV cache that lasts between the calls.
//!
//! Every call has one prompt, so the scheduler gives it the slot of the previous one, and the prefix cache keeps the tokens that
//! both begin with. A response is not kept: its text may have other tokens in the next prompt, and a recurrent state or a sliding
//! window cannot go back to where they part.

use std::sync::Arc;

use super::cuda::Turns;
use super::decoder::Decoder;
use super::scheduler::PromptLifetime;
use super::{Generated, GenerationProgress, GenerationRequest, NewToken, SampleKey, Sampling, TokenizerInfo, check};
use crate::Model;
use crate::fault::Result;

/// The cache slot of a call's only response.
const RESPONSE_SLOT: usize = 0;

/// A model with the KV cache of its latest prompt. The model's weights must not change meanwhile.
pub struct Session<'m> {
    model: &'m Model,
    sampling: Sampling,
    /// None before the first call, and after one that has failed, which may have left a prompt half computed.
    decoder: Option<Decoder<'m>>,
}

impl<'m> Session<'m> {
    pub fn new(model: &'m Model, sampling: Sampling) -> Self {
        Session { model, sampling, decoder: None }
    }

    /// Samples the response that [`stream`](super::stream) gives the prompt as row 0, up to the model's last position.
    pub fn stream(
        &mut self,
        tokenizer: TokenizerInfo,
        prompt: Arc<[u32]>,
        key: SampleKey,
        poll: &mut dyn FnMut(GenerationProgress) -> bool,
        on_token: &dyn Fn(NewToken),
    ) -> Result<Generated> {
        let free_positions = self.model.config.positions.saturating_sub(prompt.len());
        let sampling = Sampling { max_tokens: self.sampling.max_tokens.min(free_positions), ..self.sampling.clone() };
        let prompts = [prompt];
        let request = GenerationRequest::new(&prompts, &[0], 1, &sampling, key);
        check(self.model, &request)?;

        let mut decoder = match self.decoder.take() {
            Some(decoder) => decoder,
            None => Decoder::new(self.model, &request, Turns::Several, PromptLifetime::Backend)?,
        };
        let generated = decoder.run(tokenizer, &request, None, poll, on_token)?;

        // A response that `poll` has stopped still has its pages.
        decoder.backend.release(RESPONSE_SLOT);
        self.decoder = Some(decoder);
        Ok(generated)
    }
}
