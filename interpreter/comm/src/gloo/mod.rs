//! The CPU backend: libtorch's gloo over TCP, and the rendezvous.
//!
//! Rank 0 serves a TCPStore at the rendezvous endpoint. Through it the ranks learn each other's addresses and coordinate
//! ([`World::control`]); tensors go directly from rank to rank.
//!
//! All ranks must agree on the size of a message or a broadcast: gloo aborts a rank that receives more than it expects. Other
//! mismatched collectives hang until [`Gloo::watch`] reports them.
//!
//! Rank 0 serves a new store for each attempt of a run, so no key outlives a restart, and launchers need not agree on a count.
//!
//! As in PyTorch, `GLOO_SOCKET_IFNAME` names the network interfaces to use.

mod address;
mod control;
mod detached;
mod group;
pub(crate) mod native;
mod ports;
mod sequence;
#[cfg(test)]
mod tests;

use std::env;
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::mpsc::channel;
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use crate::alone::SingleGroup;
use crate::group_cache::{GroupCache, SharedGroup};
use crate::{CommError, Control, Group, Result, Traffic, World, check, lock};
use address::Endpoint;

pub use address::{is_silent, meeting_point};
use control::GlooControl;
pub(crate) use group::GlooGroup;
use group::{NonMember, Waits};
use native::{ProcessGroup, Store, Transport};
use sequence::{Sequence, Sequences};

/// The longest timeout whose milliseconds libtorch can count.
const MAX_TIMEOUT: Duration = Duration::from_secs(20 * 24 * 3600);

/// Timeout of an additional connection to the store.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// Pause between checks whether an earlier attempt has left the rendezvous endpoint.
const RETRY: Duration = Duration::from_millis(500);

/// Time for which an exiting rank 0 keeps serving the store.
const LINGER: Duration = Duration::from_secs(2);

/// The variable with the name of a [`child_world`].
const CHILD_WORLD: &str = "RLHF_CHILD_WORLD";

/// One rank's rendezvous parameters.
#[derive(Clone, Copy, Debug)]
pub struct Rendezvous<'a> {
    /// This process's global rank.
    pub rank: usize,
    /// The world size.
    pub ranks: usize,
    /// The endpoint: `host:port` of rank 0, as all ranks reach it. An IPv6 address is in brackets.
    pub meet: &'a str,
    /// Timeout of the rendezvous and of every operation.
    pub timeout: Duration,
}

/// A gloo world, after the rendezvous.
#[derive(Debug)]
pub struct Gloo {
    rank: usize,
    ranks: usize,
    meet: String,
    timeout: Duration,
    transport: Transport,
    groups: GroupCache,
    sequences: Arc<Sequences>,
    control: Arc<GlooControl>,
    store: Store,
}

/// A rank's relation to a group.
pub(crate) enum Membership {
    /// One of several members.
    Member(GlooGroup),
    /// The only member, or a non-member: there are no connections.
    Unconnected(SharedGroup),
}

impl Membership {
    fn group(self) -> SharedGroup {
        match self {
            Membership::Member(joined) => Arc::new(joined),
            Membership::Unconnected(group) => group,
        }
    }
}

impl Gloo {
    /// Performs the rendezvous, and returns when all ranks have arrived.
    ///
    /// It fails if the endpoint is unusable, and times out if ranks are missing, which the error names.
    pub fn rendezvous(config: &Rendezvous) -> Result<Self> {
        let timeout = config.timeout.min(MAX_TIMEOUT);
        let config = &Rendezvous { timeout, ..*config };
        let &Rendezvous { rank, ranks, meet, .. } = config;
        if rank >= ranks {
            return Err(CommError::new(format!("there is no rank {rank} in a run of {ranks}")));
        }

        let endpoint = Endpoint::parse(meet)?;
        let deadline = Instant::now() + timeout;
        let (store, local_address) = open_fresh_store(config, &endpoint, deadline)?;

        store.set(&arrival_key(rank), &local_address.to_string())?;
        let addresses = wait_for_arrivals(&store, ranks, deadline)?;
        let local_address = address::advertised(local_address, &addresses[1..]);

        let interfaces = env::var("GLOO_SOCKET_IFNAME").ok().filter(|names| !names.is_empty());
        let transport = match &interfaces {
            Some(names) => Transport::at_interfaces(names).map_err(|error| {
                CommError::new(format!(
                    "GLOO_SOCKET_IFNAME is {names:?}, which is not a network interface with an address ({error})"
                ))
            }),
            None => Transport::at_address(&local_address.to_string()),
        };

        let interface_count = interfaces.as_ref().map_or(1, |names| names.split(',').count());
        let control = GlooControl::new(connect_to_store(&endpoint, meet, timeout)?, interface_count);
        let gloo = Gloo {
            control: Arc::new(control),
            rank,
            ranks,
            meet: meet.to_string(),
            timeout,
            transport: transport?,
            groups: GroupCache::default(),
            sequences: Arc::default(),
            store,
        };

        let has_remote_ranks = addresses.iter().any(|address| !address.is_loopback());
        if has_remote_ranks {
            ports::probe(&gloo, interfaces.is_none().then_some(local_address))?;
        }
        Ok(gloo)
    }

