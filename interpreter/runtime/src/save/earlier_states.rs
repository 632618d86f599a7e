//! Keeps earlier resume states for branches, and thins them with age.
//!
//! A kept state is hard-linked with the resume state that it was, so it takes room only after the next save.

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};
use std::{fs, io};

use rlhf_base::{disk, kept_states, untrusted};
use rlhf_plan::job::{Event, Job, PROGRAM, RESUME, STAGING};

use super::directory::publish;
use crate::events;
use crate::fault::{Fault, Result};

/// Without `--keep-every`, the least time between two kept states, and their greatest number.
const DEFAULT_INTERVAL: Duration = Duration::from_secs(15 * 60);
const DEFAULT_COUNT: usize = 6;
/// The share that kept states may take of the space that would be free without them.
const DISK_SHARE: f64 = 0.25;

/// The kept states of a run, on rank 0.
pub struct EarlierStates {
    out: PathBuf,
    /// The value of `--keep-every`.
    every: Option<usize>,
}

impl EarlierStates {
    pub fn of(job: &Job) -> EarlierStates {
        EarlierStates { out: PathBuf::from(&job.out), every: job.keep.every }
    }

    /// Keeps the resume state that was just saved, if one is due, and thins the others. A failure is a warning.
    pub fn saved(&self, iteration: usize) {
        if iteration > 0
            && self.is_due(iteration)
            && let Err(fault) = self.keep(iteration).and_then(|()| self.thin())
        {
            events::emit(fault.warning());
        }
    }

    /// Removes states until a save fits that is as large as the `folders` that it replaces.
    pub fn make_room<'f>(&self, folders: impl Iterator<Item = &'f str>) {
        let needed: u64 = folders.map(|name| folder_bytes(&self.out.join(name))).sum();
        while self.free_bytes().is_some_and(|free| free < needed) && self.yield_to_save() {}
    }

    /// Removes one state for a save that lacks room. Returns whether there was one.
    pub fn yield_to_save(&self) -> bool {
        let Ok(Some(iteration)) = self.remove_one() else { return false };
        let text = format!("keep  the state of iteration {iteration} is removed, to make room for a save");
        events::emit(Event::Note { text });
        true
    }

    fn is_due(&self, iteration: usize) -> bool {
        if let Some(every) = self.every {
            return iteration.is_multiple_of(every);
        }
        // The times of files outlast the launches of a job that is often preempted.
        let newest = kept_states::iterations(&self.out).pop().map(|newest| kept_states::path(&self.out, newest));
        let since = newest.unwrap_or_else(|| self.out.join(PROGRAM)).metadata().and_then(|file| file.modified());
        since.is_ok_and(|since| SystemTime::now() >= since + DEFAULT_INTERVAL)
    }

    fn keep(&self, iteration: usize) -> Result<()> {
        let staging = self.out.join(format!("{STAGING}kept-{iteration}"));
        let linked = untrusted::folder(&self.out.join(kept_states::FOLDER))
            .and_then(|()| disk::link_as(&self.out.join(RESUME), &staging));
        publish(&staging, &kept_states::path(&self.out, iteration), linked.map_err(Fault::from)).map(drop)
    }

    fn thin(&self) -> Result<()> {
        while self.every.is_none() && kept_states::iterations(&self.out).len() > DEFAULT_COUNT {
            self.remove_one()?;
        }

        while self.exceeds_share()
            && let Some(iteration) = self.remove_one()?
        {
            if self.every.is_some() {
                let text = format!(
                    "keep  the state of iteration {iteration} is removed: states may take a quarter of the free disk"
                );
                events::emit(Event::Note { text });
            }
        }
        Ok(())
    }

    /// Whether the states take too much, once the newest is no longer the resume state.
    fn exceeds_share(&self) -> bool {
        let kept = folder_bytes(&self.out.join(kept_states::FOLDER));
        let linked = folder_bytes(&self.out.join(RESUME));
        self.free_bytes().is_some_and(|free| kept as f64 > DISK_SHARE * (free + kept.saturating_sub(linked)) as f64)
    }

    /// Removes the most dispensable state. It is renamed first, so that no branch begins from a part of it.
    fn remove_one(&self) -> io::Result<Option<usize>> {
        let Some(iteration) = most_dispensable(&kept_states::iterations(&self.out)) else { return Ok(None) };
        let removed = self.out.join(format!("{STAGING}removed-{iteration}"));
        fs::rename(kept_states::path(&self.out, iteration), &removed)?;
        fs::remove_dir_all(removed).map(|()| Some(iteration))
    }

    /// `None` on a network file system that reports no size.
    fn free_bytes(&self) -> Option<u64> {
        let disk = rustix::fs::statvfs(&self.out).ok().filter(|disk| disk.f_blocks > 0)?;
        Some(disk.f_bavail.saturating_mul(disk.f_frsize))
    }
}

/// The state whose removal leaves the smallest gap for its age. The newest goes last.
fn most_dispensable(iterations: &[usize]) -> Option<usize> {
    let newest = *iterations.last()?;
    let points = [&[0], iterations].concat();
    let cost = |around: &[usize]| (around[2] - around[0]) as f64 / ((newest - around[0]) as f64).sqrt();
    Some(points.windows(3).min_by(|a, b| cost(a).total_cmp(&cost(b))).map_or(newest, |around| around[1]))
}

fn folder_bytes(folder: &Path) -> u64 {
    let bytes = |entry: fs::DirEntry| match entry.metadata() {
        Ok(inner) if inner.is_dir() => folder_bytes(&entry.path()),
        file => file.map_or(0, |file| file.len()),
    };
    fs::read_dir(folder).into_iter().flatten().flatten().map(bytes).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn thinning_keeps_the_newest_state_and_no_gap_of_half_the_run() {
        let mut kept = vec![];
        for iteration in (10..=5000).step_by(10) {
            kept.push(iteration);
            if kept.len() > DEFAULT_COUNT {
                let removed = most_dispensable(&kept);
                kept.retain(|state| Some(*state) != removed);
                assert_eq!(kept.last(), Some(&iteration));
                assert!(
                    [&[0], &kept[..]].concat().windows(2).all(|pair| pair[1] - pair[0] < iteration / 2),
                    "{kept:?}"
                );
            }
        }
    }
}
