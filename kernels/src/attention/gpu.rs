//! Paged attention on a GPU: the KV cache's layout and tensors, and the plan and launcher of the split-KV decoding kernel.
//!
//! A *slot* of the cache holds the keys and values of one prompt or response. A *row* is a sequence of the batch, which
//! gets one new token per step. It attends to its prompt's slot, if it shares one, and to its own slot.
//!
//! As in Flash-Decoding, the work is divided into *splits*: one page of a slot against up to sixteen queries. A first
//! kernel writes a partial result (a *part*) for each split and row, and a second merges the parts of each row.

use std::borrow::Cow;

use tch::{Device, Kind, Tensor};

use super::{AttentionShape, PageTable, ScoreConfig, TokenSlot};
use crate::cuda::{
    Floats, IndexTable, Kernel, Machine, Out, Real, Span, StepCounter, is_ampere_or_later, kind_code, launch, sources,
};
use crate::{FastPath, KernelError};

const THREADS: u32 = 128;
/// Largest page size, in positions. A thread block reads one page as a split. This size keeps a block's output small
/// relative to its input, and still gives enough blocks to fill a GPU.
pub const LARGEST_PAGE: usize = 256;
/// Largest head size: that of DeepSeek's latents with their RoPE key.
pub const LARGEST_HEAD: usize = 576;
/// Fields of `struct Split` in the kernel.
const SPLIT_FIELDS: usize = 10;
/// Fields of `struct Row` in the kernel.
const ROW_FIELDS: usize = 3;
/// Maximum queries per split: the rows of a tensor-core product.
const SPLIT_QUERIES: usize = 16;
/// Bytes of a vectorised load or an asynchronous copy.
const ALIGNMENT: u64 = 16;
/// Heads that a thread block of [`JOIN`] merges.
const HEADS_PER_JOIN: usize = 4;

const NARROW: Kernel = sources::ATTENTION.kernel("attention_narrow", THREADS);
const WIDE: Kernel = sources::ATTENTION.kernel("attention_wide", THREADS);
const WIDEST: Kernel = sources::ATTENTION.kernel("attention_widest", THREADS);
const MMA_64: Kernel = sources::ATTENTION.kernel("attention_mma_64", 32);
const MMA_128: Kernel = sources::ATTENTION.kernel("attention_mma_128", 32);
const MMA_256: Kernel = sources::ATTENTION.kernel("attention_mma_256", 32);
const MMA_LATENT: Kernel = sources::ATTENTION.kernel("attention_mma_latent", 96);
const JOIN: Kernel = sources::ATTENTION.kernel("attention_join", THREADS);

/// The fastest units of a GPU for attention's matrix products.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Cores {
    /// Tensor cores for bf16, from compute capability 8.0 on.
    Tensor,
    /// CUDA cores, in f32.
    Cuda,
}

/// Layout of the slots in each layer's key tensor and value tensor: pages of `[kv_heads, positions, dim]`.
#[derive(Clone, Debug)]
pub struct PagedLayout {
    shape: AttentionShape,
    /// The KV heads of a page. Several narrow layers may share a tensor, and then it has those of all.
    page_heads: usize,
    /// The layer's first head among them.
    first_head: usize,
    /// The page table.
    pub pages: PageTable,
}

/// The KV cache's tensors: each layer's keys (after RoPE) and values, each at least [`PagedLayout::len`] elements. Kernels read
/// their addresses from device memory, so a captured CUDA graph survives their reallocation.
#[derive(Debug)]
pub struct KvTensors {
    /// Per layer, the addresses of its keys and of its values.
    table: IndexTable,
    count: usize,
    kind: Kind,
    contents: CacheContents,
    tensors: Vec<[Tensor; 2]>,
}

/// The vectors that a KV cache holds per token and KV head.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CacheContents {
    /// A key and a value.
    KeysAndValues,
    /// One vector that is both, so a layer's two tensors share their memory. Writes of values are dropped.
    Latents,
}

/// One layer of [`KvTensors`].
#[derive(Clone, Copy, Debug)]
pub struct KvLayer<'a> {
    cache: &'a KvTensors,
    index: usize,
}

/// `struct KvPointers` of `device.h`.
#[derive(Clone, Copy, Debug)]
#[repr(C)]
pub(crate) struct KvPointers {
    places: u64,
    kind: u64,
}

