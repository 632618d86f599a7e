//! Ranks on processors: libtorch's gloo over TCP.
//!
//! Rank 0 keeps a store of texts at the meeting point. Through it the ranks learn each other's addresses and
//! coordinate ([`World::control`]); tensors go from rank to rank.
//!
//! All ranks must agree about the size of a message or a broadcast: gloo ends the process of a rank that gets more than it
//! waits for. Other collectives that differ wait, until [`Gloo::watch`] names them.
//!
//! Two variables of the environment count, as they do for PyTorch: `GLOO_SOCKET_IFNAME` names the network interfaces
//! to use, and `TORCHELASTIC_USE_AGENT_STORE`, set by torchrun, says that the launcher keeps the store.

mod address;
mod control;
mod group;
mod native;
mod ports;
mod sequence;
#[cfg(test)]
mod tests;
mod underway;

use std::env;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::mpsc::channel;
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use crate::alone::One;
use crate::known::{Known, Shared};
use crate::{Broken, Control, Group, Result, Traffic, World, check};
use address::Point;

pub use address::{is_silent, meeting_point};
use control::GlooControl;
pub(crate) use group::Joined;
use group::{Outside, Waits};
use native::{Connected, Store, Transport};
use sequence::{Sequence, Sequences};

/// The longest wait: milliseconds that still fit where libtorch counts them.
const LONGEST: Duration = Duration::from_secs(20 * 24 * 3600);

/// How long a further connection to the store may take.
const ANSWER: Duration = Duration::from_secs(10);

/// The pause before a rank looks again whether an earlier attempt has left the meeting point.
const RETRY: Duration = Duration::from_millis(500);

/// How long rank 0 keeps the store for the others when it goes.
const LINGER: Duration = Duration::from_secs(2);

/// One rank's way to the others of its run.
#[derive(Clone, Copy, Debug)]
pub struct Party<'a> {
    /// This rank.
    pub rank: usize,
    /// How many there are.
    pub ranks: usize,
    /// `host:port` of rank 0, as all ranks reach it. An IPv6 address stands in brackets.
    pub meet: &'a str,
    /// How long an operation waits for the others, and how long they may take to come.
    pub patience: Duration,
}

/// The ranks of a run that met.
#[derive(Debug)]
pub struct Gloo {
    rank: usize,
    ranks: usize,
    meet: String,
    patience: Duration,
    device: Transport,
    groups: Known,
    sequences: Arc<Sequences>,
    control: Arc<GlooControl>,
    store: Store,
}

/// What a rank is in a group.
pub(crate) enum Membership {
    /// One of several members.
    Joined(Joined),
    /// Alone in it or outside: there is nobody to speak with.
    Quiet(Shared),
}

impl Membership {
    fn group(self) -> Shared {
        match self {
            Membership::Joined(joined) => Arc::new(joined),
            Membership::Quiet(group) => group,
        }
    }
}

impl Gloo {
    /// Meets the other ranks and returns when all are there.
    ///
    /// It fails when the meeting point cannot be used, and late when ranks are missing, which the error names.
    pub fn meet(party: &Party) -> Result<Self> {
        let patience = party.patience.min(LONGEST);
        let party = &Party { patience, ..*party };
        let &Party {
            rank, ranks, meet, ..
        } = party;
        if rank >= ranks {
            return Err(Broken::because(format!(
                "there is no rank {rank} in a run of {ranks}"
            )));
        }
        let point = Point::of(meet)?;
        let end = Instant::now() + patience;
        let (store, own) = loop {
            let (store, own) = open(party, &point, end)?;
            // After a restart the rank 0 of the attempt before may still be there.
            let is_new = store
                .get(&here(rank))
                .is_ok_and(|earlier| earlier.is_none());
            if is_new || launcher_keeps_store() {
                break (store, own);
            }
            if Instant::now() + RETRY > end {
                return Err(Broken::because(format!(
                    "the run at {meet} has a rank {rank} already"
                )));
            }
            thread::sleep(RETRY);
        };
        store.set(&here(rank), &own.to_string())?;
        let all = arrivals(&store, ranks, end)?;
        let own = address::common(own, &all[1..]);
        let interfaces = env::var("GLOO_SOCKET_IFNAME")
            .ok()
            .filter(|names| !names.is_empty());
        let device = match &interfaces {
            Some(names) => Transport::at_interfaces(names).map_err(|error| {
                Broken::because(format!(
                    "GLOO_SOCKET_IFNAME is {names:?}, which is no network interface with an address ({error})"
                ))
            }),
            None => Transport::at_address(&own.to_string()),
        };
        let interface_count = interfaces
            .as_ref()
            .map_or(1, |names| names.split(',').count());
        let gloo = Gloo {
            control: Arc::new(GlooControl::new(
                connect(&point, meet, patience)?,
                interface_count,
            )),
            rank,
            ranks,
            meet: meet.to_string(),
            patience,
            device: device?,
            groups: Known::default(),
            sequences: Arc::default(),
            store,
        };
        if all.iter().any(|address| !address.is_loopback()) {
            ports::probe(&gloo, interfaces.is_none().then_some(own))?;
        }
        Ok(gloo)
    }

