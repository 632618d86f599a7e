//! Sampling on a GPU during a round of decode steps.
//!
//! After an all-to-all of the logits, each tensor-parallel rank samples its share of the rows and writes zeros for the others. A sum
//! then gives every rank all results, however unevenly the draws are divided.

use rlhf_comm::{Combine, Group};
use rlhf_kernels::cuda::{Gpu, Out, Real, Span};
use rlhf_kernels::sample::gpu::{History, Logits, Requests, drawn};
use rlhf_kernels::sample::{Rule, plain};
use rlhf_kernels::{FastPath, KernelError};
use rlhf_plan::logits::LogitsExchange;
use tch::{Device, Kind, Tensor};

use super::backend::DrawRequest;
use super::logits_exchange;
use super::sampling::DrawResult;
use crate::Model;
use crate::fault::Result;

/// The draws of some steps, whose tokens and log-probabilities stay on the device until [`DeviceSampler::read`].
pub(super) struct DeviceSampler<'a> {
    model: &'a Model,
    rule: Rule,
    /// Leading rows of the logits that the draws read. Padding is not sent.
    rows: usize,
    /// The draws, by their rows in the exchanged logits.
    draws: Vec<DrawRequest<'a>>,
    requests: Requests,
    /// Steps sampled so far.
    step: i64,
    /// `[steps, draws]`.
    tokens: Tensor,
    logps: Tensor,
}

impl<'a> DeviceSampler<'a> {
    /// A sampler of at least one draw.
    pub fn new(model: &'a Model, rule: Rule, draws: &[DrawRequest<'a>], steps: usize) -> Result<Self> {
        let rows = draws.iter().map(|draw| draw.logits_row + 1).max().unwrap_or(0);
        let draws = match model.groups.logits {
            LogitsExchange::AllGather => draws.to_vec(),
            LogitsExchange::AllToAll => local_draws(&*model.groups.tensor, rows, draws),
        };

        let device = model.device();
        let shape = [steps as i64, draws.len() as i64];
        Ok(DeviceSampler {
            model,
            rule,
            rows,
            requests: Requests::new(&draws, steps, device)?,
            draws,
            step: 0,
            tokens: Tensor::empty(shape, (Kind::Int64, device)),
            logps: Tensor::empty(shape, (Kind::Float, device)),
        })
    }

    /// Samples one step from this rank's vocabulary `shard` of the logits. `counter` holds the step's index on the
    /// device. The first rows of `next` are overwritten; if another step follows, they hold its input tokens.
    pub fn sample(&mut self, gpu: &Gpu, counter: &Tensor, shard: &Tensor, next: &Tensor) -> Result<()> {
        let exchange = match self.model.groups.logits {
            LogitsExchange::AllGather => logits_exchange::all_gather,
            LogitsExchange::AllToAll => logits_exchange::all_to_all,
        };
        let shard = shard.narrow(0, 0, self.rows as i64);
        let logits = exchange(&*self.model.groups.tensor, &shard, self.model.config.vocab)?;

        let (steps, draws) = self.tokens.size2()?;
        let mut next = next.narrow(0, 0, draws);
        self.draw(gpu, counter, &logits, &mut next)?;

        self.step += 1;
        if self.step < steps {
            self.combine(&next)?;
        }
        Ok(())
    }

    /// Copies the results of all steps to the host.
    pub fn read(self) -> Result<Vec<DrawResult>> {
        self.combine(&self.tokens)?;
        self.combine(&self.logps)?;

        let tokens = Vec::<i64>::try_from(self.tokens.to_device(Device::Cpu).view(-1))?;
        let logps = Vec::<f32>::try_from(self.logps.to_device(Device::Cpu).view(-1))?;
        Ok(tokens.into_iter().zip(logps).map(|(token, logp)| drawn(token, logp)).collect())
    }

    /// Runs the sampling kernel, or its fallback, on whole rows.
    fn draw(
        &mut self,
        gpu: &Gpu,
        counter: &Tensor,
        logits: &Tensor,
        next: &mut Tensor,
    ) -> std::result::Result<(), KernelError> {
        if !FastPath::Sampler.is_enabled() {
            let [tokens, logps] = plain::sample(logits, &self.draws, self.step as u32, &self.rule);
            self.tokens.get(self.step).copy_(&tokens);
            self.logps.get(self.step).copy_(&logps);
            // An error code is no input for the next step.
            next.copy_(&tokens.clamp_min(0));
            return Ok(());
        }

        let from = Logits { logits: Span::<Real>::of(logits)?, vocabulary: logits.size()[1] as usize, rule: self.rule };
        let history = History { tokens: Out::of(&mut self.tokens)?, logps: Out::of(&mut self.logps)? };
        self.requests.sample(gpu, Span::of(counter)?, &from, Out::of(next)?, history)
    }

    /// Fills in the results of the draws that other ranks have sampled.
    fn combine(&self, results: &Tensor) -> Result<()> {
        if self.model.groups.logits == LogitsExchange::AllToAll {
            self.model.groups.tensor.all_reduce(results, Combine::Sum)?;
        }
        Ok(())
    }
}

/// Renumbers the draws from this rank's share of `rows`, and skips the others.
fn local_draws<'a>(group: &dyn Group, rows: usize, draws: &[DrawRequest<'a>]) -> Vec<DrawRequest<'a>> {
    let local = logits_exchange::local_rows(group, rows);
    // The peers in a fake group sample nothing, so their draws read local row 0 instead of being skipped. Otherwise
    // their responses would all be zeros, and training would pack these equal responses as one.
    let elsewhere = if group.is_fake() && !local.is_empty() { 0 } else { DrawRequest::SKIPPED };
    let renumber = |row: usize| if local.contains(&row) { row - local.start } else { elsewhere };
    draws.iter().map(|draw| DrawRequest { logits_row: renumber(draw.logits_row), ..*draw }).collect()
}
