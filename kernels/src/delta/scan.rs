//! The chunkwise gated delta rule (Yang et al., 2024, section 3.3), forward and backward.
//!
//! Within a chunk, γ is the cumulative log decay, D_ij = exp(γ_i − γ_j), and S is the incoming state. Its tokens write U = (I +
//! A)⁻¹ β (V − e^γ K S), where A is the strictly lower triangle of β K Kᵀ ⊙ D.
//!
//! A chunk needs the state after its predecessor. A *round* is a set of chunks whose predecessors are all in earlier
//! rounds, and is computed as one batch. In the tensor of states, entry 0 is the zero state and entry `c + 1` is the
//! state after chunk `c`.

use tch::Tensor;

/// Dependency order of the chunks' states.
#[derive(Debug)]
pub(super) struct Order {
    /// Each chunk's predecessor, counted from 1; 0 for a chunk that begins a sequence.
    pub(super) predecessors: Tensor,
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
    /// D: the decay between each pair of tokens of a chunk.
    decay_matrix: Tensor,
    /// e^γ: the decay from the chunk's start to each token.
    decay_from_start: Tensor,
    /// The decay from each token to the chunk's end.
    decay_to_end: Tensor,
    /// K Kᵀ ⊙ D below the diagonal.
    overlaps: Tensor,
    /// Q Kᵀ ⊙ D.
    attention: Tensor,
    /// (I + A)⁻¹.
    inverse: Tensor,
    /// S: the state before each chunk.
    incoming_states: Tensor,
    /// U: the values that the tokens write to the state.
    written: Tensor,
}

/// Transposes each matrix of a batch.
fn t(matrices: &Tensor) -> Tensor {
    matrices.transpose(-2, -1)
}

/// Sums along the last axis, with `keepdim`.
pub(super) fn sums(x: &Tensor) -> Tensor {
    x.sum_dim_intlist(-1, true, x.kind())
}

/// Selects the last token of each chunk.
fn last_token(x: &Tensor) -> Tensor {
    x.narrow(2, x.size()[2] - 1, 1)
}

impl Scan {
    /// Runs the recurrence from zeros, or from the `initial` states of the first round. Also returns the state after each chunk.
    pub(super) fn new(order: &Order, inputs: Inputs, initial: Option<&Tensor>) -> (Scan, Tensor) {
        let Inputs { q, k, v, beta, decay } = &inputs;
        let gamma = decay.cumsum(2, decay.kind());
        // The inner `tril` keeps the positive exponents above the diagonal from overflowing.
        let decay_matrix = (&gamma - t(&gamma)).tril(0).exp().tril(0);
        let decay_from_start = gamma.exp();
        let decay_to_end = (last_token(&gamma) - &gamma).exp();

        let overlaps = (k.matmul(&t(k)) * &decay_matrix).tril(-1);
        let identity = Tensor::eye(k.size()[2], (k.kind(), k.device())).expand_as(&overlaps);
        // Solving with a unit diagonal supplies the I of I + A.
        let inverse = (&overlaps * beta).linalg_solve_triangular(&identity, false, true, true);

        // Only the states are sequential. The chunks of one round are computed together.
        let states = zero_states(&inputs);
        let written = v.empty_like();
        let decayed_keys = k * &decay_to_end;
        for &(first, count) in &order.rounds {
            let in_round = |chunks: &Tensor| chunks.narrow(0, first, count);
            let state = match initial {
                Some(initial) if first == 0 => initial.shallow_clone(),
                _ => states.index_select(0, &in_round(&order.predecessors)),
            };
            let updates = in_round(&inverse)
                .matmul(&((in_round(v) - in_round(k).matmul(&state) * in_round(&decay_from_start)) * in_round(beta)));
            states.narrow(0, first + 1, count).copy_(
                &(state * last_token(&in_round(&decay_from_start)) + t(&in_round(&decayed_keys)).matmul(&updates)),
            );
            in_round(&written).copy_(&updates);
        }

        let incoming_states = states.index_select(0, &order.predecessors);
        let outgoing_states = states.narrow(0, 1, k.size()[0]);
        if let Some(initial) = initial {
            incoming_states.narrow(0, 0, initial.size()[0]).copy_(initial);
        }

        let scan = Scan {
            attention: q.matmul(&t(k)) * &decay_matrix,
            incoming_states,
            inputs,
            decay_matrix,
            decay_from_start,
            decay_to_end,
            overlaps,
            inverse,
            written,
        };
        (scan, outgoing_states)
    }