    /// Disables the timeout of groups made from now on, for a caller that aborts them itself.
    pub fn without_time_limit(mut self) -> Self {
        self.timeout = MAX_TIMEOUT;
        self
    }

    /// The timeout of an operation.
    pub(crate) fn timeout(&self) -> Duration {
        self.timeout
    }

    /// Starts a watchdog thread. If this rank and another member of a group have issued mismatched collectives, which would
    /// deadlock, it calls `report` with a description of both.
    pub fn watch(&self, report: impl FnOnce(String) + Send + 'static) {
        let rank = self.rank;
        let meet = self.meet.clone();
        let sequences = Arc::downgrade(&self.sequences);
        thread::spawn(move || {
            sequence::watch(rank, &sequences, || another_connection(&meet, CONNECT_TIMEOUT)).map(report)
        });
    }

    /// All-gathers a string per rank through the store, without opening a connection. Each name is used once.
    pub fn gather(&self, name: &str, value: &str) -> Result<Vec<String>> {
        let key = |rank: usize| format!("{}/{name}/{rank}", key_prefix());
        self.store.set(&key(self.rank), value)?;

        let values = (0..self.ranks).map(|rank| {
            self.store.wait(&key(rank), self.timeout).map_err(|error| error.waiting_for(rank))?;
            Ok(self.store.get(&key(rank))?.unwrap_or_default())
        });
        values.collect()
    }

