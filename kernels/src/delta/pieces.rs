//! The layer over packed lines, with its gradient. A response begins with the state and the last inputs of its prompt.

use rlhf_checkpoint::delta::Delta;
use tch::{Device, Kind, Tensor};

use super::scan::{Inputs, Order, Scan, sums};
use super::{UNIT_EPS, Weights};
use crate::tree_attention::Branch;

/// Tokens of a piece at most.
const PIECE: usize = 64;

/// Packed lines cut into pieces; serves every gated delta layer. Where a token is missing, the line behind the last stands
/// for zeros.
#[derive(Debug)]
pub struct Pieces {
    shape: Delta,
    /// For each tap, the line that it reads for each line.
    read: Vec<Tensor>,
    /// The lines of each piece, `[pieces, tokens]`.
    lines: Tensor,
    /// Where each line is among those.
    places: Tensor,
    order: Order,
}

/// What the layer makes of its projection before the recurrence, in f32 at least, each `[lines, …]`.
struct Front {
    /// The input of the convolution with a line of zeros, and its result.
    channels: Tensor,
    convolved: Tensor,
    /// Queries and keys with length 1, `[lines, 2 · key_heads, key_dim]`, and what they were multiplied by.
    units: Tensor,
    shrink: Tensor,
    values: Tensor,
    gate: Tensor,
    beta: Tensor,
    /// What the softplus is taken of, and the logarithm of decay.
    strength: Tensor,
    decay: Tensor,
}

impl Pieces {
    /// `branches` follow each other from line 0 on, and each begins a sequence or follows the end of another.
    pub fn new(shape: Delta, branches: &[Branch], device: Device) -> Pieces {
        let count = branches.last().map_or(0, |branch| branch.lines.end);
        let size = branches
            .iter()
            .map(|branch| branch.lines.len())
            .fold(1, usize::max)
            .min(PIECE);
        // The line before each, and the pieces with their rounds.
        let mut earlier: Vec<usize> = (0..=count).map(|line| line.wrapping_sub(1)).collect();
        earlier[count] = count;
        let (mut pieces, mut round_after) = (vec![], vec![0; count + 1]);
        for branch in branches {
            earlier[branch.lines.start] =
                branch.before.last().map_or(count, |before| before.end - 1);
            for start in branch.lines.clone().step_by(size) {
                let (lines, round) = (
                    start..branch.lines.end.min(start + size),
                    round_after[earlier[start]],
                );
                round_after[lines.end - 1] = round + 1;
                pieces.push((round, lines));
            }
        }
        pieces.sort_by_key(|(round, _)| *round);
        let (mut lines, mut places) = (vec![count; pieces.len() * size], vec![0; count]);
        for (p, (_, own)) in pieces.iter().enumerate() {
            for (place, line) in (p * size..).zip(own.clone()) {
                (lines[place], places[line]) = (line, place);
            }
        }
        let before = |start: usize| {
            places
                .get(earlier[start])
                .map_or(0, |place| place / size + 1)
        };
        let from: Vec<usize> = pieces.iter().map(|(_, own)| before(own.start)).collect();
        let counts = pieces
            .chunk_by(|a, b| a.0 == b.0)
            .map(|round| round.len() as i64);
        let rounds = counts
            .scan(0, |first, count| {
                Some((std::mem::replace(first, *first + count), count))
            })
            .collect();
        let there = |numbers: &[usize]| {
            Tensor::from_slice(&numbers.iter().map(|n| *n as i64).collect::<Vec<_>>())
                .to_device(device)
        };
        let back = std::iter::successors(Some(Vec::from_iter(0..count)), |lines| {
            Some(lines.iter().map(|line| earlier[*line]).collect())
        });
        let mut read: Vec<Tensor> = back.take(shape.taps).map(|lines| there(&lines)).collect();
        read.reverse();
        Pieces {
            shape,
            read,
            lines: there(&lines).view([-1, size as i64]),
            places: there(&places),
            order: Order {
                from: there(&from),
                rounds,
            },
        }
    }

    /// `[lines, values]` of the layer's projection `[lines, width]`.
    pub fn forward(&self, projected: &Tensor, weights: &Weights<Tensor>) -> Tensor {
        let weights = widened(weights);
        let front = self.front(projected, &weights);
        let (normed, _) = self.normed(&Scan::new(&self.order, self.inputs(&front)));
        (normed * weights.norm * front.gate.silu())
            .flatten(1, 2)
            .to_kind(projected.kind())
    }

    /// Adds to `d_weights` (f32 at least) and gives the gradient of the projection, given that of the output. All that it needs
    /// is computed again.
    pub fn backward(
        &self,
        projected: &Tensor,
        weights: &Weights<Tensor>,
        d_out: &Tensor,
        d_weights: &mut Weights<Tensor>,
    ) -> Tensor {
        let weights = widened(weights);
        let front = self.front(projected, &weights);
        let scan = Scan::new(&self.order, self.inputs(&front));
        let (normed, shrink) = self.normed(&scan);
        let d_out = d_out.to_kind(normed.kind()).view_as(&normed);
        let d_gate = front
            .gate
            .silu_backward(&(&d_out * &normed * &weights.norm));
        let d_scaled = d_out * front.gate.silu();
        d_weights.norm += over_lines(&(&d_scaled * &normed).flatten(0, 1));
        let d_normed = d_scaled * &weights.norm;
        let d_read = (&d_normed
            - &normed * sums(&(&d_normed * &normed)) / self.shape.value_dim as f64)
            * shrink;
        let d = scan.backward(&self.order, &self.in_pieces(&d_read));

        let d_decay = self.in_lines(&d.decay).flatten(1, 2);
        let d_strength = -&d_decay * weights.log_rate.exp() * front.strength.sigmoid();
        d_weights.log_rate += over_lines(&(d_decay * &front.decay));
        d_weights.bias += over_lines(&d_strength);
        let d_beta = self.in_lines(&d.beta).flatten(1, 2) * &front.beta * (1.0 - &front.beta);
        let d_channels = self.channels_backward(&front, &d, &weights.taps, &mut d_weights.taps);
        Tensor::cat(&[d_channels, d_gate.flatten(1, 2), d_beta, d_strength], 1)
            .to_kind(projected.kind())
    }

