//! The time to reshard weights between layouts.
//!
//! Every target rank needs its shard of its stage's layers. Elements that it has stay; those on its machine come from there;
//! the rest come from other machines, once per machine. A source packs what it sends, and a target unpacks or copies all
//! that it needs.

use std::ops::Range;

use crate::estimate::cluster::Cluster;
use crate::layout::{Coordinates, Mesh, Offload};

/// Number of the target's machines that are examined; the others are assumed to be alike.
const EXAMINED: usize = 8;

/// Seconds to reshard `bytes` of weights from one mesh to another.
pub fn seconds(from: &Mesh, to: &Mesh, bytes: f64, cluster: &Cluster) -> f64 {
    if from.shards_like(to) {
        return 0.0;
    }

    let domain_size = cluster.domain();
    let ranks = to.ranks();
    let machines = ranks.start / domain_size..ranks.end.div_ceil(domain_size);
    let examined = machines.len().min(EXAMINED);

    // Fractions of the model: the most that a rank lacks, and the parts that enter machines over the network.
    let mut intra_node = 0f64;
    let mut max_entering = 0f64;
    let mut total_entering = 0.0;
    for i in 0..examined {
        // The examined machines are evenly spaced, from the first to the last.
        let machine = machines.start + i * (machines.len() - 1) / (examined - 1).max(1);
        let machine_ranks = machine * domain_size..(machine + 1) * domain_size;
        for rank in machine_ranks.clone() {
            if let Some(coords) = to.coordinates(rank) {
                let overlap = from.coordinates(rank).map_or(0.0, |s| common_fraction(from, s, to, coords));
                intra_node =
                    intra_node.max(replica_part(to) * (shard_fraction(to, coords) - overlap * replica_part(from)));
            }
        }

        // The network carries what this machine's targets need and none of its sources hold.
        let sources = shards(from, machine_ranks.clone());
        let lacking = |&(coords, part): &(Coordinates, f64)| {
            let present = sources.iter().map(|(s, held)| held * common_fraction(from, *s, to, coords));
            part * (shard_fraction(to, coords) - present.sum::<f64>())
        };
        let entering: f64 = shards(to, machine_ranks).iter().map(lacking).sum();
        max_entering = max_entering.max(entering);
        total_entering += entering * machines.len() as f64 / examined as f64;
    }

    let device = &cluster.device;
    let senders = from.layout.ranks() as f64;
    let receivers = to.layout.ranks().min(domain_size) as f64;
    let inter_node = (max_entering / receivers).max(total_entering / senders) * bytes / device.between.bandwidth;
    let latency = if total_entering > 1e-9 { device.between.latency } else { device.inside.latency };
    latency + intra_node * bytes / device.inside.bandwidth + inter_node + bytes * packing(from, to, intra_node, cluster)
}

/// Seconds per byte of the model for the copies within a rank, if a target lacks this fraction of the model.
fn packing(from: &Mesh, to: &Mesh, lacking: f64, cluster: &Cluster) -> f64 {
    let device = &cluster.device;
    let held = |mesh: &Mesh| replica_part(mesh) / (mesh.layout.tp * mesh.layout.pp) as f64;
    // A bucket is packed once for all its receivers.
    let per_source = |fraction: f64| held(from).min(fraction * to.layout.ranks() as f64 / from.layout.ranks() as f64);

    let reads_host = from.layout.offload == Some(Offload::Host) && !device.is_host();
    let upload = if reads_host { per_source(held(to)) / device.host } else { 0.0 };
    // A copy reads and writes each byte.
    upload + 2.0 * (per_source(lacking) + held(to)) / (device.bandwidth * device.bandwidth_efficiency)
}

/// The distinct tensor- and pipeline-parallel shards among some ranks, each with the part of it that they hold together.
fn shards(mesh: &Mesh, ranks: Range<usize>) -> Vec<(Coordinates, f64)> {
    let mut shards: Vec<(Coordinates, f64)> = vec![];
    for coords in ranks.filter_map(|rank| mesh.coordinates(rank)) {
        let coords = Coordinates { dp: 0, ..coords };
        match shards.iter_mut().find(|(known, _)| *known == coords) {
            Some((_, part)) => *part = (*part + replica_part(mesh)).min(1.0),
            None => shards.push((coords, replica_part(mesh))),
        }
    }
    shards
}

