//! Decoding on a GPU: rounds of many steps, whose layers are one launch of a graph that was recorded once.
//!
//! The host reads what was drawn every few steps only, so the GPU seldom waits for it. Rows that have ended in the
//! meantime draw on, and what they draw is dropped; when half of a round has ended, the others go on in a smaller one. So
//! few numbers of rows occur, and a later call finds a recorded step for each of them.

mod cache;
mod network;
mod recorded_steps;
mod recording;

use std::sync::Arc;

use rlhf_kernels::attention::{Prefix, TokenSlot};
use rlhf_kernels::cuda;
use rlhf_kernels::sample::gpu::{Request, drawn};
use tch::{Device, Kind, Tensor};

use super::draws::{Drawn, tell, told};
use super::wave::{Sample, Wave};
use super::{Generated, Progress};
use crate::fault::{Fault, Result};
use crate::model::Model;
use cache::Cache;
use network::{Network, Round};
use recorded_steps::RecordedSteps;

/// Steps after which the host looks for rows that have ended.
const LOOK: usize = 8;
/// Steps of a round at most: its tables have room for them all.
const ROUND: usize = 256;

/// Whether the kernels are made for the model's heads.
pub(super) fn serves(model: &Model) -> bool {
    let dim = model.config.head_dim;
    dim <= 256 && dim.is_multiple_of(4)
}

/// What a kernel's launcher refuses is a fault of ours, unless the device is full.
pub(super) fn launched<T>(result: std::result::Result<T, String>) -> Result<T> {
    result.map_err(|why| Fault::full(&why).unwrap_or_else(|| Fault::new(why)))
}

