//! Fused QK norm, RoPE and KV cache write on a GPU: the counterpart of the CPU's [`store`](crate::attention::store), with the
//! norm before it.
//!
//! A *row* is a sequence of the batch, which gets one new token per step. A *slot* of the cache holds the keys and
//! values of one sequence, in pages. The host computes each row's cache offsets once for several steps, and the kernel
//! advances them by a step counter on the GPU, so that a CUDA graph can be replayed without new arguments.

use tch::Device;

use crate::KernelError;
use crate::attention::gpu::{KvLayer, KvPointers, PagedLayout};
use crate::attention::{AttentionShape, TokenSlot};
use crate::cuda::{Floats, IndexTable, Kernel, Machine, Out, Real, Span, StepCounter, launch, sources};

const THREADS: u32 = 128;
/// Heads per thread block.
const HEADS_PER_BLOCK: usize = 4;

/// Fields of `struct Place` in the kernel.
const PLACE_FIELDS: usize = 5;

const STORE: Kernel = sources::ROTARY.kernel("rotary_store", THREADS);

/// The KV cache positions that each row writes in several decoding steps; shared by all layers.
#[derive(Debug)]
pub struct SlotMapping {
    shape: AttentionShape,
    /// The number of steps, then a `struct Place` per row.
    table: IndexTable,
    rows: usize,
    /// Positions that the RoPE table must cover.
    positions: usize,
    cache_len: usize,
}

/// The QKV projection's output, with the QK norm and RoPE to apply.
#[derive(Clone, Copy, Debug)]
pub struct QkvInput<'a> {
    /// Queries, keys and values, `[rows, heads + 2 · kv_heads, dim]`.
    pub qkv: Span<'a, Real>,
    /// Per-head QK norm, applied before RoPE.
    pub norms: Option<QkNormWeights<'a>>,
    /// `None` for learned position embeddings.
    pub angles: Option<RopeTable<'a>>,
}

/// Per-head RMSNorm of queries and keys.
#[derive(Clone, Copy, Debug)]
pub struct QkNormWeights<'a> {
    /// Weight for queries, `[dim]`.
    pub queries: Span<'a, Real>,
    /// Weight for keys, `[dim]`.
    pub keys: Span<'a, Real>,
    /// Added to each weight.
    pub offset: f32,
    /// Added to the mean square.
    pub eps: f32,
}

/// A [`Rotary`](super::Rotary) in device memory.
#[derive(Clone, Copy, Debug)]
pub struct RopeTable<'a> {
    /// Cosines and sines: [`table`](super::Rotary::table).
    pub table: Span<'a, f32>,
    /// Rotary dimension: [`dim`](super::Rotary::dim).
    pub dim: usize,
}

/// Destinations of a layer's queries, keys and values.
#[derive(Debug)]
pub struct QkvOutput<'a> {
    /// `[rows, heads · dim]`.
    pub queries: Out<'a, Real>,
    /// The layer's KV cache.
    pub layer: KvLayer<'a>,
}

#[derive(Clone, Copy)]
#[repr(C)]
struct QkNormArguments {
    weight: Floats,
    offset: f32,
    eps: f32,
}

#[derive(Clone, Copy)]
#[repr(C)]
struct StoreArguments {
    places: u64,
    step: StepCounter,
    qkv: Floats,
    queries: Floats,
    cached: KvPointers,
    query_norm: QkNormArguments,
    key_norm: QkNormArguments,
    angles: u64,
    rotary_dim: i64,
    heads: i64,
    kv_heads: i64,
    dim: i64,
}

impl SlotMapping {
    /// Maps `steps` decoding steps. `tokens` has each row's token at the first step, and every step advances each row
    /// by one position. No two tokens may be written to the same position of one slot.
    pub fn new(slots: &PagedLayout, tokens: &[TokenSlot], steps: usize, device: Device) -> Result<Self, KernelError> {
        let mut mapping = SlotMapping::idle(slots.shape(), tokens.len(), device)?;
        mapping.refill(slots, tokens, steps)?;
        Ok(mapping)
    }

    /// A mapping of `rows` idle rows.
    pub fn idle(shape: AttentionShape, rows: usize, device: Device) -> Result<Self, KernelError> {
        Ok(SlotMapping {
            shape,
            table: IndexTable::new(&vec![0; 1 + PLACE_FIELDS * rows], device)?,
            rows,
            positions: 0,
            cache_len: 0,
        })
    }

