//! Fused per-head QK norm and RoPE on a GPU, for scoring, training and prefill, with its gradient.

use rlhf_checkpoint::NormKind;
use rlhf_checkpoint::config::Norm;
use tch::{Kind, Tensor};

use crate::cuda::{self, Kernel, Machine, Out, Real, Span, launch, sources};
use crate::{FastPath, KernelError};

const WARPS: i64 = 4;
/// Maximum head size: eight elements per lane.
const MAX_DIM: i64 = 256;
/// Maximum thread blocks for the queries, and as many for the keys: enough to fill a GPU. Tests use a limit that a few
/// rows reach.
const MAX_BLOCKS: i64 = if cfg!(test) { 4 } else { 2048 };

const FORWARD: Kernel = sources::QK_NORM.kernel("qk_norm_forward", 32 * WARPS as u32);
const BACKWARD: Kernel = sources::QK_NORM.kernel("qk_norm_backward", 32 * WARPS as u32);

/// The norms of the queries and keys of one layer, and the rotation that follows them.
#[derive(Debug)]
pub struct QkNormRope<'a> {
    /// The formula of both norms.
    pub rule: Norm,
    /// The weights for queries and for keys, `[dim]`.
    pub weights: [Tensor; 2],
    /// Query heads and KV heads.
    pub heads: [i64; 2],
    /// Cosines and sines, f32 `[rows, ≤ dim / 2]`; none without RoPE.
    pub angles: Option<&'a [Tensor; 2]>,
}

#[derive(Clone, Copy)]
#[repr(C)]
struct HeadsArguments {
    weight: u64,
    unnormed: u64,
    column: i64,
    count: i64,
}

#[derive(Clone, Copy)]
#[repr(C)]
struct PassArguments {
    x: u64,
    queries: HeadsArguments,
    keys: HeadsArguments,
    cos: u64,
    sin: u64,
    parts: u64,
    rows: i64,
    pitch: i64,
    dim: i64,
    half: i64,
    offset: f32,
    eps: f32,
}