    /// Connects a new group, whose other members do the same.
    pub(crate) fn connect(&self, traffic: Traffic, name: &str, members: &[usize]) -> Result<Membership> {
        check::members(members, self.ranks)?;
        let members = members.to_vec();
        let Some(group_rank) = members.iter().position(|member| *member == self.rank) else {
            let rank = self.rank;
            let group = NonMember { rank, members };
            return Ok(Membership::Unconnected(Arc::new(group)));
        };
        if members.len() == 1 {
            let group = SingleGroup::new(self.rank);
            return Ok(Membership::Unconnected(Arc::new(group)));
        }

        // Name and members identify a group: all members ask for it, and none connects it twice.
        let prefix = format!("{}/{name}/{members:?}", key_prefix());
        let position = (group_rank, members.len());
        let process_group =
            ProcessGroup::open(&self.store, &self.transport, &prefix, position, self.timeout).map_err(|error| {
                CommError { message: format!("the ranks {members:?} did not connect: {error}"), ..error }
            })?;

        let sequence = Arc::new(Sequence::new(&prefix, &members, group_rank));
        let process_group = Arc::new(Mutex::new(process_group));
        self.control.register(traffic, &process_group, position);
        // A save runs on its own thread. Its collectives are not compared by the watchdog, and its waits go to a
        // separate counter, which `Control::is_waiting` does not read.
        let waiting = match traffic {
            Traffic::Checkpoints => Arc::default(),
            Traffic::Collectives | Traffic::Messages => {
                lock(&self.sequences).push(sequence.clone());
                self.control.waiting.clone()
            }
        };

        Ok(Membership::Member(GlooGroup {
            sequence,
            store_address: self.meet.clone(),
            prefix,
            group_rank,
            members,
            waits: Waits { limit: self.timeout, waiting },
            process_group,
            detached: Arc::default(),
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
        let connect = || self.connect(Traffic::Collectives, "group", members);
        self.groups.get_or_connect(members, || Ok(connect()?.group()))
    }

    fn dedicated_group(&self, name: &str, members: &[usize]) -> Result<Arc<dyn Group>> {
        Ok(self.connect(Traffic::Messages, name, members)?.group())
    }

    fn for_checkpoints(&self) -> Result<Arc<dyn Group + Send + Sync>> {
        let members: Vec<usize> = (0..self.ranks).collect();
        let membership = self.connect(Traffic::Checkpoints, "checkpoints", &members)?;
        Ok(membership.group())
    }

    fn control(&self) -> Arc<dyn Control> {
        self.control.clone()
    }
}

impl Drop for Gloo {
    /// The store ends with rank 0, which therefore lets the others exit first.
    fn drop(&mut self) {
        let deadline = Instant::now() + LINGER;
        let _ = self.store.set(&exit_key(self.rank), "");
        if self.rank == 0 && !is_child_world() {
            for rank in 1..self.ranks {
                let remaining = deadline.saturating_duration_since(Instant::now());
                if remaining.is_zero() || self.store.wait(&exit_key(rank), remaining).is_err() {
                    return;
                }
            }
        }
    }
}

/// The variables with which the ranks' child processes form a world of their own, with the same [`Rendezvous`]. They use their
/// parents' store, so no other port is needed. Each name is used once.
pub fn child_world(name: &str) -> [(&'static str, String); 1] {
    [(CHILD_WORLD, format!("{}-{name}", key_prefix()))]
}

/// A store connection for another thread, usable while the rank's main one is busy.
fn another_connection(meet: &str, timeout: Duration) -> Result<Store> {
    let endpoint = Endpoint::parse(meet)?;
    endpoint.try_connect(timeout).map_err(CommError::new)?;
    Store::connect(endpoint.host, endpoint.port, timeout)
}

/// The store key of a rank's arrival.
fn arrival_key(rank: usize) -> String {
    format!("{}/here/{rank}", key_prefix())
}

fn exit_key(rank: usize) -> String {
    format!("{}/gone/{rank}", key_prefix())
}

/// The prefix of this world's keys in the store.
fn key_prefix() -> String {
    env::var(CHILD_WORLD).unwrap_or_else(|_| "rlhf".into())
}

fn is_child_world() -> bool {
    env::var(CHILD_WORLD).is_ok()
}

/// Calls [`open_store`] until the store belongs to this attempt of the run.
///
/// After a restart, the previous attempt's rank 0 may still be serving. Its store is recognised by the record of this
/// rank's earlier arrival.
fn open_fresh_store(config: &Rendezvous, endpoint: &Endpoint, deadline: Instant) -> Result<(Store, IpAddr)> {
    let &Rendezvous { rank, meet, .. } = config;
    loop {
        let (store, local_address) = open_store(config, endpoint, deadline)?;
        let is_new = store.get(&arrival_key(rank)).is_ok_and(|earlier| earlier.is_none());
        if is_new || is_child_world() {
            return Ok((store, local_address));
        }
        if Instant::now() + RETRY > deadline {
            return Err(CommError::new(format!("the run at {meet} has a rank {rank} already")));
        }
        thread::sleep(RETRY);
    }
}

/// Opens the store at the endpoint, which rank 0 serves; also returns this machine's address as seen from there.
fn open_store(config: &Rendezvous, endpoint: &Endpoint, deadline: Instant) -> Result<(Store, IpAddr)> {
    let &Rendezvous { rank, meet, .. } = config;
    let port = endpoint.port;
    if rank == 0 && !is_child_world() {
        let cannot_listen = |reason: String| CommError::new(format!("rank 0 cannot listen at port {port}: {reason}"));
        let (listener, host) = endpoint.listen().map_err(|error| match error.kind() {
            ErrorKind::AddrInUse => {
                CommError::new(format!("rank 0 cannot listen at {meet}: port {port} is in use; choose another port"))
            }
            _ => cannot_listen(error.to_string()),
        })?;

        let store = Store::serve(listener, &host.to_string(), port, config.timeout)
            .map_err(|error| cannot_listen(error.message))?;
        return Ok((store, Ipv4Addr::LOCALHOST.into()));
    }

    let local_address = endpoint.reach(deadline).map_err(|reason| {
        CommError::timeout(format!(
            "rank {rank} cannot reach {meet} ({reason}); rank 0 must run there, and the port must be open between machines"
        ))
    })?;
    Ok((connect_to_store(endpoint, meet, config.timeout)?, local_address))
}

/// Connects to rank 0's store. Another program on that port may never answer, and libtorch would wait forever.
fn connect_to_store(endpoint: &Endpoint, meet: &str, timeout: Duration) -> Result<Store> {
    let host = endpoint.host.to_string();
    let port = endpoint.port;
    let (sender, receiver) = channel();
    // The thread ends with the process if nobody answers.
    thread::spawn(move || sender.send(Store::connect(&host, port, timeout)));
    receiver.recv_timeout(timeout).unwrap_or_else(|_| {
        Err(CommError::timeout(format!(
            "the service at {meet} is not rank 0: another program may be using the port; choose another port"
        )))
    })
}

/// Waits for all ranks and returns their addresses.
fn wait_for_arrivals(store: &Store, ranks: usize, deadline: Instant) -> Result<Vec<IpAddr>> {
    let mut addresses = vec![];
    let mut missing = vec![];
    for rank in 0..ranks {
        let remaining = deadline.saturating_duration_since(Instant::now());
        let has_arrived = if remaining.is_zero() {
            store.get(&arrival_key(rank))?.is_some()
        } else {
            match store.wait(&arrival_key(rank), remaining) {
                Err(error) if !error.timed_out => {
                    return Err(CommError::new(format!("rank 0 disconnected while waiting for rank {rank}: {error}")));
                }
                waited => waited.is_ok(),
            }
        };

        if has_arrived {
            let text = store.get(&arrival_key(rank))?.unwrap_or_default();
            let address = text.parse();
            addresses.push(address.map_err(|_| {
                CommError::new(format!("rank {rank} connected from {text:?}, which is not an address"))
            })?);
        } else {
            missing.push(rank);
        }
    }

    if missing.is_empty() {
        return Ok(addresses);
    }

    let listed = Vec::from_iter(missing.iter().map(usize::to_string)).join(", ");
    let message = format!("only {} of {ranks} ranks connected in time; missing: {listed}", addresses.len());
    Err(CommError { missing: missing.first().copied(), ..CommError::timeout(message) })
}
