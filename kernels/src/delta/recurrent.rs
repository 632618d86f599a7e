//! Recurrent gated DeltaNet for decoding: per-sequence states, and the token-by-token update on CPU and GPU.
//!
//! Each head has its own copy of the conv state (the convolution's last inputs), so heads share nothing mutable.

use std::collections::HashMap;

use rlhf_checkpoint::delta::{Delta, OutputGate};
use tch::{Device, Kind, Tensor};

use super::{UNIT_EPS, Weights, plain};
use crate::cuda::{Floats, IndexTable, Kernel, Machine, Out, Real, Span, launch, sources};
use crate::math::{silu, sum_of};
use crate::panel::{LANES, Panels};
use crate::parallel::{SharedSlice, for_each};
use crate::simd::{dispatch, madd};
use crate::slices::slice_mut;
use crate::{FastPath, KernelError};

const ADVANCE: Kernel = sources::DELTA.kernel("delta_advance", 128);

/// Recurrent and conv states of each sequence ("slot") for all gated DeltaNet layers of a model, in f32.
#[derive(Debug)]
pub struct States {
    shape: Delta,
    layers: usize,
    device: Device,
    /// `[layers, heads, state]`.
    of_slot: HashMap<usize, Tensor>,
}

/// Device table with two entries per row of a step: the address of its sequence's state, and the sequence's number of rows.
/// That number is −1 in all but the sequence's first row, and 0 in an idle row.
#[derive(Debug)]
pub struct StateTable(Tensor);

/// The states of the sequences of a prefill pass, which shares their memory with [`States`].
#[derive(Debug)]
pub struct SequenceStates {
    /// Each `[layers, heads, state]`.
    states: Vec<Tensor>,
    addresses: IndexTable,
    shape: Delta,
    layers: usize,
}

#[derive(Clone, Copy)]
#[repr(C)]
struct AdvanceArguments {
    projected: Floats,
    out: Floats,
    weights: [Floats; 4],
    runs: u64,
    before: i64,
    sizes: [i64; 5],
    eps: [f32; 2],
    has_sigmoid_gate: i64,
}

impl StateTable {
    /// A table of `rows` idle rows.
    pub fn idle(rows: usize, device: Device) -> StateTable {
        StateTable(Tensor::zeros([rows as i64, 2], (Kind::Int64, device)))
    }
}

impl SequenceStates {
    /// A view of each sequence's state in a layer, `[heads, state]`.
    pub fn layer(&self, layer: usize) -> Vec<Tensor> {
        self.states.iter().map(|state| state.get(layer as i64)).collect()
    }

    /// The device address of the table of state pointers.
    pub(super) fn addresses(&self) -> u64 {
        self.addresses.start(0)
    }

    /// Fails unless there is a state of this layer for each of `roots` branches, and no other branch.
    pub(super) fn expect_fit(
        &self,
        shape: &Delta,
        layer: usize,
        [roots, children]: [usize; 2],
    ) -> Result<(), KernelError> {
        let count = self.states.len();
        if *shape == self.shape && layer < self.layers && [roots, children] == [count, 0] {
            return Ok(());
        }
        Err(KernelError::invalid(format!(
            "{count} states do not fit {roots} sequences and {children} further branches in layer {layer} of {shape:?}"
        )))
    }
}

impl States {
    /// Largest key and value head size that the CUDA kernel supports.
    pub const WIDEST: usize = 256;

    /// States for `layers` layers, with no slot allocated yet.
    pub fn new(shape: Delta, layers: usize, device: Device) -> States {
        States { shape, layers, device, of_slot: HashMap::new() }
    }

    /// Begins a sequence in a slot, from a copy of another slot's state or from zeros.
    pub fn begin(&mut self, slot: usize, after: Option<usize>) {
        let size = [self.layers, self.shape.heads, self.shape.state()].map(|n| n as i64);
        let state = match after {
            Some(other) => self.of_slot[&other].copy(),
            None => Tensor::zeros(size, (Kind::Float, self.device)),
        };
        self.of_slot.insert(slot, state);
    }

    /// Frees the state of a slot.
    pub fn release(&mut self, slot: usize) {
        self.of_slot.remove(&slot);
    }

