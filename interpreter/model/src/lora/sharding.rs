//! The shard of a model's adapters that one rank holds.
//!
//! An MoE has an adapter per expert, billions of parameters in all. So a rank holds only those of its own layers and experts. It
//! holds each of them whole, even if `tp` shards the expert's width. All other adapters are small, and *replicated* on every rank.
//!
//! A rank's buffer consists of *segments* of the unsharded buffer. Resume states and resharding address the unsharded buffer, and
//! so do not depend on the layout.
//!
//! `zero` does not shard the adapters of experts. To write PEFT's single file, rank 0 gathers all adapters in host
//! memory, at 8 bytes per parameter.
//!
//! The summed gradient of the experts' adapters exists only during the optimizer step, but the memory forecast counts
//! it beside the activations. With long responses the forecast is therefore too high: by 13 % for Qwen3-30B-A3B at rank
//! 32 on two simulated H100s.

use std::ops::Range;

use rlhf_plan::layout::Mesh;
use rlhf_plan::reallocate::{RankShard, Tile};

use crate::lora::adapters::{AdapterMap, TargetModule};
use crate::lora::tables::TableUpdate;
use crate::parallel::zero::length;
use crate::params::weights::Parameter;
use crate::{ModelShard, ParameterMap};

/// A routed expert of the whole model.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ExpertId {
    layer: usize,
    index: usize,
}

/// Elements that are contiguous both in the unsharded buffer and in a rank's.
#[derive(Clone, Debug)]
pub(crate) struct Segment {
    /// The range in the unsharded buffer.
    pub(crate) whole: Range<i64>,
    /// The offset in the rank's buffer.
    pub(crate) at: i64,
}

/// The layout of a rank's buffer: the replicated adapters, then those of its experts.
#[derive(Clone, Debug)]
pub(crate) struct AdapterShard {
    /// In the order of the rank's buffer.
    segments: Vec<Segment>,
    /// Elements of the replicated adapters. Without `pp` and `ep` these are all, the experts' included.
    pub(crate) replicated: i64,
    /// Elements of the unsharded buffer.
    pub(crate) whole_count: i64,
}

impl ExpertId {
    /// The expert that a parameter of an unsharded `layout` belongs to, if any.
    pub(crate) fn of(parameter: &Parameter, layout: &ParameterMap) -> Option<ExpertId> {
        let stack = parameter.stack.as_ref()?;
        let matrices_per_expert = stack.shape[1..].iter().product::<i64>() / parameter.slot.len();
        Some(ExpertId {
            layer: layout.layers.partition_point(|layer| layer.end <= parameter.slot.offset),
            index: stack.index / matrices_per_expert as usize,
        })
    }
}

impl AdapterShard {
    /// The layout of a rank that holds all `count` elements.
    pub(crate) fn whole(count: i64) -> AdapterShard {
        AdapterShard { segments: vec![Segment { whole: 0..count, at: 0 }], replicated: count, whole_count: count }
    }

    /// Whether every rank of the mesh holds all adapters.
    pub(crate) fn is_whole(&self) -> bool {
        self.replicated == self.whole_count
    }

    /// The range of the rank's buffer that is not replicated.
    pub(crate) fn experts(&self) -> Range<i64> {
        self.replicated..self.count()
    }

    /// The segments of a range of the rank's buffer. None is empty.
    pub(crate) fn segments_in(&self, range: Range<i64>) -> impl Iterator<Item = Segment> {
        self.segments.iter().filter_map(move |segment| {
            let start = range.start.max(segment.at);
            let end = range.end.min(segment.at + length(&segment.whole));
            let shift = segment.whole.start - segment.at;
            (start < end).then_some(Segment { whole: start + shift..end + shift, at: start })
        })
    }

    fn count(&self) -> i64 {
        self.segments.last().map_or(0, |last| last.at + length(&last.whole))
    }

    /// The offset in the rank's buffer of an element of the unsharded one, if the rank holds it.
    fn local_offset(&self, offset: i64) -> Option<i64> {
        let segment = self.segments.iter().find(|segment| segment.whole.contains(&offset))?;
        Some(segment.at + offset - segment.whole.start)
    }

    fn append(&mut self, whole: Range<i64>) {
        let at = self.count();
        match self.segments.last_mut() {
            Some(last) if last.whole.end == whole.start => last.whole.end = whole.end,
            _ if whole.is_empty() => {}
            _ => self.segments.push(Segment { whole, at }),
        }
    }
}

impl AdapterMap {
    /// The tiles of these unsharded adapters that each rank of a mesh holds. The buffer counts as a matrix of one row.
    pub fn held(&self, mesh: &Mesh) -> Vec<RankShard> {
        let held_by = |rank| {
            let shard = self.shard_layout(&mesh.shard(mesh.coordinates(rank)?));
            let tiles = shard.segments.iter().map(|Segment { whole, at }| Tile {
                matrix: 0,
                rows: 0..1,
                columns: whole.start as u64..whole.end as u64,
                at: *at as u64,
                pitch: shard.count() as u64,
            });
            Some(RankShard { rank, tiles: tiles.collect() })
        };
        mesh.ranks().filter_map(held_by).collect()
    }

    /// Narrows these unsharded adapters to those that one rank holds.
    pub(crate) fn into_shard(mut self, model_shard: &ModelShard) -> AdapterMap {
        let shard = self.shard_layout(model_shard);
        self.targets.retain(|target| shard.local_offset(target.a.offset).is_some());

        let mut slots = Vec::from_iter(self.targets.iter_mut().flat_map(|target| [&mut target.a, &mut target.b]));
        for table in &mut self.tables {
            match &mut table.update {
                TableUpdate::LowRank(target) => slots.extend([&mut target.a, &mut target.b]),
                TableUpdate::Rows(rows) => slots.push(rows),
            }
        }
        for slot in slots.into_iter().chain(&mut self.head) {
            slot.offset = shard.local_offset(slot.offset).expect("only the adapters of experts are left out");
        }
        AdapterMap { count: shard.count(), shard, ..self }
    }

    fn shard_layout(&self, model_shard: &ModelShard) -> AdapterShard {
        let divides_experts = model_shard.pp.count > 1 || model_shard.ep > 1;
        let routing = match &self.whole.routing {
            Some(routing) if divides_experts => routing,
            _ => return AdapterShard::whole(self.count),
        };
        let elements = |target: &TargetModule| target.a.offset..target.b.offset + target.b.len();

        let mut shard = AdapterShard { segments: vec![], replicated: 0, whole_count: self.count };
        for target in self.targets.iter().filter(|target| target.expert.is_none()) {
            shard.append(elements(target));
        }
        // The tables and a scalar head follow the linear layers.
        shard.append(self.targets.last().map_or(0, |last| elements(last).end)..self.count);
        shard.replicated = shard.count();

        let layers = model_shard.layers(&self.whole);
        let [expert_shard, _] = model_shard.expert_shards();
        let experts = expert_shard.of(routing.experts);
        let is_local = |expert: ExpertId| layers.contains(&expert.layer) && experts.contains(&expert.index);
        for target in self.targets.iter().filter(|target| target.expert.is_some_and(is_local)) {
            shard.append(elements(target));
        }
        shard
    }
}