/// Paged attention's metadata for several decoding steps; shared by all layers with the same [`ScoreConfig`].
#[derive(Debug)]
pub struct AttentionPlan {
    shape: AttentionShape,
    rule: ScoreConfig,
    pub(super) cores: Cores,
    /// The number of steps, the rows, then the splits.
    table: IndexTable,
    pub(super) splits: usize,
    /// The number of splits that the table has room for.
    capacity: usize,
    /// The number of partial results that the scratch memory has room for.
    parts: usize,
    rows: usize,
    /// Elements that a layer's keys must have.
    cache_len: usize,
}

/// The splits of an [`AttentionPlan`] under construction.
struct Splits<'a> {
    slots: &'a PagedLayout,
    entries: Vec<i64>,
    /// Partial results of the rows so far.
    parts: usize,
}

/// Positions of a slot that some rows attend to.
struct ReadSpan {
    slot: usize,
    /// Length at step 0 and at the last step.
    len: [usize; 2],
    /// Positions of the sequence that precede the span.
    prefix_len: usize,
    /// First position of the sequence inside any row's window at step 0.
    window_start: i64,
    /// First row and number of rows.
    rows: (usize, usize),
}

#[derive(Clone, Copy)]
#[repr(C)]
struct AttendArguments {
    splits: u64,
    rows: u64,
    step: StepCounter,
    queries: Floats,
    cached: KvPointers,
    parts: u64,
    out: Floats,
    lse: u64,
    kv_heads: i64,
    group_size: i64,
    dim: i64,
    scale: f32,
    cap: f32,
}

impl PagedLayout {
    /// Reserves `capacities[i]` positions in slot `i`, in pages of `page`. The head size is a multiple of 4, at most [`LARGEST_HEAD`].
    pub fn new(shape: AttentionShape, page: usize, capacities: &[usize]) -> Result<Self, KernelError> {
        let is_divisible = shape.dim.is_multiple_of(4) && shape.heads.is_multiple_of(shape.kv_heads);
        if shape.dim > LARGEST_HEAD || !is_divisible {
            return Err(KernelError::unsupported(format!("attention on a GPU does not support {shape:?}")));
        }

        let mut pages = PageTable::new(page);
        for (slot, positions) in capacities.iter().enumerate() {
            pages.reserve(slot, *positions);
        }
        Ok(PagedLayout { shape, page_heads: shape.kv_heads, first_head: 0, pages })
    }

    /// The layout of the `part`-th of several layers with this shape that share the pages' width.
    pub fn of_part(&self, shape: AttentionShape, part: usize) -> Cow<'_, PagedLayout> {
        if part == 0 && (AttentionShape { layers: self.shape.layers, ..shape }) == self.shape {
            return Cow::Borrowed(self);
        }

        let width = self.page_heads * self.shape.dim;
        let fits = width.is_multiple_of(shape.dim) && (part + 1) * shape.kv_heads * shape.dim <= width;
        assert!(fits, "part {part} of {shape:?} is outside a page of width {width}");
        let pages = self.pages.clone();
        Cow::Owned(PagedLayout { shape, page_heads: width / shape.dim, first_head: part * shape.kv_heads, pages })
    }

    /// Elements of a layer's keys.
    pub fn len(&self) -> usize {
        self.elements(self.pages.count())
    }

    /// Elements of a layer's keys in `pages` pages.
    pub fn elements(&self, pages: usize) -> usize {
        pages * self.page_heads * self.pages.size() * self.shape.dim
    }

    /// Whether no page is allocated.
    pub fn is_empty(&self) -> bool {
        self.pages.count() == 0
    }

    /// The heads of the layer.
    pub fn shape(&self) -> AttentionShape {
        self.shape
    }

    /// Fails unless the slot has capacity for `positions` positions.
    pub(crate) fn check(&self, slot: usize, positions: usize) -> Result<(), KernelError> {
        if positions > self.pages.capacity(slot) {
            return Err(KernelError::invalid(format!(
                "slot {slot} of the cache has no capacity for {positions} positions"
            )));
        }
        Ok(())
    }

    /// Element offset of KV head `head` at a position of a slot.
    pub fn element(&self, slot: usize, head: usize, position: usize) -> usize {
        let page = self.pages.page(slot, position);
        let size = self.pages.size();
        ((page * self.page_heads + self.first_head + head) * size + position % size) * self.shape.dim
    }
}