    /// The states of these distinct slots, for [`super::ChunkedDelta::advance`].
    pub fn of_slots(&self, slots: impl Iterator<Item = usize>) -> Result<SequenceStates, KernelError> {
        let states: Vec<Tensor> = slots.map(|slot| self.of_slot[&slot].shallow_clone()).collect();
        let addresses: Vec<i64> = states.iter().map(|state| state.data_ptr() as i64).collect();
        Ok(SequenceStates {
            addresses: IndexTable::new(&addresses, self.device)?,
            states,
            shape: self.shape,
            layers: self.layers,
        })
    }

    /// Advances `slots[r]` by the token in row `r` of a layer's projection, on the CPU. Rows of a slot are adjacent.
    pub fn advance(
        &mut self,
        layer: usize,
        weights: &Weights<&[f32]>,
        slots: &[usize],
        projected: &Panels,
        out: &mut Panels,
    ) {
        let shape = self.shape;
        assert_eq!((projected.rows(), projected.features()), (slots.len(), shape.width()));
        out.widen(shape.values());
        out.resize(slots.len());
        let out = SharedSlice::new(out.floats_mut());

        let mut states: Vec<_> =
            runs(slots).map(|rows| (self.of_slot[&slots[rows.start]].get(layer as i64), rows)).collect();
        let runs: Vec<_> =
            states.iter_mut().map(|(state, rows)| (SharedSlice::new(slice_mut::<f32>(state)), rows.clone())).collect();

        // Threads begin at different heads, whose outputs are in different cache lines.
        for_each(shape.heads * runs.len(), |item| {
            let head = item / runs.len();
            let (state, rows) = &runs[item % runs.len()];
            // SAFETY: a head of a sequence is one item's alone.
            let state = unsafe { state.slice(head * shape.state(), shape.state()) };
            for row in rows.clone() {
                let read = one_token(&shape, weights, head, projected, row, state);
                for (feature, x) in (head * shape.value_dim..).zip(read) {
                    // SAFETY: only this item writes this head's output for these rows.
                    unsafe { out.write(Panels::index(shape.values(), row, feature), x) };
                }
            }
        });
    }

    /// Assigns slots to the table's first rows; valid until one of these slots is released.
    pub fn fill(&self, table: &mut StateTable, slots: &[usize]) {
        let mut entries = vec![[0; 2]; table.0.size()[0] as usize];
        for rows in runs(slots) {
            entries[rows.clone()].fill([0, -1]);
            entries[rows.start] = [self.of_slot[&slots[rows.start]].data_ptr() as i64, rows.len() as i64];
        }
        table.0.copy_(&Tensor::from_slice(entries.as_flattened()).view([-1, 2]));
    }

    /// [`States::advance`] on a GPU, from `[rows, width]` to `[rows, values]`. It allocates nothing.
    pub fn advance_on_gpu(
        &self,
        machine: &impl Machine,
        layer: usize,
        weights: &Weights<Tensor>,
        table: &StateTable,
        projected: &Tensor,
        out: &mut Tensor,
    ) -> Result<(), KernelError> {
        let shape = &self.shape;
        let rows = table.0.size()[0] as usize;
        if layer >= self.layers || shape.key_dim.max(shape.value_dim) > States::WIDEST {
            return Err(KernelError::invalid(format!(
                "layer {layer} has no state, or the heads of {shape:?} are too large"
            )));
        }
        if !FastPath::RecurrentDelta.is_enabled() {
            let states = self.of_slot.values();
            return plain::advance(shape, weights, (states, layer), &table.0, projected, out);
        }

        let projected = Span::<Real>::of(projected)?;
        projected.expect_len(rows * shape.width(), "inputs")?;
        let out = Out::<Real>::of(out)?;
        out.expect_len(rows * shape.values(), "outputs")?;

        let arguments = AdvanceArguments {
            projected: projected.floats(),
            out: out.floats(),
            weights: weights.floats(shape)?,
            runs: Span::<i64>::of(&table.0)?.start(),
            before: (layer * shape.heads) as i64,
            sizes: [shape.key_heads, shape.heads, shape.key_dim, shape.value_dim, shape.taps].map(|n| n as i64),
            eps: [UNIT_EPS as f32, shape.eps as f32],
            has_sigmoid_gate: (shape.output_gate == OutputGate::Sigmoid).into(),
        };
        // SAFETY: the struct mirrors the kernel's, the sizes fit, and the table has states that are not released.
        unsafe { launch(machine, &ADVANCE, [rows, shape.heads, 1], &arguments) }
    }
}

/// The rows of each slot.
fn runs(slots: &[usize]) -> impl Iterator<Item = std::ops::Range<usize>> {
    slots.chunk_by(|a, b| a == b).scan(0, |end, run| {
        let start = *end;
        *end += run.len();
        Some(start..*end)
    })
}

