//! Decoding over a KV cache on a GPU.

use tch::{Device, Kind, Tensor};

use super::{Pages, Scores, Shape, TokenSlot};
use crate::cuda::{
    Floats, Kernel, Machine, Numbers, Out, Real, Span, Step, launch, number, sources,
};

const THREADS: u32 = 128;
/// Positions of a page at most. A block reads one, as a run: enough that what it writes is little beside what it reads, few
/// enough to fill a GPU.
pub const LARGEST_PAGE: usize = 256;
/// Numbers that describe a run.
const RUN_NUMBERS: usize = 10;
/// Numbers that describe a row.
const ROW_NUMBERS: usize = 3;
/// Heads that a block of [`JOIN`] puts together.
const JOINED: usize = 4;

const NARROW: Kernel = sources::ATTENTION.kernel("attention_narrow", THREADS);
const WIDE: Kernel = sources::ATTENTION.kernel("attention_wide", THREADS);
const JOIN: Kernel = sources::ATTENTION.kernel("attention_join", THREADS);

/// Where the slots of a cache lie in each layer's keys, and alike in its values: in pages of `[kv_heads, positions, dim]`.
#[derive(Clone, Debug)]
pub struct Slots {
    shape: Shape,
    /// The pages of each slot.
    pub pages: Pages,
}

/// The keys, after rotation, and the values of all layers, each at least [`Slots::len`] elements. Kernels look up where they are, so
/// that a recorded launch finds those that are there by then.
#[derive(Debug)]
pub struct Layers {
    /// Of each layer the address of its keys and that of its values.
    table: Numbers,
    count: usize,
    kind: Kind,
    tensors: Vec<[Tensor; 2]>,
}

/// One of them.
#[derive(Clone, Copy, Debug)]
pub struct Layer<'a> {
    all: &'a Layers,
    index: usize,
}

/// `struct Cached` of `device.h`.
#[derive(Clone, Copy, Debug)]
#[repr(C)]
pub(crate) struct Cached {
    places: u64,
    kind: u64,
}

/// What the queries of some steps read, for all layers with the same scores.
#[derive(Debug)]
pub struct Reads {
    shape: Shape,
    rule: Scores,
    /// The number of steps, the rows, then the runs.
    table: Numbers,
    pub(super) runs: usize,
    /// Runs that the table has room for, and results that the scratch has.
    room: usize,
    parts: usize,
    rows: usize,
    cache: usize,
}

/// The table of reads while it is made.
struct Runs<'a> {
    slots: &'a Slots,
    numbers: Vec<i64>,
    /// Results of the rows so far.
    parts: usize,
}

/// Positions of a slot that some rows read.
struct Stretch {
    slot: usize,
    /// How many there are at step 0, and at the last one.
    len: [usize; 2],
    /// Positions of the sequence that come before.
    before: usize,
    /// The first position of the sequence that any of the rows sees at step 0.
    seen: i64,
    /// The first row, and how many there are.
    rows: (usize, usize),
}

#[derive(Clone, Copy)]
#[repr(C)]
struct Arguments {
    runs: u64,
    rows: u64,
    step: Step,
    queries: Floats,
    cached: Cached,
    parts: u64,
    out: Floats,
    kv_heads: i64,
    shared: i64,
    dim: i64,
    scale: f32,
    cap: f32,
}

impl Slots {
    /// One slot for each of `capacities` positions, in pages of `page`. Heads have at most 256 elements, a multiple of 4.
    pub fn new(shape: Shape, page: usize, capacities: &[usize]) -> Result<Self, String> {
        let whole = shape.dim.is_multiple_of(4) && shape.heads.is_multiple_of(shape.kv_heads);
        if shape.dim > 256 || !whole {
            return Err(format!("attention on a GPU is not made for {shape:?}"));
        }
        let mut pages = Pages::new(page);
        for (slot, positions) in capacities.iter().enumerate() {
            pages.reserve(slot, *positions);
        }
        Ok(Slots { shape, pages })
    }

    /// Elements of a layer's keys.
    pub fn len(&self) -> usize {
        self.elements(self.pages.count())
    }

    /// Elements of a layer's keys in so many pages.
    pub fn elements(&self, pages: usize) -> usize {
        pages * self.shape.kv_heads * self.pages.size() * self.shape.dim
    }

    /// Whether there is no room at all.
    pub fn is_empty(&self) -> bool {
        self.pages.count() == 0
    }

    pub(crate) fn shape(&self) -> Shape {
        self.shape
    }

    /// An error unless a slot has room for so many positions.
    pub(crate) fn check(&self, slot: usize, positions: usize) -> Result<(), String> {
        if positions > self.pages.capacity(slot) {
            return Err(format!(
                "slot {slot} of the cache has no room for {positions} positions"
            ));
        }
        Ok(())
    }

    /// Where key-value head `head` of a position is.
    pub fn element(&self, slot: usize, head: usize, position: usize) -> usize {
        let (page, size) = (self.pages.page(slot, position), self.pages.size());
        ((page * self.shape.kv_heads + head) * size + position % size) * self.shape.dim
    }
}

