//! The time of a collective among some ranks of a mesh.

use crate::estimate::cluster::{Cluster, Link};

/// The ranks of a collective, with their links.
#[derive(Clone, Copy, Debug)]
pub(super) struct ProcessGroup {
    size: f64,
    /// Members in one NVLink domain.
    local: f64,
    inside: Link,
    between: Link,
    /// Latency-bound steps of a collective.
    steps: f64,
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
            // A profile measures the latency of a whole collective. NCCL uses trees for small messages.
            steps: match device.profile {
                Some(_) => 1.0,
                None => (size as f64).log2().ceil(),
            },
        }
    }

    /// Seconds of an all-gather or a reduce-scatter of `bytes` in all. NCCL's rings leave a machine through the network adapters
    /// of all its members.
    pub fn all_gather(&self, bytes: f64) -> f64 {
        let bandwidth = if self.local < self.size {
            (self.local * self.between.bandwidth).min(self.inside.bandwidth)
        } else {
            self.inside.bandwidth
        };
        self.latency() + (1.0 - self.size.recip()) * bytes / bandwidth
    }

    /// Seconds of an all-reduce.
    pub fn all_reduce(&self, bytes: f64) -> f64 {
        2.0 * self.all_gather(bytes)
    }

    /// Seconds of an all-to-all in which each member sends `bytes`, spread evenly.
    pub fn all_to_all(&self, bytes: f64) -> f64 {
        let each = bytes / self.size;
        let near = (self.local - 1.0) * each / self.inside.bandwidth;
        let far = (self.size - self.local) * each / self.between.bandwidth;
        self.latency() + near.max(far)
    }

    fn latency(&self) -> f64 {
        match self.size {
            ..=1.0 => 0.0,
            size if self.local < size => self.steps * self.between.latency,
            _ => self.steps * self.inside.latency,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ring_uses_the_adapters_of_all_members_and_an_all_to_all_only_its_own() {
        let mut cluster = Cluster::read("4x8:h100-80g").expect("a cluster");
        let link = |bandwidth| Link { bandwidth, latency: 0.0 };
        (cluster.device.inside, cluster.device.between) = (link(6.0), link(1.0));
        let group = |stride, size| ProcessGroup::new(&cluster, 0, stride, size);
        let gathers = [(1, 1), (1, 8), (8, 4), (4, 8), (1, 32)];
        let seconds = gathers.map(|(stride, size)| group(stride, size).all_gather(192.0));
        assert_eq!(seconds, [0.0, 28.0, 144.0, 84.0, 31.0]);
        assert_eq!(group(1, 32).all_to_all(192.0), 144.0);
    }
}