    /// Lets the groups that are made from now on wait without a time limit, for a caller that aborts them itself.
    pub fn without_time_limit(mut self) -> Self {
        self.patience = LONGEST;
        self
    }

    /// The time limit of an operation.
    pub(crate) fn patience(&self) -> Duration {
        self.patience
    }

    /// Starts a watchdog thread. If this rank and another member of a group have issued different collectives, so that they would
    /// wait for each other, it calls `report` with both operations in words.
    pub fn watch(&self, report: impl FnOnce(String) + Send + 'static) {
        let (rank, meet, sequences) = (
            self.rank,
            self.meet.clone(),
            Arc::downgrade(&self.sequences),
        );
        thread::spawn(move || {
            sequence::watch(rank, &sequences, || another_connection(&meet)).map(report)
        });
    }

    /// What every rank says under a name, by rank; each name serves once. It goes through the store and opens no connection.
    pub fn gather(&self, name: &str, own: &str) -> Result<Vec<String>> {
        let key = |rank: usize| format!("{}/{name}/{rank}", attempt());
        self.store.set(&key(self.rank), own)?;
        let said = (0..self.ranks).map(|rank| {
            self.store
                .wait(&key(rank), self.patience)
                .map_err(|error| error.about(rank))?;
            Ok(self.store.get(&key(rank))?.unwrap_or_default())
        });
        said.collect()
    }

    /// Connects a new group, whose other members do the same.
    pub(crate) fn connect(
        &self,
        traffic: Traffic,
        name: &str,
        members: &[usize],
    ) -> Result<Membership> {
        check::members(members, self.ranks)?;
        let members = members.to_vec();
        let Some(place) = members.iter().position(|member| *member == self.rank) else {
            let rank = self.rank;
            return Ok(Membership::Quiet(Arc::new(Outside { rank, members })));
        };
        if members.len() == 1 {
            return Ok(Membership::Quiet(Arc::new(One::new(self.rank))));
        }
        // Name and members tell groups apart: all members ask for one, and nobody connects it twice.
        let prefix = format!("{}/{name}/{members:?}", attempt());
        let seat = (place, members.len());
        let connected = Connected::open(&self.store, &self.device, &prefix, seat, self.patience)
            .map_err(|error| Broken {
                message: format!("the ranks {members:?} did not connect: {error}"),
                ..error
            })?;
        let sequence = Arc::new(Sequence::new(&prefix, &members, place));
        let connected = Arc::new(Mutex::new(connected));
        self.control.register(traffic, &connected, seat);
        let underway = match traffic {
            Traffic::Checkpoints => Arc::default(),
            Traffic::Collectives | Traffic::Messages => {
                sequence::lock(&self.sequences).push(sequence.clone());
                self.control.waiting.clone()
            }
        };
        Ok(Membership::Joined(Joined {
            sequence,
            place,
            members,
            waits: Waits {
                limit: self.patience,
                underway,
            },
            connected,
            underway: Arc::default(),
        }))
    }
}

impl World for Gloo {
    fn rank(&self) -> usize {
        self.rank
    }

    fn size(&self) -> usize {
        self.ranks
    }

    fn group(&self, members: &[usize]) -> Result<Arc<dyn Group>> {
        let connect = || {
            Ok(self
                .connect(Traffic::Collectives, "group", members)?
                .group())
        };
        self.groups.find_or(members, connect)
    }

    fn apart(&self, name: &str, members: &[usize]) -> Result<Arc<dyn Group>> {
        Ok(self.connect(Traffic::Messages, name, members)?.group())
    }

    fn for_checkpoints(&self) -> Result<Arc<dyn Group + Send + Sync>> {
        let all: Vec<usize> = (0..self.ranks).collect();
        Ok(self
            .connect(Traffic::Checkpoints, "checkpoints", &all)?
            .group())
    }

    fn control(&self) -> Arc<dyn Control> {
        self.control.clone()
    }
}

