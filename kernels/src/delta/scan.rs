//! The chunkwise gated delta rule (Yang et al., 2024, section 3.3), forward and backward.
//!
//! Within a chunk, γ is the cumulative log decay, D_ij = exp(γ_i − γ_j), and S is the incoming state. Its tokens write U = (I +
//! A)⁻¹ β (V − e^γ K S), where A is the strictly lower triangle of β K Kᵀ ⊙ D.

use tch::Tensor;

/// Dependency order of the chunks' states.
#[derive(Debug)]
pub(super) struct Order {
    /// Each chunk's predecessor, counted from 1; 0 for a chunk that begins a sequence.
    pub(super) from: Tensor,
    /// First chunk and chunk count of each round; a round depends only on earlier ones.
    pub(super) rounds: Vec<(i64, i64)>,
}

/// Inputs of the recurrence, or their gradients: `[chunks, heads, tokens, width]`, 0 at padding.
#[derive(Debug)]
pub(super) struct Inputs {
    pub(super) q: Tensor,
    pub(super) k: Tensor,
    pub(super) v: Tensor,
    /// Write strength β, of width 1.
    pub(super) beta: Tensor,
    /// Log decay, of width 1.
    pub(super) decay: Tensor,
}

/// The recurrence's inputs and intermediate results.
pub(super) struct Scan {
    inputs: Inputs,
    /// D.
    between: Tensor,
    /// Decay from the chunk's start to each token, and from each token to the chunk's end.
    since: Tensor,
    until: Tensor,
    /// K Kᵀ ⊙ D below the diagonal, and Q Kᵀ ⊙ D.
    overlaps: Tensor,
    attention: Tensor,
    inverse: Tensor,
    /// S and U.
    before: Tensor,
    written: Tensor,
}

fn t(matrices: &Tensor) -> Tensor {
    matrices.transpose(-2, -1)
}

/// Sums along the last axis, with `keepdim`.
pub(super) fn sums(x: &Tensor) -> Tensor {
    x.sum_dim_intlist(-1, true, x.kind())
}

/// Selects the last token of each chunk.
fn last(x: &Tensor) -> Tensor {
    x.narrow(2, x.size()[2] - 1, 1)
}

impl Scan {
    /// Runs the recurrence from zeros, or from the `initial` states of the first round. Also returns the state after each chunk.
    pub(super) fn new(order: &Order, inputs: Inputs, initial: Option<&Tensor>) -> (Scan, Tensor) {
        let Inputs { q, k, v, beta, decay } = &inputs;
        let gamma = decay.cumsum(2, decay.kind());
        let between = (&gamma - t(&gamma)).tril(0).exp().tril(0);
        let (since, until) = (gamma.exp(), (last(&gamma) - &gamma).exp());
        let overlaps = (k.matmul(&t(k)) * &between).tril(-1);
        let identity = Tensor::eye(k.size()[2], (k.kind(), k.device())).expand_as(&overlaps);
        let inverse = (&overlaps * beta).linalg_solve_triangular(&identity, false, true, true);
        let (states, written, left) = (zero_states(&inputs), v.empty_like(), k * &until);
        for &(first, count) in &order.rounds {
            let own = |all: &Tensor| all.narrow(0, first, count);
            let state = match initial {
                Some(initial) if first == 0 => initial.shallow_clone(),
                _ => states.index_select(0, &own(&order.from)),
            };
            let new = own(&inverse).matmul(&((own(v) - own(k).matmul(&state) * own(&since)) * own(beta)));
            states.narrow(0, first + 1, count).copy_(&(state * last(&own(&since)) + t(&own(&left)).matmul(&new)));
            own(&written).copy_(&new);
        }
        let (before, after) = (states.index_select(0, &order.from), states.narrow(0, 1, k.size()[0]));
        if let Some(initial) = initial {
            before.narrow(0, 0, initial.size()[0]).copy_(initial);
        }
        let scan = Scan {
            attention: q.matmul(&t(k)) * &between,
            before,
            inputs,
            between,
            since,
            until,
            overlaps,
            inverse,
            written,
        };
        (scan, after)
    }

