//! The time to reshard weights between layouts.
//!
//! Every target rank needs its shard of its stage's layers. Elements that it has stay; those on its machine come from there;
//! the rest come from other machines, once per machine.

use std::collections::BTreeMap;
use std::ops::Range;

use crate::estimate::cluster::Cluster;
use crate::layout::{Coordinates, Mesh};

/// Seconds to reshard `bytes` of weights from one mesh to another.
pub fn seconds(from: &Mesh, to: &Mesh, bytes: f64, cluster: &Cluster) -> f64 {
    if from.shards_like(to) {
        return 0.0;
    }
    let machine = |rank: usize| rank / cluster.devices;
    // Data-parallel replicas hold the same shard, so one stands for all.
    let mut sources: BTreeMap<usize, Vec<Coordinates>> = BTreeMap::new();
    for rank in from.ranks() {
        if let Some(coords) = from.coordinates(rank) {
            let shards = sources.entry(machine(rank)).or_default();
            let alike = |s: &Coordinates| (s.pp, s.tp) == (coords.pp, coords.tp);
            if !shards.iter().any(alike) {
                shards.push(coords);
            }
        }
    }
    let mut near: f64 = 0.0;
    let mut entering: BTreeMap<usize, Vec<(Coordinates, f64)>> = BTreeMap::new();
    for rank in to.ranks() {
        let Some(coords) = to.coordinates(rank) else {
            continue;
        };
        let wanted = area(to, coords);
        let own = from
            .coordinates(rank)
            .map_or(0.0, |s| both(from, s, to, coords));
        let here = sources.get(&machine(rank));
        let here: f64 = here
            .into_iter()
            .flatten()
            .map(|s| both(from, *s, to, coords))
            .sum();
        near = near.max(wanted - own);
        let entered = entering.entry(machine(rank)).or_default();
        let alike = |(s, _): &(Coordinates, f64)| (s.pp, s.tp) == (coords.pp, coords.tp);
        if !entered.iter().any(alike) {
            entered.push((coords, wanted - here));
        }
    }
    let entered = |parts: &Vec<(Coordinates, f64)>| parts.iter().map(|(_, part)| part).sum::<f64>();
    let most = entering.values().map(entered).fold(0.0, f64::max);
    let all: f64 = entering.values().map(entered).sum();
    let device = &cluster.device;
    let sending = (from.layout.ranks().min(sources.len() * cluster.devices)) as f64;
    let taking = to.layout.ranks().min(cluster.devices) as f64;
    let far = (most / taking).max(all / sending) * bytes / device.between.bandwidth;
    let near = near * bytes / device.inside.bandwidth;
    let latency = if all > 0.0 {
        device.between.latency
    } else {
        device.inside.latency
    };
    latency + near + far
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
    }

    #[test]
    fn an_element_enters_a_machine_once() {
        let seconds = |a, b| seconds(&a, &b, 20.0, &cluster());
        // Both replicas of the other machine want all: one brings half of it, and they exchange.
        let both = seconds(mesh(0, "d2"), mesh(2, "d2"));
        assert!((both - (2.0 + 10.0)).abs() < 1e-9, "{both}");
    }
}
