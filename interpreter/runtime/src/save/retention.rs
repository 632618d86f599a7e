//! Checkpoint retention: the best checkpoint, and `--keep`.
//!
//! The weights of a kept checkpoint are hard links to those of a save. That is safe because a save writes new files and never
//! changes old ones.
//!
//! A best checkpoint that `--keep-best` has not asked for never fails a run: it yields to a save that lacks room.
//!
//! By default, the starting model competes for the best checkpoint without being copied, and the later of two equal
//! models wins. The checkpoint yields after the kept states, and a disk without hard links gets copies of models of up
//! to 2 GB only. With `--keep-best`, the starting model does not compete, the earlier of two equal models wins, and the
//! checkpoint is counted by the check of the disk space, copied if necessary and never removed. If a run resumes with
//! another metric, the best checkpoint so far becomes `checkpoint-best-earlier-N`.

use std::fs;
use std::path::{Path, PathBuf};

use rlhf_base::saved_files::SavedFiles;
use rlhf_base::user_files::FolderKind;
use rlhf_base::{disk, untrusted};
use rlhf_plan::job::{BEST, EARLIER_BEST, Event, Job, KEPT, Keep, METRICS, SCORE, Score, UNKEPT_SCORE};

use super::directory::{remove, write_whole};
use super::earlier_states::unshared_bytes;
use super::export::write_json;
use crate::events;
use crate::fault::Result;

/// The most bytes that are copied for the default best checkpoint on a disk without hard links. Rank 0 copies them alone, and the
/// next save waits for it.
const MAX_COPIED_BYTES: u64 = 2_000_000_000;

/// Decides which saves of a run stay, on rank 0.
#[derive(Clone)]
pub struct Retention {
    keep: Keep,
    out: PathBuf,
}

impl Retention {
    pub fn new(job: &Job) -> Retention {
        Retention { keep: job.keep.clone(), out: PathBuf::from(&job.out) }
    }

    /// Renames the best checkpoint so far, since it cannot be compared with later ones.
    pub fn restart_best(&self) -> Result<()> {
        self.forget_unkept();
        let best = self.out.join(BEST);
        if best.exists() {
            fs::rename(best, disk::unused_path(&self.out, EARLIER_BEST))?;
            let text =
                format!("{BEST} was chosen before this change, so it starts again; that one becomes {EARLIER_BEST}-N");
            events::emit(Event::Note { text });
        }
        Ok(())
    }

    /// Whether a score is the best of all starts of the run. Of equal ones, `--keep-best` keeps the earlier. By default the later
    /// one counts, since the latest models take no room of their own.
    pub fn is_best(&self, score: &Score) -> bool {
        let unkept = self.read_score(UNKEPT_SCORE).filter(|_| self.is_default());
        let best = unkept.or_else(|| self.kept_score()).filter(|best| best.criterion == score.criterion);
        best.is_none_or(|best| if self.is_default() { !best.beats(score) } else { score.beats(&best) })
    }

    /// Records the score of the starting models, which need no copy. By default a checkpoint has to reach it.
    pub fn started(&self, score: &Score) -> Result<()> {
        if self.is_default() { self.record_unkept(score) } else { Ok(()) }
    }

    /// Keeps the directories that were just saved, if they are to stay, and removes the expired ones.
    pub fn saved(&self, iteration: usize, score: Option<&Score>, models: &[PathBuf]) -> Result<()> {
        if iteration == 0 {
            return Ok(());
        }

        if let Some(score) = score.filter(|score| self.is_best(score)) {
            match self.keep_best(score, models) {
                Err(fault) if self.is_default() => events::emit(fault.warning()),
                kept => kept?,
            }
        }
        if self.keep.last > 0 {
            let name = format!("{KEPT}{iteration}");
            write_whole(&self.out, &name, FolderKind::Checkpoint, |dir| link_models(models, dir))?;
        }
        self.prune(iteration, models)
    }

    /// Removes a default best checkpoint if that makes room for so many bytes.
    pub fn make_room(&self, needed: u64) {
        if let Some(free) = disk::free_bytes(&self.out).filter(|free| *free < needed) {
            self.yield_to_save(needed - free);
        }
    }