impl Layers {
    /// For so many layers in `kind`, which is one of [`Real`]; there are no tensors yet.
    pub fn new(count: usize, kind: Kind, device: Device) -> Result<Self, String> {
        Ok(Layers {
            table: Numbers::new(&vec![0; 2 * count], device)?,
            count,
            kind,
            tensors: vec![],
        })
    }

    /// Holds keys and values of each layer from now on, instead of those before. Without any their memory is free, and
    /// nothing that looks for them may be launched.
    pub fn hold(&mut self, tensors: Vec<[Tensor; 2]>) -> Result<(), String> {
        let mut addresses = vec![];
        for tensor in tensors.iter().flatten() {
            let span = Span::<Real>::of(tensor)?;
            span.holds(tensors[0][0].numel(), "elements of a layer")?;
            if span.kind() != self.kind {
                return Err(format!("a cache of {:?} has {:?}", self.kind, span.kind()));
            }
            addresses.push(span.start() as i64);
        }
        if !tensors.is_empty() && tensors.len() != self.count {
            return Err(format!("{} layers are not {}", tensors.len(), self.count));
        }
        addresses.resize(2 * self.count, 0);
        self.table.refill(&addresses)?;
        self.tensors = tensors;
        Ok(())
    }

    /// Makes room for `len` elements in each tensor and keeps what they hold. One old tensor at a time is there beside.
    pub fn grow(&mut self, len: usize, device: Device) -> Result<(), String> {
        let mut tensors = std::mem::take(&mut self.tensors);
        let empty = |len: usize| Tensor::empty([len as i64], (self.kind, device));
        tensors.resize_with(self.count, || [empty(0), empty(0)]);
        for tensor in tensors.iter_mut().flatten() {
            let larger = empty(len);
            larger.narrow(0, 0, tensor.numel() as i64).copy_(tensor);
            *tensor = larger;
        }
        self.hold(tensors)
    }

    /// Elements of each tensor.
    pub fn room(&self) -> usize {
        self.tensors.first().map_or(0, |[keys, _]| keys.numel())
    }

    /// The keys and values of a layer.
    pub fn tensors(&self, index: usize) -> &[Tensor; 2] {
        &self.tensors[index]
    }

    /// What kernels read and write of a layer.
    pub fn layer(&self, index: usize) -> Layer<'_> {
        Layer { all: self, index }
    }
}

impl Layer<'_> {
    /// An error unless there are so many elements of keys, and of values.
    pub(crate) fn holds(&self, len: usize) -> Result<(), String> {
        match self.all.tensors.get(self.index) {
            Some([keys, _]) if keys.numel() >= len => Ok(()),
            _ => Err(format!(
                "layer {} has no cache of {len} elements",
                self.index
            )),
        }
    }

    pub(crate) fn cached(&self) -> Cached {
        Cached {
            places: self.all.table.start(2 * self.index),
            kind: number(self.all.kind),
        }
    }
}

impl Reads {
    /// What rows at `places` read in each of `steps` steps: `places` are those of the first, and every step moves each row
    /// one position on. Rows of a group follow each other, so that their prompt is read once for them.
    pub fn new(
        slots: &Slots,
        places: &[TokenSlot],
        rule: &Scores,
        steps: usize,
        device: Device,
    ) -> Result<Self, String> {
        let mut reads = Reads::idle(slots.shape, rule, places.len(), device)?;
        reads.refill(slots, places, steps)?;
        Ok(reads)
    }

    /// So many rows that read nothing yet.
    pub fn idle(shape: Shape, rule: &Scores, rows: usize, device: Device) -> Result<Self, String> {
        Ok(Reads {
            shape,
            rule: *rule,
            table: Numbers::new(&vec![0; 1 + ROW_NUMBERS * rows], device)?,
            runs: 0,
            room: 0,
            parts: 0,
            rows,
            cache: 0,
        })
    }

