//! Keeps earlier resume states for branches, and thins them with age.
//!
//! A kept state is hard-linked with the resume state that it was, so it takes room only after the next save.
//!
//! Without hard links the files must be copied, so states are then kept only with `--keep-every`. A quota cannot be
//! detected in advance, so one state is removed each time that a save fails.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Once;
use std::time::{Duration, SystemTime};
use std::{fs, io};

use rlhf_base::user_files::FolderKind;
use rlhf_base::{disk, kept_states, untrusted};
use rlhf_graph::display::number;
use rlhf_plan::job::{Event, Job, PROGRAM, RESUME, STAGING};

use super::directory::{publish, remove};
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
    obstacle_note: Once,
}

impl EarlierStates {
    pub fn of(job: &Job) -> EarlierStates {
        EarlierStates { out: PathBuf::from(&job.out), every: job.keep.every, obstacle_note: Once::new() }
    }

    /// Keeps the resume state that was just saved, if one is due, and thins the others. A failure is a warning.
    pub fn saved(&self, iteration: usize) {
        if iteration == 0 || !self.is_due(iteration) {
            return;
        }

        if let Some(obstacle) = self.obstacle() {
            self.obstacle_note
                .call_once(|| note(format!("no state for `--from` after iteration {iteration}: {obstacle}")));
        } else if let Err(fault) = self.keep(iteration).and_then(|()| self.thin()) {
            events::emit(fault.warning());
        }
    }

    /// Removes states if that makes room for a save of so many bytes.
    pub fn make_room(&self, needed: u64) {
        let states = self.out.join(kept_states::FOLDER);
        let Some(free) = disk::free_bytes(&states) else { return };
        if needed > free
            && let Some(allowed) = unshared_bytes(&states).checked_sub(needed - free)
        {
            while unshared_bytes(&states) > allowed && self.yield_to_save() {}
        }
    }

    /// Removes one state for a save that lacks room. Returns whether there was one that frees any.
    pub fn yield_to_save(&self) -> bool {
        let mut iterations = kept_states::iterations(&self.out);
        iterations.retain(|iteration| unshared_bytes(&kept_states::path(&self.out, *iteration)) > 0);
        let Ok(Some(iteration)) = self.remove_one(&iterations) else { return false };
        note(format!("the state of iteration {iteration} is removed, to make room for a save"));
        true
    }

    /// The reason not to keep the resume state.
    fn obstacle(&self) -> Option<String> {
        let state = all_bytes(&self.out.join(RESUME));
        if state > self.allowance() {
            return Some(format!("its {} are over a quarter of the free disk", number::bytes(state)));
        }
        let would_copy = self.every.is_none() && !disk::has_hard_links(&self.out);
        would_copy.then(|| "this disk has no hard links; `--keep-every N` makes copies".into())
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
        let target = kept_states::path(&self.out, iteration);
        publish(&self.out, &staging, &target, FolderKind::State, linked.map_err(Fault::from)).map(drop)
    }

    fn thin(&self) -> Result<()> {
        let allowance = self.allowance();
        loop {
            let iterations = kept_states::iterations(&self.out);
            let is_too_large = all_bytes(&self.out.join(kept_states::FOLDER)) > allowance;
            if !is_too_large && (self.every.is_some() || iterations.len() <= DEFAULT_COUNT) {
                return Ok(());
            }

            let Some(iteration) = self.remove_one(&iterations)? else { return Ok(()) };
            if self.every.is_some() {
                note(format!(
                    "the state of iteration {iteration} is removed: states may take a quarter of the free disk"
                ));
            }
        }
    }

    /// The bytes that all kept states may take.
    fn allowance(&self) -> u64 {
        let taken = unshared_bytes(&self.out.join(kept_states::FOLDER));
        disk::free_bytes(&self.out).map_or(u64::MAX, |free| (DISK_SHARE * free.saturating_add(taken) as f64) as u64)
    }

    /// Removes the most dispensable of some states.
    fn remove_one(&self, iterations: &[usize]) -> io::Result<Option<usize>> {
        let Some(iteration) = most_dispensable(iterations) else { return Ok(None) };
        remove(&self.out, &kept_states::path(&self.out, iteration), FolderKind::State).map(|()| Some(iteration))
    }
}

fn note(text: String) {
    events::emit(Event::Note { text: format!("keep  {text}") });
}

/// The state whose removal leaves the smallest gap for its age. The newest goes last.
fn most_dispensable(iterations: &[usize]) -> Option<usize> {
    let newest = *iterations.last()?;
    let points = [&[0], iterations].concat();
    let cost = |around: &[usize]| (around[2] - around[0]) as f64 / ((newest - around[0]) as f64).sqrt();
    Some(points.windows(3).min_by(|a, b| cost(a).total_cmp(&cost(b))).map_or(newest, |around| around[1]))
}

pub(super) fn all_bytes(folder: &Path) -> u64 {
    files(folder).iter().map(fs::Metadata::len).sum()
}

/// The bytes that removing a folder would free.
pub(super) fn unshared_bytes(folder: &Path) -> u64 {
    files(folder).iter().filter(|file| file.nlink() == 1).map(fs::Metadata::len).sum()
}

fn files(folder: &Path) -> Vec<fs::Metadata> {
    let within = |entry: fs::DirEntry| match entry.metadata() {
        Ok(inner) if inner.is_dir() => files(&entry.path()),
        file => Vec::from_iter(file),
    };
    fs::read_dir(folder).into_iter().flatten().flatten().flat_map(within).collect()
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
