//! Fused sums of a formula over the vocabulary, such as a KL divergence, with their gradients. CPU only.

mod formula;

use tch::{Device, Kind, Tensor};

pub use formula::{Operation, Step};

use crate::logp::{LogitTransform, log_sum_exp};
use crate::math::{exp, sum_of, tanh};
use crate::parallel::{SharedSlice, for_each, rows_per_chunk};
use crate::simd::dispatch;
use crate::slices::{slice, slice_mut};
use formula::{BLOCK, Register};

/// Gradients below this are flushed to 0: GEMMs on subnormal numbers are many times slower on some CPUs.
const NEGLIGIBLE: f32 = 1e-22;

/// The next-token distributions of one model.
pub struct Logits {
    /// Contiguous f32 `[tokens, vocabulary]`. The kernel uses them as scratch space.
    pub values: Tensor,
    /// The way from the logits to the softmax.
    pub transform: LogitTransform,
    /// Whether to compute the gradient.
    pub has_gradient: bool,
}

/// A number per token.
pub struct Scalars {
    /// Contiguous f32 `[tokens]`.
    pub values: Tensor,
    /// Whether to compute the gradient.
    pub has_gradient: bool,
}

/// The sum of a formula at each token, with its gradients by those inputs that ask for one. All are f32.
#[derive(Debug)]
pub struct Sums {
    /// `[tokens]`.
    pub values: Tensor,
    /// For each model, `[tokens, vocabulary]`.
    pub d_logits: Vec<Option<Tensor>>,
    /// For each number per token, `[tokens]`.
    pub d_scalars: Vec<Option<Tensor>>,
}

/// Sums a formula over the vocabulary. There is at least one model, and each input occurs in one step.
pub fn sum(steps: &[Step], mut logits: Vec<Logits>, scalars: &[Scalars]) -> Sums {
    let size = logits[0].values.size();
    let [tokens, vocabulary] = [size[0], size[1]].map(|len| len as usize);
    let empty = |size: &[i64]| Tensor::empty(size, (Kind::Float, Device::Cpu));
    let mut sums = Sums {
        values: empty(&size[..1]),
        d_logits: logits.iter().map(|model| model.has_gradient.then(|| empty(&size))).collect(),
        d_scalars: scalars.iter().map(|scalar| scalar.has_gradient.then(|| empty(&size[..1]))).collect(),
    };

    let mut live = vec![];
    for step in steps {
        live.push(match step {
            Step::Logp(model) => logits[*model].has_gradient,
            Step::Scalar(index) => scalars[*index].has_gradient,
            Step::Apply(_, args) => args.iter().any(|arg| live[*arg]),
        });
    }

    let kernel = Kernel {
        steps,
        live,
        vocabulary,
        logits: logits.iter_mut().map(|model| (shared(&mut model.values), model.transform)).collect(),
        scalars: scalars.iter().map(|scalar| slice(&scalar.values)).collect(),
        values: shared(&mut sums.values),
        d_logits: sums.d_logits.iter_mut().map(|gradient| gradient.as_mut().map(shared)).collect(),
        d_scalars: sums.d_scalars.iter_mut().map(|gradient| gradient.as_mut().map(shared)).collect(),
    };
    let chunk_rows = rows_per_chunk(vocabulary);
    for_each(tokens.div_ceil(chunk_rows), |chunk| {
        let mut registers = vec![Register::ZERO; steps.len()];
        for token in chunk * chunk_rows..tokens.min((chunk + 1) * chunk_rows) {
            // SAFETY: each token is in one chunk.
            unsafe { kernel.compute(token, &mut registers) };
        }
    });
    sums
}

fn shared(tensor: &mut Tensor) -> SharedSlice<'_, f32> {
    SharedSlice::new(slice_mut(tensor))
}

/// The inputs and outputs of [`sum`], as the threads share them.
struct Kernel<'a> {
    steps: &'a [Step],
    /// For each step, whether it reads an input that has a gradient.
    live: Vec<bool>,
    vocabulary: usize,
    logits: Vec<(SharedSlice<'a, f32>, LogitTransform)>,
    scalars: Vec<&'a [f32]>,
    values: SharedSlice<'a, f32>,
    d_logits: Vec<Option<SharedSlice<'a, f32>>>,
    d_scalars: Vec<Option<SharedSlice<'a, f32>>>,
}

/// The distribution of one model at one token.
struct Row<'a> {
    logp: &'a [f32],
    softmax: Softmax,
    /// The gradient by `logp`, and in the end by the logits.
    gradient: Option<&'a mut [f32]>,
}

