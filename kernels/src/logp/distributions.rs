//! Online softmax over chunks of logits on CPU or GPU tensors, forward and backward.
//!
//! A *chunk* is a range of the vocabulary. Each row keeps its largest scaled logit so far, its *top*, and sums of
//! exponentials relative to it. To *fold* a chunk is to add it to these sums, which are rescaled if the top rises.

use tch::{Kind, Tensor};

use super::LogitTransform;
use super::gpu::{Chunk, FoldMode, Sums};
use crate::cuda::{Out, Span};
use crate::math::{exp, largest, sum_of};
use crate::parallel::{SharedSlice, for_each, rows_per_chunk};
use crate::simd::dispatch;
use crate::slices::{AsF32, Output, map_rows, slice, slice_mut};
use crate::{FastPath, KernelError, Variant};

/// Terms summed in f32 before accumulation continues in f64.
const TERMS: usize = 512;

/// Online softmax statistics per row: enough for a backward pass without a reduction over the vocabulary.
#[derive(Debug)]
pub struct Distributions {
    temperature: f64,
    /// `[rows]`.
    targets: Tensor,
    /// The largest z = logit / temperature; f64 `[rows]`.
    tops: Tensor,
    /// Σ e^(z − top), Σ (z − top) · e^(z − top), and the target's z; f64 `[3, rows]`.
    sums: Tensor,
}

impl Distributions {
    /// Empty statistics, before the first chunk.
    pub fn new(targets: &Tensor, temperature: f64) -> Distributions {
        let rows = targets.size()[0];
        let options = (Kind::Double, targets.device());
        Distributions {
            temperature,
            targets: targets.contiguous(),
            tops: Tensor::full([rows], f64::NEG_INFINITY, options),
            sums: Tensor::zeros([3, rows], options),
        }
    }

    /// Accumulates a chunk of logits, `[rows, tokens]`, that starts at token id `first`.
    pub fn fold(&mut self, logits: &Tensor, first: i64) -> Result<(), KernelError> {
        if !FastPath::Logp.is_enabled() {
            self.fold_unfused(logits, first);
            return Ok(());
        }
        if let Variant::Gpu(machine) = Variant::of(logits)? {
            return self.on_gpu(|mut sums| sums.fold(&machine, &self.chunk(logits, first)?, FoldMode::Later));
        }

        let width = logits.size()[1] as usize;
        let scale = (1.0 / self.temperature) as f32;
        let logits = &*AsF32::of(logits);
        let targets = slice::<i64>(&self.targets);
        let tops = SharedSlice::new(slice_mut::<f64>(&mut self.tops));
        let sums = SharedSlice::new(slice_mut::<f64>(&mut self.sums));

        let rows = targets.len();
        let chunk_rows = rows_per_chunk(width);
        for_each(rows.div_ceil(chunk_rows), |chunk| {
            for row in chunk * chunk_rows..rows.min((chunk + 1) * chunk_rows) {
                // SAFETY: each row is in one chunk.
                let (top, [sum, weighted_sum, target]) =
                    unsafe { (&mut tops.slice(row, 1)[0], [0, 1, 2].map(|i| &mut sums.slice(i * rows + row, 1)[0])) };
                let logits = &logits[row * width..][..width];
                fold(logits, scale, [top, sum, weighted_sum]);
                // A target outside this chunk adds nothing; a negative offset wraps to an index that is out of range.
                *target += logits.get((targets[row] - first) as usize).map_or(0.0, |x| f64::from(x * scale));
            }
        });
        Ok(())
    }

    /// Merges the statistics of other ranks' vocabulary shards. `maximum` and `sum` all-reduce a tensor in place.
    pub fn join(&mut self, maximum: impl FnOnce(&Tensor), sum: impl FnOnce(&Tensor)) -> Result<(), KernelError> {
        let tops = self.tops.copy();
        maximum(&tops);
        if !FastPath::Logp.is_enabled() {
            self.rescale_unfused(tops);
        } else if let Variant::Gpu(machine) = Variant::of(&self.targets)? {
            self.on_gpu(|mut sums| sums.rescale(&machine, Span::of(&tops)?))?;
        } else {
            let (sums, weighted_sums) = slice_mut::<f64>(&mut self.sums).split_at_mut(tops.numel());
            for ((sum, weighted_sum), shift) in sums.iter_mut().zip(weighted_sums).zip(slice(&(&self.tops - &tops))) {
                rescale(sum, weighted_sum, *shift);
            }
            self.tops = tops;
        }

        sum(&self.sums);
        Ok(())
    }

    /// The log-probability of each target and the entropy of each row, f32 `[rows]`.
    pub fn scores(&self) -> Result<[Tensor; 2], KernelError> {
        if let Variant::Gpu(machine) = Variant::of(&self.targets)?.or_fallback(FastPath::Logp) {
            let [mut logp, mut entropy] =
                [(); 2].map(|()| Tensor::empty(self.tops.size(), (Kind::Float, self.tops.device())));
            self.on_gpu(|sums| sums.scores(machine, Out::of(&mut logp)?, Some(Out::of(&mut entropy)?)))?;
            return Ok([logp, entropy]);
        }

        let [sum, weighted_sum, target] = [0, 1, 2].map(|i| self.sums.get(i));
        Ok([target - &self.tops - sum.log(), sum.log() - weighted_sum / sum].map(|x| x.to_kind(Kind::Float)))
    }