/// The part of a shard that one replica holds. Nearly all weights of an MoE are experts.
fn replica_part(mesh: &Mesh) -> f64 {
    match mesh.layout.zero {
        3 => (mesh.layout.dp as f64).recip(),
        _ => (mesh.layout.expert_replicas() as f64).recip(),
    }
}

/// The fraction of a model in a rank's shard, 0 to 1.
fn shard_fraction(mesh: &Mesh, coords: Coordinates) -> f64 {
    common_fraction(mesh, coords, mesh, coords)
}

/// The fraction of a model that two ranks' shards have in common. The model is taken as a unit square that `pp` divides
/// along one side and `tp` along the other, so this is the overlap of two rectangles.
fn common_fraction(a: &Mesh, in_a: Coordinates, b: &Mesh, in_b: Coordinates) -> f64 {
    let overlap = |a: Range<f64>, b: Range<f64>| (a.end.min(b.end) - a.start.max(b.start)).max(0.0);
    let a = a.layout;
    let b = b.layout;
    overlap(interval(in_a.pp, a.pp), interval(in_b.pp, b.pp))
        * overlap(interval(in_a.tp, a.tp), interval(in_b.tp, b.tp))
}

fn interval(index: usize, parts: usize) -> Range<f64> {
    index as f64 / parts as f64..(index + 1) as f64 / parts as f64
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cluster() -> Cluster {
        let mut cluster = Cluster::read("2x2:h100-80g").expect("a cluster");
        cluster.device.inside.bandwidth = 10.0;
        cluster.device.between.bandwidth = 1.0;
        cluster.device.bandwidth = f64::INFINITY;
        cluster.device.inside.latency = 0.0;
        cluster.device.between.latency = 0.0;
        cluster
    }

    fn mesh(first: usize, layout: &str) -> Mesh {
        let layout = layout.parse().expect("a layout");
        Mesh { first, layout }
    }

    #[test]
    fn resharding_skips_elements_that_a_rank_holds() {
        let seconds = |a, b| seconds(&a, &b, 20.0, &cluster());
        assert_eq!(seconds(mesh(0, "t2"), mesh(0, "t2")), 0.0);
        // Each replica has half and takes the other one from its neighbour.
        assert_eq!(seconds(mesh(0, "t2"), mesh(0, "d2")), 1.0);
        // A replica already holds every shard.
        assert_eq!(seconds(mesh(0, "d2"), mesh(0, "t2")), 0.0);
        // Under ZeRO-3 it holds half of each.
        assert_eq!(seconds(mesh(0, "d2z3"), mesh(0, "t2")), 0.5);
    }

    #[test]
    fn resharding_pays_for_packing_and_for_an_offloaded_source() {
        let mut cluster = cluster();
        cluster.device.bandwidth = 100.0;
        cluster.device.bandwidth_efficiency = 1.0;
        cluster.device.host = 5.0;

        // Each rank copies its half; or packs a half, sends it and writes the whole; or first uploads its half.
        for (from, to, expected) in [("d2", "t2", 0.2), ("t2", "d2", 0.2 + 1.0 + 0.4), ("t2oh", "d2", 2.0 + 1.6)] {
            let seconds = seconds(&mesh(0, from), &mesh(0, to), 20.0, &cluster);
            assert!((seconds - expected).abs() < 1e-9, "{from} to {to}: {seconds}");
        }
    }

    #[test]
    fn resharding_sends_an_element_to_a_machine_once() {
        let seconds = |a, b| seconds(&a, &b, 20.0, &cluster());
        // Both replicas of the other machine want all: one brings half of it, and they exchange.
        let both = seconds(mesh(0, "d2"), mesh(2, "d2"));
        assert!((both - (2.0 + 10.0)).abs() < 1e-9, "{both}");
    }
}
