//! The decoder's operators with their gradients, written out.
//!
//! Gradients are explicit rather than recorded: weight gradients add straight into the model's flat
//! buffer, nothing is kept that can be computed again cheaply, and a stage of layers can run alone.

pub(crate) mod attention;
pub(crate) mod flash;
pub(crate) mod linear;
pub(crate) mod lm_head;
pub(crate) mod moe;
pub(crate) mod norm;

use rlhf_checkpoint::Config;
use rlhf_checkpoint::family::EmbedScale;
use rlhf_checkpoint::rope::Rope;
use rlhf_kernels::Variant;
use rlhf_kernels::product::{add_product, has_f32_output, product};
use tch::{Device, Kind, Tensor};

/// Factor of embeddings in this type. transformers rounds Gemma's to the type.
pub(crate) fn embed_scale(config: &Config, dtype: Kind) -> Option<f64> {
    if config.family.embed_scale != EmbedScale::RootHidden {
        return config.embed_scale;
    }
    let scale = Tensor::from(config.embed_scale?).to_kind(dtype);
    Some(scale.double_value(&[]))
}

/// Views of a projection whose heads have gates: queries and gates, both `[lines, heads, width]`, then keys and values.
pub(crate) fn gated_parts(config: &Config, projected: &Tensor) -> [Tensor; 3] {
    let (both, all) = (2 * config.gates_width() as i64, projected.size()[1]);
    let heads = projected
        .narrow(1, 0, both)
        .unflatten(1, [-1, 2, config.head_dim as i64]);
    [
        heads.select(2, 0),
        heads.select(2, 1),
        projected.narrow(1, both, all - both),
    ]
}

/// Cosines and sines of rotary positions, both f32 `[tokens, width / 2]`.
pub(crate) fn angles(rope: &Rope, positions: &[i64]) -> (Tensor, Tensor) {
    let frequencies = Tensor::from_slice(&rope.frequencies());
    let positions = Tensor::from_slice(positions).to_kind(Kind::Float);
    let angles = positions.outer(&frequencies);
    if rope.attention == 1.0 {
        (angles.cos(), angles.sin())
    } else {
        (angles.cos() * rope.attention, angles.sin() * rope.attention)
    }
}

/// The type of norms, sums and gradients beside numbers of this type: f32 at least.
pub fn wide(kind: Kind) -> Kind {
    match kind {
        Kind::Double => Kind::Double,
        _ => Kind::Float,
    }
}

/// What a kernel's launcher gives. An error is a fault of ours or of the GPU, and ends the call as a fault of libtorch's
/// own operators does.
pub fn expect_kernel<T>(result: Result<T, String>) -> T {
    result.unwrap_or_else(|why| panic!("{why}"))
}

/// Neighbouring parts of a flat tensor, starts and lengths, for work that several operators do one after another: on
/// the processor what they share then stays in its cache.
pub fn sweep(flat: &Tensor) -> impl Iterator<Item = (i64, i64)> + use<> {
    let len = flat.size()[0];
    let piece = match flat.device() {
        Device::Cpu => 1 << 16,
        _ => 1 << 26,
    };
    (0..len)
        .step_by(piece as usize)
        .map(move |start| (start, piece.min(len - start)))
}

/// What computes operators on tensors like this one.
pub fn variant(tensor: &Tensor) -> Variant {
    expect_kernel(Variant::of(tensor))
}

/// `a · b`.
pub fn times(a: &Tensor, b: &Tensor) -> Tensor {
    product(a, b, a.kind())
}

pub fn biased(mut y: Tensor, bias: Option<&Tensor>) -> Tensor {
    if let Some(bias) = bias {
        y += bias;
    }
    y
}

/// The type in which a device gives logits of these hidden states. In bf16 one of 16 to 32 would be off by up to 0.06, which
/// shows in importance ratios; GPUs from the A100 on write the f32 sums that they have anyway.
pub fn logits_kind(kind: Kind, device: Device) -> Kind {
    if device == Device::Cpu || has_f32_output(device) {
        wide(kind)
    } else {
        kind
    }
}

/// `hidden · weightᵀ` in [`logits_kind`].
pub fn logits(hidden: &Tensor, weight: &Tensor) -> Tensor {
    product(
        hidden,
        &weight.tr(),
        logits_kind(hidden.kind(), hidden.device()),
    )
}

/// The same on a GPU into `out`, which it gives back.
pub fn logits_into(out: &Tensor, hidden: &Tensor, weight: &Tensor) -> Tensor {
    if out.kind() == hidden.kind() {
        hidden.mm_out(out, &weight.tr())
    } else {
        hidden.mm_dtype_out(out, &weight.tr(), out.kind())
    }
}

/// Adds to `d_weight` (f32) its gradient in `x · weightᵀ`, given that of the product.
pub fn linear_backward(x: &Tensor, grad: &Tensor, d_weight: &mut Tensor) {
    add_product(d_weight, &grad.tr(), x);
}
