//! Assignment of a run's ranks to this process.

use std::net::{Ipv4Addr, TcpListener};
use std::ops::Range;
use std::sync::atomic::{AtomicU32, Ordering};

use rlhf_lang::display::number;
use rlhf_plan::job::RankArgs;

use super::LauncherEnv;
use crate::{Error, Result};

/// Limit of oversubscription, beyond which even a trial run is useless.
const MAX_RANKS_PER_CORE: usize = 32;

/// The ranks that this process starts: all of the run's, or its share under an external launcher.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LocalRanks {
    /// Global rank of the first.
    pub first: usize,
    /// Number of ranks that this process starts.
    pub count: usize,
    /// Number of the run's ranks on this node.
    pub on_node: usize,
    /// World size.
    pub ranks: usize,
    /// Rendezvous address, `host:port`; empty if there is no rendezvous.
    pub meet: String,
}

impl LocalRanks {
    /// Divides the ranks evenly among the launched processes; by default each starts one.
    pub fn new(launched: Option<&LauncherEnv>, ranks: Option<usize>) -> Result<LocalRanks> {
        let Some(launched) = launched else {
            let ranks = ranks.unwrap_or(1);
            return Ok(LocalRanks {
                first: 0,
                count: ranks,
                on_node: ranks,
                ranks,
                meet: if ranks == 1 { String::new() } else { free_loopback_address()? },
            });
        };

        let ranks = ranks.unwrap_or(launched.tasks);
        let count = ranks / launched.tasks;
        if count * launched.tasks != ranks {
            return Err(Error::usage(
                format!("{ranks} ranks cannot be divided among the {} processes that were started", launched.tasks),
                "start one process per rank, or one per machine with as many ranks on each",
            ));
        }

        Ok(LocalRanks {
            first: launched.task * count,
            count,
            on_node: launched.on_node * count,
            ranks,
            meet: launched.meet.clone(),
        })
    }

    /// One rank of several, without a rendezvous: `--only-rank`.
    pub fn only(rank: usize, ranks: usize) -> Result<LocalRanks> {
        if ranks == 1 || rank >= ranks {
            return Err(Error::usage(
                format!(
                    "`--only-rank {rank}` needs a plan for at least {} ranks, and this one has {ranks}",
                    rank.saturating_add(1).max(2)
                ),
                "ranks count from 0; `--plan`, `--layout` or `--ranks` gives the plan",
            ));
        }
        Ok(LocalRanks { first: rank, count: 1, on_node: 1, ranks, meet: String::new() })
    }

    /// Refuses far more ranks than this machine has cores.
    pub fn check_oversubscription(&self) -> Result<()> {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        if self.count <= MAX_RANKS_PER_CORE * cores {
            return Ok(());
        }
        Err(Error::usage(
            format!(
                "{} would start on this machine, which has {}",
                number::count(self.count, "rank"),
                number::count(cores, "core")
            ),
            "`rlhf launch` starts a run on the machines of a cluster; `rlhf plan --on` shows a plan's forecast without \
             starting anything",
        ))
    }

    /// Returns the global ranks that this process starts.
    pub fn here(&self) -> Range<usize> {
        self.first..self.first + self.count
    }

    /// Whether this process starts rank 0, which reports the progress of the whole run.
    pub fn has_rank_zero(&self) -> bool {
        self.first == 0
    }

    /// Whether each rank connects to other ranks. A single rank does not, nor does that of `--only-rank`.
    pub fn has_peers(&self) -> bool {
        !self.meet.is_empty()
    }

    /// Returns the index of the process that starts a rank.
    pub fn task_of(&self, rank: usize) -> usize {
        rank / self.count
    }

    /// Returns ` on HOST` for a message about these ranks, if the run has other machines.
    pub fn on_host(&self) -> String {
        let has_other_machines = self.on_node < self.ranks && self.has_peers();
        if has_other_machines { format!(" on {}", rlhf_base::host_name()) } else { String::new() }
    }

    /// Returns a rank's rendezvous arguments; `None` for a single rank.
    pub fn rank_args(&self, rank: usize) -> Option<RankArgs> {
        (self.ranks > 1).then(|| RankArgs { rank, ranks: self.ranks, meet: self.meet.clone() })
    }
}

/// Finds a free loopback port for the rendezvous. It is below the ephemeral range, where an outgoing connection might take it
/// before the ranks do.
fn free_loopback_address() -> Result<String> {
    // The port stays free until rank 0 binds it, so two runs that start together could pick the same one. Each run
    // therefore begins its search elsewhere: at its process id, plus an offset that grows with each run of the process.
    static RUNS: AtomicU32 = AtomicU32::new(0);
    let first = std::process::id().wrapping_add(RUNS.fetch_add(997, Ordering::Relaxed));
    let ports = (0..20_000).map(|i| 10_000 + (first.wrapping_add(i) % 20_000) as u16);

    let mut last_error = std::io::Error::from(std::io::ErrorKind::AddrInUse);
    for port in ports {
        match TcpListener::bind((Ipv4Addr::LOCALHOST, port)) {
            Ok(_) => return Ok(format!("{}:{port}", Ipv4Addr::LOCALHOST)),
            Err(error) => last_error = error,
        }
    }
    Err(Error::failed(
        format!("there is no free port for the ranks' rendezvous: {last_error}"),
        "they need the loopback interface, 127.0.0.1",
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rendezvous_ports_differ_between_runs_of_one_process() {
        let address = || LocalRanks::new(None, Some(2)).expect("a free port").meet;
        assert_ne!(address(), address());
    }
}
