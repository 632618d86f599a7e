//! The profile of a machine, which `rlhf profile` writes and planning reads.

use serde::{Deserialize, Serialize};

use crate::estimate::cluster::{Cluster, DeviceSpec, Link};
use crate::estimate::profile::{Point, Profile};

/// Version of the JSON form of [`Machine`]; it grows when readers must change.
pub const FORMAT_VERSION: u32 = 1;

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
}

/// Per-rank timings, measured while all ranks were busy.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Measurement {
    /// Ranks.
    pub ranks: usize,
    /// Threads per rank.
    pub threads: usize,
    /// The link between ranks; none for a single rank.
    pub link: Option<Link>,
    /// Bytes that a rank takes before it holds a model.
    pub process: u64,
    /// Timings of operations.
    pub profile: Profile,
}

impl Machine {
    /// Validates a stored profile: all values are in plausible ranges.
    pub fn is_sound(&self) -> bool {
        let is_amount = |x: f64| (0.0..1e18).contains(&x);
        let is_point = |p: &Point| [p.size, p.context, p.seconds].into_iter().all(is_amount) && p.shape.is_sound();
        let is_link = |link: Link| is_amount(link.latency) && link.bandwidth >= 1.0;
        let is_shared = |s: &Measurement| {
            is_amount(s.process as f64) && s.link.is_none_or(is_link) && s.profile.points.iter().all(is_point)
        };
        self.cores > 0 && self.shared.iter().all(is_shared)
    }

    /// Merges in newer measurements of the same machine. Older ones of other models and dtypes stay.
    pub fn updated(self, mut newer: Machine) -> Machine {
        for new in &mut newer.shared {
            let as_many = |old: &&Measurement| (old.ranks, old.threads) == (new.ranks, new.threads);
            let before = self.shared.iter().find(as_many);
            let before = before.map_or(&[][..], |old| &old.profile.points);
            let points = &mut new.profile.points;
            let known = |point: &&Point| {
                let mut now = points.iter();
                now.any(|p| (p.shape, p.dtype) == (point.shape, point.dtype))
            };
            let others: Vec<Point> = before.iter().filter(|p| !known(p)).copied().collect();
            points.extend(others);
        }
        newer
    }

    /// Applies the measurements to a cluster in which each rank has a device of its own.
    pub fn measured(&self, mut cluster: Cluster) -> Cluster {
        let ranks = cluster.devices;
        let nearest = |s: &&Measurement| s.ranks.abs_diff(ranks);
        if let Some(shared) = self.shared.iter().min_by_key(nearest) {
            cluster.device.profile = Some(shared.profile.clone());
            cluster.device.process = shared.process;
        }
        let linked = self.shared.iter().filter(|s| s.link.is_some());
        if let Some(link) = linked.min_by_key(nearest).and_then(|s| s.link) {
            cluster.device.inside = link;
        }
        cluster
    }

    /// The machine as a cluster of `ranks` that share `memory` bytes. An unmeasured number of ranks uses the next larger one;
    /// more ranks than cores share them in time.
    pub fn cluster(&self, ranks: usize, memory: u64) -> Cluster {
        let mut cluster = estimate(ranks, self.cores, memory);
        let enough = self.shared.iter().filter(|s| s.ranks >= ranks);
        let most = self.shared.iter().max_by_key(|s| s.ranks);
        let Some(shared) = enough.min_by_key(|s| s.ranks).or(most) else {
            return cluster;
        };
        let turns = (ranks as f64 / self.cores.max(shared.ranks) as f64).max(1.0);
        let mut profile = shared.profile.clone();
        for point in &mut profile.points {
            point.seconds *= turns;
        }
        let device = &mut cluster.device;
        device.profile = Some(profile);
        device.process = shared.process;
        let known = self.shared.iter().filter_map(|s| Some((s.ranks, s.link?)));
        let nearest = known.min_by_key(|(measured, _)| measured.abs_diff(ranks));
        if let Some((_, link)) = nearest {
            device.inside = link;
        }
        cluster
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
            shared: vec![shared(1), shared(2), shared(4)],
        }
    }

    #[test]
    fn ranks_get_what_as_many_have_measured() {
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
    fn newer_measurements_replace_those_of_the_same_model_and_type() {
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
    fn a_machine_is_read_as_it_was_written() {
        let text = serde_json::to_string(&machine()).expect("plain data");
        assert_eq!(serde_json::from_str::<Machine>(&text).ok(), Some(machine()));
    }
}
