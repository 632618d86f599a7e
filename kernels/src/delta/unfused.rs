//! Chunked gated DeltaNet by libtorch's operators, in at least f32: the CPU's method, and the fallback of the fused kernels.
//!
//! A *branch* is a run of packed rows (tokens) of one sequence. It is a *root* if it begins the sequence; otherwise it
//! continues from its *parent*, as a response does from its prompt. Each branch is split into *chunks* of at most 64
//! tokens. A *round* is a set of chunks whose predecessors are all in earlier rounds.
//!
//! A *tap* is one position of the causal convolution's kernel. A sequence's *conv state*, or *window*, is the last
//! `taps − 1` inputs of that convolution.

use rlhf_checkpoint::delta::Delta;
use tch::{Device, Kind, Tensor};

use super::scan::{Inputs, Order, Scan, sums};
use super::{CHUNK, SequenceStates, UNIT_EPS, Weights, output_gate, output_gate_backward};
use crate::KernelError;
use crate::tree_attention::Branch;

/// A packed batch split into chunks. Padding indexes an extra row of zeros after the last token.
#[derive(Debug)]
pub(super) struct Unfused {
    shape: Delta,
    /// Per convolution tap, the row that it reads for each token. The sequences' initial conv states follow the last token.
    tap_rows: Vec<Tensor>,
    /// The number of branches without a parent.
    roots: usize,
    /// Each branch's last row.
    ends: Tensor,
    /// Packed rows of each chunk, `[chunks, tokens]`.
    rows: Tensor,
    /// Inverse of `rows`: each packed row's index among the chunks.
    chunked_indices: Tensor,
    order: Order,
}

/// Activations between the projection and the recurrence, in at least f32, each `[rows, …]`.
struct Activations {
    /// The convolution's input, followed by the initial conv states, and its output.
    channels: Tensor,
    convolved: Tensor,
    /// L2-normalised queries and keys, `[rows, 2 · key_heads, key_dim]`, and their inverse norms.
    unit_qk: Tensor,
    inv_norm: Tensor,
    values: Tensor,
    gate: Tensor,
    beta: Tensor,
    /// The softplus's input, and the log decay.
    dt: Tensor,
    decay: Tensor,
}

impl Unfused {
    /// Builds the index tensors that gather packed rows into chunks and back, and those of the convolution.
    pub(super) fn new(shape: Delta, branches: &[Branch], device: Device) -> Unfused {
        let count = branches.last().map_or(0, |branch| branch.tokens.end);
        let chunk_size = branches.iter().map(|branch| branch.tokens.len()).fold(1, usize::max).min(CHUNK);

        // Split the branches into chunks. A chunk runs one round after the chunk of its preceding row; the row `count`
        // stands for no predecessor.
        let mut previous_row: Vec<usize> = (0..=count).map(|row| row.wrapping_sub(1)).collect();
        previous_row[count] = count;
        let mut chunks = vec![];
        let mut round_after = vec![0; count + 1];
        for branch in branches {
            previous_row[branch.tokens.start] = branch.before.last().map_or(count, |prefix| prefix.end - 1);
            for start in branch.tokens.clone().step_by(chunk_size) {
                let rows = start..branch.tokens.end.min(start + chunk_size);
                let round = round_after[previous_row[start]];
                round_after[rows.end - 1] = round + 1;
                chunks.push((round, rows));
            }
        }
        chunks.sort_by_key(|(round, _)| *round);

        let mut rows = vec![count; chunks.len() * chunk_size];
        let mut chunked_indices = vec![0; count];
        for (chunk, (_, chunk_rows)) in chunks.iter().enumerate() {
            for (chunked_index, row) in (chunk * chunk_size..).zip(chunk_rows.clone()) {
                rows[chunked_index] = row;
                chunked_indices[row] = chunked_index;
            }
        }

        // Predecessors are counted from 1, and 0 marks a chunk that begins a sequence.
        let previous_chunk = |start: usize| {
            chunked_indices.get(previous_row[start]).map_or(0, |chunked_index| chunked_index / chunk_size + 1)
        };
        let predecessors: Vec<usize> = chunks.iter().map(|(_, chunk_rows)| previous_chunk(chunk_rows.start)).collect();
        let counts = chunks.chunk_by(|a, b| a.0 == b.0).map(|round| round.len() as i64);
        let mut rounds = vec![];
        let mut first_chunk = 0;
        for count in counts {
            rounds.push((first_chunk, count));
            first_chunk += count;
        }

        let on_device = |numbers: &[usize]| {
            Tensor::from_slice(&numbers.iter().map(|n| *n as i64).collect::<Vec<_>>()).to_device(device)
        };

        // For the convolution, a sequence's first token follows the rows of its initial conv state.
        let roots = Vec::from_iter(branches.iter().filter(|branch| branch.before.is_empty()));
        let window = shape.taps - 1;
        previous_row.truncate(count);
        for root in &roots {
            let state_rows = previous_row.len()..previous_row.len() + window;
            previous_row[root.tokens.start] = state_rows.end - 1;
            previous_row.extend(state_rows.map(|row| row - 1));
        }

        let ends = Vec::from_iter(branches.iter().map(|branch| branch.tokens.end - 1));
        // The last tap reads each token itself, and each earlier tap goes one more row back in the sequence.
        let shifted_rows = std::iter::successors(Some(Vec::from_iter(0..count)), |rows| {
            Some(rows.iter().map(|row| previous_row[*row]).collect())
        });
        let mut tap_rows: Vec<Tensor> = shifted_rows.take(shape.taps).map(|rows| on_device(&rows)).collect();
        tap_rows.reverse();

        Unfused {
            shape,
            tap_rows,
            roots: roots.len(),
            ends: on_device(&ends),
            rows: on_device(&rows).view([-1, chunk_size as i64]),
            chunked_indices: on_device(&chunked_indices),
            order: Order { predecessors: on_device(&predecessors), rounds },
        }
    }

