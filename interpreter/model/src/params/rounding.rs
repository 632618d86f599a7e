//! Stochastic rounding of weights to bf16, with one fixed threshold per weight.
//!
//! Rounded to nearest, a weight that starts on a bf16 number does not change until it has moved half a spacing. A fixed random
//! offset, uniform within half a spacing, removes that dead zone: an update of 1 % of a spacing then moves 1 % of the weights by a
//! whole one. Master weights get their offsets once, so an optimizer step still rounds to nearest.
//!
//! An offset depends on the parameter's name and the element's position in the unsharded tensor, and so on no layout or device.
//!
//! The *spacing* is the distance between adjacent bf16 numbers. *Narrowing* is a one-time conversion of wider weights
//! to bf16, as when a checkpoint is loaded or an adapter is merged.
//!
//! A spacing is 0.4 to 0.8 % of the value, so rounding to nearest delays a weight of 0.02 by at least 60 steps at a
//! learning rate of 1e-6. The price of the offsets is that, once weights have moved by several spacings, the rounding
//! error of each is 1.4 times as large as with rounding to nearest.
//!
//! An EMA model in bf16 uses the offsets of the model that it averages. One in f32 averages that model's bf16 weights,
//! and not its master weights. LoRA's factors get no offsets: they are trained in f32, and B starts at zero, where even
//! the first update changes its bf16 copy.
//!
//! Narrowing uses the same thresholds in every run, so the errors of successive merges add up. The merged weights of a
//! vision tower are always rounded stochastically. A frozen copy follows the `rounding:` of its source. Any other
//! untrained model follows the first trained model with the same checkpoint, or else the program's first trained model.

use std::ops::Range;

use rlhf_kernels::philox::{self, Stream};
use tch::{Device, Kind, Tensor};

use crate::io::rectangle::Rectangle;
use crate::parallel::zero::length;
use crate::{Dtype, Model};

/// The rounding of a model's weights to bf16.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rounding {
    /// With a fixed random threshold per weight.
    Stochastic {
        /// The seed of the master weights' offsets. If a later stage of training had the same, their rounding errors would add
        /// up. Narrowing ignores it: all runs read a checkpoint alike.
        seed: u64,
    },
    Nearest,
}

impl Default for Rounding {
    fn default() -> Self {
        Rounding::Stochastic { seed: 0 }
    }
}

impl Rounding {
    /// Converts `values`, a `rectangle` of the parameter `name`, to `kind`. Numbers that `kind` holds exactly do not change.
    pub(crate) fn round_to(self, name: &str, rectangle: &Rectangle, values: &Tensor, kind: Kind) -> Tensor {
        self.round_with(values, kind, |wide| Offsets::Narrowing.add(name, rectangle, wide))
    }

    fn round_with(self, values: &Tensor, kind: Kind, add_offsets: impl FnOnce(&Tensor)) -> Tensor {
        if self == Rounding::Nearest || kind != Kind::BFloat16 || values.kind() == kind {
            return values.to_kind(kind);
        }
        let mut wide = Tensor::empty(values.size(), (Kind::Float, values.device()));
        wide.copy_(values);
        add_offsets(&wide);
        wide.to_kind(kind)
    }
}

impl Model {
    /// Whether the master weights of this model, an optimizer's or an EMA's, carry offsets.
    pub fn has_offsets(&self) -> bool {
        self.dtype == Dtype::Bf16 && self.rounding != Rounding::Nearest
    }

    /// Adds their offsets to f32 `masters`, a range of [`Model::flat`] that begins at element `at`.
    pub(crate) fn offset_masters(&self, at: i64, masters: &Tensor) {
        if let Rounding::Stochastic { seed } = self.rounding {
            self.add_offsets(Offsets::Masters { seed }, at, masters);
        }
    }

    /// [`Rounding::round_to`] for a range of a plain [`Model::flat`] that begins at element `at`.
    pub(crate) fn round_to(&self, at: i64, values: &Tensor, dtype: Dtype) -> Tensor {
        self.rounding.round_with(values, dtype.kind(), |wide| self.add_offsets(Offsets::Narrowing, at, wide))
    }

    fn add_offsets(&self, offsets: Offsets, at: i64, values: &Tensor) {
        let end = at + values.size()[0];
        for (span, start) in self.zero_shards.spans() {
            let overlap = at.max(start)..end.min(start + length(&span));
            if overlap.is_empty() {
                continue;
            }
            let first = span.start + overlap.start - start;
            for region in self.layout.regions(&(first..first + length(&overlap)), overlap.start - at) {
                let name = &self.layout.parameters[region.index].name;
                offsets.add(name, &region.rectangle, &values.narrow(0, region.at, region.rectangle.area()));
            }
        }
    }
}

