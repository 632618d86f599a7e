//! Recurrent gated DeltaNet in libtorch's operators: the fallback of the CUDA kernel.

use std::collections::HashMap;

use rlhf_checkpoint::delta::Delta;
use tch::{Device, Kind, Tensor};

use super::{UNIT_EPS, Weights, output_gate};
use crate::KernelError;

/// Advances a layer of the states that a [`StateTable`](super::StateTable) names, from `[rows, width]` to `[rows, values]`.
///
/// A sequence's first row in `table` holds the address of its state and its number of tokens. In other rows that number
/// is not positive. Each pass of the loop advances all sequences that have a token left by one token.
pub(super) fn advance<'a>(
    shape: &Delta,
    weights: &Weights<Tensor>,
    (states, layer): (impl Iterator<Item = &'a Tensor>, usize),
    table: &Tensor,
    projected: &Tensor,
    out: &mut Tensor,
) -> Result<(), KernelError> {
    let by_address: HashMap<i64, &Tensor> = states.map(|s| (s.data_ptr() as i64, s)).collect();
    let table = Vec::<i64>::try_from(table.to_device(Device::Cpu).view(-1));
    let table = table.map_err(KernelError::backend)?;
    let weights = weights.map(|weight| weight.to_kind(Kind::Float));
    let _ = out.zero_();

    let longest = table.chunks(2).map(|entry| entry[1]).max().unwrap_or(0);
    for token in 0..longest {
        let running = (0..).zip(table.chunks(2)).filter(|(_, entry)| entry[1] > token);
        let (rows, mut states): (Vec<i64>, Vec<Tensor>) =
            running.map(|(first, entry)| (first + token, by_address[&entry[0]].get(layer as i64))).unzip();
        let rows = Tensor::from_slice(&rows).to_device(out.device());

        let x = projected.index_select(0, &rows).to_kind(Kind::Float);
        let (output, next) = one_token(shape, &weights, &x, &Tensor::stack(&states, 0));
        let _ = out.index_copy_(0, &rows, &output.to_kind(out.kind()));
        for (state, next) in states.iter_mut().zip(next.unbind(0)) {
            state.copy_(&next);
        }
    }
    Ok(())
}

/// The outputs `[sequences, values]` and next states after one token of each sequence; `states` is `[sequences, heads, state]`.
fn one_token(shape: &Delta, weights: &Weights<Tensor>, x: &Tensor, states: &Tensor) -> (Tensor, Tensor) {
    let [heads, dk, dv, taps] = [shape.heads, shape.key_dim, shape.value_dim, shape.taps].map(|n| n as i64);
    let keys = shape.keys() as i64;
    let values = shape.values() as i64;
    let sum = |x: Tensor, dim: i64| x.sum_dim_intlist(dim, true, Kind::Float);

    // From `[n, channels]` to each head's own queries, keys and values, `[n, heads, 2 dk + dv]`.
    let by_head = |channels: &Tensor| {
        let parts = channels.split_with_sizes([keys, keys, values], 1);
        let repeat_for_heads = |part: &Tensor| {
            let part = part.unflatten(1, [-1, 1, dk]);
            part.expand([-1, -1, heads * dk / keys, -1], false).flatten(1, 2)
        };
        let head_values = parts[2].unflatten(1, [heads, dv]);
        Tensor::cat(&[repeat_for_heads(&parts[0]), repeat_for_heads(&parts[1]), head_values], 2)
    };

    // The projection's parts are the convolution's input, the output gate, and the inputs of β and of the decay.
    let x = x.split_with_sizes([2 * keys + values, values, heads, heads], 1);
    let [conv_input, gate, beta_input, decay_input] = [0, 1, 2, 3].map(|i: usize| &x[i]);
    let state = states.narrow(2, 0, dk * dv).unflatten(2, [dk, dv]);
    let history = states.slice(2, dk * dv, None, 1).unflatten(2, [2 * dk + dv, taps - 1]);

    // Causal convolution, then L2 normalisation of queries and keys.
    let inputs = Tensor::cat(&[history, by_head(conv_input).unsqueeze(3)], 3);
    let conv_weights = by_head(&weights.taps.view([-1, taps]).tr()).permute([1, 2, 0]);
    let mixed = sum(&inputs * conv_weights, 3).silu().split_with_sizes([dk, dk, dv], 2);
    let [q, k] = [0, 1].map(|i| &mixed[i] * (sum(mixed[i].square(), 2) + UNIT_EPS).rsqrt());

    // The gated delta rule.
    let beta = beta_input.sigmoid().view([-1, heads, 1, 1]);
    let decay = (-weights.log_rate.exp() * (decay_input + &weights.bias).softplus()).exp();
    let state = state * decay.view([-1, heads, 1, 1]);
    let update = (mixed[2].transpose(2, 3) - sum(&state * &k, 2)) * beta;
    let state = state + k * update;
    let output = sum(&state * q, 2).squeeze_dim(2) / (dk as f64).sqrt();

    // Gated RMSNorm.
    let normed = &output * (sum(output.square(), 2) / dv as f64 + shape.eps).rsqrt() * &weights.norm;
    let next = [state, inputs.narrow(3, 1, taps - 1)].map(|part| part.flatten(2, 3));
    (normed.flatten(1, 2) * output_gate(shape, gate), Tensor::cat(&next, 2))
}
