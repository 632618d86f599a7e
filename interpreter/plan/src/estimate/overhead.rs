//! GPU memory that no tensor accounts for: NCCL's buffers and CUDA graphs. The sizes are estimates.

use std::collections::BTreeSet;

use super::memory::{self, product};
use super::reallocation_memory::Peers;
use crate::layout::{Layout, Mesh};
use crate::shape::ModelShape;

/// Bytes of one NCCL communicator. With NVLink it has up to 32 channels, each with a ring and a tree connection of about 8 MiB.
const COMMUNICATOR: u64 = 512 << 20;

/// Bytes for each peer of an all-to-all over NVLink. Among eight H100 it takes 3.3 GB in all (NVIDIA/nccl, issue 1685).
const PEER: u64 = 400 << 20;

/// Bytes at the sending end of the communicator that one GPU has for its messages to another. Each of its four channels has about
/// 8 MiB of tables and 2 MiB of flags (NCCL 2.28, `channel.cc` and `transport/p2p.cc`).
const SENDING_END: u64 = 40 << 20;

/// Bytes at the receiving end of a pair's communicator, where a channel has 10 MiB of buffers beside its tables.
const RECEIVING_END: u64 = 72 << 20;

/// The peers on one machine. Those on others have few channels.
const NVLINK_PEERS: usize = 7;

/// Kernels per layer in all of a model's decode graphs: about 64 graphs, of 16 kernels a layer.
pub(super) const CAPTURED_PER_LAYER: u64 = 64 * 16;

/// Bytes that the driver keeps per layer for those graphs, at 4 KiB a kernel.
const GRAPHS_PER_LAYER: u64 = CAPTURED_PER_LAYER * (4 << 10);

/// Bytes of the communicators of a rank that holds weights on these meshes. Groups with the same members share one.
pub(super) fn communicators<'m>(meshes: impl Iterator<Item = &'m Mesh>, rank: usize) -> u64 {
    let mut groups = BTreeSet::new();
    let mut exchanges = BTreeSet::new();
    let mut pipelines = BTreeSet::new();
    for mesh in meshes.filter(|mesh| mesh.ranks().contains(&rank)) {
        let Layout { dp, tp, pp, .. } = mesh.layout;
        let sharing = mesh.layout.expert_replicas();
        if sharing > 1 {
            exchanges.insert((mesh.first, mesh.layout.ep));
        }
        pipelines.insert((mesh.first, tp * dp, pp));

        // The tensor-, data-, pipeline- and context-parallel groups, the two of the experts, and the whole mesh.
        let strides_and_sizes = [
            (1, tp),
            (tp, dp),
            (tp * dp, pp),
            (tp, mesh.layout.cp),
            (1, tp * sharing),
            (tp * sharing, dp / sharing),
            (1, tp * dp * pp),
        ];
        for (stride, size) in strides_and_sizes {
            // A group is identified by its first member, its stride and its size.
            let first = rank - (rank - mesh.first) / stride % size * stride;
            if size > 1 {
                groups.insert((first, stride, size));
            }
        }
    }

    let peers: usize = exchanges.iter().map(|(_, size)| NVLINK_PEERS.min(size - 1)).sum();
    // The stages of a pipeline are connected as a ring.
    let neighbours = pipelines.iter().map(|(.., stages)| (stages - 1).min(2)).sum();
    let stages = pairs(Peers { outgoing: neighbours, incoming: neighbours });
    stages + groups.len() as u64 * COMMUNICATOR + peers as u64 * PEER
}

/// Bytes of the communicators for a rank's messages: one for each peer and direction.
pub(super) fn pairs(peers: Peers) -> u64 {
    peers.outgoing as u64 * SENDING_END + peers.incoming as u64 * RECEIVING_END
}

/// Bytes of NCCL's buffers for the all-to-alls of logits, on a rank that samples on `samplers` and holds weights on `meshes`. An
/// expert-parallel group of the same members has them already.
pub(super) fn logits_buffers<'m>(
    samplers: impl Iterator<Item = &'m Mesh>,
    meshes: impl Iterator<Item = &'m Mesh>,
    rank: usize,
) -> u64 {
    // A group of consecutive ranks is identified by this rank's position in it and by its size.
    let group = |mesh: &Mesh, size: usize| mesh.ranks().contains(&rank).then(|| ((rank - mesh.first) % size, size));
    let mut groups = BTreeSet::from_iter(samplers.filter_map(|mesh| group(mesh, mesh.layout.tp)));
    for mesh in meshes.filter(|mesh| mesh.layout.expert_replicas() > 1) {
        groups.retain(|members| Some(*members) != group(mesh, mesh.layout.ep));
    }
    groups.iter().map(|(_, size)| NVLINK_PEERS.min(size - 1) as u64 * PEER).sum()
}

/// Bytes of a model's decode graphs of up to `rows` rows, and of their temporaries. Both stay while it trains.
pub(super) fn graphs(shape: &ModelShape, rows: u64, layout: &Layout, width: u64) -> u64 {
    let layers = shape.layers.div_ceil(layout.pp as u64);
    let temporaries = memory::prefill(shape, rows, layout, width);
    product(&[layers, GRAPHS_PER_LAYER]).saturating_add(temporaries)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn communicators_are_counted_once_per_distinct_group() {
        let mesh = |first, dp, tp, pp| Mesh { first, layout: Layout::of(dp, tp, pp) };
        let count = |meshes: &[Mesh], rank| communicators(meshes.iter(), rank) / COMMUNICATOR;
        assert_eq!(count(&[mesh(0, 1, 1, 1)], 0), 0);
        assert_eq!(count(&[mesh(0, 8, 1, 1), mesh(0, 1, 8, 1)], 3), 1);
        assert_eq!(count(&[mesh(0, 2, 2, 2)], 5), 4);
        let nested = [mesh(0, 2, 4, 1), mesh(4, 1, 4, 1), mesh(4, 2, 2, 1)];
        assert_eq!([count(&nested, 0), count(&nested, 6)], [3, 5]);
    }
}
