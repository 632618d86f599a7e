//! Times measured on a device, which correct the roofline estimates.

use rlhf_graph::Dtype;
use serde::{Deserialize, Serialize};

use crate::shape::ModelShape;

/// Seconds that a point gets if the difference of two timings is not positive, or too short for the clock.
pub const SHORTEST: f64 = 1e-7;
/// The factor by which a smaller size must be slower than a larger one to count as noise.
const NOISE: f64 = 1.5;

/// The measurements of a device.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Profile {
    /// Measurements, in any order.
    pub points: Vec<Point>,
}

/// One measurement.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Point {
    /// The operation.
    pub op: Op,
    /// The model's shape.
    pub shape: ModelShape,
    /// The dtype of the weights.
    pub dtype: Dtype,
    /// Problem size: tokens, responses decoded together, or parameters of the optimizer.
    pub size: f64,
    /// Mean context length, in tokens.
    pub context: f64,
    /// Seconds; for a layer's operations, per layer.
    pub seconds: f64,
}

/// A unit of work that is measured and estimated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Op {
    /// A layer's forward pass over packed tokens.
    Forward,
    /// A layer's backward pass.
    Backward,
    /// A layer's prefill, which fills the KV cache.
    Prefill,
    /// A layer's decode step: one token per response.
    Decode,
    /// The LM head: log-probabilities of tokens.
    Head,
    /// The LM head's backward pass.
    HeadBackward,
    /// Sampling of one token per response from its hidden state.
    Sample,
    /// A step of the optimizer.
    Optimizer,
}

impl Profile {
    /// The points that noise has spoiled: those without a measurable time, and those much slower than a larger size.
    pub fn noisy(&self) -> impl Iterator<Item = &Point> {
        self.points.iter().filter(|point| {
            let is_alike =
                |other: &&Point| (other.op, other.shape, other.dtype) == (point.op, point.shape, point.dtype);
            let mut larger = self.measured().filter(is_alike).filter(|other| other.size > point.size);
            point.seconds <= SHORTEST || larger.any(|other| NOISE * other.seconds < point.seconds)
        })
    }

    /// The ratio of measured to estimated seconds for an operation of this `size`. `estimate` gives the roofline
    /// seconds of a measured point.
    ///
    /// The ratio is interpolated log-log between the measured sizes of the most similar model. A model of the same
    /// dtype is always preferred, since on a CPU one dtype can be ten times slower than another.
    pub fn correction(
        &self,
        op: Op,
        (shape, dtype): (&ModelShape, Dtype),
        size: f64,
        estimate: impl Fn(&Point) -> f64,
    ) -> Option<f64> {
        let points = self.measured().filter(|p| p.op == op);
        let distance = |p: &Point| (p.dtype != dtype, shape_distance(&p.shape, shape));
        let nearest = points
            .clone()
            .map(|p| (distance(p), p))
            .min_by(|(a, _), (b, _)| a.0.cmp(&b.0).then(a.1.total_cmp(&b.1)))?
            .1;

        let mut log_ratios: Vec<(f64, f64)> = points
            .filter(|p| (p.shape, p.dtype) == (nearest.shape, nearest.dtype))
            .map(|p| (p.size.ln(), (p.seconds / estimate(p)).ln()))
            .collect();
        log_ratios.sort_by(|a, b| a.0.total_cmp(&b.0));

        let log_size = size.max(1.0).ln();
        let after = log_ratios.partition_point(|(size, _)| *size < log_size);
        let factor = match (after.checked_sub(1).map(|i| log_ratios[i]), log_ratios.get(after)) {
            (Some(low), Some(high)) => low.1 + (high.1 - low.1) * (log_size - low.0) / (high.0 - low.0).max(1e-9),
            (Some(end), None) | (None, Some(&end)) => end.1,
            (None, None) => return None,
        };
        Some(factor.exp())
    }

    /// The points with a measurable time. Any other would make the sizes around it nearly free.
    fn measured(&self) -> impl Iterator<Item = &Point> + Clone {
        self.points.iter().filter(|point| point.seconds > SHORTEST)
    }
}

/// A distance between the layer and head shapes of two models.
fn shape_distance(a: &ModelShape, b: &ModelShape) -> f64 {
    let ratio = |a: u64, b: u64| ((a.max(1) as f64) / (b.max(1) as f64)).ln().abs();
    ratio(a.hidden, b.hidden)
        + ratio(a.intermediate, b.intermediate)
        + ratio(a.vocab, b.vocab) / 4.0
        + ratio(a.kv_heads, b.kv_heads) / 4.0
        + ratio(a.layers, b.layers) / 100.0
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shape(hidden: u64) -> ModelShape {
        let config = serde_json::json!({
            "hidden_size": hidden, "num_attention_heads": 8, "num_hidden_layers": 2,
            "intermediate_size": 4 * hidden, "vocab_size": 100,
        });
        ModelShape::from_config(&config).expect("all sizes")
    }

    #[test]
    fn noisy_points_are_listed_and_unmeasurable_ones_correct_nothing() {
        let shape = shape(64);
        let point = |(size, seconds)| Point { op: Op::Head, shape, dtype: Dtype::F32, size, context: 0.0, seconds };
        let profile = Profile { points: [(1.0, 9.0), (2.0, 4.0), (4.0, SHORTEST), (8.0, 16.0)].map(point).into() };

        assert_eq!(Vec::from_iter(profile.noisy().map(|point| point.size)), [1.0, 4.0]);
        let factor = profile.correction(Op::Head, (&shape, Dtype::F32), 4.0, |point| point.size);
        assert!(factor.is_some_and(|factor| (factor - 2.0).abs() < 1e-9), "{factor:?}");
    }

    #[test]
    fn correction_interpolates_log_log_between_measurements() {
        let small = shape(64);
        let large = shape(512);
        let point =
            |shape, size, seconds| Point { op: Op::Forward, shape, dtype: Dtype::F32, size, context: 0.0, seconds };
        let bf16 = Point { dtype: Dtype::Bf16, ..point(small, 10.0, 20.0) };
        let profile = Profile {
            points: vec![point(small, 100.0, 300.0), point(small, 10.0, 10.0), bf16, point(large, 10.0, 70.0)],
        };

        let factor =
            |shape: &ModelShape, dtype, size: f64| profile.correction(Op::Forward, (shape, dtype), size, |p| p.size);
        let close = |a: f64, b: f64| (a - b).abs() < 1e-9;
        let typed = |shape, dtype, size| factor(shape, dtype, size).expect("it was measured");
        let of = |shape, size| typed(shape, Dtype::F32, size);

        assert!(close(of(&small, 10.0), 1.0) && close(of(&small, 100.0), 3.0));
        assert!(close(of(&small, 1000f64.sqrt()), 3f64.sqrt()));
        assert!(close(of(&small, 1.0), 1.0) && close(of(&small, 1e6), 3.0));
        assert!(close(typed(&small, Dtype::Bf16, 100.0), 2.0));
        // Only the small model was measured in bf16.
        assert!(close(typed(&large, Dtype::Bf16, 10.0), 2.0));
        assert!(close(of(&shape(496), 10.0), 7.0));
        let decode = profile.correction(Op::Decode, (&small, Dtype::F32), 1.0, |_| 1.0);
        assert!(decode.is_none());
    }
}
