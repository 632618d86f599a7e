//! Token-wise ops that are defined once, on libtorch tensors. Autograd on a recomputed forward pass gives their gradients.

mod heads;
mod layer_inputs;
mod streams;

use rlhf_checkpoint::layers::Function;
use tch::Tensor;

use crate::ops::wide;
use crate::sizes::SIZES;

/// The definitions. `inputs` are `[tokens, width]` in the model's dtype, `params` are vectors in f32 at least. Each row of the
/// result depends on the same row of the inputs alone.
fn apply(function: Function, inputs: &[Tensor], params: &[Tensor]) -> Tensor {
    match function {
        Function::RmsNorm { eps } => {
            let width = params[0].size()[0];
            normalized(&inputs[0].narrow(1, 0, width), width, eps).flatten(1, 2) * &params[0]
        }
        Function::AttentionSinks => {
            // The keys keep e^lse / (e^lse + e^sink) of the probability.
            let kept = (&inputs[1] - &params[0]).sigmoid().unsqueeze(2);
            (inputs[0].unflatten(1, [params[0].size()[0], -1]) * kept).flatten(1, 2)
        }
        Function::ClampedSwiGlu { alpha, limit } => {
            let pairs = widened(&inputs[0]).unflatten(1, [-1, 2]);
            let gate = pairs.select(2, 0).clamp_max(limit);
            let up = pairs.select(2, 1).clamp(-limit, limit);
            (up + 1.0) * (&gate * alpha).sigmoid() * gate
        }
        Function::LatentHeads { heads, nope, rope, dim, is_interleaved } => {
            let [heads, nope, rope, dim] = [heads, nope, rope, dim].map(|n| n as i64);
            let [q, kv] = [0, 1].map(|i| inputs[i].unflatten(1, [heads, -1]));
            let shared_key = inputs[2].slice(1, -rope, None, 1).unsqueeze(1);
            // RoPE here rotates element i with element i + rope / 2, so interleaved pairs are reordered.
            let [q_rope, k_rope] = [q.slice(2, nope, None, 1), shared_key]
                .map(|x| if is_interleaved { x.unflatten(2, [-1, 2]).transpose(2, 3).flatten(2, 3) } else { x });
            let k_rope = k_rope.expand([-1, heads, -1], false);
            let q = Tensor::cat(&[q_rope, q.narrow(2, 0, nope)], 2);
            let k = Tensor::cat(&[k_rope, kv.narrow(2, 0, nope)], 2);
            let v = kv.slice(2, nope, None, 1);
            let padded = |x: Tensor| x.constant_pad_nd([0, dim - x.size()[2]]).flatten(1, 2);
            Tensor::cat(&[q, k, v].map(padded), 1)
        }
        Function::TruncateHeads { dim, kept } => {
            let heads = inputs[0].unflatten(1, [-1, dim as i64]);
            heads.narrow(2, 0, kept as i64).flatten(1, 2)
        }
        Function::Scale => &inputs[0] * params[0].squeeze(),
        Function::Heads(function) => heads::apply(function, inputs, params),
        Function::Streams(function) => streams::apply(function, inputs, params),
        Function::LayerInputs(function) => layer_inputs::apply(function, inputs, params),
    }
}

fn widened(x: &Tensor) -> Tensor {
    x.to_kind(wide(x.kind()))
}

/// RMSNorm without a weight of each `width` columns, `[tokens, groups, width]`, in f32 at least.
fn normalized(x: &Tensor, width: i64, eps: f64) -> Tensor {
    let groups = widened(x).unflatten(1, [-1, width]);
    &groups * (groups.square().mean_dim(2, true, groups.kind()) + eps).rsqrt()
}

/// The function's output, contiguous and in the dtype of its first input.
pub(crate) fn forward(function: Function, inputs: &[Tensor], params: &[Tensor]) -> Tensor {
    let params: Vec<Tensor> = params.iter().map(|p| p.to_kind(wide(p.kind()))).collect();
    let output = |chunk: Vec<Tensor>| apply(function, &chunk, &params).to_kind(inputs[0].kind());
    concatenated(chunks(inputs).map(output).collect())
}