    pub(super) fn forward(&self, projected: &Tensor, weights: &Weights<Tensor>) -> Tensor {
        let weights = widened(weights);
        let activations = self.activations(projected, &weights, None);
        let (scan, _) = Scan::new(&self.order, self.inputs(&activations), None);
        self.gated(scan, &activations, &weights).to_kind(projected.kind())
    }

    /// The forward pass of prefill: each sequence starts from its state in `layer`, and leaves its final state there.
    pub(super) fn advance(
        &self,
        projected: &Tensor,
        weights: &Weights<Tensor>,
        states: &SequenceStates,
        layer: usize,
    ) -> Result<Tensor, KernelError> {
        let shape = &self.shape;
        let weights = widened(weights);
        states.expect_fit(shape, layer, [self.roots, self.ends.numel() - self.roots])?;
        let states = states.layer(layer);
        let stacked = Tensor::stack(&states, 0).to_kind(weights.taps.kind());

        let [key_dim, value_dim, window, group_size] =
            [shape.key_dim, shape.value_dim, shape.taps - 1, shape.heads / shape.key_heads].map(|n| n as i64);
        let parts = stacked.split_with_sizes([key_dim * value_dim, (2 * key_dim + value_dim) * window], 2);
        let mut recurrent = parts[0].unflatten(2, [key_dim, value_dim]);
        // Each `[sequences, window, key_heads, group_size, dim]`: the heads that share a key have a copy of its conv state each.
        let windows = parts[1]
            .unflatten(2, [2 * key_dim + value_dim, window])
            .permute([0, 3, 1, 2])
            .unflatten(2, [shape.key_heads as i64, group_size])
            .split_with_sizes([key_dim, key_dim, value_dim], 4);
        let distinct = [windows[0].narrow(3, 0, 1), windows[1].narrow(3, 0, 1), windows[2].shallow_clone()];
        let initial = Tensor::cat(&distinct.each_ref().map(|part| part.flatten(2, 4)), 2);

        let activations = self.activations(projected, &weights, Some(initial.flatten(0, 1)));
        let (scan, outgoing_states) = Scan::new(&self.order, self.inputs(&activations), Some(&recurrent));

        // Store the final states. `recurrent` and `windows` are views of `stacked`.
        let last_chunks = self.chunked_indices.index_select(0, &self.ends).floor_divide_scalar(self.rows.size()[1]);
        recurrent.copy_(&outgoing_states.index_select(0, &last_chunks));
        drop(outgoing_states);
        for (tap, tap_rows) in (0..).zip(&self.tap_rows[1..]) {
            let rows = activations.channels.index_select(0, &tap_rows.index_select(0, &self.ends));
            let sizes = [shape.keys(), shape.keys(), shape.values()].map(|n| n as i64);
            for ((stored, template), new) in windows.iter().zip(&distinct).zip(rows.split_with_sizes(sizes, 1)) {
                stored.select(1, tap).copy_(&new.reshape_as(&template.select(1, tap)));
            }
        }
        for (mut state, new) in states.into_iter().zip(stacked.unbind(0)) {
            state.copy_(&new);
        }
        Ok(self.gated(scan, &activations, &weights).to_kind(projected.kind()))
    }