impl KvTensors {
    /// A cache of `count` layers in `kind`, one of [`Real`], without tensors yet.
    pub fn new(count: usize, contents: CacheContents, kind: Kind, device: Device) -> Result<Self, KernelError> {
        Ok(KvTensors { table: IndexTable::new(&vec![0; 2 * count], device)?, count, kind, contents, tensors: vec![] })
    }

    /// Replaces the key and value tensors of all layers. An empty list frees their memory, and no kernel that reads the cache
    /// may then be launched.
    pub fn hold(&mut self, tensors: Vec<[Tensor; 2]>) -> Result<(), KernelError> {
        let mut addresses = vec![];
        for tensor in tensors.iter().flatten() {
            let span = Span::<Real>::of(tensor)?;
            span.expect_len(tensors[0][0].numel(), "elements of a layer")?;
            if span.kind() != self.kind {
                return Err(KernelError::invalid(format!(
                    "expected a KV cache in {:?}, found {:?}",
                    self.kind,
                    span.kind()
                )));
            }
            if !span.start().is_multiple_of(ALIGNMENT) {
                return Err(KernelError::invalid(format!("the KV cache is not aligned to {ALIGNMENT} bytes")));
            }
            addresses.push(span.start() as i64);
        }
        if !tensors.is_empty() && tensors.len() != self.count {
            return Err(KernelError::invalid(format!("expected {} cache layers, found {}", self.count, tensors.len())));
        }

        addresses.resize(2 * self.count, 0);
        self.table.refill(&addresses)?;
        self.tensors = tensors;
        Ok(())
    }

    /// Grows each tensor to `len` elements, keeping its contents. Peak memory has one old tensor beside the new ones.
    pub fn grow(&mut self, len: usize, device: Device) -> Result<(), KernelError> {
        let mut tensors = std::mem::take(&mut self.tensors);
        let empty = |len: usize| Tensor::empty([len as i64], (self.kind, device));
        tensors.resize_with(self.count, || [empty(0), empty(0)]);

        let grown = |tensor: &Tensor| {
            let larger = empty(len);
            larger.narrow(0, 0, tensor.numel() as i64).copy_(tensor);
            larger
        };
        for [keys, values] in &mut tensors {
            *keys = grown(keys);
            *values = match self.contents {
                CacheContents::KeysAndValues => grown(values),
                CacheContents::Latents => keys.shallow_clone(),
            };
        }
        self.hold(tensors)
    }

    /// The keys and values of a layer.
    pub fn tensors(&self, index: usize) -> &[Tensor; 2] {
        &self.tensors[index]
    }

    /// One layer, as kernels take it.
    pub fn layer(&self, index: usize) -> KvLayer<'_> {
        KvLayer { cache: self, index }
    }
}

impl KvLayer<'_> {
    /// Fails unless keys and values each have at least `len` elements.
    #[track_caller]
    pub(crate) fn expect_len(&self, len: usize) -> Result<(), KernelError> {
        match self.cache.tensors.get(self.index) {
            Some([keys, _]) if keys.numel() >= len => Ok(()),
            _ => Err(KernelError::invalid(format!("the cache of layer {} has under {len} elements", self.index))),
        }
    }

    pub(crate) fn cached(&self) -> KvPointers {
        KvPointers { places: self.cache.table.start(2 * self.index), kind: kind_code(self.cache.kind) }
    }
}

impl AttentionPlan {
    /// Plans `steps` decoding steps: `tokens` are those of the first, and every step advances each row by one position.
    /// Rows of a group are adjacent, so that their prompt is read once.
    pub fn new(
        slots: &PagedLayout,
        tokens: &[TokenSlot],
        rule: &ScoreConfig,
        steps: usize,
        device: Device,
    ) -> Result<Self, KernelError> {
        let mut plan = AttentionPlan::idle(slots.shape, rule, tokens.len(), device)?;
        plan.refill(slots, tokens, steps)?;
        Ok(plan)
    }

    /// A plan of `rows` idle rows.
    pub fn idle(shape: AttentionShape, rule: &ScoreConfig, rows: usize, device: Device) -> Result<Self, KernelError> {
        Ok(AttentionPlan {
            shape,
            rule: *rule,
            cores: if is_ampere_or_later(device) { Cores::Tensor } else { Cores::Cuda },
            table: IndexTable::new(&vec![0; 1 + ROW_FIELDS * rows], device)?,
            splits: 0,
            capacity: 0,
            parts: 0,
            rows,
            cache_len: 0,
        })
    }

