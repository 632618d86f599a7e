//! The confidence interval of a difference that was measured with several seeds on the same prompts.
//!
//! Seeds and prompts are both samples, and every seed meets every prompt. The variance of the difference therefore has two parts:
//!
//! * The variance of the seeds' means. It has the luck of training, and the noise of single responses.
//! * The variance that the prompts add because they favour one variant under every seed. More seeds do not reduce it. It is the
//!   prompts' mean square less the residual one, as in a two-way analysis of variance with random effects.
//!
//! The parts are combined with Satterthwaite's degrees of freedom. That alone misses up to 11 % of the differences with two
//! seeds, whose variance is often far too low by chance. So the interval is never narrower than the t interval of the seeds.
//! With one seed, it is the paired t interval of the prompts.

use rlhf_formats::eval_row::standard_error;
use statrs::distribution::{ContinuousCDF, StudentsT};

use crate::held_out::zero_if_negligible;

/// The probability that any interval of a verdict misses its difference.
const MISS_RATE: f64 = 0.05;
/// The 80th percentile of the normal distribution. A sample that is called large enough decides in four cases of five.
const POWER_QUANTILE: f64 = 0.8416;
/// The largest number of seeds that is ever recommended.
pub const MAX_SEEDS: usize = 50;

/// The mean of a metric in one run, or the difference of two such means.
#[derive(Clone, Debug)]
pub struct Replicate {
    pub mean: f64,
    /// Each prompt's contribution to the error of the mean. They add up to 0.
    deviations: Vec<f64>,
}

/// A difference between two variants, with the parts of its variance.
#[derive(Clone, Debug)]
pub struct Estimate {
    pub difference: f64,
    /// One part for paired seeds, and otherwise one for each variant that has several.
    seeds: Vec<Variance>,
    prompts: Variance,
}

/// A part of the variance of a difference.
#[derive(Clone, Copy, Debug)]
struct Variance {
    value: f64,
    /// The number of seeds or prompts from which it is estimated.
    observations: usize,
}

impl Replicate {
    /// The weighted mean of the prompts' values, each of which comes with its weight.
    pub fn of(prompts: &[(f64, f64)]) -> Replicate {
        let total_weight: f64 = prompts.iter().map(|(_, weight)| weight).sum();
        let mean = prompts.iter().map(|(value, weight)| weight * value).sum::<f64>() / total_weight;
        let deviations = prompts.iter().map(|(value, weight)| weight * (value - mean) / total_weight);
        Replicate { mean, deviations: deviations.collect() }
    }

    /// The mean of several replicates.
    pub fn mean_of(replicates: &[Replicate]) -> Replicate {
        let count = replicates.len() as f64;
        let deviation = |prompt: usize| replicates.iter().map(|run| run.deviations[prompt]).sum::<f64>() / count;
        Replicate {
            mean: replicates.iter().map(|run| run.mean).sum::<f64>() / count,
            deviations: (0..replicates[0].deviations.len()).map(deviation).collect(),
        }
    }

    fn minus(&self, other: &Replicate) -> Replicate {
        let deviations = self.deviations.iter().zip(&other.deviations).map(|(own, other)| own - other);
        Replicate { mean: self.mean - other.mean, deviations: deviations.collect() }
    }

    /// The variance of the mean over the choice of prompts.
    fn variance(&self) -> f64 {
        standard_error(&self.deviations).unwrap_or(0.0).powi(2)
    }
}

impl Estimate {
    /// Compares runs that have the same seeds in the same order, on at least two prompts.
    pub fn paired(baseline: &[Replicate], variant: &[Replicate]) -> Estimate {
        let differences =
            Vec::from_iter(variant.iter().zip(baseline).map(|(variant, baseline)| variant.minus(baseline)));
        Estimate::of(baseline, variant, &[&differences])
    }

    /// Compares runs whose seeds have nothing to do with each other, on at least two prompts.
    pub fn independent(baseline: &[Replicate], variant: &[Replicate]) -> Estimate {
        Estimate::of(baseline, variant, &[baseline, variant])
    }