    /// The heads' outputs, `[chunks, heads, tokens, value_dim]`.
    pub(super) fn output(&self) -> Tensor {
        self.inputs.q.matmul(&self.before) * &self.since + self.attention.matmul(&self.written)
    }

    /// The gradients of the inputs, given that of the output.
    pub(super) fn backward(self, order: &Order, d_out: &Tensor) -> Inputs {
        let Inputs { q, k, v, beta, .. } = &self.inputs;
        let (left, d_read) = (k * &self.until, d_out * &self.since);
        let (d_after, d_wanted) = self.states_backward(order, &left, d_out, &d_read);
        let d_attention = d_out.matmul(&t(&self.written));
        let d_system = -d_wanted.matmul(&t(&self.written)).tril(-1);
        let (d_v, known) = (&d_wanted * beta, k.matmul(&self.before));
        let (d_known, d_left) = (-&d_v * &self.since, self.written.matmul(&t(&d_after)));
        let d_qk = &d_attention * &self.between;
        let d_kk = &d_system * beta * &self.between;
        let of_beta = d_system * &self.overlaps;
        // Terms that only cancel are left out (the diagonal, the last token's `until`): their rounding would swamp a strong decay.
        let of_between = (d_attention * &self.attention).tril(-1) + &of_beta * beta;
        let of_until = sums(&(&d_left * left));
        let _ = last(&of_until).zero_();
        let d_gamma = sums(&of_between) - sums(&t(&of_between))
            + sums(&(&d_read * q.matmul(&self.before) + &d_known * &known))
            - &of_until;
        // Every token of a chunk contributes to its last γ.
        let d_last = sums(&t(&of_until)) + sums(&t(&sums(&(d_after * &self.before)))) * last(&self.since);
        Inputs {
            q: d_qk.matmul(k) + d_read.matmul(&t(&self.before)),
            k: t(&d_qk).matmul(q)
                + (&d_kk + t(&d_kk)).matmul(k)
                + d_known.matmul(&t(&self.before))
                + d_left * &self.until,
            v: d_v,
            beta: sums(&(d_wanted * (v - known * &self.since))) + sums(&of_beta),
            decay: d_gamma.flip(2).cumsum(2, q.kind()).flip(2) + d_last,
        }
    }

    /// The gradients of the state after each chunk and of β (V − e^γ K S), from the last round to the first.
    fn states_backward(&self, order: &Order, left: &Tensor, d_out: &Tensor, d_read: &Tensor) -> (Tensor, Tensor) {
        let Inputs { q, k, beta, .. } = &self.inputs;
        let (mut d_states, d_wanted) = (zero_states(&self.inputs), d_out.empty_like());
        let d_written = t(&self.attention).matmul(d_out);
        let d_before = t(q).matmul(d_read);
        let erasing = k * beta * &self.since;
        for &(first, count) in order.rounds.iter().rev() {
            let own = |all: &Tensor| all.narrow(0, first, count);
            let d_after = d_states.narrow(0, first + 1, count);
            let d_own = t(&own(&self.inverse)).matmul(&(own(&d_written) + own(left).matmul(&d_after)));
            let d_state = d_after * last(&own(&self.since)) + own(&d_before) - t(&own(&erasing)).matmul(&d_own);
            let _ = d_states.index_add_(0, &own(&order.from), &d_state);
            own(&d_wanted).copy_(&d_own);
        }
        (d_states.narrow(0, 1, k.size()[0]), d_wanted)
    }
}

/// Zeros for the initial state of all sequences, then for the state after each chunk.
fn zero_states(Inputs { k, v, .. }: &Inputs) -> Tensor {
    let size = k.size();
    Tensor::zeros([size[0] + 1, size[1], size[3], v.size()[3]], (k.kind(), k.device()))
}