/// The map from a row's capped logits x to its log-probabilities, x · scale − top − log_sum.
#[derive(Clone, Copy)]
struct Softmax {
    cap: Option<f32>,
    scale: f32,
    top: f32,
    log_sum: f32,
}

impl<'a> Kernel<'a> {
    /// Computes all outputs of one token.
    ///
    /// # Safety
    /// No other thread computes that token.
    unsafe fn compute(&self, token: usize, registers: &mut [Register]) {
        let Kernel { steps, vocabulary, .. } = *self;
        // SAFETY: the caller's promise.
        let row_of = |matrix: &SharedSlice<'a, f32>| unsafe { matrix.slice(token * vocabulary, vocabulary) };
        let mut rows = Vec::from_iter(self.logits.iter().zip(&self.d_logits).map(|((logits, transform), gradient)| {
            let logp = row_of(logits);
            let softmax = normalize(logp, *transform);
            Row { logp, softmax, gradient: gradient.as_ref().map(row_of) }
        }));
        for (step, register) in steps.iter().zip(&mut *registers) {
            if let Step::Scalar(index) = step {
                register.value.fill(self.scalars[*index][token]);
            }
        }

        // A block is summed in f32, and the blocks in f64.
        let mut value = 0.0;
        let mut d_scalars = vec![0.0; self.scalars.len()];
        for start in (0..vocabulary).step_by(BLOCK) {
            let len = BLOCK.min(vocabulary - start);
            for (step, register) in steps.iter().zip(&mut *registers) {
                if let Step::Logp(model) = step {
                    register.value[..len].copy_from_slice(&rows[*model].logp[start..][..len]);
                }
            }
            formula::evaluate(steps, registers);
            value += total(&registers[steps.len() - 1].value[..len]);

            formula::differentiate(steps, &self.live, registers);
            for (step, Register { gradient, .. }) in steps.iter().zip(&*registers) {
                match *step {
                    Step::Logp(model) if let Some(row) = &mut rows[model].gradient => {
                        row[start..][..len].copy_from_slice(&gradient[..len]);
                    }
                    Step::Scalar(index) if self.d_scalars[index].is_some() => {
                        d_scalars[index] += total(&gradient[..len])
                    }
                    _ => {}
                }
            }
        }

        for Row { logp, softmax, gradient } in rows {
            if let Some(gradient) = gradient {
                softmax_backward(logp, softmax, gradient);
            }
        }
        let outputs = self.d_scalars.iter().zip(d_scalars).filter_map(|(output, sum)| Some((output.as_ref()?, sum)));
        for (output, sum) in outputs.chain([(&self.values, value)]) {
            // SAFETY: the caller's promise.
            unsafe { output.write(token, sum as f32) };
        }
    }
}

dispatch! { fn total(terms: &[f32]) -> f64 = total_body }

#[inline(always)]
fn total_body<const FMA: bool>(terms: &[f32]) -> f64 {
    let mut sum = 0.0;
    for block in terms.chunks(BLOCK) {
        sum += f64::from(sum_of(block, block, |term, _| term));
    }
    sum
}

dispatch! {
    /// Replaces a row of logits by its log-probabilities.
    fn normalize(row: &mut [f32], transform: LogitTransform) -> Softmax = normalize_body
}

#[inline(always)]
fn normalize_body<const FMA: bool>(row: &mut [f32], transform: LogitTransform) -> Softmax {
    let cap = transform.cap.map(|cap| cap as f32);
    if let Some(cap) = cap {
        for x in &mut *row {
            *x = cap * tanh::<FMA>(*x / cap);
        }
    }

    let scale = (1.0 / transform.temperature) as f32;
    let [top, log_sum] = log_sum_exp(row, scale);
    for x in row {
        *x = *x * scale - top - log_sum;
    }
    Softmax { cap, scale, top, log_sum }
}

dispatch! {
    /// Replaces the gradient by a row's log-probabilities with the gradient by its logits.
    fn softmax_backward(logp: &[f32], softmax: Softmax, gradient: &mut [f32]) = softmax_backward_body
}

#[inline(always)]
fn softmax_backward_body<const FMA: bool>(logp: &[f32], softmax: Softmax, gradient: &mut [f32]) {
    let Softmax { cap, scale, top, log_sum } = softmax;
    let sum = total_body::<FMA>(gradient) as f32;
    for (gradient, logp) in gradient.iter_mut().zip(logp) {
        let d_capped = (*gradient - exp::<FMA>(*logp) * sum) * scale;
        let d_cap = cap.map_or(1.0, |cap| 1.0 - ((logp + log_sum + top) / (scale * cap)).powi(2));
        *gradient = if d_capped.abs() < NEGLIGIBLE { 0.0 } else { d_capped * d_cap };
    }
}

#[cfg(test)]
mod tests;