    /// `samples` are the independent sets of replicates that make up the difference.
    fn of(baseline: &[Replicate], variant: &[Replicate], samples: &[&[Replicate]]) -> Estimate {
        let [baseline, variant] = [baseline, variant].map(Replicate::mean_of);
        let overall = variant.minus(&baseline);
        let size = baseline.mean.abs() + variant.mean.abs();
        let without_rounding = |variance: f64| zero_if_negligible(variance.sqrt(), size).powi(2);

        let mut seeds = vec![];
        let mut residual = 0.0;
        for sample in samples.iter().filter(|sample| sample.len() > 1) {
            let centre = Replicate::mean_of(sample);
            let offsets = Vec::from_iter(sample.iter().map(|run| run.minus(&centre)));
            let divisor = (sample.len() * (sample.len() - 1)) as f64;
            let value = without_rounding(offsets.iter().map(|offset| offset.mean.powi(2)).sum::<f64>() / divisor);

            // Seeds tie by chance if a metric counts right answers. The prompts then have to account for the residual.
            if value > 0.0 {
                seeds.push(Variance { value, observations: sample.len() });
                residual += offsets.iter().map(Replicate::variance).sum::<f64>() / divisor;
            }
        }

        let value = without_rounding((overall.variance() - residual).max(0.0));
        let prompts = Variance { value, observations: overall.deviations.len() };
        Estimate { difference: zero_if_negligible(overall.mean, size), seeds, prompts }
    }

    pub fn standard_error(&self) -> f64 {
        (self.seeds.iter().map(|part| part.value).sum::<f64>() + self.prompts.value).sqrt()
    }

    /// Half the width of the interval, if it is one of `comparisons` that all hold with 95 % (Bonferroni's correction).
    pub fn margin(&self, comparisons: usize) -> f64 {
        let miss_rate = MISS_RATE / comparisons as f64;
        let all_parts = [&self.seeds[..], &[self.prompts]].concat();
        t_margin(&all_parts, miss_rate).max(t_margin(&self.seeds, miss_rate))
    }

    /// The number of seeds that would probably decide a difference of this size; none if [`MAX_SEEDS`] would not.
    pub fn seeds_needed(&self, comparisons: usize) -> Option<usize> {
        let with_seeds = |count: usize| {
            let scaled = |part: &Variance| {
                let observations = count.max(part.observations);
                Variance { value: part.value * part.observations as f64 / observations as f64, observations }
            };
            Estimate { seeds: self.seeds.iter().map(scaled).collect(), ..self.clone() }
        };
        let current = self.seeds.iter().map(|part| part.observations).min()?;
        (current + 1..=MAX_SEEDS).find(|count| with_seeds(*count).detectable(comparisons) <= self.difference.abs())
    }

    /// The number of prompts that would probably decide a difference of this size, if nothing is trained.
    pub fn prompts_needed(&self, comparisons: usize) -> Option<usize> {
        let prompts = self.prompts.observations as f64 * (self.detectable(comparisons) / self.difference).powi(2);
        (prompts < 1e6).then_some(prompts.ceil() as usize)
    }

    /// The smallest true difference that would probably be decided.
    fn detectable(&self, comparisons: usize) -> f64 {
        self.margin(comparisons) + POWER_QUANTILE * self.standard_error()
    }
}

/// Half the width of the t interval for a sum of variances, with Satterthwaite's degrees of freedom.
fn t_margin(parts: &[Variance], miss_rate: f64) -> f64 {
    let total: f64 = parts.iter().map(|part| part.value).sum();
    let inverse_freedom: f64 =
        parts.iter().map(|part| (part.value / total).powi(2) / (part.observations - 1) as f64).sum();
    match StudentsT::new(0.0, 1.0, inverse_freedom.recip()) {
        Ok(distribution) if total > 0.0 => distribution.inverse_cdf(1.0 - miss_rate / 2.0) * total.sqrt(),
        _ => 0.0,
    }
}