    pub(super) fn backward(
        &self,
        projected: &Tensor,
        weights: &Weights<Tensor>,
        d_out: &Tensor,
        d_weights: &mut Weights<Tensor>,
    ) -> Tensor {
        let weights = widened(weights);
        let activations = self.activations(projected, &weights, None);
        let (scan, _) = Scan::new(&self.order, self.inputs(&activations), None);
        let (normed, inv_norm) = self.normed(&scan);

        // Backward through the gated RMSNorm and the recurrence.
        let d_out = d_out.to_kind(normed.kind()).view_as(&normed);
        let d_gate = output_gate_backward(&self.shape, &activations.gate, &(&d_out * &normed * &weights.norm));
        let d_scaled = d_out * output_gate(&self.shape, &activations.gate);
        d_weights.norm += sum_rows(&(&d_scaled * &normed).flatten(0, 1));
        let d_normed = d_scaled * &weights.norm;
        let d_read = (&d_normed - &normed * sums(&(&d_normed * &normed)) / self.shape.value_dim as f64) * inv_norm;
        let d_inputs = scan.backward(&self.order, &self.to_chunks(&d_read));

        // Backward through the decay, β and the convolution.
        let d_decay = self.to_rows(&d_inputs.decay).flatten(1, 2);
        let d_dt = -&d_decay * weights.log_rate.exp() * activations.dt.sigmoid();
        d_weights.log_rate += sum_rows(&(d_decay * &activations.decay));
        d_weights.bias += sum_rows(&d_dt);
        let d_beta = self.to_rows(&d_inputs.beta).flatten(1, 2) * &activations.beta * (1.0 - &activations.beta);
        let d_channels = self.channels_backward(&activations, &d_inputs, &weights.taps, &mut d_weights.taps);
        Tensor::cat(&[d_channels, d_gate.flatten(1, 2), d_beta, d_dt], 1).to_kind(projected.kind())
    }

    /// Computes the activations before the recurrence.
    ///
    /// `windows` are the initial conv states, `[roots · (taps − 1), channels]`; zeros by default.
    fn activations(&self, projected: &Tensor, weights: &Weights<Tensor>, windows: Option<Tensor>) -> Activations {
        let shape = &self.shape;
        let rows = projected.size()[0];
        let heads = shape.heads as i64;
        let parts = projected
            .to_kind(weights.taps.kind())
            .split_with_sizes([shape.channels() as i64, shape.values() as i64, heads, heads], 1);

        let windows = windows.unwrap_or_else(|| {
            let size = [self.roots * (shape.taps - 1), shape.channels()].map(|n| n as i64);
            Tensor::zeros(size, (weights.taps.kind(), projected.device()))
        });
        let channels = Tensor::cat(&[&parts[0], &windows], 0);
        let mut convolved = parts[0].zeros_like();
        for (tap, tap_rows) in (0..).zip(&self.tap_rows) {
            let _ = convolved.addcmul_(&channels.index_select(0, tap_rows), &weights.taps.select(1, tap).contiguous());
        }

        let activated = convolved.silu().split_with_sizes([2 * shape.keys() as i64, shape.values() as i64], 1);
        let pairs = activated[0].reshape([rows, -1, shape.key_dim as i64]);
        let inv_norm = (sums(&pairs.square()) + UNIT_EPS).rsqrt();
        let dt = &parts[3] + &weights.bias;
        Activations {
            channels,
            convolved,
            unit_qk: pairs * &inv_norm,
            inv_norm,
            values: activated[1].reshape([rows, heads, -1]),
            gate: parts[1].reshape([rows, heads, -1]),
            beta: parts[2].sigmoid(),
            decay: -weights.log_rate.exp() * dt.softplus(),
            dt,
        }
    }

