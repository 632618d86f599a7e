//! Detection of mismatched collectives: a running hash of the sequence that a rank has issued in each group.
//!
//! Members compare hashes when a call ends. One that issued a collective which the others never will does not get that far, so a
//! watchdog thread also compares them, through the store, whenever this rank has issued nothing for a few seconds.

use std::collections::{BTreeSet, VecDeque};
use std::fmt;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::{Arc, Mutex, Weak};
use std::thread;
use std::time::Duration;

use tch::Tensor;

use super::native::Store;
use crate::recorded::Collective;
use crate::{Result, lock};

/// Entries that a sequence remembers: more than a GPU's queue lets the host run ahead.
const REMEMBERED: usize = 1 << 14;
/// The watchdog's polling interval.
const TICK: Duration = Duration::from_secs(1);
/// The watchdog compares after 2, 4, 8… ticks without a new collective, and then at this interval.
const LONGEST_INTERVAL: u64 = 64;

/// One step of a sequence.
#[derive(Clone, Copy, Debug, Hash)]
enum Issued {
    /// A collective, with the bytes of its whole tensor; of one row for an all-to-all, whose members have different numbers of rows.
    Collective(Collective, usize),
    EndOfCall,
}

impl fmt::Display for Issued {
    fn fmt(&self, f: &mut fmt::Formatter) -> fmt::Result {
        match self {
            Issued::Collective(Collective::AllToAll, bytes) => {
                write!(f, "AllToAll of rows of {bytes} bytes")
            }
            Issued::Collective(kind, bytes) => write!(f, "{kind:?} of {bytes} bytes"),
            Issued::EndOfCall => f.write_str("the end of the call"),
        }
    }
}

/// This rank's collectives in one group.
#[derive(Debug)]
pub(crate) struct Sequence {
    /// Identifier of the group, equal on all members.
    group: u64,
    /// The members before and after this rank, in a ring. If all neighbours agree, all members do.
    neighbours: [usize; 2],
    entries: Mutex<Entries>,
}

#[derive(Debug, Default)]
struct Entries {
    count: u64,
    /// The latest operations, each with the hash of all up to it.
    latest: VecDeque<(u64, Issued)>,
}

/// The sequences of all groups of a rank.
pub(super) type Sequences = Mutex<Vec<Arc<Sequence>>>;

impl Sequence {
    /// An empty sequence for one member of the group with this name.
    pub(super) fn new(name: &str, members: &[usize], group_rank: usize) -> Sequence {
        let size = members.len();
        Sequence {
            group: hash(name),
            neighbours: [size - 1, 1].map(|offset| members[(group_rank + offset) % size]),
            entries: Mutex::default(),
        }
    }

    /// Adds a collective over `whole`.
    pub(crate) fn issue(&self, kind: Collective, whole: &Tensor) {
        let elements = match kind {
            Collective::AllToAll => whole.size()[1..].iter().product::<i64>() as usize,
            _ => whole.numel(),
        };
        self.push(Issued::Collective(kind, elements * whole.kind().elt_size_in_bytes()));
    }

    /// Adds the end of a call, and returns the hash of everything so far.
    pub(super) fn end_call(&self) -> u64 {
        self.push(Issued::EndOfCall)
    }

    fn push(&self, operation: Issued) -> u64 {
        let mut entries = lock(&self.entries);
        let running_hash = hash((entries.latest.back().map(|(running_hash, _)| *running_hash), operation));

        if entries.latest.len() == REMEMBERED {
            entries.latest.pop_front();
        }
        entries.latest.push_back((running_hash, operation));
        entries.count += 1;
        running_hash
    }

    /// The state as one line: the group, the count, the hash, the last operation.
    fn line(&self) -> String {
        let entries = lock(&self.entries);
        let (running_hash, last) = entries.latest.back().copied().unwrap_or((0, Issued::EndOfCall));
        format!("{} {} {running_hash} {last}\n", self.group, entries.count)
    }

