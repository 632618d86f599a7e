//! The profile of a machine or of several alike, which `rlhf profile` writes and planning reads.

use serde::{Deserialize, Serialize};

use crate::estimate::cluster::{Cluster, DeviceSpec, Link};
use crate::estimate::profile::{Point, Profile};
use crate::layout::MAX_DEVICES;

/// Version of the JSON form of [`Machine`].
pub const FORMAT_VERSION: u32 = rlhf_formats::versions::MACHINE_PROFILE;

/// A profiled machine.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Machine {
    /// [`FORMAT_VERSION`].
    pub format_version: u32,
    /// The CPU's model name.
    pub processor: String,
    /// Cores.
    pub cores: usize,
    /// One measurement per number of ranks that shared the machine.
    pub shared: Vec<Measurement>,
    /// The closest known device, whose specification supplies the values that are not measured. None in older files.
    #[serde(default)]
    pub kind: Option<String>,
}

/// Per-rank timings, measured while all ranks were busy.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Measurement {
    /// Ranks per machine.
    pub ranks: usize,
    /// Threads per rank.
    pub threads: usize,
    /// The link between the ranks of a machine; none for a single rank.
    pub link: Option<Link>,
    /// Bytes that a rank takes before it holds a model.
    pub process: u64,
    /// Timings of operations.
    pub profile: Profile,
    /// The network; none for a single machine.
    #[serde(default)]
    pub network: Option<Network>,
    /// The smallest memory that a rank has found. None in older files.
    #[serde(default)]
    pub capacity: Option<Capacity>,
}

/// The connection between the machines that were profiled together.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Network {
    /// Machines.
    pub nodes: usize,
    /// The link of one rank while all ranks of its machine use theirs.
    pub link: Link,
}

/// Total memory in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Capacity {
    /// Memory of a machine, if the system reports it.
    pub host: Option<u64>,
    /// Memory of a GPU.
    pub gpu: Option<u64>,
}

impl Measurement {
    /// The number of machines that took part.
    pub fn nodes(&self) -> usize {
        self.network.map_or(1, |network| network.nodes)
    }
}

impl Machine {
    /// Validates a stored profile: all values are in plausible ranges.
    pub fn is_sound(&self) -> bool {
        let is_amount = |x: f64| (0.0..1e18).contains(&x);
        let is_point = |p: &Point| [p.size, p.context, p.seconds].into_iter().all(is_amount) && p.shape.is_sound();
        let is_link = |link: Link| is_amount(link.latency) && link.bandwidth >= 1.0;
        let is_measurement = |s: &Measurement| {
            (1..=MAX_DEVICES).contains(&s.ranks.saturating_mul(s.nodes()))
                && is_amount(s.process as f64)
                && s.link.is_none_or(is_link)
                && s.network.is_none_or(|network| is_link(network.link))
                && s.profile.points.iter().all(is_point)
        };
        self.cores > 0 && self.shared.iter().all(is_measurement)
    }

    /// The measurement with the most ranks.
    pub fn largest(&self) -> Option<&Measurement> {
        self.shared.iter().max_by_key(|s| s.ranks)
    }

    /// Whether several machines were profiled together.
    pub fn has_network(&self) -> bool {
        self.shared.iter().any(|s| s.network.is_some())
    }

    /// Merges a newer profile into this one. A profile of another processor replaces it entirely.
    ///
    /// Otherwise, older timings are kept for the models and dtypes that were not measured again. If both profiles are
    /// of a single machine with the same cores, the measurements for other numbers of ranks are kept too.
    pub fn updated(self, mut newer: Machine) -> Machine {
        if self.processor != newer.processor {
            return newer;
        }

        for new in &mut newer.shared {
            let has_same_ranks = |old: &&Measurement| (old.ranks, old.threads) == (new.ranks, new.threads);
            let older = self.shared.iter().find(has_same_ranks);
            let older = older.map_or(&[][..], |old| &old.profile.points);
            let points = &mut new.profile.points;
            let is_remeasured =
                |point: &&Point| points.iter().any(|p| (p.shape, p.dtype) == (point.shape, point.dtype));
            let retained: Vec<Point> = older.iter().filter(|p| !is_remeasured(p)).copied().collect();
            points.extend(retained);
        }

        if self.cores == newer.cores && !self.has_network() && !newer.has_network() {
            // The sort is stable, so the newer of two measurements stays.
            newer.shared.extend(self.shared);
            newer.shared.sort_by_key(|s| s.ranks);
            newer.shared.dedup_by_key(|s| s.ranks);
        }
        newer
    }

    /// Applies the measurements to a cluster in which each rank has a device of its own.
    pub fn measured(&self, mut cluster: Cluster) -> Cluster {
        let ranks = cluster.devices;
        let distance = |s: &&Measurement| s.ranks.abs_diff(ranks);
        if let Some(measurement) = self.shared.iter().min_by_key(distance) {
            cluster.device.profile = Some(measurement.profile.clone());
            cluster.device.process = measurement.process;
        }
        self.set_links(&mut cluster);
        cluster
    }

    /// The machine as a cluster of `ranks` that share `memory` bytes. An unmeasured number of ranks uses the next larger one;
    /// more ranks than cores share them in time.
    pub fn cluster(&self, ranks: usize, memory: u64) -> Cluster {
        let mut cluster = estimate(ranks, self.cores, memory);
        let large_enough = self.shared.iter().filter(|s| s.ranks >= ranks);
        let Some(measurement) = large_enough.min_by_key(|s| s.ranks).or(self.largest()) else {
            return cluster;
        };

        let ranks_per_core = (ranks as f64 / self.cores.max(measurement.ranks) as f64).max(1.0);
        let mut profile = measurement.profile.clone();
        for point in &mut profile.points {
            point.seconds *= ranks_per_core;
        }

        let device = &mut cluster.device;
        device.profile = Some(profile);
        device.process = measurement.process;
        self.set_links(&mut cluster);
        cluster
    }

