//! Names the ranks that are to blame when a run is silent.
//!
//! A run is *silent* while no rank adds to the shared progress counter. Each rank's watchdog then publishes a [`Note`]
//! with the counter's value. A rank whose note lacks that value is *frozen*: not even its watchdog thread runs.

use std::time::Duration;

use rlhf_base::Hosts;
use rlhf_comm::Control;
use rlhf_graph::diag::Code;
use serde::{Deserialize, Serialize};

use crate::fault::{Fault, Result};

/// Ranks that a message names at most.
const MAX_NAMED_RANKS: usize = 3;
/// Characters of a location that are published: the store returns a kilobyte per key.
const MAX_PLACE_CHARS: usize = 60;

/// The state of a rank, as its watchdog publishes it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Note {
    /// The value of the progress counter, once this rank has seen it stand still.
    pub silent_at: Option<i64>,
    /// Whether it waits for another rank then.
    pub is_waiting: bool,
    pub place: String,
}

/// The cause of a silence.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Stall {
    /// The stalled ranks and their locations, for messages.
    ranks: String,
    /// The first of them, if their watchdogs are silent too, so that they cannot take part in a save.
    pub frozen_rank: Option<usize>,
    /// Whether ranks are frozen or all wait for each other, as they do behind a broken link.
    pub is_cluster_fault: bool,
}

impl Note {
    pub fn publish(&self, control: &dyn Control, rank: usize) -> Result<()> {
        let short = Note { place: self.place.chars().take(MAX_PLACE_CHARS).collect(), ..self.clone() };
        Ok(control.set(&format!("note/{rank}"), &serde_json::json!(short).to_string())?)
    }
}

impl Stall {
    /// The cause of the silence in which the progress counter is `total`. The first rank that asks reads all notes; the others get
    /// none until it has published the result.
    pub fn find(control: &dyn Control, ranks: usize, total: i64, hosts: &Hosts) -> Result<Option<Stall>> {
        let key = format!("stall/{total}");
        let is_first_to_ask = control.add(&format!("{key}/asked"), 1)? == 1;
        if is_first_to_ask {
            let note = |rank| Ok(serde_json::from_str(&control.get(&format!("note/{rank}"))?).unwrap_or_default());
            let notes = (0..ranks).map(note).collect::<Result<Vec<Note>>>()?;
            control.set(&key, &serde_json::json!(Stall::among(&notes, total, hosts)).to_string())?;
        }
        Ok(serde_json::from_str(&control.get(&key)?).ok())
    }

    /// The cause if the store itself does not answer.
    pub fn of_store(hosts: &Hosts) -> Stall {
        Stall { ranks: format!("{} does not respond", hosts.describe(0)), frozen_rank: Some(0), is_cluster_fault: true }
    }

    /// R402 after such a `silence`.
    pub fn fault(&self, silence: Duration, patience: Duration) -> Fault {
        let message = format!("no progress for {} s: {}", silence.as_secs_f64(), self.ranks);
        Fault::code(Code::RankLost, message).help(format!(
            "`--patience` ends a run after {} s without progress; `--restarts N` then resumes it. The ranks' logs are `rank.log` and \
             `ranks/N.log` in the run directory",
            patience.as_secs_f64()
        ))
    }

    /// Blames the frozen ranks; if there are none, the ranks that are not waiting for another; failing that, all ranks.
    fn among(notes: &[Note], total: i64, hosts: &Hosts) -> Stall {
        let ranks_where = |predicate: &dyn Fn(&Note) -> bool| -> Vec<usize> {
            (0..notes.len()).filter(|rank| predicate(&notes[*rank])).collect()
        };
        let frozen = ranks_where(&|note| note.silent_at != Some(total));
        let frozen_rank = frozen.first().copied();
        let is_cluster_fault = frozen_rank.is_some() || notes.iter().all(|note| note.is_waiting);

        let candidates = [frozen, ranks_where(&|note| !note.is_waiting), ranks_where(&|_| true)];
        let blamed = candidates.into_iter().find(|ranks| !ranks.is_empty()).unwrap_or_default();

        let mut named: Vec<String> = blamed
            .iter()
            .take(MAX_NAMED_RANKS)
            .map(|rank| match (hosts.describe(*rank), &notes[*rank].place[..], frozen_rank) {
                (who, "", _) => format!("{who} does not respond"),
                (who, place, Some(_)) => format!("{who} does not respond, last seen at {place}"),
                (who, place, None) => format!("{who} is at {place}"),
            })
            .collect();
        if blamed.len() > MAX_NAMED_RANKS {
            named.push(format!("and {} more", blamed.len() - MAX_NAMED_RANKS));
        }
        Stall { ranks: named.join("; "), frozen_rank, is_cluster_fault }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stall_blames_frozen_then_busy_then_waiting_ranks() {
        let note = |silent_at, is_waiting| Note { silent_at, is_waiting, place: "`r` of iteration 3".into() };
        let waiting = note(Some(9), true);
        let busy = note(Some(9), false);
        let frozen = note(Some(4), true);
        let hosts = Hosts::new(["a", "a", "b", "b", "b"]);
        let stall = |notes: &[&Note]| Stall::among(&notes.iter().copied().cloned().collect::<Vec<_>>(), 9, &hosts);
        let stalls = [stall(&[&waiting, &busy, &frozen]), stall(&[&waiting, &busy]), stall(&[&waiting; 5])];

        assert_eq!(stalls[0].ranks, "rank 2 on b does not respond, last seen at `r` of iteration 3");
        assert_eq!(stalls[1].ranks, "rank 1 on a is at `r` of iteration 3");
        assert!(stalls[2].ranks.ends_with("rank 2 on b is at `r` of iteration 3; and 2 more"));
        assert_eq!(stalls.map(|stall| stall.is_cluster_fault), [true, false, true]);
    }
}