/// The gradients of `inputs`, then those of `params` in f32 at least, given that of the output.
pub(crate) fn backward(function: Function, inputs: &[Tensor], params: &[Tensor], d_output: &Tensor) -> Vec<Tensor> {
    let leaf = |x: &Tensor| x.detach().set_requires_grad(true);
    let mut parts: Vec<Vec<Tensor>> = inputs.iter().chain(params).map(|_| vec![]).collect();
    for chunk in chunks(inputs.iter().chain([d_output])) {
        let params = params.iter().map(|p| leaf(&p.to_kind(wide(p.kind()))));
        let leaves: Vec<Tensor> = chunk[..inputs.len()].iter().map(leaf).chain(params).collect();
        let gradients = tch::with_grad(|| {
            let output = apply(function, &leaves[..inputs.len()], &leaves[inputs.len()..]);
            // Differentiating the scalar Σ output · d_output gives the vector-Jacobian product.
            let d_output = &chunk[inputs.len()];
            let projection = (&output * d_output).sum(output.kind());
            Tensor::run_backward(&[projection], &leaves, false, false)
        });
        for (parts, gradient) in parts.iter_mut().zip(gradients) {
            parts.push(gradient);
        }
    }

    // The chunks' gradients are summed for a parameter, and concatenated for an input.
    let d_params = parts.split_off(inputs.len()).into_iter();
    let d_params = d_params.filter_map(|parts| parts.into_iter().reduce(|a, b| a + b));
    parts.into_iter().map(concatenated).chain(d_params).collect()
}

/// Splits all tensors into aligned row chunks, which bounds the temporaries of a long pass.
fn chunks<'t>(tensors: impl IntoIterator<Item = &'t Tensor>) -> impl Iterator<Item = Vec<Tensor>> {
    let tensors: Vec<&Tensor> = tensors.into_iter().collect();
    let width: i64 = tensors.iter().map(|tensor| tensor.size()[1]).sum();
    let rows = tensors[0].size()[0];
    let chunk_rows = (SIZES.function_elements / width).max(1);
    (0..rows.max(1)).step_by(chunk_rows as usize).map(move |first| {
        let rows = |tensor: &&Tensor| tensor.narrow(0, first, chunk_rows.min(rows - first));
        tensors.iter().map(rows).collect()
    })
}

/// The rows of all parts as one contiguous tensor, without a copy if there is only one part.
pub(super) fn concatenated(parts: Vec<Tensor>) -> Tensor {
    match &parts[..] {
        [only] => only.contiguous(),
        _ => Tensor::cat(&parts, 0),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::params::weights::NormWeights;
    use rlhf_checkpoint::{NormKind, config::Norm};

    #[test]
    fn rms_norm_function_matches_kernel_in_forward_and_backward() {
        tch::manual_seed(0);
        let random = |shape: &[i64]| Tensor::randn(shape, tch::kind::FLOAT_CPU);
        let x = random(&[7, 24]);
        let weight = random(&[24]);
        let d_y = random(&[7, 24]);
        let rule = Norm { kind: NormKind::Rms, eps: 0.1, offset: 0.0 };
        let norm = |weight| NormWeights { weight, bias: None };
        let mut d_x = x.zeros_like();
        let mut d_norm = norm(weight.zeros_like());
        let kernel = norm(weight.copy());
        kernel.backward(&rule, &x, &d_y, &mut d_x, &mut d_norm);
        let expected = [kernel.forward(&rule, &x), d_x, d_norm.weight];

        let function = Function::RmsNorm { eps: 0.1 };
        let inputs = [x];
        let params = [weight];
        let mut actual = backward(function, &inputs, &params, &d_y);
        actual.insert(0, forward(function, &inputs, &params));
        assert_eq!(actual.len(), expected.len());
        for (actual, expected) in actual.iter().zip(&expected) {
            assert!(actual.allclose(expected, 1e-5, 1e-5, false));
        }
    }
}
