//! How ranks that share a model come to the same draws.

use std::ops::Range;

use rlhf_comm::{Combine, Group};
use rlhf_kernels::sample::{self, Draw, Part, Request, Rule, SampleError};
use rlhf_kernels::storage::Elements;
use rlhf_plan::layout::part;
use tch::{Device, Kind, Tensor};

use crate::fault::{self, Result};

/// A token, or why there is none.
pub(super) type DrawResult = std::result::Result<Draw, SampleError>;

/// Logits of which each rank of a group has those of some tokens.
pub(super) struct VocabParallelLogits<'a> {
    /// `[rows, tokens]`.
    pub(super) logits: &'a [f32],
    /// The tokens here.
    pub(super) tokens: Range<usize>,
    /// Tokens of all ranks.
    pub(super) vocabulary: usize,
    /// The ranks, in the order of their tokens.
    pub(super) group: &'a dyn Group,
}

impl VocabParallelLogits<'_> {
    /// A draw for each request, the same on every rank.
    pub(super) fn draw(&self, rule: &Rule, requests: &[Request]) -> Result<Vec<DrawResult>> {
        if rule.top_k.is_some() || rule.top_p.is_some() || rule.min_p.is_some() {
            let rows = self.whole_rows()?;
            let rows = floats(&rows)?;
            return Ok(sample::sample_rows(rows, self.vocabulary, rule, requests));
        }
        let part = Part {
            logits: self.logits,
            tokens: self.tokens.clone(),
            rule,
            requests,
        };
        let tops = Tensor::from_slice(&part.tops());
        self.group.all_reduce(&tops, Combine::Max)?;
        let tops = Vec::<f32>::try_from(&tops)?;
        let own = Tensor::from_slice(&part.weights(&tops));
        let count = self.group.members().len() as i64;
        let all = Tensor::empty([count * own.numel() as i64], (Kind::Double, Device::Cpu));
        self.group.all_gather(&own, &all)?;
        let weights = Vec::<f64>::try_from(&all)?;
        // One rank has each draw, the others zeros.
        let draws = part.draws(self.group.place(), &tops, &weights);
        let draws = draws
            .iter()
            .flat_map(|d| d.as_ref().map_or([0.0; 2], written));
        let draws = Tensor::from_slice(&draws.collect::<Vec<_>>());
        self.group.all_reduce(&draws, Combine::Sum)?;
        read(&draws)
    }

    /// The logits of all tokens, `[rows, vocabulary]`, for filters that look at whole rows.
    fn whole_rows(&self) -> Result<Tensor> {
        let (count, own) = (self.group.members().len(), self.tokens.len());
        // Parts differ by one token at most, and a gathering takes equal ones.
        let widest = self.vocabulary.div_ceil(count);
        let rows = (self.logits.len() / own) as i64;
        let like = (Kind::Float, Device::Cpu);
        let padded = Tensor::zeros([rows, widest as i64], like);
        let logits = Tensor::from_slice(self.logits).view([rows, own as i64]);
        padded.narrow(1, 0, own as i64).copy_(&logits);
        let all = Tensor::empty([count as i64, rows, widest as i64], like);
        self.group.all_gather(&padded, &all)?;
        let of = |place: usize| {
            let tokens = part(self.vocabulary, count, place).len();
            all.get(place as i64).narrow(1, 0, tokens as i64)
        };
        Ok(Tensor::cat(&(0..count).map(of).collect::<Vec<_>>(), 1))
    }
}

fn floats(tensor: &Tensor) -> Result<&[f32]> {
    match Elements::of(tensor) {
        Ok(Elements::F32(floats)) => Ok(floats),
        _ => Err(fault::Fault::new("logits are f32 on the processor")),
    }
}

/// Tells the members of a group what the last of them has drawn, without waiting for them.
pub(super) fn tell(stages: &dyn Group, draws: &[DrawResult]) -> Result<()> {
    let others = stages.members().len() - 1;
    if others == 0 {
        return Ok(());
    }
    let numbers: Vec<f64> = draws.iter().flat_map(written).collect();
    let numbers = Tensor::from_slice(&numbers);
    for to in 0..others {
        stages.send(&numbers, to)?;
    }
    Ok(())
}

/// What the last member of a group has told of so many draws.
pub(super) fn told(stages: &dyn Group, count: usize) -> Result<Vec<DrawResult>> {
    let numbers = Tensor::empty([2 * count as i64], (Kind::Double, Device::Cpu));
    stages.receive(&numbers, stages.members().len() - 1)?;
    read(&numbers)
}

/// A draw as two numbers that can be added to zeros: a fault has a log-probability that no token has.
fn written(draw: &DrawResult) -> [f64; 2] {
    match draw {
        Ok(draw) => [f64::from(draw.token), f64::from(draw.logp)],
        Err(SampleError::NotFinite { token }) => [f64::from(*token), f64::NAN],
        Err(SampleError::NothingLeft) => [0.0, f64::INFINITY],
    }
}

fn read(numbers: &Tensor) -> Result<Vec<DrawResult>> {
    let numbers = Vec::<f64>::try_from(numbers)?;
    let draw = |pair: &[f64]| {
        let (token, logp) = (pair[0] as u32, pair[1]);
        match logp {
            _ if logp.is_nan() => Err(SampleError::NotFinite { token }),
            f64::INFINITY => Err(SampleError::NothingLeft),
            _ => Ok(Draw {
                token,
                logp: logp as f32,
            }),
        }
    };
    Ok(numbers.chunks_exact(2).map(draw).collect())
}