    /// Gives the first rows other places, as for [`Reads::new`]; the others are idle. What was recorded with as many
    /// [`blocks`](Self::blocks) follows, unless the answer is false: then there was no room for all that is read, and
    /// [`scratch`](Self::scratch) may have grown.
    pub fn refill(
        &mut self,
        slots: &Slots,
        places: &[TokenSlot],
        steps: usize,
    ) -> Result<bool, String> {
        if places.len() > self.rows {
            return Err(format!("{} places for {} rows", places.len(), self.rows));
        }
        let mut runs = Runs {
            slots,
            numbers: vec![],
            parts: 0,
        };
        let more = steps.saturating_sub(1);
        // Without a window one sees more than any sequence has.
        let window = self
            .rule
            .window
            .map_or(i64::MAX / 2, |window| window as i64);
        let seen = |place: &TokenSlot| {
            let total = place.context.map_or(0, |c| c.len) + place.own.len;
            total as i64 - window
        };
        let (mut numbers, mut first) = (vec![steps as i64], 0);
        for group in places.chunk_by(|a, b| a.context.is_some() && a.context == b.context) {
            let before = group[0].context.map_or(0, |c| c.len);
            let context = group[0].context.map(|context| Stretch {
                slot: context.slot,
                len: [context.len; 2],
                before: 0,
                seen: group.iter().map(seen).min().unwrap_or(0),
                rows: (first, group.len()),
            });
            let shared = context.map_or(Ok(0), |context| runs.read(context, 0))?;
            for (row, place) in (first..).zip(group) {
                let own = Stretch {
                    slot: place.own.slot,
                    len: [place.own.len, place.own.len + more],
                    before,
                    seen: seen(place),
                    rows: (row, 1),
                };
                let count = shared + runs.read(own, shared)?;
                numbers.extend([runs.parts as i64, count as i64, seen(place)]);
                runs.parts += count;
            }
            first += group.len();
        }
        let (count, parts) = (runs.numbers.len() / RUN_NUMBERS, runs.parts);
        let fits = count <= self.room && parts <= self.parts;
        if !fits {
            // Lengths differ from time to time, so there is some to spare.
            let step = parts.next_power_of_two().div_ceil(8);
            self.parts = self.parts.max(parts.next_multiple_of(step));
            self.room = self.room.max(count.next_power_of_two());
        }
        self.runs = count;
        numbers.resize(self.first_run(), 0);
        numbers.extend(runs.numbers);
        numbers.resize(self.first_run() + RUN_NUMBERS * self.room, 0);
        self.table.refill(&numbers)?;
        self.cache = slots.len();
        Ok(fits)
    }

    /// Blocks that read for each key-value head. The last ones may be idle, so that few numbers occur.
    pub fn blocks(&self) -> usize {
        match self.runs {
            0 => 0,
            runs => runs.next_power_of_two(),
        }
    }

    /// Where the runs begin in the table.
    fn first_run(&self) -> usize {
        1 + ROW_NUMBERS * self.rows
    }

    /// Numbers that [`attend`](Self::attend) needs for itself.
    pub fn scratch(&self) -> usize {
        self.parts * self.shape.heads * (self.shape.dim + 2)
    }

    /// `softmax(q kᵀ · scale) v` for every row: `queries` and `out` are `[rows, heads · dim]`, `step` is `[1]`, the steps
    /// that have been done.
    pub fn attend(
        &self,
        machine: &impl Machine,
        step: Span<i64>,
        layer: Layer,
        scratch: Out<f32>,
        queries: Span<Real>,
        out: Out<Real>,
    ) -> Result<(), String> {
        let Shape {
            heads,
            kv_heads,
            dim,
            ..
        } = self.shape;
        scratch.holds(self.scratch(), "numbers of scratch")?;
        layer.holds(self.cache)?;
        queries.holds(self.rows * heads * dim, "elements of queries")?;
        out.holds(self.rows * heads * dim, "elements of results")?;
        let arguments = Arguments {
            runs: self.table.start(self.first_run()),
            rows: self.table.start(1),
            step: Step::new(step, &self.table)?,
            queries: queries.floats(),
            cached: layer.cached(),
            parts: scratch.start(),
            out: out.floats(),
            kv_heads: kv_heads as i64,
            shared: self.shape.shared() as i64,
            dim: dim as i64,
            scale: self.rule.scale,
            cap: self.rule.cap.unwrap_or(f32::INFINITY),
        };
        let kernel = if is_wide(dim) { &WIDE } else { &NARROW };
        let joins = [self.rows, heads.div_ceil(JOINED), 1];
        // SAFETY: the struct mirrors the kernels', and the sizes fit. The second kernel starts after the first.
        unsafe {
            launch(machine, kernel, [self.blocks(), kv_heads, 1], &arguments)?;
            launch(machine, &JOIN, joins, &arguments)
        }
    }
}

impl Runs<'_> {
    /// Adds the runs of some positions. Their results are numbered from `part` on in each row; returns how many there are.
    fn read(&mut self, of: Stretch, part: usize) -> Result<usize, String> {
        let [now, most] = of.len;
        self.slots.check(of.slot, most)?;
        let head = |head, at| self.slots.element(of.slot, head, at);
        let shape = self.slots.shape;
        let (row, rows) = of.rows;
        let (queries, block) = (
            rows * shape.shared(),
            if is_wide(shape.dim) { 8 } else { 16 },
        );
        let hidden = usize::try_from(of.seen - of.before as i64).unwrap_or(0);
        let page = self.slots.pages.size();
        let starts = (hidden / page * page..most).step_by(page);
        for (i, start) in starts.clone().enumerate() {
            for skipped in (0..queries).step_by(block) {
                let run: [i64; RUN_NUMBERS] = [
                    head(0, start) as i64,
                    (head(1, 0) - head(0, 0)) as i64,
                    (of.before + start) as i64,
                    page.min(most - start) as i64,
                    now as i64 - start as i64,
                    of.seen,
                    row as i64,
                    skipped as i64,
                    block.min(queries - skipped) as i64,
                    (part + i) as i64,
                ];
                self.numbers.extend(run);
            }
        }
        Ok(starts.len())
    }
}

fn is_wide(dim: usize) -> bool {
    dim > 128
}