    /// Removes a default best checkpoint that has weights of its own and frees the `missing` bytes. One of an earlier measure goes
    /// first.
    pub fn yield_to_save(&self, missing: u64) {
        let frees_room = |name: &String| {
            let folder = self.out.join(name);
            let models = fs::read_dir(&folder).into_iter().flatten().flatten().map(|model| model.path());
            let freed = unshared_bytes(&folder);
            freed >= missing && 2 * freed > saved_bytes(models)
        };
        let names =
            fs::read_dir(&self.out).into_iter().flatten().flatten().flat_map(|entry| entry.file_name().into_string());
        let is_earlier = |name: &String| {
            name.rsplit_once('-')
                .is_some_and(|(prefix, number)| prefix == EARLIER_BEST && number.parse::<u32>().is_ok())
        };
        let mut candidates = names.filter(is_earlier).chain([BEST.into()]).filter(|_| self.is_default());
        let Some(name) = candidates.find(frees_room) else { return };

        // Later models still have to reach this score. A full disk has room for its new name, but not for a copy.
        if name == BEST {
            let _ = fs::rename(self.out.join(BEST).join(SCORE), self.out.join(UNKEPT_SCORE));
        }
        if remove(&self.out, &self.out.join(&name), FolderKind::Checkpoint).is_ok() {
            events::emit(Event::Note { text: format!("keep  {name} is removed, to make room for a save") });
        }
    }

    fn keep_best(&self, score: &Score, models: &[PathBuf]) -> Result<()> {
        if self.kept_score().is_some_and(|kept| kept.criterion != score.criterion) {
            self.restart_best()?;
        }

        let is_large = saved_bytes(models.iter().cloned()) > MAX_COPIED_BYTES;
        if self.is_default() && is_large && !disk::has_hard_links(&self.out) {
            let text = format!("keep  no {BEST}: this disk has no hard links; `--keep-best METRIC` makes copies");
            events::emit(Event::Note { text });
            return self.record_unkept(score);
        }

        let write = |dir: &Path| link_models(models, dir).and_then(|()| write_json(&dir.join(SCORE), score));
        write_whole(&self.out, BEST, FolderKind::Checkpoint, write)?;
        self.forget_unkept();
        Ok(())
    }

    /// Whether the best checkpoint is kept without a request.
    fn is_default(&self) -> bool {
        self.keep.default_best.is_some()
    }

    fn kept_score(&self) -> Option<Score> {
        self.read_score(Path::new(BEST).join(SCORE))
    }

    fn read_score(&self, file: impl AsRef<Path>) -> Option<Score> {
        serde_json::from_str(&untrusted::read(&self.out.join(file)).ok()?).ok()
    }

    fn record_unkept(&self, score: &Score) -> Result<()> {
        Ok(disk::put(&self.out.join(UNKEPT_SCORE), format!("{:#}", serde_json::json!(score)).as_bytes())?)
    }

    fn forget_unkept(&self) {
        // Mostly there is no such file.
        let _ = fs::remove_file(self.out.join(UNKEPT_SCORE));
    }

    /// Removes all but the latest `--keep` checkpoints up to `iteration`. Later ones stay until a resumed run reaches
    /// them.
    ///
    /// Without `--keep`, only one kind is removed: a checkpoint that was set aside on resuming because it was ahead of
    /// the resume state. It is recognized by its metrics file, and expires once all its models are among `saved`.
    fn prune(&self, iteration: usize, saved: &[PathBuf]) -> Result<()> {
        let is_superseded = |kept: PathBuf| {
            let mut models = fs::read_dir(&kept).into_iter().flatten().flatten().filter(|entry| entry.path().is_dir());
            kept.join(METRICS).exists()
                && models.all(|model| saved.iter().any(|path| path.ends_with(model.file_name())))
        };
        let numbered = fs::read_dir(&self.out)?.flatten().filter_map(|entry| {
            let name = entry.file_name();
            let number: usize = name.to_str()?.strip_prefix(KEPT)?.parse().ok()?;
            let expires = self.keep.last > 0 || is_superseded(entry.path());
            (number <= iteration && expires).then(|| (number, entry.path()))
        });

        let mut kept: Vec<(usize, PathBuf)> = numbered.collect();
        kept.sort();
        for (_, path) in kept.iter().rev().skip(self.keep.last) {
            remove(&self.out, path, FolderKind::Checkpoint)?;
        }
        Ok(())
    }
}

fn link_models(models: &[PathBuf], dir: &Path) -> Result<()> {
    let link = |model: &PathBuf| SavedFiles::link(model, &dir.join(model.file_name().unwrap_or_default()));
    Ok(models.iter().try_for_each(link)?)
}

fn saved_bytes(models: impl Iterator<Item = PathBuf>) -> u64 {
    models.flat_map(|model| SavedFiles::of(&model)).map(|files| files.bytes()).sum()
}