impl Wave<'_> {
    /// Decodes all samples on the GPU where the model is; `max_tokens` is at least 1.
    pub(super) fn run_on_gpu(
        &self,
        model: &Model,
        poll: &mut dyn FnMut(Progress) -> bool,
    ) -> Result<Generated> {
        let Device::Cuda(ordinal) = model.device() else {
            return Err(Fault::new("a model on the processor is decoded there"));
        };
        let gpu = launched(cuda::gpu(ordinal))?;
        let count = self.prompts.len() * self.group;
        let longest = self.prompts.iter().map(|p| p.len()).max().unwrap_or(0);
        let mut recorded = RecordedSteps::take(model, longest + self.sampling.max_tokens)?;
        let RecordedSteps {
            angles,
            layers,
            recordings,
            ..
        } = &mut recorded;
        // The last token of a response is never computed, so its keys and values need no room.
        let own = std::iter::repeat_n(self.sampling.max_tokens - 1, count);
        let capacities: Vec<usize> = self.prompts.iter().map(|p| p.len()).chain(own).collect();
        let cache = Cache::new(model, &capacities, layers)?;
        let network = Network {
            model,
            gpu,
            angles,
            layers: cache.layers,
        };
        let mut samples = vec![Sample::default(); count];
        let mut live: Vec<usize> = (0..count).collect();

        let hidden = cache.fill(model, self.prompts)?;
        let logits = hidden.map(|hidden| model.whole_logits(model.logits(&hidden)));
        // A prompt's samples all follow its last token.
        let requests = self.requests(&live, &samples, |s| s / self.group);
        let first = match logits {
            Some(logits) => network.draw(&logits, &requests, self)?,
            None => vec![],
        };
        let mut going = self.go_on(model, vec![first], &mut live, &mut samples, poll)?;
        while going && !live.is_empty() {
            let drawn = samples[live[0]].tokens.len();
            // What may not be drawn is the same in all steps of a round.
            let end = if drawn < self.sampling.min_tokens {
                self.sampling.min_tokens.min(self.sampling.max_tokens)
            } else {
                self.sampling.max_tokens
            };
            let steps = (end - drawn).min(ROUND);
            let rows = live.clone();
            let places: Vec<TokenSlot> = rows.iter().map(|s| self.place(*s, &samples)).collect();
            let requests = self.requests(&rows, &samples, |s| {
                rows.binary_search(&s).unwrap_or_default()
            });
            let recording = recordings.of(enough(count, rows.len()), model)?;
            let most = recording.rows();
            let mut round = Round::new(&network, (&cache, recording), &places, &requests, steps)?;
            round.set_tokens(&self.last_tokens(&rows, &samples));
            let mut at = 0;
            while going && at < steps && 2 * live.len() > most {
                let look = match model.peers.stages.members().len() {
                    1 => LOOK.min(steps - at),
                    // The first stage has to be told what the last one drew.
                    _ => 1,
                };
                for _ in 0..look {
                    network.step(&mut round, self)?;
                }
                let draws = round.drawn(at, look)?;
                let of_live = |draws: Vec<Drawn>| {
                    let with_rows = rows.iter().zip(draws);
                    let live = with_rows.filter(|(s, _)| live.binary_search(s).is_ok());
                    live.map(|(_, draw)| draw).collect()
                };
                let draws = draws.into_iter().map(of_live).collect();
                going = self.go_on(model, draws, &mut live, &mut samples, poll)?;
                if model.peers.stages.members().len() > 1 {
                    round.set_tokens(&self.last_tokens(&rows, &samples));
                }
                at += look;
            }
        }
        recorded.keep(model)?;
        Ok(self.collect(samples, live.is_empty()))
    }

    /// Adds the tokens of some steps to the samples that were live before them, on every stage. False where the call is
    /// to end.
    fn go_on(
        &self,
        model: &Model,
        steps: Vec<Vec<Drawn>>,
        live: &mut Vec<usize>,
        samples: &mut [Sample],
        poll: &mut dyn FnMut(Progress) -> bool,
    ) -> Result<bool> {
        let stages = &*model.peers.stages;
        let before = live.clone();
        for draws in steps {
            let draws = if model.cut.is_last() {
                tell(stages, &draws)?;
                draws
            } else {
                told(stages, before.len())?
            };
            for (&s, draw) in before.iter().zip(draws) {
                if self.is_over(&samples[s]) {
                    continue;
                }
                let draw = draw.map_err(|fault| self.explain(fault, s, &samples[s]))?;
                self.push(&mut samples[s], draw);
            }
        }
        live.retain(|&s| !self.is_over(&samples[s]));
        Ok(poll(Progress {
            rows: samples.len(),
            done: samples.len() - live.len(),
            tokens: samples.iter().map(|s| s.tokens.len()).sum(),
        }))
    }

    fn is_over(&self, sample: &Sample) -> bool {
        sample.finished || sample.tokens.len() >= self.sampling.max_tokens
    }

    /// Where the last token of a sample stands.
    fn place(&self, s: usize, samples: &[Sample]) -> TokenSlot {
        let slot = s / self.group;
        let prompt = self.prompts[slot].len();
        let drawn = samples[s].tokens.len();
        TokenSlot {
            position: prompt + drawn - 1,
            context: Some(Prefix { slot, len: prompt }),
            own: Prefix {
                slot: self.prompts.len() + s,
                len: drawn,
            },
        }
    }

    /// The next draws of some samples, each from the line of logits that `line` tells.
    fn requests(
        &self,
        rows: &[usize],
        samples: &[Sample],
        line: impl Fn(usize) -> usize,
    ) -> Vec<Request<'_>> {
        let request = |&s: &usize| Request {
            line: line(s),
            row: self.rows[s / self.group],
            sample: (s % self.group) as u32,
            position: samples[s].tokens.len() as u32,
            banned: self.banned(samples[s].tokens.len()),
            until: u32::MAX,
        };
        rows.iter().map(request).collect()
    }

    fn last_tokens(&self, rows: &[usize], samples: &[Sample]) -> Vec<i64> {
        let last = |s: &usize| samples[*s].tokens.last().copied().map_or(0, i64::from);
        rows.iter().map(last).collect()
    }
}

/// Rows for so many live ones: the fewest of all, half of them, half of those…
fn enough(all: usize, live: usize) -> usize {
    let halves = std::iter::successors(Some(all), |rows| (*rows > 1).then(|| rows.div_ceil(2)));
    halves
        .take_while(|rows| *rows >= live)
        .last()
        .unwrap_or(all)
}

/// Draws of some steps, read from the GPU: tokens and log-probabilities `[steps, rows]`.
fn read(tokens: &Tensor, logps: &Tensor) -> Result<Vec<Vec<Drawn>>> {
    let rows = tokens.size()[1] as usize;
    let tokens = Vec::<i64>::try_from(tokens.to_device(Device::Cpu).view(-1))?;
    let logps = Vec::<f32>::try_from(logps.to_device(Device::Cpu).view(-1))?;
    let draws: Vec<Drawn> = tokens
        .into_iter()
        .zip(logps)
        .map(|(t, l)| drawn(t, l))
        .collect();
    Ok(draws.chunks(rows.max(1)).map(<[Drawn]>::to_vec).collect())
}

/// Prompts as rows without responses.
fn alone(prompts: &[Arc<[u32]>]) -> crate::batch::Rows {
    crate::batch::Rows {
        prompts: prompts.to_vec(),
        group: 1,
        responses: vec![vec![]; prompts.len()],
    }
}

/// An empty tensor for a GPU's results.
fn room(shape: &[i64], kind: Kind, device: Device) -> Tensor {
    Tensor::empty(shape, (kind, device))
}