/// Narrowing and master weights use independent offsets. If they shared them, the weights that narrowing rounds up
/// would also be the first that training rounds up.
#[derive(Clone, Copy)]
enum Offsets {
    Narrowing,
    Masters { seed: u64 },
}

impl Offsets {
    /// Adds an odd integer within ±0x7fff to the bits of contiguous f32 `values`, so a bf16 number still rounds to itself.
    ///
    /// The integer is the high half of a·x + b in 32 bits, with a and b random per row and x per column. Offsets are then uniform
    /// and pairwise independent, and the host draws only vectors.
    fn add(self, name: &str, rectangle: &Rectangle, values: &Tensor) {
        let stream = match self {
            Offsets::Narrowing => Stream::new(0, philox::hash(name), 0),
            Offsets::Masters { seed } => Stream::new(seed, philox::hash(name), 1),
        };
        let words = |indices: &Range<i64>, vector: u32| {
            let word = |index: i64| (stream.uniform(index as u64, vector, 0) * 2f64.powi(32)) as u32 as i32 | 1;
            Tensor::from_slice(&Vec::from_iter(indices.clone().map(word))).to_device(values.device())
        };

        // Temporaries stay in a CPU's cache, and small beside a GPU's weights.
        let chunk = if values.device() == Device::Cpu { 1 << 17 } else { 1 << 22 };
        let rows = (chunk / length(&rectangle.columns).max(1)).max(1);
        let [a, b] = [0, 1].map(|vector| words(&rectangle.rows, vector).unsqueeze(1).split(rows, 0));
        let x = words(&rectangle.columns, 2);

        let chunks = values.view(rectangle.shape()).view_dtype(Kind::Int).split(rows, 0);
        for ((mut bits, a), b) in chunks.into_iter().zip(a).zip(b) {
            let mut offsets = b.addcmul(&a, &x).bitwise_right_shift_tensor_scalar_(16).bitwise_or_(1);
            // Zeros, infinities and NaNs keep their bits, and no offset reaches the sign or overflows.
            let magnitude = bits.bitwise_and(0x7fff_ffff);
            offsets *= magnitude.clamp(0x8000, 0x7f7f_0000).eq_tensor_(&magnitude);
            bits += offsets;
        }
        rlhf_base::progress::advance();
    }
}

#[cfg(test)]
mod tests {
    use tch::kind::{FLOAT_CPU, INT64_CPU};

    use super::*;

    fn narrowed(name: &str, values: &Tensor) -> Tensor {
        Rounding::default().round_to(name, &Rectangle::whole(&values.size()), values, Kind::BFloat16)
    }

    #[test]
    fn stochastic_rounding_keeps_every_bf16_value() {
        let values = Tensor::arange(1 << 16, INT64_CPU).to_kind(Kind::Int16).view_dtype(Kind::BFloat16).repeat([16, 1]);
        let rounded = narrowed("w", &values.to_kind(Kind::Float));

        assert!(rounded.isnan().equal(&values.isnan()));
        let bits = |tensor: &Tensor| tensor.view_dtype(Kind::Int16).masked_fill(&values.isnan(), 0);
        assert!(bits(&rounded).equal(&bits(&values)));
    }

    #[test]
    fn stochastic_rounding_is_unbiased_in_every_row_and_column() {
        // The spacing below a power of two is half of that above.
        for (weight, spacing) in [(1.5, 1.0 / 128.0), (-1.5, 1.0 / 128.0), (1.0, 1.0 / 128.0), (1.0, -1.0 / 256.0)] {
            for share in [0.02, 0.3, 0.9] {
                let values = Tensor::full([1024, 1024], weight + share * spacing, FLOAT_CPU);
                let error = (narrowed("w", &values).to_kind(Kind::Double) - weight) / spacing - share;

                let deviation = f64::sqrt(share * (1.0 - share));
                assert!(error.mean(None).double_value(&[]).abs() < 4.0 * deviation / 1024.0, "{weight} {share}");
                for axis in [0, 1] {
                    let worst = error.mean_dim(axis, false, None).abs().max().double_value(&[]);
                    assert!(worst < 5.5 * deviation / 32.0, "{weight} {share}: {worst}");
                }
            }
        }
    }

    #[test]
    fn stochastic_rounding_depends_on_tensor_name_but_not_on_sharding() {
        let values = Tensor::full([700, 400], 1.0 + 1.0 / 256.0, FLOAT_CPU);
        let whole = narrowed("w", &values);
        let part = Rectangle { rows: 3..650, columns: 70..399 };
        assert!(Rounding::default().round_to("w", &part, &part.of(&values), Kind::BFloat16).equal(&part.of(&whole)));

        let agreeing = narrowed("v", &values).eq_tensor(&whole).mean(Kind::Double).double_value(&[]);
        assert!((agreeing - 0.5).abs() < 0.01, "{agreeing}");
    }
}
