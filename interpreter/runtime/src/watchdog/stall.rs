//! Names the ranks that are to blame when a run is silent.

use std::time::Duration;

use rlhf_comm::Control;
use serde::{Deserialize, Serialize};

use crate::fault::{Fault, Result};

/// Ranks that a message names at most.
const NAMED: usize = 3;
/// Characters of a location that are published: the store returns a kilobyte per key.
const LONGEST_PLACE: usize = 60;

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
    /// Whether their watchdogs are silent too, so that they cannot take part in a save.
    pub is_frozen: bool,
}

impl Note {
    pub fn publish(&self, control: &dyn Control, rank: usize) -> Result<()> {
        let short = Note { place: self.place.chars().take(LONGEST_PLACE).collect(), ..self.clone() };
        Ok(control.set(&format!("note/{rank}"), &serde_json::json!(short).to_string())?)
    }
}

impl Stall {
    /// The cause of the silence in which the progress counter is `total`. The first rank that asks reads all notes; the others get
    /// none until it has published the result.
    pub fn find(control: &dyn Control, ranks: usize, total: i64) -> Result<Option<Stall>> {
        let key = format!("stall/{total}");
        if control.add(&format!("{key}/asked"), 1)? == 1 {
            let note = |rank| Ok(serde_json::from_str(&control.get(&format!("note/{rank}"))?).unwrap_or_default());
            let notes = (0..ranks).map(note).collect::<Result<Vec<Note>>>()?;
            control.set(&key, &serde_json::json!(Stall::among(&notes, total)).to_string())?;
        }
        Ok(serde_json::from_str(&control.get(&key)?).ok())
    }

    /// The cause if the store itself does not answer.
    pub fn of_store() -> Stall {
        Stall { ranks: "rank 0 does not respond".into(), is_frozen: true }
    }

    /// R402 after such a `silence`.
    pub fn fault(&self, silence: Duration, patience: Duration) -> Fault {
        let message = format!("no progress for {} s: {}", silence.as_secs_f64(), self.ranks);
        Fault::code("R402", message).help(format!(
            "`--patience` ends a run after {} s without progress; `--restarts N` then resumes it. The ranks' logs are `rank.log` and \
             `ranks/N.log` in the run directory",
            patience.as_secs_f64()
        ))
    }

    /// Blames the frozen ranks, else those that wait for nobody, else all.
    fn among(notes: &[Note], total: i64) -> Stall {
        let those =
            |is: &dyn Fn(&Note) -> bool| -> Vec<usize> { (0..notes.len()).filter(|rank| is(&notes[*rank])).collect() };
        let frozen = those(&|note| note.silent_at != Some(total));
        let is_frozen = !frozen.is_empty();
        let candidates = [frozen, those(&|note| !note.is_waiting), those(&|_| true)];
        let blamed = candidates.into_iter().find(|ranks| !ranks.is_empty()).unwrap_or_default();
        let mut named: Vec<String> = blamed
            .iter()
            .take(NAMED)
            .map(|rank| match (&notes[*rank].place[..], is_frozen) {
                ("", _) => format!("rank {rank} does not respond"),
                (place, true) => format!("rank {rank} does not respond, last seen at {place}"),
                (place, false) => format!("rank {rank} is at {place}"),
            })
            .collect();
        if blamed.len() > NAMED {
            named.push(format!("and {} more", blamed.len() - NAMED));
        }
        Stall { ranks: named.join("; "), is_frozen }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_frozen_rank_is_blamed_before_a_busy_one_and_that_before_those_that_wait() {
        let note = |silent_at, is_waiting| Note { silent_at, is_waiting, place: "`r` of iteration 3".into() };
        let (waiting, busy, frozen) = (note(Some(9), true), note(Some(9), false), note(Some(4), true));
        let blamed = |notes: &[&Note]| Stall::among(&notes.iter().copied().cloned().collect::<Vec<_>>(), 9).ranks;
        assert_eq!(blamed(&[&waiting, &busy, &frozen]), "rank 2 does not respond, last seen at `r` of iteration 3");
        assert_eq!(blamed(&[&waiting, &busy]), "rank 1 is at `r` of iteration 3");
        assert!(blamed(&[&waiting; 5]).ends_with("rank 2 is at `r` of iteration 3; and 2 more"));
    }
}