    /// The statistics of the selected rows.
    pub fn select(&self, rows: &Tensor) -> Distributions {
        let [targets, tops, sums] = [&self.targets, &self.tops, &self.sums].map(|t| t.index_select(-1, rows));
        Distributions { targets, tops, sums, ..*self }
    }

    /// [`LogitTransform::gradient`] of an accumulated chunk, in dtype `kind`; `d_logp` and `d_entropy` are f32 `[rows]`.
    pub fn gradient(
        &self,
        logits: &Tensor,
        first: i64,
        d_logp: &Tensor,
        d_entropy: Option<&Tensor>,
        kind: Kind,
    ) -> Result<Tensor, KernelError> {
        if !FastPath::Logp.is_enabled() {
            let d_logits = self.gradient_unfused(logits, first, d_logp, d_entropy);
            return Ok(d_logits.to_kind(kind));
        }

        let mut d_logits = Tensor::empty(logits.size(), (kind, logits.device()));
        if let Variant::Gpu(machine) = Variant::of(logits)? {
            let chunk = self.chunk(logits, first)?;
            let d_entropy = d_entropy.map(Span::of).transpose()?;
            let d_logp = Span::of(d_logp)?;
            let out = Out::of(&mut d_logits)?;
            self.on_gpu(|sums| sums.gradient(&machine, &chunk, d_logp, d_entropy, out))?;
            return Ok(d_logits);
        }

        let scale = (1.0 / self.temperature) as f32;
        let targets = slice::<i64>(&self.targets);
        let tops = slice::<f64>(&self.tops);
        let sums = slice::<f64>(&self.sums);
        let d_logp = slice::<f32>(d_logp);
        let d_entropy = d_entropy.map(slice::<f32>);

        map_rows([logits], [Output::Fresh(&mut d_logits)], |i, [logits], [out]| {
            let log_sum = sums[i].ln();
            let row = RowStats {
                scale,
                top: tops[i] as f32,
                log_sum: log_sum as f32,
                entropy: (log_sum - sums[tops.len() + i] / sums[i]) as f32,
                d_logp: d_logp[i],
                d_entropy: d_entropy.map_or(0.0, |d| d[i]),
            };
            grads(logits, row, out);
            if let Some(target) = out.get_mut((targets[i] - first) as usize) {
                *target += d_logp[i] * scale;
            }
        });
        Ok(d_logits)
    }

    fn on_gpu(&self, launch: impl FnOnce(Sums) -> Result<(), KernelError>) -> Result<(), KernelError> {
        launch(Sums { tops: Out::of(&mut self.tops.shallow_clone())?, sums: Out::of(&mut self.sums.shallow_clone())? })
    }

    fn chunk<'a>(&'a self, logits: &'a Tensor, first: i64) -> Result<Chunk<'a>, KernelError> {
        Ok(Chunk {
            logits: Span::of(logits)?,
            width: logits.size()[1] as usize,
            first: first as usize,
            targets: Span::of(&self.targets)?,
            rule: LogitTransform { cap: None, temperature: self.temperature },
        })
    }
}

/// The fallback, in libtorch's operators.
impl Distributions {
    fn fold_unfused(&mut self, logits: &Tensor, first: i64) {
        let z = logits.to_kind(Kind::Float) / self.temperature;
        let tops = self.tops.maximum(&z.amax(1, false).to_kind(Kind::Double));
        let shifted = &z - tops.to_kind(Kind::Float).unsqueeze(1);
        self.rescale_unfused(tops);

        let weights = shifted.exp();
        let (column, is_in_chunk) = self.target_columns(logits, first);
        let target = z.gather(1, &column, false) * is_in_chunk;
        let weighted_sums = &weights * shifted;
        let sums = [weights, weighted_sums, target].map(|x| x.sum_dim_intlist(1, false, Kind::Double));
        self.sums += Tensor::stack(&sums, 0);
    }

    fn rescale_unfused(&mut self, tops: Tensor) {
        let [mut sum, mut weighted_sum] = [0, 1].map(|i| self.sums.get(i));
        // Before the first chunk the maximum is −∞.
        let shift = (&self.tops - &tops).masked_fill(&sum.eq(0.0), 0.0);
        weighted_sum.copy_(&((&weighted_sum + &shift * &sum) * shift.exp()));
        sum *= shift.exp();
        self.tops = tops;
    }

    fn gradient_unfused(&self, logits: &Tensor, first: i64, d_logp: &Tensor, d_entropy: Option<&Tensor>) -> Tensor {
        let column = |x: Tensor| x.to_kind(Kind::Float).unsqueeze(1);
        let sum = self.sums.get(0);
        let weighted_sum = self.sums.get(1);
        let d_logp = d_logp.unsqueeze(1);
        let logp = logits.to_kind(Kind::Float) / self.temperature - column(&self.tops + sum.log());
        let factor = match d_entropy {
            Some(d) => (&logp + column(sum.log() - weighted_sum / &sum)) * d.unsqueeze(1) + &d_logp,
            None => d_logp.shallow_clone(),
        };

        let (targets, is_in_chunk) = self.target_columns(logits, first);
        (-logp.exp() * factor).scatter_add_(1, &targets, &(d_logp * is_in_chunk)) / self.temperature
    }