    /// Compares the peer's running hash with the one that this rank had after the same number of operations. If they
    /// differ, returns this rank's operation at that point.
    ///
    /// Returns `None` for the state of another group, and for a peer that is ahead: that peer's watchdog compares.
    fn contradiction(&self, theirs: &State) -> Option<Issued> {
        let entries = lock(&self.entries);
        let behind = usize::try_from(entries.count.checked_sub(theirs.count)?).ok()?;
        let (local_hash, operation) = entries.latest.iter().nth_back(behind)?;
        (theirs.group == self.group && *local_hash != theirs.hash).then_some(*operation)
    }
}

/// A parsed [`Sequence::line`].
struct State<'l> {
    group: u64,
    count: u64,
    hash: u64,
    last: &'l str,
}

fn parse_states(lines: &str) -> Vec<State<'_>> {
    let state = |line| {
        let mut fields = str::splitn(line, 4, ' ');
        let mut number = || fields.next()?.parse::<u64>().ok();
        Some(State { group: number()?, count: number()?, hash: number()?, last: fields.next()? })
    };
    lines.lines().filter_map(state).collect()
}

/// Detects a deadlock between this rank and a peer, and returns descriptions of the peer's operation and of ours.
///
/// Two ranks deadlock if they have issued different collectives in one group, or if each waits for the other in a
/// different group.
fn mismatch(sequences: &[Arc<Sequence>], ours: &[State], theirs: &[State]) -> Option<(String, String)> {
    let within_group = theirs.iter().find_map(|state| {
        let operation = sequences.iter().find_map(|sequence| sequence.contradiction(state))?;
        Some((state.last.into(), operation.to_string()))
    });

    // Otherwise look for two groups, with this rank ahead in one and the peer ahead in the other.
    let shared = ours.iter().filter_map(|ours| Some((ours, theirs.iter().find(|state| state.group == ours.group)?)));
    within_group.or_else(|| {
        let (ahead, _) = shared.clone().find(|(ours, theirs)| ours.count > theirs.count)?;
        let (_, other) = shared.clone().find(|(ours, theirs)| ours.count < theirs.count)?;
        Some((other.last.into(), format!("{} in another group", ahead.last)))
    })
}

/// Watches a rank's sequences as long as they exist. Returns a description of the first mismatch with a neighbour, or `None`
/// once the rank has left.
pub(super) fn watch(rank: usize, sequences: &Weak<Sequences>, connect: impl Fn() -> Result<Store>) -> Option<String> {
    let mut store = None;
    let mut previous_lines = String::new();
    let mut idle_ticks = 0u64;
    loop {
        thread::sleep(TICK);
        let snapshot = lock(&*sequences.upgrade()?).clone();
        let lines: String = snapshot.iter().map(|sequence| sequence.line()).collect();
        idle_ticks = if lines == previous_lines { idle_ticks + 1 } else { 0 };
        previous_lines = lines;

        let is_comparison_due =
            idle_ticks >= 2 && (idle_ticks.is_power_of_two() || idle_ticks.is_multiple_of(LONGEST_INTERVAL));
        if !is_comparison_due {
            continue;
        }

        // After a failure of the store, the next poll reconnects.
        let Ok(connected) = store.take().map_or_else(&connect, Ok) else {
            continue;
        };
        match compare(rank, &snapshot, &previous_lines, &connected) {
            Ok(None) => store = Some(connected),
            Ok(description) => return description,
            Err(_) => {}
        }
    }
}

/// Publishes this rank's `lines`, and compares them with the latest of its neighbours.
fn compare(rank: usize, sequences: &[Arc<Sequence>], lines: &str, store: &Store) -> Result<Option<String>> {
    let key = |rank: usize| format!("{}/collectives/{rank}", super::key_prefix());
    store.set(&key(rank), lines)?;

    let neighbours: BTreeSet<usize> = sequences.iter().flat_map(|sequence| sequence.neighbours).collect();
    for other in neighbours {
        let theirs = store.get(&key(other))?.unwrap_or_default();
        if let Some((theirs, ours)) = mismatch(sequences, &parse_states(lines), &parse_states(&theirs)) {
            return Ok(Some(format!("rank {other} is at {theirs}, where rank {rank} had {ours}")));
        }
    }
    Ok(None)
}

fn hash(value: impl Hash) -> u64 {
    // Without random keys, so that all ranks compute the same.
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}
