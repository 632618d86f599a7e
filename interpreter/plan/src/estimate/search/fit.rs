//! The search for any plan that fits. It estimates memory only, and stops at the first such plan.

use super::MARGIN;
use super::neighbours::Random;
use super::settings::Setting;
use super::space::{self, Space};
use crate::estimate::cluster::Cluster;
use crate::estimate::simulate::{Calls, Occupancy};
use crate::layout::Mesh;

/// Starting plans for each number of devices, and how many of the largest numbers get any.
const STARTS_PER_COUNT: usize = 6;
const COUNTS: usize = 4;
/// Steps of one random walk, per call.
const STEPS_PER_CALL: usize = 100;
/// The largest fraction by which a step may raise the lack of memory.
const MAX_RISE: f64 = 0.3;
/// Weight of a byte that a device lacks against one that the host lacks.
const DEVICE_WEIGHT: f64 = 2.0;

/// Bytes that a plan may take, or that it takes.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Capacity {
    /// On each device.
    pub device: u64,
    /// Of each machine's host memory.
    pub host: u64,
}

/// Bytes by which a plan exceeds a [`Capacity`], over the whole cluster. Unlike a peak, it falls when any full device is relieved.
#[derive(Clone, Copy, Debug)]
pub struct Lack {
    pub devices: f64,
    hosts: f64,
}

impl Lack {
    pub fn total(self) -> f64 {
        DEVICE_WEIGHT * self.devices + self.hosts
    }
}

impl Capacity {
    /// The memory of a cluster, less the [`MARGIN`] of GPUs.
    pub fn of(cluster: &Cluster) -> Capacity {
        let margin = if cluster.device.is_host() { 0.0 } else { MARGIN };
        Capacity { device: ((1.0 - margin) * cluster.device.memory as f64) as u64, host: cluster.host_memory() }
    }

    pub fn lack(self, occupancy: &Occupancy, cluster: &Cluster) -> Lack {
        let ranges = occupancy.ranges.iter();
        Lack {
            devices: ranges.map(|r| r.memory.total().saturating_sub(self.device) as f64 * r.devices.len() as f64).sum(),
            hosts: occupancy.offloaded(cluster).saturating_sub(self.host) as f64 * cluster.nodes as f64,
        }
    }
}

/// The plan that has come closest to fitting.
pub struct Closest {
    pub plan: Vec<Mesh>,
    /// The cluster's capacity, raised as far as the plan needs.
    pub needed: Capacity,
}

/// Finds a plan that fits, or else the one that lacks least, in at most `walks` random walks. Further walks and `known` plans
/// leave the earlier walks unchanged, so they never lose a plan.
pub fn closest(calls: &Calls, known: &[Vec<Mesh>], walks: usize) -> Closest {
    let rating = |call, mesh: Mesh| Some((space::least_memory(calls, call, &mesh.layout) as f64, mesh.layout));
    let space = Space::new(calls, &rating);
    let single = vec![Mesh::default(); calls.all().len()];
    let mut closest = Closest { plan: single.clone(), needed: Capacity { device: u64::MAX, host: u64::MAX } };
    for plan in known {
        closest.consider(calls, plan);
    }

    let mut rated = vec![];
    for plan in starts(&space).chain([single]) {
        rated.push((closest.consider(calls, &plan), plan));
        if closest.fits(calls) {
            return closest;
        }
    }
    rated.sort_by(|a, b| a.0.total_cmp(&b.0));

    let mut random = Random(0);
    let steps = STEPS_PER_CALL * space.model_calls.len();
    for walk in 0..walks {
        // Every other walk continues from the best end so far.
        let index = if walk % 2 == 0 { walk / 2 % rated.len() } else { 0 };
        let (mut lack, mut plan) = rated[index].clone();
        for step in 0..steps {
            let Some(next) = space.random_neighbour(&plan, &mut random).filter(|next| *next != plan) else { continue };
            let next_lack = closest.consider(calls, &next);
            if closest.fits(calls) {
                return closest;
            }
            if next_lack <= lack * (1.0 + MAX_RISE * random.slack() * (1.0 - step as f64 / steps as f64)) {
                (lack, plan) = (next_lack, next);
            }
        }
        if lack < rated[0].0 {
            rated[0] = (lack, plan);
        }
    }

    // The walks minimise a sum, but it is the peak that is reported.
    for _ in 0..steps * (walks / 4) {
        if let Some(next) = space.random_neighbour(&closest.plan, &mut random) {
            closest.consider(calls, &next);
        }
    }
    closest
}

/// Plans that shard all models over most devices, with every saving, and with those that need no host memory.
fn starts<'s>(space: &'s Space) -> impl Iterator<Item = Vec<Mesh>> + 's {
    let leader = space.model_calls.iter().copied().min_by_key(|call| !space.calls.all()[*call].trains());
    let has_layouts = |count: &&usize| space.model_calls.iter().all(|call| space.best(*call, &(0..**count)).is_some());
    let plans = space.counts.iter().rev().filter(has_layouts).take(COUNTS).flat_map(move |&count| {
        let symmetric = leader.into_iter().flat_map(move |leader| space.symmetric(leader, count));
        symmetric.take(STARTS_PER_COUNT).chain(space.plan(|call| space.best(call, &(0..count))))
    });

    plans.flat_map(|plan| {
        let savings = space.settings.savings(&plan);
        let on_devices = savings.iter().copied().filter(|(_, setting)| !matches!(setting, Setting::Offload(_)));
        [space.settings.with_all(&plan, on_devices), space.settings.with_all(&plan, savings)]
    })
}

impl Closest {
    pub fn fits(&self, calls: &Calls) -> bool {
        self.needed == Capacity::of(calls.costs.cluster)
    }

    /// Keeps a plan if it is closer, and returns its [total lack](Lack::total).
    fn consider(&mut self, calls: &Calls, plan: &[Mesh]) -> f64 {
        let cluster = calls.costs.cluster;
        let capacity = Capacity::of(cluster);
        let occupancy = calls.memory(plan);
        let needed = Capacity {
            device: capacity.device.max(occupancy.peak()),
            host: capacity.host.max(occupancy.offloaded(cluster)),
        };

        // A full device is worst, then a full host. A plan that only cuts into the margin may still run.
        let severity = |needed: Capacity| (needed.device.max(cluster.device.memory), needed.host, needed.device);
        if severity(needed) < severity(self.needed) {
            *self = Closest { plan: plan.to_vec(), needed };
        }
        capacity.lack(&occupancy, cluster).total()
    }
}
