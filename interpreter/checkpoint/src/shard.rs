//! The shard of a model that one rank holds under tensor, pipeline and expert parallelism.

use std::ops::Range;

use crate::Config;

/// The `index`-th of `parts` contiguous ranges of `count` items. Their sizes differ by one at most.
pub fn part(count: usize, parts: usize, index: usize) -> Range<usize> {
    count * index / parts..count * (index + 1) / parts
}

/// A rank's index among the ranks of one kind of parallelism.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ShardIndex {
    /// The rank's index, from 0.
    pub index: usize,
    /// Number of shards.
    pub count: usize,
}

impl ShardIndex {
    /// The only shard.
    pub const WHOLE: ShardIndex = ShardIndex { index: 0, count: 1 };

    /// This shard's range of `count` items.
    pub fn of(self, count: usize) -> Range<usize> {
        part(count, self.count, self.index)
    }
}

/// A rank's position in the sharding of a model.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ModelShard {
    /// Tensor parallelism: shards the heads and the MLP of every layer, and the vocabulary.
    pub tp: ShardIndex,
    /// Pipeline parallelism: shards the layers.
    pub pp: ShardIndex,
    /// Expert parallelism; divides `tp.count × expert_replica.count`. The remaining factor shards each expert's width.
    pub ep: usize,
    /// The rank's replica among those that share one set of experts.
    pub expert_replica: ShardIndex,
}

impl ModelShard {
    /// The unsharded model.
    pub const WHOLE: ModelShard =
        ModelShard { tp: ShardIndex::WHOLE, pp: ShardIndex::WHOLE, ep: 1, expert_replica: ShardIndex::WHOLE };

    /// Whether this is the first pipeline stage, which holds the embedding.
    pub fn is_first(&self) -> bool {
        self.pp.index == 0
    }

    /// Whether this is the last pipeline stage, which holds the final norm and the head.
    pub fn is_last(&self) -> bool {
        self.pp.index + 1 == self.pp.count
    }

    /// Layers of this pipeline stage.
    pub fn layers(&self, config: &Config) -> Range<usize> {
        self.pp.of(config.layers)
    }

    /// Tokens whose embeddings and logits this rank holds.
    pub fn vocabulary(&self, config: &Config) -> Range<usize> {
        self.tp.of(config.vocab)
    }

    /// This rank's index among those that divide the experts, and among those that divide each expert's width.
    pub fn expert_shards(&self) -> [ShardIndex; 2] {
        let ranks_per_expert = self.tp.count * self.expert_replica.count / self.ep.max(1);
        let rank = self.expert_replica.index * self.tp.count + self.tp.index;
        [
            ShardIndex { index: rank / ranks_per_expert, count: self.ep },
            ShardIndex { index: rank % ranks_per_expert, count: ranks_per_expert },
        ]
    }
}
