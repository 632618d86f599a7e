//! The part of a model that one rank holds: some of the layers, and of each some heads, some of the MLP's
//! width or of its experts, and some of the vocabulary.

use std::ops::Range;

use rlhf_plan::layout::{Coordinates, Mesh, part};

use crate::model::config::{Config, Routing};

/// One of several equal shares.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ShardIndex {
    /// Which one, from 0.
    pub index: usize,
    /// How many there are.
    pub count: usize,
}

impl ShardIndex {
    /// The only share.
    pub const WHOLE: ShardIndex = ShardIndex { index: 0, count: 1 };

    /// Its neighbours among `count` things: sizes differ by one at most.
    fn of(self, count: usize) -> Range<usize> {
        part(count, self.count, self.index)
    }
}

/// How a model is cut, and which part this is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ModelShard {
    /// The part of every layer.
    pub tp: ShardIndex,
    /// The part of the layers.
    pub pp: ShardIndex,
    /// Parts that experts are divided into; divides `tp.count`. The other factor of it divides their width.
    pub ep: usize,
}

impl ModelShard {
    /// All of a model.
    pub const WHOLE: ModelShard = ModelShard {
        tp: ShardIndex::WHOLE,
        pp: ShardIndex::WHOLE,
        ep: 1,
    };

    /// What the rank at a place of a mesh holds.
    pub fn at(mesh: &Mesh, seat: Coordinates) -> ModelShard {
        let share = |index, count| ShardIndex { index, count };
        ModelShard {
            tp: share(seat.tp, mesh.layout.tp),
            pp: share(seat.pp, mesh.layout.pp),
            ep: mesh.layout.ep,
        }
    }

    /// Whether tokens enter here: it holds the embedding.
    pub fn is_first(&self) -> bool {
        self.pp.index == 0
    }

    /// Whether numbers leave here: it holds the last norm and the head.
    pub fn is_last(&self) -> bool {
        self.pp.index + 1 == self.pp.count
    }

    /// The layers it holds.
    pub fn layers(&self, whole: &Config) -> Range<usize> {
        self.pp.of(whole.layers)
    }

    /// The query heads it holds.
    pub(crate) fn heads(&self, whole: &Config) -> Range<usize> {
        self.tp.of(whole.heads)
    }

    /// The key and value heads it holds: those that its query heads read. Where there are fewer than ranks,
    /// neighbours hold the same one.
    pub(crate) fn kv_heads(&self, whole: &Config) -> Range<usize> {
        let share = whole.heads / whole.kv_heads;
        let heads = self.heads(whole);
        heads.start / share..heads.end.div_ceil(share)
    }

    /// Neighbouring ranks that hold the same key and value heads.
    pub(crate) fn twins(&self, whole: &Config) -> usize {
        (self.tp.count / whole.kv_heads).max(1)
    }

    /// The part of an MLP's width, or of a gated delta layer's heads.
    pub(crate) fn width(&self, width: usize) -> Range<usize> {
        self.tp.of(width)
    }

    /// The tokens whose embeddings and logits it holds.
    pub fn vocabulary(&self, whole: &Config) -> Range<usize> {
        self.tp.of(whole.vocab)
    }

    /// The experts it has a part of.
    pub(crate) fn experts(&self, routing: &Routing) -> Range<usize> {
        part(routing.experts, self.ep, self.tp.index / self.slices())
    }

    /// The part of their width.
    pub(crate) fn expert_width(&self, whole: &Routing) -> Range<usize> {
        part(whole.width, self.slices(), self.tp.index % self.slices())
    }

    fn slices(&self) -> usize {
        self.tp.count / self.ep.max(1)
    }

    /// The shape of this part. The vocabulary and the number of experts are those of the whole.
    pub fn of(&self, whole: &Config) -> Config {
        let mut own = whole.of_layers(self.layers(whole));
        own.heads = self.heads(whole).len();
        own.kv_heads = self.kv_heads(whole).len();
        own.intermediate = self.width(whole.intermediate).len();
        if let (Some(own), Some(whole)) = (&mut own.routing, &whole.routing) {
            own.width = self.expert_width(whole).len();
            own.shared = self.width(whole.shared).len();
        }
        if let Some(delta) = &mut own.delta {
            delta.shape.key_heads = self.width(delta.shape.key_heads).len();
            delta.shape.heads = self.width(delta.shape.heads).len();
        }
        own
    }
}