    /// Remaps the first rows, as [`SlotMapping::new`] does; the others are idle. Captured CUDA graphs stay valid.
    pub fn refill(&mut self, slots: &PagedLayout, tokens: &[TokenSlot], steps: usize) -> Result<(), KernelError> {
        let later_steps = steps.saturating_sub(1);
        let mut entries = Vec::with_capacity(1 + PLACE_FIELDS * self.rows);
        entries.push(steps as i64);

        for token in tokens {
            let slot = token.own.slot;
            let len = token.own.len;
            slots.check(slot, len + later_steps)?;
            let Some(position) = len.checked_sub(1) else {
                return Err(KernelError::invalid(format!("the span of a new token in slot {slot} is empty")));
            };
            let first = slots.element(slot, 0, position);
            let next_head = slots.element(slot, 1, position);

            // The kernel gets the offsets of two pages per row, so the steps may cross one page boundary at most.
            let page = slots.pages.size();
            let left_in_page = page - position % page;
            if steps > left_in_page + page {
                return Err(KernelError::invalid(format!("{steps} steps go beyond the next page of {page} positions")));
            }
            // If the steps stay on this page, the next may not exist. The offset is then unused, and any reserved
            // position will do.
            let next_page = slots.element(slot, 0, position + left_in_page.min(later_steps));
            entries.extend([token.position, first, next_head - first, left_in_page, next_page].map(|n| n as i64));
        }

        if tokens.len() > self.rows {
            return Err(KernelError::invalid(format!("{} tokens exceed the {} rows", tokens.len(), self.rows)));
        }
        entries.resize(1 + PLACE_FIELDS * self.rows, 0);
        self.table.refill(&entries)?;
        self.positions = tokens.iter().map(|token| token.position + steps).max().unwrap_or(0);
        self.cache_len = slots.len();
        Ok(())
    }

    /// Applies QK norm and RoPE, and writes the queries and the KV cache. `step`, `[1]`, counts the completed steps.
    pub fn store(
        &self,
        machine: &impl Machine,
        step: Span<i64>,
        input: &QkvInput,
        output: QkvOutput,
    ) -> Result<(), KernelError> {
        let AttentionShape { heads, kv_heads, dim, .. } = self.shape;
        let total_heads = heads + 2 * kv_heads;
        input.qkv.expect_len(self.rows * total_heads * dim, "elements of queries, keys and values")?;
        output.queries.expect_len(self.rows * heads * dim, "elements of queries")?;
        output.layer.expect_len(self.cache_len)?;
        let rotary_dim = input.angles.map_or(0, |angles| angles.dim);
        if let Some(angles) = &input.angles {
            let table_len = angles.table.len();
            if table_len < self.positions * rotary_dim || rotary_dim > dim {
                return Err(KernelError::invalid(format!(
                    "a RoPE table of {table_len} elements, {rotary_dim} per position, does not fit {} positions \
                     and a head size of {dim}",
                    self.positions
                )));
            }
        }
        if let Some(norms) = &input.norms {
            norms.queries.expect_len(dim, "weights of the queries' norm")?;
            norms.keys.expect_len(dim, "weights of the keys' norm")?;
        }

        let norm = |weight: fn(&QkNormWeights) -> Floats| QkNormArguments {
            weight: input.norms.as_ref().map_or(Floats::NULL, weight),
            offset: input.norms.map_or(0.0, |norms| norms.offset),
            eps: input.norms.map_or(0.0, |norms| norms.eps),
        };
        let arguments = StoreArguments {
            places: self.table.start(1),
            step: StepCounter::new(step, &self.table)?,
            qkv: input.qkv.floats(),
            queries: output.queries.floats(),
            cached: output.layer.cached(),
            query_norm: norm(|norms| norms.queries.floats()),
            key_norm: norm(|norms| norms.keys.floats()),
            angles: input.angles.map_or(0, |angles| angles.table.start()),
            rotary_dim: rotary_dim as i64,
            heads: heads as i64,
            kv_heads: kv_heads as i64,
            dim: dim as i64,
        };
        let blocks = [self.rows, total_heads.div_ceil(HEADS_PER_BLOCK), 1];
        // SAFETY: the struct mirrors the kernel's, and the sizes fit.
        unsafe { launch(machine, &STORE, blocks, &arguments) }
    }
}
