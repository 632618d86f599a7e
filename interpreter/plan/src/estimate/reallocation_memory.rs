//! The memory of a resharding: the buffers of its waves, and the peers for which a GPU needs a communicator.
//!
//! A search cannot afford to plan every resharding, so both are estimated from the layouts alone, for the busiest rank.
//!
//! The *sources* are the ranks of the old mesh, and the *targets* those of the new one. A target is *inside* if it is
//! also a source. A *wave* is one batch of messages of bounded size.

use std::ops::Range;

use crate::layout::{Layout, Mesh};
use crate::reallocate::fan_in;

/// The numbers of ranks with which one rank exchanges messages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Peers {
    /// Ranks that it sends to.
    pub outgoing: usize,
    /// Ranks that it receives from.
    pub incoming: usize,
}

impl Peers {
    /// The peers of `rank` in a resharding between two meshes, on machines of `devices` ranks.
    pub fn of(from: &Mesh, to: &Mesh, rank: usize, devices: usize) -> Peers {
        if from.shards_like(to) {
            return Peers::default();
        }
        let sources = from.ranks();
        let targets = to.ranks();
        let shards = shards(&from.layout);

        // A target takes each shard that it needs from a few replicas. One that needs all shards has one of them itself.
        let needed = needed_shards(&from.layout, &to.layout);
        let replicas = fan_in(sources.len(), targets.len()).min(sources.len() / shards);
        let senders_outside = needed * replicas;
        let needed_from_others = if needed == shards { needed - 1 } else { needed };
        let senders_inside = needed_from_others * replicas;
        let inside = shared_ranks(&sources, &targets);
        let pairs = inside * senders_inside + (targets.len() - inside) * senders_outside;

        let mut peers = Peers::default();
        if sources.contains(&rank) {
            peers.outgoing = pairs.div_ceil(sources.len());
        }
        if targets.contains(&rank) {
            peers.incoming = if sources.contains(&rank) { senders_inside } else { senders_outside };

            // On a machine without a whole source replica, the targets forward to each other. Only the first and the
            // last machine of the targets are examined.
            let machine_starts = [targets.start, targets.end - 1].map(|rank| rank / devices * devices);
            let replica_span = if from.layout.pp > 1 { sources.len() } else { shards };
            if machine_starts.iter().any(|first| shared_ranks(&sources, &(*first..first + devices)) < replica_span) {
                let neighbours = devices.min(targets.len()) - 1;
                peers.outgoing += neighbours;
                peers.incoming += neighbours;
            }
        }
        peers.at_most(sources.len() + targets.len() - inside - 1)
    }

    /// The peers of two reshardings, if they have none in common.
    pub(super) fn plus(self, other: Peers) -> Peers {
        Peers { outgoing: self.outgoing + other.outgoing, incoming: self.incoming + other.incoming }
    }

    /// Limits both directions to the number of other ranks.
    pub(super) fn at_most(self, others: usize) -> Peers {
        Peers { outgoing: self.outgoing.min(others), incoming: self.incoming.min(others) }
    }

    /// Elements in the buffers of a rank with these peers, for a model of `parameters`: two waves that it sends, and one that it
    /// receives. No element is in two of them.
    pub(super) fn buffered(self, parameters: u64, wave_size: u64) -> u64 {
        let sent_waves = if self.outgoing > 0 { 2 } else { 0 };
        let received_waves = if self.incoming > 0 { 1 } else { 0 };
        parameters.min((sent_waves + received_waves) * wave_size)
    }
}

/// The number of distinct shards of a layout.
fn shards(layout: &Layout) -> usize {
    layout.tp * layout.pp * if layout.zero == 3 { layout.dp } else { layout.expert_replicas() }
}

/// The number of source shards that one target shard overlaps.
fn needed_shards(from: &Layout, to: &Layout) -> usize {
    // Whole experts overlap the slices of every tensor-parallel rank.
    let tensor = if from.ep > 1 || to.ep > 1 { from.tp } else { overlapping(from.tp, to.tp) };
    shards(from) / (from.tp * from.pp) * tensor * overlapping(from.pp, to.pp)
}

/// If a range is split evenly into `parts` pieces and also into `others` pieces, a bound on how many pieces of the
/// first split one piece of the second overlaps. For 8 and 2 it is 4.
fn overlapping(parts: usize, others: usize) -> usize {
    let is_aligned = parts.is_multiple_of(others) || others.is_multiple_of(parts);
    parts.min(parts.div_ceil(others) + usize::from(!is_aligned))
}

fn shared_ranks(a: &Range<usize>, b: &Range<usize>) -> usize {
    a.end.min(b.end).saturating_sub(a.start.max(b.start))
}