dispatch! {
    /// Updates a head's state with one row's token, and returns the head's output.
    fn one_token(shape: &Delta, weights: &Weights<&[f32]>, head: usize, projected: &Panels, row: usize, state: &mut [f32]) -> Vec<f32> = one_token_body
}

#[inline(always)]
fn one_token_body<const FMA: bool>(
    shape: &Delta,
    weights: &Weights<&[f32]>,
    head: usize,
    projected: &Panels,
    row: usize,
    state: &mut [f32],
) -> Vec<f32> {
    let key_dim = shape.key_dim;
    let value_dim = shape.value_dim;
    let taps = shape.taps;
    let panel = projected.panel(row / LANES);
    let input = |feature: usize| panel[feature].0[row % LANES];
    let (state, history) = state.split_at_mut(key_dim * value_dim);

    // Causal convolution, which also shifts the new input into the conv state.
    let query_start = head / (shape.heads / shape.key_heads) * key_dim;
    let head_offset = head * value_dim;
    let key_start = shape.keys() + query_start;
    let value_start = 2 * shape.keys() + head_offset;
    let channels =
        [query_start..query_start + key_dim, key_start..key_start + key_dim, value_start..value_start + value_dim];
    let mut mixed = vec![0.0; 2 * key_dim + value_dim];
    for (local, channel) in channels.into_iter().flatten().enumerate() {
        let conv_weights = &weights.taps[channel * taps..][..taps];
        let earlier = &mut history[local * (taps - 1)..][..taps - 1];
        let mut later = input(channel);
        mixed[local] = later * conv_weights[taps - 1];
        for (x, factor) in earlier.iter_mut().zip(conv_weights).rev() {
            mixed[local] += *x * factor;
            std::mem::swap(x, &mut later);
        }
    }
    mixed.iter_mut().for_each(|x| *x = silu::<FMA>(*x));

    let (qk, v) = mixed.split_at_mut(2 * key_dim);
    for unit in qk.chunks_exact_mut(key_dim) {
        let inv_norm = (sum_of(unit, unit, |x, _| x * x) + UNIT_EPS as f32).sqrt().recip();
        unit.iter_mut().for_each(|x| *x *= inv_norm);
    }
    let (q, k) = qk.split_at(key_dim);

    // β is a sigmoid. The decay has a softplus, in the form that cannot overflow.
    let beta_feature = shape.channels() + shape.values() + head;
    let beta = 1.0 / (1.0 + (-input(beta_feature)).exp());
    let dt = input(beta_feature + shape.heads) + weights.bias[head];
    let decay = (-weights.log_rate[head].exp() * (dt.max(0.0) + (-dt.abs()).exp().ln_1p())).exp();

    // The delta rule: u = β (v − decay · Sᵀ k), then S = decay · S + k uᵀ, and the output is Sᵀ q.
    // `output` first holds Sᵀ k, and u overwrites `v`.
    let mut output = vec![0.0; value_dim];
    for (state_row, k) in state.chunks_exact(value_dim).zip(k) {
        output.iter_mut().zip(state_row).for_each(|(sum, s)| *sum = madd::<FMA>(*s, *k, *sum));
    }
    for (v, predicted) in v.iter_mut().zip(&mut output) {
        *v = beta * (*v - decay * std::mem::take(predicted));
    }
    for ((state_row, k), q) in state.chunks_exact_mut(value_dim).zip(k).zip(q) {
        for ((s, update), sum) in state_row.iter_mut().zip(&*v).zip(&mut output) {
            *s = madd::<FMA>(*k, *update, decay * *s);
            *sum = madd::<FMA>(*s, *q, *sum);
        }
    }

    // Gated RMSNorm, with the query's scale 1 / √key_dim folded in.
    let mean = sum_of(&output, &output, |x, _| x * x) / (key_dim * value_dim) as f32;
    let inv_norm = ((mean + shape.eps as f32) * key_dim as f32).sqrt().recip();
    for (j, x) in output.iter_mut().enumerate() {
        let logit = input(shape.channels() + head_offset + j);
        let gate = match shape.output_gate {
            OutputGate::Silu => silu::<FMA>(logit),
            OutputGate::Sigmoid => 1.0 / (1.0 + (-logit).exp()),
        };
        *x *= inv_norm * weights.norm[j] * gate;
    }
    output
}
