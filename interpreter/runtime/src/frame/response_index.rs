//! Gather and scatter of per-token and per-response tensors, for a subset of a batch's responses.

use rlhf_graph::ForwardOutput;
use tch::{Device, Tensor};

use crate::fault::Result;
use crate::value::row_index;

/// Indices of some responses, and of their tokens, in a larger batch.
#[derive(Debug)]
pub struct ResponseIndex {
    tokens: Tensor,
    responses: Tensor,
    /// Tokens and responses of the larger batch.
    all_tokens: usize,
    all_responses: usize,
    is_ascending: bool,
}

impl ResponseIndex {
    /// Indexes the given `responses` of a larger batch, in which response `r` has the tokens
    /// `offsets[r]..offsets[r + 1]`.
    pub fn new(offsets: &[usize], responses: &[usize]) -> ResponseIndex {
        let all_responses = offsets.len() - 1;
        ResponseIndex {
            tokens: row_index(responses.iter().map(|r| offsets[*r]..offsets[r + 1]), Device::Cpu),
            responses: row_index(responses.iter().map(|r| *r..r + 1), Device::Cpu),
            all_tokens: offsets[all_responses],
            all_responses,
            is_ascending: responses.is_sorted(),
        }
    }

    /// Scatters an output of these responses into zeros of the larger batch's size.
    pub fn scatter(&self, output: ForwardOutput, tensor: &Tensor) -> Result<Tensor> {
        let mut shape = tensor.size();
        shape[0] = if per_token(output) { self.all_tokens } else { self.all_responses } as i64;
        let is_identity = self.is_ascending && shape == tensor.size();
        if is_identity {
            return Ok(tensor.shallow_clone());
        }
        let zeros = Tensor::f_zeros(shape, (tensor.kind(), tensor.device()))?;
        self.write(output, &zeros, tensor)?;
        Ok(zeros)
    }

    /// Writes an output of these responses into that of the larger batch.
    pub fn write(&self, output: ForwardOutput, target: &Tensor, source: &Tensor) -> Result<()> {
        let source = source.f_to_kind(target.kind())?;
        let _ = target.shallow_clone().f_index_copy_(0, &self.index(output).to_device(target.device()), &source)?;
        Ok(())
    }

    /// Sets the flags of these responses' tokens.
    pub fn mark_tokens(&self, flags: &Tensor) -> Result<()> {
        let _ = flags.shallow_clone().f_index_fill_(0, &self.tokens, 1)?;
        Ok(())
    }

    /// Gathers these responses' part of an output of the larger batch.
    pub fn gather(&self, output: ForwardOutput, source: &Tensor) -> Result<Tensor> {
        let is_identity = self.is_ascending && self.index(output).size()[0] == source.size()[0];
        if is_identity {
            return Ok(source.shallow_clone());
        }
        Ok(source.f_index_select(0, &self.index(output).to_device(source.device()))?)
    }

    fn index(&self, output: ForwardOutput) -> &Tensor {
        if per_token(output) { &self.tokens } else { &self.responses }
    }
}

/// Whether an output has an element per response token rather than per response.
pub fn per_token(output: ForwardOutput) -> bool {
    match output {
        ForwardOutput::Logp | ForwardOutput::Entropy | ForwardOutput::Value | ForwardOutput::Distribution => true,
        ForwardOutput::End | ForwardOutput::Score => false,
    }
}