    /// The heads' outputs, `[chunks, heads, tokens, value_dim]`.
    pub(super) fn output(&self) -> Tensor {
        self.inputs.q.matmul(&self.incoming_states) * &self.decay_from_start + self.attention.matmul(&self.written)
    }

    /// The gradients of the inputs, given that of the output.
    pub(super) fn backward(self, order: &Order, d_out: &Tensor) -> Inputs {
        let Inputs { q, k, v, beta, .. } = &self.inputs;
        let decayed_keys = k * &self.decay_to_end;
        let d_read = d_out * &self.decay_from_start;
        let (d_outgoing, d_rhs) = self.states_backward(order, &decayed_keys, d_out, &d_read);

        let d_attention = d_out.matmul(&t(&self.written));
        let d_system = -d_rhs.matmul(&t(&self.written)).tril(-1);
        let d_v = &d_rhs * beta;
        let predicted = k.matmul(&self.incoming_states);
        let d_predicted = -&d_v * &self.decay_from_start;
        let d_decayed_keys = self.written.matmul(&t(&d_outgoing));
        let d_qk = &d_attention * &self.decay_matrix;
        let d_kk = &d_system * beta * &self.decay_matrix;
        let beta_terms = d_system * &self.overlaps;

        // Terms that cancel exactly are omitted (the diagonal, and the last token's `decay_to_end`): under a strong
        // decay, their rounding errors would exceed the gradient.
        let matrix_terms = (d_attention * &self.attention).tril(-1) + &beta_terms * beta;
        let to_end_terms = sums(&(&d_decayed_keys * decayed_keys));
        let _ = last_token(&to_end_terms).zero_();
        let d_gamma = sums(&matrix_terms) - sums(&t(&matrix_terms))
            + sums(&(&d_read * q.matmul(&self.incoming_states) + &d_predicted * &predicted))
            - &to_end_terms;
        // Every token of a chunk contributes to its last γ.
        let d_last = sums(&t(&to_end_terms))
            + sums(&t(&sums(&(d_outgoing * &self.incoming_states)))) * last_token(&self.decay_from_start);

        Inputs {
            q: d_qk.matmul(k) + d_read.matmul(&t(&self.incoming_states)),
            k: t(&d_qk).matmul(q)
                + (&d_kk + t(&d_kk)).matmul(k)
                + d_predicted.matmul(&t(&self.incoming_states))
                + d_decayed_keys * &self.decay_to_end,
            v: d_v,
            beta: sums(&(d_rhs * (v - predicted * &self.decay_from_start))) + sums(&beta_terms),
            decay: d_gamma.flip(2).cumsum(2, q.kind()).flip(2) + d_last,
        }
    }

    /// The gradients of the state after each chunk and of the right-hand side β (V − e^γ K S), from the last round to
    /// the first.
    fn states_backward(
        &self,
        order: &Order,
        decayed_keys: &Tensor,
        d_out: &Tensor,
        d_read: &Tensor,
    ) -> (Tensor, Tensor) {
        let Inputs { q, k, beta, .. } = &self.inputs;
        let mut d_states = zero_states(&self.inputs);
        let d_rhs = d_out.empty_like();
        let d_written = t(&self.attention).matmul(d_out);
        let d_incoming = t(q).matmul(d_read);
        let erasing = k * beta * &self.decay_from_start;

        for &(first, count) in order.rounds.iter().rev() {
            let in_round = |chunks: &Tensor| chunks.narrow(0, first, count);
            let d_outgoing = d_states.narrow(0, first + 1, count);
            let d_round_rhs = t(&in_round(&self.inverse))
                .matmul(&(in_round(&d_written) + in_round(decayed_keys).matmul(&d_outgoing)));
            let d_state = d_outgoing * last_token(&in_round(&self.decay_from_start)) + in_round(&d_incoming)
                - t(&in_round(&erasing)).matmul(&d_round_rhs);
            let _ = d_states.index_add_(0, &in_round(&order.predecessors), &d_state);
            in_round(&d_rhs).copy_(&d_round_rhs);
        }
        (d_states.narrow(0, 1, k.size()[0]), d_rhs)
    }
}

/// Zeros for the initial state of all sequences, then for the state after each chunk.
fn zero_states(Inputs { k, v, .. }: &Inputs) -> Tensor {
    let size = k.size();
    Tensor::zeros([size[0] + 1, size[1], size[3], v.size()[3]], (k.kind(), k.device()))
}