impl QkNormRope<'_> {
    /// Whether the kernels are to be used for this projection.
    pub fn serves(&self, qkv: &Tensor) -> bool {
        qkv.kind() == Kind::BFloat16
            && cuda::is_ampere_or_later(qkv.device())
            && FastPath::QkNormRope.is_enabled()
            && self.is_supported()
    }

    /// Normalises and rotates the queries and keys that begin each row of `qkv`, bf16, in place. The original values
    /// are saved in `unnormed`, `[rows · heads, dim]` each, for the backward pass.
    pub fn forward(
        &self,
        machine: &impl Machine,
        qkv: &mut Tensor,
        unnormed: Option<&mut [Tensor; 2]>,
    ) -> Result<(), KernelError> {
        let arguments = self.arguments(qkv, unnormed.as_deref())?;
        // SAFETY: the struct mirrors the kernel's, and the sizes fit.
        unsafe { launch(machine, &FORWARD, self.grid(qkv), &arguments) }
    }

    /// Turns the gradient of the result into that of the projection, in place. Returns the gradients of the weights, f32
    /// `[2, dim]`.
    pub fn backward(
        &self,
        machine: &impl Machine,
        d_qkv: &mut Tensor,
        unnormed: &[Tensor; 2],
    ) -> Result<Tensor, KernelError> {
        let grid = self.grid(d_qkv);
        let shape = [2, grid[0] as i64 * WARPS, self.dim()];
        let mut parts = Tensor::empty(shape, (Kind::Float, d_qkv.device()));
        let arguments =
            PassArguments { parts: Out::<f32>::of(&mut parts)?.start(), ..self.arguments(d_qkv, Some(unnormed))? };
        // SAFETY: the struct mirrors the kernel's, the sizes fit, and `parts` has a row for every warp.
        unsafe { launch(machine, &BACKWARD, grid, &arguments)? };
        Ok(parts.sum_dim_intlist(1, false, None))
    }

    fn dim(&self) -> i64 {
        self.weights[0].numel() as i64
    }

    /// Half the rotary dimension: the number of rotated pairs per head. It is 0 without RoPE.
    fn half(&self) -> i64 {
        self.angles.map_or(0, |[cos, _]| cos.size()[1])
    }

    fn is_supported(&self) -> bool {
        let dim = self.dim();
        let half = self.half();
        self.rule.kind == NormKind::Rms && dim % 4 == 0 && half % 4 == 0 && (2 * half..=MAX_DIM).contains(&dim)
    }

    /// One warp per query head of each row, up to [`MAX_BLOCKS`]. The second axis separates queries from keys.
    fn grid(&self, x: &Tensor) -> [usize; 3] {
        let heads = x.size()[0] * self.heads[0];
        [((heads + WARPS - 1) / WARPS).min(MAX_BLOCKS) as usize, 2, 1]
    }

    fn arguments(&self, x: &mut Tensor, unnormed: Option<&[Tensor; 2]>) -> Result<PassArguments, KernelError> {
        let rows = x.size()[0];
        let pitch = x.size()[1];
        let dim = self.dim();
        let half = self.half();
        if !self.is_supported()
            || rows * pitch / dim > u32::MAX.into()
            || pitch % 4 != 0
            || (self.heads[0] + self.heads[1]) * dim > pitch
        {
            return Err(KernelError::invalid(format!(
                "the fused QK norm does not support {:?} heads of {dim} in rows of {pitch}",
                self.heads
            )));
        }

        // The address of `len` elements, aligned to `unit` of them; null without a tensor.
        let address = |tensor: Option<&Tensor>, kind: Kind, len: i64, unit: usize| {
            let Some(span) = tensor.map(Span::<Real>::of).transpose()? else {
                return Ok(0);
            };
            span.expect_len(len as usize, "elements for a QK norm")?;
            if span.kind() != kind || span.start() % (unit * kind.elt_size_in_bytes()) as u64 != 0 {
                return Err(KernelError::invalid(format!("a QK norm expected an aligned tensor of {kind:?}")));
            }
            Ok(span.start())
        };
        let heads = |i: usize, column| {
            let count = self.heads[i];
            let unnormed = unnormed.map(|pair| &pair[i]);
            Ok::<_, KernelError>(HeadsArguments {
                weight: address(Some(&self.weights[i]), Kind::BFloat16, dim, 1)?,
                unnormed: address(unnormed, Kind::BFloat16, rows * count * dim, 4)?,
                column,
                count,
            })
        };
        let angles = |i: usize| address(self.angles.map(|pair| &pair[i]), Kind::Float, rows * half, 4);

        Ok(PassArguments {
            x: address(Some(x), Kind::BFloat16, rows * pitch, 4)?,
            queries: heads(0, 0)?,
            keys: heads(1, self.heads[0] * dim)?,
            cos: angles(0)?,
            sin: angles(1)?,
            parts: 0,
            rows,
            pitch,
            dim,
            half,
            offset: self.rule.offset as f32,
            eps: self.rule.eps as f32,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Variant;
    use crate::cuda::test_device::{machine, upload};
    use crate::variant::trials::{assert_near, numbers};

    #[test]
    fn qk_norm_rope_matches_unfused_forward_and_backward() -> Result<(), KernelError> {
        let rule = Norm { kind: NormKind::Rms, eps: 1e-3, offset: 1.0 };
        // The last case has more heads than the grid has warps.
        for (rows, heads, dim, half) in
            [(3, [3, 1], 128, 64), (3, [3, 2], 256, 32), (2, [2, 1], 200, 100), (5, [1, 1], 12, 0), (9, [5, 2], 8, 4)]
        {
            let qk_heads = heads[0] + heads[1];
            let shape = [rows, heads[0] + 2 * heads[1], dim];
            let leaf = |seed, shape: &[i64]| numbers(seed, shape).set_requires_grad(true);
            let x = leaf(1, &shape);
            let weights = leaf(2, &[2, dim]);
            let d_y = numbers(3, &shape);
            let angles = [4, 5].map(|seed| numbers(seed, &[rows, half]).to_kind(Kind::Float));

            let inputs = x.split_with_sizes([heads[0], heads[1], heads[1]], 1);
            let [q, k] = [0, 1].map(|i| inputs[i].rms_norm([dim], Some(weights.get(i as i64) + 1.0), rule.eps));
            let mut y = Tensor::cat(&[&q, &k, &inputs[2]], 1).view([rows, -1]);
            Variant::Reference.rotate(&mut y, [qk_heads, dim], &angles[0], &angles[1])?;
            (&y * d_y.view_as(&y)).sum(None).backward();

            let to_bf16 = |t: &Tensor| upload(&t.to_kind(Kind::BFloat16));
            let angles = angles.each_ref().map(upload);
            let fused = QkNormRope {
                rule,
                weights: [0, 1].map(|i| to_bf16(&weights.get(i))),
                heads,
                angles: (half > 0).then_some(&angles),
            };
            let mut unnormed = heads.map(|count| to_bf16(&numbers(6, &[rows * count, dim])));
            let mut qkv = to_bf16(&x).view_as(&y);
            let mut d_qkv = to_bf16(&d_y).view_as(&y);

            fused.forward(&machine(), &mut qkv, Some(&mut unnormed))?;
            assert_near(&qkv, &y, 4e-3);

            let d_weights = fused.backward(&machine(), &mut d_qkv, &unnormed)?;
            assert_near(&d_qkv, &x.grad().view_as(&y), 4e-3);
            assert_near(&d_weights, &weights.grad(), 1e-5);
        }
        Ok(())
    }
}
