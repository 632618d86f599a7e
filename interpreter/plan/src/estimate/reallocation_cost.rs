//! The time to reshard weights between layouts.
//!
//! Every target rank needs its shard of its stage's layers. Elements that it has stay; those on its machine come from there;
//! the rest come from other machines, once per machine.

use std::ops::Range;

use crate::estimate::cluster::Cluster;
use crate::layout::{Coordinates, Mesh};

/// Number of the target's machines that are examined; the others are assumed to be alike.
const EXAMINED: usize = 8;

/// Seconds to reshard `bytes` of weights from one mesh to another.
pub fn seconds(from: &Mesh, to: &Mesh, bytes: f64, cluster: &Cluster) -> f64 {
    if from.shards_like(to) {
        return 0.0;
    }
    let (size, ranks) = (cluster.domain(), to.ranks());
    let machines = ranks.start / size..ranks.end.div_ceil(size);
    let examined = machines.len().min(EXAMINED);
    let (mut near, mut most, mut all) = (0f64, 0f64, 0.0);
    for i in 0..examined {
        let machine = machines.start + i * (machines.len() - 1) / (examined - 1).max(1);
        let here = machine * size..(machine + 1) * size;
        for rank in here.clone() {
            if let Some(coords) = to.coordinates(rank) {
                let own = from.coordinates(rank).map_or(0.0, |s| both(from, s, to, coords));
                near = near.max(replica_part(to) * (area(to, coords) - own * replica_part(from)));
            }
        }
        let sources = shards(from, here.clone());
        let lacking = |&(coords, part): &(Coordinates, f64)| {
            let present = sources.iter().map(|(s, held)| held * both(from, *s, to, coords));
            part * (area(to, coords) - present.sum::<f64>())
        };
        let entering: f64 = shards(to, here).iter().map(lacking).sum();
        most = most.max(entering);
        all += entering * machines.len() as f64 / examined as f64;
    }
    let device = &cluster.device;
    let sending = from.layout.ranks() as f64;
    let taking = to.layout.ranks().min(size) as f64;
    let far = (most / taking).max(all / sending) * bytes / device.between.bandwidth;
    let near = near * bytes / device.inside.bandwidth;
    let latency = if all > 1e-9 { device.between.latency } else { device.inside.latency };
    latency + near + far
}

/// The distinct tensor- and pipeline-parallel shards among some ranks, each with the part of it that they hold together.
fn shards(mesh: &Mesh, ranks: Range<usize>) -> Vec<(Coordinates, f64)> {
    let mut found: Vec<(Coordinates, f64)> = vec![];
    for coords in ranks.filter_map(|rank| mesh.coordinates(rank)) {
        let coords = Coordinates { dp: 0, ..coords };
        match found.iter_mut().find(|(known, _)| *known == coords) {
            Some((_, part)) => *part = (*part + replica_part(mesh)).min(1.0),
            None => found.push((coords, replica_part(mesh))),
        }
    }
    found
}

/// The part of a shard that one replica holds. Nearly all weights of an MoE are experts.
fn replica_part(mesh: &Mesh) -> f64 {
    match mesh.layout.zero {
        3 => (mesh.layout.dp as f64).recip(),
        _ => (mesh.layout.expert_replicas() as f64).recip(),
    }
}

/// The fraction of a model in a rank's shard, 0 to 1.
fn area(mesh: &Mesh, coords: Coordinates) -> f64 {
    both(mesh, coords, mesh, coords)
}

/// The fraction of a model that two ranks' shards have in common.
fn both(a: &Mesh, own: Coordinates, b: &Mesh, other: Coordinates) -> f64 {
    let overlap = |a: Range<f64>, b: Range<f64>| (a.end.min(b.end) - a.start.max(b.start)).max(0.0);
    let (a, b) = (a.layout, b.layout);
    overlap(interval(own.pp, a.pp), interval(other.pp, b.pp))
        * overlap(interval(own.tp, a.tp), interval(other.tp, b.tp))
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
        cluster.device.inside.latency = 0.0;
        cluster.device.between.latency = 0.0;
        cluster
    }

    fn mesh(first: usize, layout: &str) -> Mesh {
        let layout = layout.parse().expect("a layout");
        Mesh { first, layout }
    }

    #[test]
    fn what_is_there_does_not_move() {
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
    fn an_element_enters_a_machine_once() {
        let seconds = |a, b| seconds(&a, &b, 20.0, &cluster());
        // Both replicas of the other machine want all: one brings half of it, and they exchange.
        let both = seconds(mesh(0, "d2"), mesh(2, "d2"));
        assert!((both - (2.0 + 10.0)).abs() < 1e-9, "{both}");
    }
}
