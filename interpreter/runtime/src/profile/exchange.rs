//! Measures latency and bandwidth within machines and between them.

use std::sync::Arc;

use rlhf_comm::{Combine, Group, World};
use rlhf_plan::estimate::cluster::Link;
use rlhf_plan::estimate::machine::Network;
use tch::{Device, Kind, Tensor};

use super::timing::Stopwatch;
use crate::fault::{Fault, Result};
use crate::ranks::rendezvous::{Hosts, Machines};

/// Elements of a latency-bound message.
const SMALL: i64 = 1 << 6;
/// Small all-reduces that are timed together, so that waiting for a GPU adds little to each.
const BURST: usize = 16;
/// Elements of the first bandwidth-bound message. It grows until it takes [`SATURATED`] seconds, or has the largest size.
const LARGE: i64 = 1 << 18;
const LARGEST_ON_CPU: i64 = 1 << 22;
const LARGEST_ON_GPU: i64 = 1 << 26;
const SATURATED: f64 = 0.1;

/// The ranks of each machine. All machines have equally many.
pub struct Topology(Vec<Vec<usize>>);

impl Topology {
    /// Groups the ranks by machine.
    pub fn new(ranks: usize, machines: &Machines, hosts: &Hosts) -> Result<Topology> {
        let leaders = (0..ranks).filter(|rank| machines.of(*rank) == *rank);
        let nodes = Vec::from_iter(leaders.map(|leader| machines.local_ranks(leader)));

        if let Some(other) = nodes.iter().find(|node| node.len() != nodes[0].len()) {
            let describe = |node: &[usize]| format!("{} on {}", node.len(), hosts.of(node[0]));
            let message =
                format!("machines differ in their number of ranks: {}, {}", describe(&nodes[0]), describe(other));
            return Err(
                Fault::new(message).help("a profile describes identical machines: start equally many tasks on each")
            );
        }
        Ok(Topology(nodes))
    }

    /// Ranks per machine.
    pub fn local_size(&self) -> usize {
        self.0[0].len()
    }

    /// The link within a machine; none for one rank per machine.
    pub fn inside(&self, world: &dyn World, stopwatch: &Stopwatch) -> Result<Option<Link>> {
        own_group(world, &self.0)?.map(|group| measure(&*group, stopwatch)).transpose()
    }

    /// The link between machines; none for one machine. Each rank exchanges with those of its local index, so all network adapters
    /// are busy and no byte takes the link within a machine.
    pub fn between(&self, world: &dyn World, stopwatch: &Stopwatch) -> Result<Option<Network>> {
        let rail = |index: usize| {
            let mut ranks = Vec::from_iter(self.0.iter().map(|node| node[index]));
            ranks.sort_unstable();
            ranks
        };
        let Some(group) = own_group(world, &Vec::from_iter((0..self.local_size()).map(rail)))? else {
            return Ok(None);
        };

        // The latency is stored per peer on CPUs and per step on GPUs, so that it serves plans for other numbers of machines.
        let nodes = self.0.len();
        let steps = if stopwatch.device == Device::Cpu { (nodes - 1) as f64 } else { Link::steps(nodes) };
        let link = measure(&*group, stopwatch)?;
        Ok(Some(Network { nodes, link: Link { latency: link.latency / steps, ..link } }))
    }
}

/// Creates the groups of a partition of the ranks, and returns this rank's unless it is alone.
fn own_group(world: &dyn World, partition: &[Vec<usize>]) -> Result<Option<Arc<dyn Group>>> {
    let mut joined = None;
    for members in partition.iter().filter(|members| members.len() > 1) {
        let group = world.group(members)?;
        if members.contains(&world.rank()) {
            joined = Some(group);
        }
    }
    Ok(joined)
}

/// The link that explains the times of a small and a large all-reduce, which all groups run at once. The slowest group counts.
fn measure(group: &dyn Group, stopwatch: &Stopwatch) -> Result<Link> {
    let seconds = |elements: i64, count: usize| -> Result<f64> {
        let numbers = Tensor::zeros([elements], (Kind::Float, stopwatch.device));
        let total = stopwatch.sustained_of(|| {
            (0..count).try_for_each(|_| group.all_reduce(&numbers, Combine::Sum))?;
            Ok(group.synchronize()?)
        })?;
        Ok(total / count as f64)
    };
    let small_seconds = seconds(SMALL, BURST)?;

    let largest = if stopwatch.device == Device::Cpu { LARGEST_ON_CPU } else { LARGEST_ON_GPU };
    let mut elements = LARGE;
    let mut large_seconds = seconds(elements, 1)?;
    while large_seconds - small_seconds < SATURATED && elements < largest {
        elements *= 4;
        large_seconds = seconds(elements, 1)?;
    }

    // Other load can make the small message the slower one.
    let transfer = (large_seconds - small_seconds).max(large_seconds / 2.0);
    let ranks = group.members().len() as f64;
    // The bytes that each rank sends in a ring all-reduce.
    let sent = 2.0 * (ranks - 1.0) / ranks * size_of::<f32>() as f64 * elements as f64;
    Ok(Link { latency: small_seconds / 2.0, bandwidth: sent / transfer })
}