    fn inputs(&self, activations: &Activations) -> Inputs {
        let shape = &self.shape;
        let rows = activations.unit_qk.size()[0];
        let group_size = (shape.heads / shape.key_heads) as i64;
        let repeat_for_heads = |unit_qk: &Tensor| {
            let repeated = unit_qk.unsqueeze(2).expand([-1, -1, group_size, -1], false);
            self.to_chunks(&repeated.reshape([rows, shape.heads as i64, -1]))
        };

        let pair = activations.unit_qk.chunk(2, 1);
        Inputs {
            q: repeat_for_heads(&pair[0]) / (shape.key_dim as f64).sqrt(),
            k: repeat_for_heads(&pair[1]),
            v: self.to_chunks(&activations.values),
            beta: self.to_chunks(&activations.beta.unsqueeze(2)),
            decay: self.to_chunks(&activations.decay.unsqueeze(2)),
        }
    }

    /// The gradient of the convolution's input, given the chunked gradients of queries, keys and values.
    fn channels_backward(&self, activations: &Activations, d: &Inputs, taps: &Tensor, d_taps: &mut Tensor) -> Tensor {
        let shape = &self.shape;
        let rows = activations.unit_qk.size()[0];
        let sum_over_group = |d: &Tensor| {
            self.to_rows(d).view([rows, shape.key_heads as i64, -1, shape.key_dim as i64]).sum_dim_intlist(
                2,
                false,
                d.kind(),
            )
        };

        let d_unit_qk = Tensor::cat(&[sum_over_group(&d.q) / (shape.key_dim as f64).sqrt(), sum_over_group(&d.k)], 1);
        let d_pairs =
            (&d_unit_qk - &activations.unit_qk * sums(&(&d_unit_qk * &activations.unit_qk))) * &activations.inv_norm;
        let d_values = self.to_rows(&d.v).flatten(1, 2);
        let d_activated = Tensor::cat(&[d_pairs.flatten(1, 2), d_values], 1);
        let d_convolved = activations.convolved.silu_backward(&d_activated);

        let mut d_channels = activations.channels.zeros_like();
        for (tap, tap_rows) in (0..).zip(&self.tap_rows) {
            let _ = d_taps
                .select(1, tap)
                .g_add_(&sum_rows(&(activations.channels.index_select(0, tap_rows) * &d_convolved)));
            let _ = d_channels.index_add_(0, tap_rows, &(&d_convolved * taps.select(1, tap).contiguous()));
        }
        d_channels.narrow(0, 0, rows)
    }

    /// The layer's output, `[rows, values]`.
    fn gated(&self, scan: Scan, activations: &Activations, weights: &Weights<Tensor>) -> Tensor {
        let (normed, _) = self.normed(&scan);
        drop(scan);
        (normed * &weights.norm * output_gate(&self.shape, &activations.gate)).flatten(1, 2)
    }

    /// Each head's output after RMS normalisation, and its inverse RMS.
    fn normed(&self, scan: &Scan) -> (Tensor, Tensor) {
        let output = self.to_rows(&scan.output());
        let inv_norm = (sums(&output.square()) / self.shape.value_dim as f64 + self.shape.eps).rsqrt();
        (output * &inv_norm, inv_norm)
    }

    /// `[rows, heads, width]` to `[chunks, heads, tokens, width]`.
    fn to_chunks(&self, rows: &Tensor) -> Tensor {
        let chosen = with_zero_row(rows).index_select(0, &self.rows.view(-1));
        chosen.unflatten(0, self.rows.size()).transpose(1, 2).contiguous()
    }

    fn to_rows(&self, chunks: &Tensor) -> Tensor {
        chunks.transpose(1, 2).flatten(0, 1).index_select(0, &self.chunked_indices)
    }
}

fn widened(weights: &Weights<Tensor>) -> Weights<Tensor> {
    weights.map(|w| match w.kind() {
        Kind::Double => w.shallow_clone(),
        _ => w.to_kind(Kind::Float),
    })
}

fn with_zero_row(rows: &Tensor) -> Tensor {
    Tensor::cat(&[rows, &rows.narrow(0, 0, 1).zeros_like()], 0)
}

fn sum_rows(x: &Tensor) -> Tensor {
    x.sum_dim_intlist(0, false, x.kind())
}