    fn front(&self, projected: &Tensor, weights: &Weights<Tensor>) -> Front {
        let shape = &self.shape;
        let (lines, heads) = (projected.size()[0], shape.heads as i64);
        let parts = projected.to_kind(weights.taps.kind()).split_with_sizes(
            [shape.channels() as i64, shape.values() as i64, heads, heads],
            1,
        );
        let channels = with_zeros(&parts[0]);
        let mut convolved = parts[0].zeros_like();
        for (tap, read) in (0..).zip(&self.read) {
            let _ = convolved.addcmul_(
                &channels.index_select(0, read),
                &weights.taps.select(1, tap).contiguous(),
            );
        }
        let activated = convolved
            .silu()
            .split_with_sizes([2 * shape.keys() as i64, shape.values() as i64], 1);
        let pairs = activated[0].reshape([lines, -1, shape.key_dim as i64]);
        let shrink = (sums(&pairs.square()) + UNIT_EPS).rsqrt();
        let strength = &parts[3] + &weights.bias;
        Front {
            channels,
            convolved,
            units: pairs * &shrink,
            shrink,
            values: activated[1].reshape([lines, heads, -1]),
            gate: parts[1].reshape([lines, heads, -1]),
            beta: parts[2].sigmoid(),
            decay: -weights.log_rate.exp() * strength.softplus(),
            strength,
        }
    }

    fn inputs(&self, front: &Front) -> Inputs {
        let shape = &self.shape;
        let (lines, share) = (
            front.units.size()[0],
            (shape.heads / shape.key_heads) as i64,
        );
        let of_heads = |units: &Tensor| {
            self.in_pieces(
                &units
                    .unsqueeze(2)
                    .expand([-1, -1, share, -1], false)
                    .reshape([lines, shape.heads as i64, -1]),
            )
        };
        let pair = front.units.chunk(2, 1);
        Inputs {
            q: of_heads(&pair[0]) / (shape.key_dim as f64).sqrt(),
            k: of_heads(&pair[1]),
            v: self.in_pieces(&front.values),
            beta: self.in_pieces(&front.beta.unsqueeze(2)),
            decay: self.in_pieces(&front.decay.unsqueeze(2)),
        }
    }

    /// The gradient of the convolution's input, given those of queries, keys and values in pieces.
    fn channels_backward(
        &self,
        front: &Front,
        d: &Inputs,
        taps: &Tensor,
        d_taps: &mut Tensor,
    ) -> Tensor {
        let (shape, lines) = (&self.shape, front.units.size()[0]);
        let of_keys = |d: &Tensor| {
            self.in_lines(d)
                .view([lines, shape.key_heads as i64, -1, shape.key_dim as i64])
                .sum_dim_intlist(2, false, d.kind())
        };
        let d_units = Tensor::cat(
            &[of_keys(&d.q) / (shape.key_dim as f64).sqrt(), of_keys(&d.k)],
            1,
        );
        let d_pairs = (&d_units - &front.units * sums(&(&d_units * &front.units))) * &front.shrink;
        let d_activated = Tensor::cat(
            &[d_pairs.flatten(1, 2), self.in_lines(&d.v).flatten(1, 2)],
            1,
        );
        let d_convolved = front.convolved.silu_backward(&d_activated);
        let mut d_channels = front.channels.zeros_like();
        for (tap, read) in (0..).zip(&self.read) {
            let _ = d_taps.select(1, tap).g_add_(&over_lines(
                &(front.channels.index_select(0, read) * &d_convolved),
            ));
            let _ =
                d_channels.index_add_(0, read, &(&d_convolved * taps.select(1, tap).contiguous()));
        }
        d_channels.narrow(0, 0, lines)
    }

    /// What each head reads of its state, with a mean square of 1, and what it was multiplied by for that.
    fn normed(&self, scan: &Scan) -> (Tensor, Tensor) {
        let read = self.in_lines(&scan.output());
        let shrink = (sums(&read.square()) / self.shape.value_dim as f64 + self.shape.eps).rsqrt();
        (read * &shrink, shrink)
    }

    /// `[lines, heads, width]` to `[pieces, heads, tokens, width]`.
    fn in_pieces(&self, lines: &Tensor) -> Tensor {
        let chosen = with_zeros(lines).index_select(0, &self.lines.view(-1));
        chosen
            .unflatten(0, self.lines.size())
            .transpose(1, 2)
            .contiguous()
    }

    fn in_lines(&self, pieces: &Tensor) -> Tensor {
        pieces
            .transpose(1, 2)
            .flatten(0, 1)
            .index_select(0, &self.places)
    }
}

fn widened(weights: &Weights<Tensor>) -> Weights<Tensor> {
    weights.map(|w| {
        w.to_kind(if w.kind() == Kind::Double {
            Kind::Double
        } else {
            Kind::Float
        })
    })
}

fn with_zeros(lines: &Tensor) -> Tensor {
    Tensor::cat(&[lines, &lines.narrow(0, 0, 1).zeros_like()], 0)
}

fn over_lines(x: &Tensor) -> Tensor {
    x.sum_dim_intlist(0, false, x.kind())
}