    /// Each target's column in a chunk, `[rows, 1]`, and whether it is in the chunk.
    fn target_columns(&self, logits: &Tensor, first: i64) -> (Tensor, Tensor) {
        let offsets = self.targets.unsqueeze(1) - first;
        let column = offsets.clamp(0, logits.size()[1] - 1);
        let is_in_chunk = column.eq_tensor(&offsets);
        (column, is_in_chunk)
    }
}

/// Rescales the sums to a maximum that is higher by `-shift`.
fn rescale(sum: &mut f64, weighted_sum: &mut f64, shift: f64) {
    if *sum != 0.0 {
        (*sum, *weighted_sum) = (shift.exp() * *sum, shift.exp() * (*weighted_sum + shift * *sum));
    }
}

/// ln Σ e^(logit · scale) of a whole row, as two terms: the largest scaled logit, and the rest.
pub(crate) fn log_sum_exp(logits: &[f32], scale: f32) -> [f32; 2] {
    let mut top = f64::NEG_INFINITY;
    let mut sum = 0.0;
    fold(logits, scale, [&mut top, &mut sum, &mut 0.0]);
    [top as f32, sum.ln() as f32]
}

dispatch! { fn fold(logits: &[f32], scale: f32, stats: [&mut f64; 3]) = fold_body }

#[inline(always)]
fn fold_body<const FMA: bool>(logits: &[f32], scale: f32, [top, sum, weighted_sum]: [&mut f64; 3]) {
    let new_top = (largest(logits) * scale).max(*top as f32);
    rescale(sum, weighted_sum, *top - f64::from(new_top));
    *top = new_top.into();

    let mut weights = [0f32; TERMS];
    for logits in logits.chunks(TERMS) {
        let weights = &mut weights[..logits.len()];
        for (weight, x) in weights.iter_mut().zip(logits) {
            *weight = exp::<FMA>(x * scale - new_top);
        }
        *sum += f64::from(sum_of(weights, logits, |weight, _| weight));
        *weighted_sum += f64::from(sum_of(weights, logits, |weight, x| weight * (x * scale - new_top)));
    }
}

/// Per-row inputs of the backward pass, other than the logits.
struct RowStats {
    scale: f32,
    top: f32,
    log_sum: f32,
    entropy: f32,
    d_logp: f32,
    d_entropy: f32,
}

/// Log-probability below which a probability is flushed to 0: GEMMs on subnormal gradients are many times slower on some CPUs.
const NEGLIGIBLE: f32 = -50.0;

dispatch! { fn grads(logits: &[f32], row: RowStats, out: &mut [f32]) = grads_body }

#[inline(always)]
fn grads_body<const FMA: bool>(logits: &[f32], row: RowStats, out: &mut [f32]) {
    for (out, x) in out.iter_mut().zip(logits) {
        let logp = x * row.scale - row.top - row.log_sum;
        let p = if logp < NEGLIGIBLE { 0.0 } else { exp::<FMA>(logp) };
        *out = -p * (row.d_logp + (logp + row.entropy) * row.d_entropy) * row.scale;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::variant::trials::{assert_near, numbers};

    #[test]
    fn distributions_on_cpu_match_reference_over_chunks() -> Result<(), KernelError> {
        let logits = (numbers(1, &[3, 1500]) * 20.0).to_kind(Kind::Float);
        let targets = [0i64, 700, 1499];
        let chunks = [(0, 3), (3, 1100), (1103, 397)];
        let mut stats = Distributions::new(&Tensor::from_slice(&targets), 0.7);
        for (first, width) in chunks {
            stats.fold(&logits.narrow(1, first, width), first)?;
        }
        let [logp, entropy] = stats.scores()?;

        let rule = LogitTransform { cap: None, temperature: 0.7 };
        for (row, target) in (0..).zip(targets) {
            let values = logits.narrow(0, row, 1);
            let score = rule.score(slice(&values), target as usize);
            assert_near(&logp.get(row), &score.logp.into(), 1e-5);
            assert_near(&entropy.get(row), &score.entropy.into(), 1e-5);
            let [d_logp, d_entropy] = [0.5f32, -2.0].map(|d| Tensor::from_slice(&[d]));
            let row_stats = stats.select(&Tensor::from_slice(&[row]));
            let parts = chunks.iter().map(|&(first, width)| {
                row_stats.gradient(&values.narrow(1, first, width), first, &d_logp, Some(&d_entropy), Kind::Float)
            });
            let ours = Tensor::cat(&parts.collect::<Result<Vec<_>, _>>()?, 1).get(0);
            assert_near(&ours, &Tensor::from_slice(&rule.gradient(slice(&values), target as usize, 0.5, -2.0)), 1e-5);
        }
        Ok(())
    }
}