    /// Replaces the cluster's intra-node and inter-node links by the measured ones, where there are any.
    fn set_links(&self, cluster: &mut Cluster) {
        let links = self.shared.iter().filter_map(|s| Some((s.ranks, s.link?)));
        if let Some((_, link)) = links.min_by_key(|(ranks, _)| ranks.abs_diff(cluster.devices)) {
            cluster.device.inside = link;
        }

        // Machines of one NVLink rack have not used their network adapters.
        if let Some(&Measurement { ranks, network: Some(Network { nodes, link }), .. }) = self.largest()
            && nodes * ranks > cluster.device.rack
        {
            // With more ranks per machine than were measured, they share the measured bandwidth. With fewer, a rank is
            // assumed to be no faster, since it may be limited by its own network adapter.
            let share = (ranks as f64 / cluster.devices as f64).min(1.0);
            cluster.device.between = Link { bandwidth: share * link.bandwidth, ..link };
        }
    }
}

/// Bytes of a rank on a CPU beside its models and passes: libtorch, a tokenizer, and what loading leaves with the allocator.
const HOST_PROCESS: u64 = 220_000_000;

/// An unprofiled machine as a cluster: ranks divide its cores and its memory.
pub fn estimate(ranks: usize, cores: usize, memory: u64) -> Cluster {
    let mut device = DeviceSpec::cores(cores as f64 / ranks as f64);
    device.memory = memory / ranks as u64;
    device.process = HOST_PROCESS;
    Cluster { nodes: 1, devices: ranks, device }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::estimate::profile::Op;
    use crate::shape::ModelShape;
    use rlhf_graph::Dtype;

    fn machine() -> Machine {
        let config = serde_json::json!({
            "hidden_size": 8, "num_attention_heads": 1, "num_hidden_layers": 1,
            "intermediate_size": 8, "vocab_size": 8,
        });
        let shape = ModelShape::from_config(&config).expect("all sizes").stored();
        let shared = |ranks: usize| Measurement {
            ranks,
            threads: 4 / ranks,
            link: (ranks > 1).then_some(Link { bandwidth: ranks as f64, latency: 1.0 }),
            process: 7,
            network: None,
            capacity: None,
            profile: Profile {
                points: vec![Point {
                    op: Op::Forward,
                    shape,
                    dtype: Dtype::F32,
                    size: 1.0,
                    context: 1.0,
                    seconds: ranks as f64,
                }],
            },
        };
        Machine {
            format_version: FORMAT_VERSION,
            processor: "a CPU".into(),
            cores: 4,
            kind: None,
            shared: vec![shared(1), shared(2), shared(4)],
        }
    }

    #[test]
    fn cluster_uses_the_measurement_with_enough_ranks() {
        let seconds = |ranks| {
            let device = machine().cluster(ranks, 100).device;
            device.profile.expect("a profile").points[0].seconds
        };
        assert_eq!([1, 2, 3, 4, 8].map(seconds), [1.0, 2.0, 4.0, 4.0, 8.0]);
        let cluster = machine().cluster(2, 100);
        assert_eq!((cluster.nodes, cluster.devices), (1, 2));
        let device = cluster.device;
        assert_eq!((device.memory, device.process), (50, 7));
        assert_eq!(device.inside.bandwidth, 2.0);
    }

    #[test]
    fn profile_update_replaces_points_of_the_same_model_and_dtype() {
        let mut other = machine();
        for point in other.shared.iter_mut().flat_map(|s| &mut s.profile.points) {
            point.dtype = Dtype::Bf16;
            point.seconds = 9.0;
        }
        let both = other.updated(machine());
        let seconds = |machine: &Machine| {
            let points = machine.shared[1].profile.points.iter();
            points.map(|p| (p.dtype, p.seconds)).collect::<Vec<_>>()
        };
        let expected = [(Dtype::F32, 2.0), (Dtype::Bf16, 9.0)];
        assert_eq!(seconds(&both), expected);
        assert_eq!(seconds(&both.updated(machine())), expected);
    }

    #[test]
    fn profile_update_keeps_other_rank_counts_of_the_same_single_machine() {
        let counts = |newer: &Machine| Vec::from_iter(machine().updated(newer.clone()).shared.iter().map(|s| s.ranks));
        let mut newer = machine();
        newer.shared.retain(|s| s.ranks == 2);
        assert_eq!(counts(&newer), [1, 2, 4]);
        assert_eq!(counts(&Machine { processor: "another CPU".into(), ..newer.clone() }), [2]);

        newer.shared[0].network = Some(Network { nodes: 2, link: Link { bandwidth: 1.0, latency: 1.0 } });
        assert_eq!(counts(&newer), [2]);
    }

    #[test]
    fn measured_network_is_divided_among_more_ranks_and_ignored_within_a_rack() {
        let mut machine = machine();
        machine.shared[2].network = Some(Network { nodes: 2, link: Link { bandwidth: 6.0, latency: 1.0 } });
        let bandwidth = |on| machine.measured(Cluster::read(on).expect("a cluster")).device.between.bandwidth;
        assert_eq!(["2x2:h200", "9x4:h200", "2x8:h200", "32x4:gb200"].map(bandwidth), [6.0, 6.0, 3.0, 50e9]);
    }

    #[test]
    fn machine_round_trips_through_json() {
        let text = serde_json::to_string(&machine()).expect("plain data");
        assert_eq!(serde_json::from_str::<Machine>(&text).ok(), Some(machine()));
    }
}