impl Drop for Gloo {
    /// The store goes with rank 0, which therefore lets the others go first.
    fn drop(&mut self) {
        let end = Instant::now() + LINGER;
        let _ = self.store.set(&gone(self.rank), "");
        if self.rank == 0 && !launcher_keeps_store() {
            for rank in 1..self.ranks {
                let left = end.saturating_duration_since(Instant::now());
                if left.is_zero() || self.store.wait(&gone(rank), left).is_err() {
                    return;
                }
            }
        }
    }
}

/// A connection to the store for another thread, which answers while the rank's own one is busy.
fn another_connection(meet: &str) -> Result<Store> {
    let point = Point::of(meet)?;
    point.knock(ANSWER).map_err(Broken::because)?;
    Store::connect(point.host, point.port, ANSWER)
}

/// Keys of the store. Those of an earlier attempt may still be there when a launcher starts a run again.
fn here(rank: usize) -> String {
    format!("{}/here/{rank}", attempt())
}

fn gone(rank: usize) -> String {
    format!("{}/gone/{rank}", attempt())
}

fn attempt() -> String {
    let count = env::var("TORCHELASTIC_RESTART_COUNT").unwrap_or_default();
    format!("rlhf{count}")
}

fn launcher_keeps_store() -> bool {
    env::var("TORCHELASTIC_USE_AGENT_STORE").is_ok_and(|value| value == "True")
}

/// The store at the meeting point, which rank 0 keeps, and the address of this machine as seen from there.
fn open(party: &Party, point: &Point, end: Instant) -> Result<(Store, IpAddr)> {
    let &Party { rank, meet, .. } = party;
    let port = point.port;
    if rank == 0 && !launcher_keeps_store() {
        let own = Ipv4Addr::LOCALHOST;
        let listening = point
            .listen()
            .map_err(|error| Broken::because(error.to_string()));
        let store = listening.and_then(|(listener, host)| {
            Store::serve(listener, &host.to_string(), port, party.patience)
        });
        return store.map(|store| (store, own.into())).map_err(|error| {
            Broken::because(if error.message.to_lowercase().contains("in use") {
                format!(
                    "rank 0 cannot listen at {meet}: port {port} is in use; meet at another one"
                )
            } else {
                format!("rank 0 cannot listen at port {port}: {error}")
            })
        });
    }
    let own = point.reach(end).map_err(|why| Broken {
        message: format!(
            "rank {rank} cannot reach {meet} ({why}); rank 0 must run there, and the port be open between machines"
        ),
        late: true,
        missing: None,
    })?;
    Ok((connect(point, meet, party.patience)?, own))
}

/// The store of rank 0. Whoever else listens there may never answer, for which libtorch would wait without end.
fn connect(point: &Point, meet: &str, patience: Duration) -> Result<Store> {
    let (host, port) = (point.host.to_string(), point.port);
    let (answer, answered) = channel();
    // It ends with the process if nobody answers it.
    thread::spawn(move || answer.send(Store::connect(&host, port, patience)));
    answered.recv_timeout(patience).unwrap_or_else(|_| {
        Err(Broken {
            message: format!(
                "what listens at {meet} does not answer as rank 0 does: another program may have the port; meet at another one"
            ),
            late: true,
            missing: None,
        })
    })
}

/// Waits for all ranks and gives their addresses.
fn arrivals(store: &Store, ranks: usize, end: Instant) -> Result<Vec<IpAddr>> {
    let mut found = vec![];
    let mut missing = vec![];
    for rank in 0..ranks {
        let left = end.saturating_duration_since(Instant::now());
        let came = if left.is_zero() {
            store.get(&here(rank))?.is_some()
        } else {
            match store.wait(&here(rank), left) {
                Err(error) if !error.late => {
                    return Err(Broken::because(format!(
                        "rank 0 went away while rank {rank} was awaited: {error}"
                    )));
                }
                waited => waited.is_ok(),
            }
        };
        if came {
            let text = store.get(&here(rank))?.unwrap_or_default();
            let address = text.parse();
            found.push(address.map_err(|_| {
                Broken::because(format!(
                    "rank {rank} comes from {text:?}, which is no address"
                ))
            })?);
        } else {
            missing.push(rank.to_string());
        }
    }
    if missing.is_empty() {
        return Ok(found);
    }
    let (came, missing) = (found.len(), missing.join(", "));
    Err(Broken {
        message: format!("only {came} of {ranks} ranks came in time; missing: {missing}"),
        late: true,
        missing: None,
    })
}
