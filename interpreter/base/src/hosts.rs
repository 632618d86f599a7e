//! Host names, for messages that name the machine of a rank.

use std::sync::Arc;

/// This machine's host name.
pub fn host_name() -> String {
    rustix::system::uname().nodename().to_string_lossy().into()
}

/// The host name of every rank of a run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hosts(Arc<[String]>);

impl Hosts {
    /// Takes the names in rank order.
    pub fn new(names: impl IntoIterator<Item = impl Into<String>>) -> Hosts {
        Hosts(names.into_iter().map(Into::into).collect())
    }

    /// The hosts of ranks that all run on this machine.
    pub fn local(ranks: usize) -> Hosts {
        Hosts::new(vec![host_name(); ranks])
    }

    /// A rank's host name.
    pub fn of(&self, rank: usize) -> &str {
        &self.0[rank]
    }

    /// Whether the ranks have different hosts.
    pub fn are_several(&self) -> bool {
        self.0.iter().any(|name| name != self.of(0))
    }

    /// `rank 3 on node07`, or `rank 3` if all ranks have one host.
    pub fn describe(&self, rank: usize) -> String {
        if self.are_several() { format!("rank {rank} on {}", self.of(rank)) } else { format!("rank {rank}") }
    }
}
