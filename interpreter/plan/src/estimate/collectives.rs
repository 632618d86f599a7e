//! The time of a collective among some ranks of a mesh.

use crate::estimate::cluster::{Cluster, Link};

/// Bytes up to which a CPU rank sends a whole tensor to all others, so that an all-reduce takes one round.
const ONE_ROUND_BYTES: f64 = (4 << 15) as f64;

/// The ranks of a collective, with their links.
#[derive(Clone, Copy, Debug)]
pub(super) struct ProcessGroup {
    size: f64,
    /// Members in one NVLink domain.
    local: f64,
    inside: Link,
    between: Link,
    /// Seconds of an all-gather of few bytes.
    pub latency: f64,
    /// Whether every member sends directly to every other, as CPU ranks do, instead of along a ring.
    is_direct: bool,
}

impl ProcessGroup {
    /// `size` ranks that lie `stride` apart, from `first` on.
    pub fn new(cluster: &Cluster, first: usize, stride: usize, size: usize) -> ProcessGroup {
        let device = &cluster.device;
        let local = if cluster.is_one_domain(&(first..first + stride * size)) {
            size
        } else {
            (cluster.domain() / stride).min(size / 2).max(1)
        };
        ProcessGroup {
            size: size as f64,
            local: local as f64,
            inside: device.inside,
            between: device.between,
            latency: latency(cluster, size, local),
            is_direct: device.is_host(),
        }
    }

    /// Seconds of an all-gather or a reduce-scatter of `bytes` in all. NCCL's rings leave a machine through the network adapters
    /// of all its members.
    pub fn all_gather(&self, bytes: f64) -> f64 {
        if self.is_direct {
            return self.all_to_all(bytes);
        }

        let bandwidth = if self.local < self.size {
            (self.local * self.between.bandwidth).min(self.inside.bandwidth)
        } else {
            self.inside.bandwidth
        };
        self.latency + (1.0 - self.size.recip()) * bytes / bandwidth
    }

    /// Seconds of an all-reduce.
    pub fn all_reduce(&self, bytes: f64) -> f64 {
        if self.is_direct && bytes * (self.size - 1.0) <= ONE_ROUND_BYTES {
            return self.all_gather(self.size * bytes);
        }
        2.0 * self.all_gather(bytes)
    }

    /// Seconds of an all-to-all in which each member sends `bytes`, spread evenly.
    pub fn all_to_all(&self, bytes: f64) -> f64 {
        let bytes_per_peer = bytes / self.size;
        let intra_node = (self.local - 1.0) * bytes_per_peer / self.inside.bandwidth;
        let inter_node = (self.size - self.local) * bytes_per_peer / self.between.bandwidth;
        self.latency + intra_node.max(inter_node)
    }

    /// The part of a transfer's time in which a CPU rank only waits for the network. Within a machine, its cores copy the bytes.
    pub fn waiting_share(&self) -> f64 {
        if self.local < self.size { (1.0 - self.between.bandwidth / self.inside.bandwidth).max(0.0) } else { 0.0 }
    }
}

/// Seconds of a small all-gather among `size` ranks, of which `local` share a machine.
fn latency(cluster: &Cluster, size: usize, local: usize) -> f64 {
    let device = &cluster.device;
    if device.is_host() {
        // A CPU rank sends and receives a message per peer. A profile measures those of a whole machine together.
        let intra_node = (local - 1) as f64 / (cluster.devices - 1).max(1) as f64 * device.inside.latency;
        return 2.0 * (intra_node + (size - local) as f64 * device.between.latency);
    }

    let spans_machines = local < size;
    if spans_machines {
        Link::steps(size) * device.between.latency
    } else if device.profile.is_some() && size > 1 {
        // A profile measures the latency of a whole collective.
        device.inside.latency
    } else {
        Link::steps(size) * device.inside.latency
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_gather_uses_all_adapters_and_all_to_all_uses_one() {
        let mut cluster = Cluster::read("4x8:h100-80g").expect("a cluster");
        let link = |bandwidth| Link { bandwidth, latency: 0.0 };
        (cluster.device.inside, cluster.device.between) = (link(6.0), link(1.0));
        let group = |stride, size| ProcessGroup::new(&cluster, 0, stride, size);
        let gathers = [(1, 1), (1, 8), (8, 4), (4, 8), (1, 32)];
        let seconds = gathers.map(|(stride, size)| group(stride, size).all_gather(192.0));
        assert_eq!(seconds, [0.0, 28.0, 144.0, 84.0, 31.0]);
        assert_eq!(group(1, 32).all_to_all(192.0), 144.0);
    }

    #[test]
    fn all_reduce_on_cpus_sends_to_every_peer_directly() {
        let mut cluster = Cluster::read("2x2:cpu").expect("a cluster");
        cluster.device.inside = Link { bandwidth: 8.0, latency: 1.0 };
        cluster.device.between = Link { bandwidth: 1.0, latency: 10.0 };
        let group = |stride, size| ProcessGroup::new(&cluster, 0, stride, size);

        let latencies = [(1, 1), (1, 2), (2, 2), (1, 4)].map(|(stride, size)| group(stride, size).all_reduce(0.0));
        assert_eq!(latencies, [0.0, 2.0, 20.0, 42.0]);
        // Two of four shards cross the network, in each of two rounds.
        assert_eq!(group(1, 4).all_reduce(4e6), 2.0 * (42.0 + 2e6));
    }
}
