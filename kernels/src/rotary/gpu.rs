//! From the projection to attention on a GPU: what [`store`](crate::attention::store) does on a processor, with the norms
//! of heads before it.

use tch::Device;

use crate::attention::gpu::{Cached, Layer, Slots};
use crate::attention::{Shape, TokenSlot};
use crate::cuda::{Floats, Kernel, Machine, Numbers, Out, Real, Span, Step, launch, sources};

const THREADS: u32 = 128;
/// Heads that a block has.
const HEADS: usize = 4;

/// Numbers in `struct Place` of the kernel.
const PLACE: usize = 5;

const STORE: Kernel = sources::ROTARY.kernel("rotary_store", THREADS);

/// Where rows write their keys and values in each of some steps, in all layers alike.
#[derive(Debug)]
pub struct Writes {
    shape: Shape,
    /// The number of steps; then the place of each row.
    table: Numbers,
    rows: usize,
    /// Positions that the angles have to be there for.
    positions: usize,
    cache: usize,
}

/// What comes out of a layer's projection, and what is done to it.
#[derive(Clone, Copy, Debug)]
pub struct Heads<'a> {
    /// Queries, keys and values, `[rows, heads + 2 · kv_heads, dim]`.
    pub qkv: Span<'a, Real>,
    /// Norms of queries and keys, head by head, before they turn.
    pub norms: Option<Norms<'a>>,
    /// None where positions are learned.
    pub angles: Option<Angles<'a>>,
}

/// Norms of heads by their root mean square.
#[derive(Clone, Copy, Debug)]
pub struct Norms<'a> {
    /// Of queries, `[dim]`.
    pub queries: Span<'a, Real>,
    /// Of keys, `[dim]`.
    pub keys: Span<'a, Real>,
    /// Added to each weight.
    pub offset: f32,
    /// Added to the mean square.
    pub eps: f32,
}

/// A [`Rotary`](super::Rotary) in the memory of the GPU.
#[derive(Clone, Copy, Debug)]
pub struct Angles<'a> {
    /// Its [`table`](super::Rotary::table).
    pub table: Span<'a, f32>,
    /// Its [`dim`](super::Rotary::dim).
    pub dim: usize,
}

/// Where a layer's heads go.
#[derive(Debug)]
pub struct Stored<'a> {
    /// `[rows, heads · dim]`.
    pub queries: Out<'a, Real>,
    /// Keys and values of all slots.
    pub layer: Layer<'a>,
}

#[derive(Clone, Copy)]
#[repr(C)]
struct NormArguments {
    weight: Floats,
    offset: f32,
    eps: f32,
}

#[derive(Clone, Copy)]
#[repr(C)]
struct Arguments {
    places: u64,
    step: Step,
    qkv: Floats,
    queries: Floats,
    cached: Cached,
    query_norm: NormArguments,
    key_norm: NormArguments,
    angles: u64,
    turned: i64,
    heads: i64,
    kv_heads: i64,
    dim: i64,
}

impl Writes {
    /// Rows at `places` in the first of `steps` steps; every step moves each row one position on. No two places end their
    /// own span at the same position of one slot.
    pub fn new(
        slots: &Slots,
        places: &[TokenSlot],
        steps: usize,
        device: Device,
    ) -> Result<Self, String> {
        let mut writes = Writes::idle(slots.shape(), places.len(), device)?;
        writes.refill(slots, places, steps)?;
        Ok(writes)
    }

    /// So many rows that write nothing yet.
    pub fn idle(shape: Shape, rows: usize, device: Device) -> Result<Self, String> {
        Ok(Writes {
            shape,
            table: Numbers::new(&vec![0; 1 + PLACE * rows], device)?,
            rows,
            positions: 0,
            cache: 0,
        })
    }

    /// Gives the first rows other places, as for [`Writes::new`]; the others are idle. What was recorded follows.
    pub fn refill(
        &mut self,
        slots: &Slots,
        places: &[TokenSlot],
        steps: usize,
    ) -> Result<(), String> {
        let more = steps.saturating_sub(1);
        let mut numbers = Vec::with_capacity(1 + PLACE * self.rows);
        numbers.push(steps as i64);
        for place in places {
            let (slot, len) = (place.own.slot, place.own.len);
            slots.check(slot, len + more)?;
            let at = len.checked_sub(1).ok_or("a row ends its own span")?;
            let first = slots.element(slot, 0, at);
            let next = slots.element(slot, 1, at);
            let page = slots.pages.size();
            let left = page - at % page;
            if steps > left + page {
                return Err(format!(
                    "{steps} steps go beyond the next page of {page} positions"
                ));
            }
            let later = slots.element(slot, 0, at + left.min(more));
            numbers.extend([place.position, first, next - first, left, later].map(|n| n as i64));
        }
        if places.len() > self.rows {
            return Err(format!("{} places for {} rows", places.len(), self.rows));
        }
        numbers.resize(1 + PLACE * self.rows, 0);
        self.table.refill(&numbers)?;
        self.positions = places.iter().map(|p| p.position + steps).max().unwrap_or(0);
        self.cache = slots.len();
        Ok(())
    }

    /// Norms and turns queries and keys, and puts all where attention reads them. `step`, `[1]`, counts the steps that
    /// have been done.
    pub fn store(
        &self,
        machine: &impl Machine,
        step: Span<i64>,
        from: &Heads,
        to: Stored,
    ) -> Result<(), String> {
        let Shape {
            heads,
            kv_heads,
            dim,
            ..
        } = self.shape;
        let all = heads + 2 * kv_heads;
        from.qkv.holds(
            self.rows * all * dim,
            "elements of queries, keys and values",
        )?;
        to.queries
            .holds(self.rows * heads * dim, "places for queries")?;
        to.layer.holds(self.cache)?;
        let turned = from.angles.map_or(0, |angles| angles.dim);
        if let Some(angles) = &from.angles {
            let there = angles.table.len();
            if there < self.positions * turned || turned > dim {
                return Err(format!(
                    "{there} angles of heads of {dim} are not those of {} positions",
                    self.positions
                ));
            }
        }
        if let Some(norms) = &from.norms {
            norms.queries.holds(dim, "weights of the queries' norm")?;
            norms.keys.holds(dim, "weights of the keys' norm")?;
        }
        let norm = |weight: fn(&Norms) -> Floats| NormArguments {
            weight: from.norms.as_ref().map_or(Floats::NOWHERE, weight),
            offset: from.norms.map_or(0.0, |norms| norms.offset),
            eps: from.norms.map_or(0.0, |norms| norms.eps),
        };
        let arguments = Arguments {
            places: self.table.start(1),
            step: Step::new(step, &self.table)?,
            qkv: from.qkv.floats(),
            queries: to.queries.floats(),
            cached: to.layer.cached(),
            query_norm: norm(|norms| norms.queries.floats()),
            key_norm: norm(|norms| norms.keys.floats()),
            angles: from.angles.map_or(0, |angles| angles.table.start()),
            turned: turned as i64,
            heads: heads as i64,
            kv_heads: kv_heads as i64,
            dim: dim as i64,
        };
        // SAFETY: the struct mirrors the kernel's, and the sizes fit.
        unsafe {
            launch(
                machine,
                &STORE,
                [self.rows, all.div_ceil(HEADS), 1],
                &arguments,
            )
        }
    }
}