    /// Replans the first rows, as [`AttentionPlan::new`] does; the others are idle. Returns whether the plan fits its
    /// previous capacity. If so, CUDA graphs captured with the same number of [`blocks`](Self::blocks) stay valid. If
    /// not, [`scratch`](Self::scratch) may have grown.
    pub fn refill(&mut self, slots: &PagedLayout, tokens: &[TokenSlot], steps: usize) -> Result<bool, KernelError> {
        if tokens.len() > self.rows {
            return Err(KernelError::invalid(format!("{} tokens exceed the {} rows", tokens.len(), self.rows)));
        }

        let mut splits = Splits { slots, entries: vec![], parts: 0 };
        let later_steps = steps.saturating_sub(1);
        // Full attention is a window longer than any sequence.
        let window = self.rule.window.map_or(i64::MAX / 2, |window| window as i64);
        let window_start = |token: &TokenSlot| {
            let total = token.context.map_or(0, |c| c.len) + token.own.len;
            total as i64 - window
        };

        let mut entries = vec![steps as i64];
        let mut first_row = 0;
        // Adjacent rows with the same prompt share the splits of that prompt. Each then adds those of its own slot.
        for group in tokens.chunk_by(|a, b| a.context.is_some() && a.context == b.context) {
            let prefix_len = group[0].context.map_or(0, |c| c.len);
            let context = group[0].context.map(|context| ReadSpan {
                slot: context.slot,
                len: [context.len; 2],
                prefix_len: 0,
                window_start: group.iter().map(window_start).min().unwrap_or(0),
                rows: (first_row, group.len()),
            });
            let prefix_splits = match context {
                Some(context) => splits.add_span(context, 0)?,
                None => 0,
            };

            for (row, token) in (first_row..).zip(group) {
                let own = ReadSpan {
                    slot: token.own.slot,
                    len: [token.own.len, token.own.len + later_steps],
                    prefix_len,
                    window_start: window_start(token),
                    rows: (row, 1),
                };
                let count = prefix_splits + splits.add_span(own, prefix_splits)?;
                entries.extend([splits.parts as i64, count as i64, window_start(token)]);
                splits.parts += count;
            }
            first_row += group.len();
        }

        let count = splits.entries.len() / SPLIT_FIELDS;
        let parts = splits.parts;
        let fits = count <= self.capacity && parts <= self.parts;
        if !fits {
            // Lengths vary between batches, so leave headroom.
            let granularity = parts.next_power_of_two().div_ceil(8);
            self.parts = self.parts.max(parts.next_multiple_of(granularity));
            self.capacity = self.capacity.max(count.next_power_of_two());
        }

        self.splits = count;
        entries.resize(self.first_split(), 0);
        entries.extend(splits.entries);
        entries.resize(self.first_split() + SPLIT_FIELDS * self.capacity, 0);
        self.table.refill(&entries)?;
        self.cache_len = slots.len();
        Ok(fits)
    }

    /// Thread blocks per KV head, padded to a power of two with idle ones so that few grid sizes occur.
    pub fn blocks(&self) -> usize {
        match self.splits {
            0 => 0,
            splits => splits.next_power_of_two(),
        }
    }

    /// Offset of the splits in the table.
    fn first_split(&self) -> usize {
        1 + ROW_FIELDS * self.rows
    }

    /// Elements of scratch memory for [`attend`](Self::attend).
    pub fn scratch(&self) -> usize {
        // Per part and head: the weighted values, the sum of weights, the largest score, and padding to 16 bytes.
        self.parts * self.shape.heads * (self.shape.dim + 4)
    }

