//! Which ranks of a run this process starts.

use std::net::{Ipv4Addr, TcpListener};
use std::ops::Range;

use rlhf_plan::job::Party;

use super::LauncherEnv;
use crate::{Error, Result};

/// The ranks of a run that this process starts: all of them, or its part where something else started several
/// processes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LocalRanks {
    /// The first of them.
    pub first: usize,
    /// How many they are.
    pub count: usize,
    /// How many ranks the run has on this machine.
    pub beside: usize,
    /// How many it has in all.
    pub ranks: usize,
    /// Where they meet, `host:port`; nobody looks there when there is one rank.
    meet: String,
}

impl LocalRanks {
    /// Divides the ranks evenly among the processes that were started; without a number each starts one.
    pub fn new(launched: Option<&LauncherEnv>, ranks: Option<usize>) -> Result<LocalRanks> {
        let Some(launched) = launched else {
            let ranks = ranks.unwrap_or(1);
            return Ok(LocalRanks {
                first: 0,
                count: ranks,
                beside: ranks,
                ranks,
                meet: match ranks {
                    1 => String::new(),
                    _ => free().map_err(|e| {
                        Error::failed(
                            format!("there is no port for the ranks to meet at: {e}"),
                            "they need the loopback interface, 127.0.0.1",
                        )
                    })?,
                },
            });
        };
        let ranks = ranks.unwrap_or(launched.tasks);
        let count = ranks / launched.tasks;
        if count * launched.tasks != ranks {
            return Err(Error::usage(
                format!(
                    "{ranks} ranks cannot be divided among the {} processes that were started",
                    launched.tasks
                ),
                "start one process per rank, or one per machine with as many ranks on each",
            ));
        }
        Ok(LocalRanks {
            first: launched.task * count,
            count,
            beside: launched.beside * count,
            ranks,
            meet: launched.meet.clone(),
        })
    }

    /// Their numbers in the run.
    pub fn here(&self) -> Range<usize> {
        self.first..self.first + self.count
    }

    /// Where all ranks meet, `host:port`.
    pub fn meet(&self) -> &str {
        &self.meet
    }

    /// What a rank is told of the others; none when there are no others.
    pub fn party(&self, rank: usize) -> Option<Party> {
        (self.ranks > 1).then(|| Party {
            rank,
            ranks: self.ranks,
            meet: self.meet.clone(),
        })
    }
}

/// Where ranks of this machine meet: at a port that is free, and below those that systems give to connections, one
/// of which might take it before the ranks come.
fn free() -> std::io::Result<String> {
    let first = std::process::id();
    let ports = (0..20_000).map(|i| 10_000 + (first.wrapping_add(i) % 20_000) as u16);
    let mut last = std::io::ErrorKind::AddrInUse.into();
    for port in ports {
        match TcpListener::bind((Ipv4Addr::LOCALHOST, port)) {
            Ok(listener) => return Ok(listener.local_addr()?.to_string()),
            Err(error) => last = error,
        }
    }
    Err(last)
}
