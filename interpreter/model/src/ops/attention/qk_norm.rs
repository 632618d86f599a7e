//! QK norm and RoPE, in place on fused queries, keys and values: in one kernel on GPUs where it applies, else op by op.

use rlhf_checkpoint::layers::AttentionOp;
use rlhf_kernels::Variant;
use rlhf_kernels::qk_norm::QkNormRope;
use tch::Tensor;

use super::queries_and_keys;
use crate::ops::linear::{GradBuffer, Weight};
use crate::ops::rope::RopeTables;
use crate::ops::{Mode, expect_kernel, norm, variant};

/// The directions of [`RopeTables::rotate`]. The gradient of a rotation is the inverse rotation.
const FORWARD: f64 = 1.0;
const INVERSE: f64 = -1.0;

/// Queries and keys before their norms, one row per application of a norm.
pub(crate) type Unnormed = [Tensor; 2];

/// Applies QK norm and RoPE to `qkv`. Returns the norms' inputs for the backward pass; inference may omit them.
pub fn forward(
    op: &AttentionOp,
    params: &[Weight],
    rope: &RopeTables,
    qkv: &mut Tensor,
    mode: Mode,
) -> Option<Unnormed> {
    if let Some(fused) = fused(op, params, rope, qkv)
        && let Variant::Gpu(gpu) = variant(qkv)
    {
        let rows = |heads| Tensor::empty([qkv.size()[0] * heads, op.shape.dim as i64], (qkv.kind(), qkv.device()));
        let mut unnormed = (mode == Mode::Training).then(|| fused.heads.map(rows));
        expect_kernel(fused.forward(&gpu, qkv, unnormed.as_mut()));
        return unnormed;
    }

    let unnormed = op.qk_norm.map(|norms| {
        let parts = queries_and_keys(&op.shape, qkv);
        [0, 1].map(|i| {
            // A copy, since the view is overwritten.
            let rows = parts[i].reshape([-1, norms[i].width as i64]).copy();
            parts[i].shallow_clone().copy_(&norm::forward(&norms[i], params, &rows).view_as(&parts[i]));
            rows
        })
    });
    rope.rotate(op, qkv, FORWARD);
    unnormed
}

/// Overwrites `d_qkv`, the gradient of the output, with the gradient of the input. Accumulates the gradients of the
/// norms' weights into `grads`.
pub fn backward(
    op: &AttentionOp,
    (params, grads): (&[Weight], &[GradBuffer]),
    rope: &RopeTables,
    unnormed: Option<&Unnormed>,
    d_qkv: &mut Tensor,
) {
    let Some((norms, unnormed)) = op.qk_norm.as_ref().zip(unnormed) else {
        return rope.rotate(op, d_qkv, INVERSE);
    };

    if let Some(fused) = fused(op, params, rope, d_qkv)
        && let Variant::Gpu(gpu) = variant(d_qkv)
    {
        let d_weights = expect_kernel(fused.backward(&gpu, d_qkv, unnormed));
        for (norm, d_weight) in norms.iter().zip(d_weights.unbind(0)) {
            let _ = grads[norm.weight].dense().g_add_(&d_weight);
        }
        return;
    }

    rope.rotate(op, d_qkv, INVERSE);
    for (i, mut part) in queries_and_keys(&op.shape, d_qkv).into_iter().enumerate() {
        let d_normed = part.reshape_as(&unnormed[i]).copy();
        let mut d_rows = d_normed.zeros_like();
        let norm = &norms[i];
        let rows = &unnormed[i];
        norm::backward(norm, params, grads, rows, &d_normed, &mut d_rows);
        part.copy_(&d_rows.view_as(&part));
    }
}

/// The fused kernel's operands, if it serves this op.
fn fused<'r>(op: &AttentionOp, params: &[Weight], rope: &'r RopeTables, qkv: &Tensor) -> Option<QkNormRope<'r>> {
    let norms = op.qk_norm.filter(|[q, _]| !op.norms_all_heads() && q.bias.is_none())?;
    let fused = QkNormRope {
        rule: norms[0].rule,
        weights: norms.map(|norm| params[norm.weight].matrix.dense()),
        heads: [op.shape.heads, op.shape.kv_heads].map(|count| count as i64),
        angles: rope.angles(op),
    };
    fused.serves(qkv).then_some(fused)
}