    /// `softmax(q kᵀ · scale) v` for every row: `queries` and `out` are `[rows, heads · dim]`; `step`, `[1]`, counts the
    /// completed steps.
    ///
    /// `lse`, `[rows, heads]`, gets the log-sum-exp of each head's scores. In bf16, head sizes that are multiples of 8 take
    /// [`FastPath::TensorCoreAttention`] if the GPU has it and it is enabled at the launch.
    pub fn attend(
        &self,
        machine: &impl Machine,
        step: Span<i64>,
        layer: KvLayer,
        scratch: Out<f32>,
        queries: Span<Real>,
        (out, lse): (Out<Real>, Option<Out<f32>>),
    ) -> Result<(), KernelError> {
        let AttentionShape { heads, kv_heads, dim, .. } = self.shape;
        scratch.expect_len(self.scratch(), "scratch elements")?;
        if !(scratch.start() | queries.start()).is_multiple_of(ALIGNMENT) {
            return Err(KernelError::invalid(format!("scratch or queries are not aligned to {ALIGNMENT} bytes")));
        }
        layer.expect_len(self.cache_len)?;
        queries.expect_len(self.rows * heads * dim, "elements of queries")?;
        out.expect_len(self.rows * heads * dim, "elements of results")?;
        lse.iter().try_for_each(|lse| lse.expect_len(self.rows * heads, "elements of the log-sum-exp"))?;

        let arguments = AttendArguments {
            splits: self.table.start(self.first_split()),
            rows: self.table.start(1),
            step: StepCounter::new(step, &self.table)?,
            queries: queries.floats(),
            cached: layer.cached(),
            parts: scratch.start(),
            out: out.floats(),
            lse: lse.map_or(0, |lse| lse.start()),
            kv_heads: kv_heads as i64,
            group_size: self.shape.group_size() as i64,
            dim: dim as i64,
            scale: self.rule.scale,
            cap: self.rule.cap.unwrap_or(f32::INFINITY),
        };

        let is_bf16 = [queries.kind(), layer.cache.kind] == [Kind::BFloat16; 2];
        let on_tensor_cores = self.cores == Cores::Tensor
            && FastPath::TensorCoreAttention.is_enabled()
            && is_bf16
            && dim.is_multiple_of(8);
        let (kernel, queries_per_block) = match (on_tensor_cores, dim) {
            (true, ..=64) => (&MMA_64, SPLIT_QUERIES),
            (true, 65..=128) => (&MMA_128, SPLIT_QUERIES),
            (true, 129..=256) => (&MMA_256, SPLIT_QUERIES),
            (true, _) if layer.cache.contents == CacheContents::Latents => (&MMA_LATENT, SPLIT_QUERIES),
            (false, ..=128) => (&NARROW, SPLIT_QUERIES),
            (false, 129..=256) => (&WIDE, SPLIT_QUERIES / 2),
            _ => (&WIDEST, SPLIT_QUERIES / 4),
        };

        let blocks = [self.blocks(), kv_heads, SPLIT_QUERIES / queries_per_block];
        let joins = [self.rows, heads.div_ceil(HEADS_PER_JOIN), 1];
        // SAFETY: the struct mirrors the kernels', and the sizes fit. The second kernel starts after the first.
        unsafe {
            launch(machine, kernel, blocks, &arguments)?;
            launch(machine, &JOIN, joins, &arguments)
        }
    }
}

impl Splits<'_> {
    /// Adds the splits of a span, and returns their number per row. Each row's partial results are numbered from `part` on.
    fn add_span(&mut self, span: ReadSpan, part: usize) -> Result<usize, KernelError> {
        let [first_len, last_len] = span.len;
        self.slots.check(span.slot, last_len)?;

        let offset = |head, position| self.slots.element(span.slot, head, position);
        let shape = self.slots.shape;
        let (row, rows) = span.rows;
        let queries = rows * shape.group_size();
        // Pages that lie entirely before the sliding window get no split.
        let masked = usize::try_from(span.window_start - span.prefix_len as i64).unwrap_or(0);
        let page = self.slots.pages.size();
        let starts = (masked / page * page..last_len).step_by(page);

        for (i, start) in starts.clone().enumerate() {
            let head_stride = offset(1, start) - offset(0, start);
            let position_in_sequence = span.prefix_len + start;
            let len_at_last_step = page.min(last_len - start);
            // This is negative for a page that the sequence has yet to reach.
            let len_at_first_step = first_len as i64 - start as i64;

            for first_query in (0..queries).step_by(SPLIT_QUERIES) {
                let split: [i64; SPLIT_FIELDS] = [
                    offset(0, start) as i64,
                    head_stride as i64,
                    position_in_sequence as i64,
                    len_at_last_step as i64,
                    len_at_first_step,
                    span.window_start,
                    row as i64,
                    first_query as i64,
                    SPLIT_QUERIES.min(queries - first_query) as i64,
                    (part + i) as i64,
                ];
                self.entries.extend(split);
            }
        }
        Ok(starts.len())
    }
}
