//! Checkpoint retention: `--keep` and `--keep-best`.
//!
//! Kept checkpoints are hard links to the files of a save. That is safe because a save writes new files and never changes old ones.

use std::fs;
use std::path::{Path, PathBuf};

use rlhf_base::{disk, untrusted};
use rlhf_plan::job::{BEST, Criterion, EARLIER_BEST, Event, Job, KEPT, Keep, METRICS, Report, SCORE};
use serde::{Deserialize, Serialize};

use super::directory::write_whole;
use super::export::write_json;
use crate::events;
use crate::fault::Result;

/// Decides which saves of a run stay.
pub struct Retention {
    keep: Keep,
    out: PathBuf,
    /// The score of the checkpoint in [`BEST`].
    best: Option<Score>,
}

/// The value of an evaluation by which checkpoints are compared.
#[derive(Clone, Serialize, Deserialize)]
pub struct Score {
    criterion: Criterion,
    value: f64,
    pub iteration: usize,
}

impl Score {
    /// The score in an evaluation's report, if the job keeps the best checkpoint.
    pub fn of(job: &Job, report: &Report) -> Option<Score> {
        let criterion = job.keep.best.clone()?;
        let (Criterion::Max(metric) | Criterion::Min(metric)) = &criterion;
        Some(Score { value: (*report.metrics.get(metric)?)?, criterion, iteration: report.iteration })
    }

    /// The name of the metric.
    pub fn metric(&self) -> &str {
        let (Criterion::Max(metric) | Criterion::Min(metric)) = &self.criterion;
        metric
    }

    /// Whether it is strictly better, so that of equal checkpoints the earlier stays.
    fn beats(&self, other: &Score) -> bool {
        match self.criterion {
            Criterion::Max(_) => self.value > other.value,
            Criterion::Min(_) => self.value < other.value,
        }
    }
}

impl Retention {
    /// A resumed run has to beat the best of its earlier starts.
    pub fn new(job: &Job) -> Retention {
        let out = PathBuf::from(&job.out);
        let stored = job.resume.as_ref().and_then(|_| untrusted::read(&out.join(BEST).join(SCORE)).ok());
        let best: Option<Score> = stored.and_then(|text| serde_json::from_str(&text).ok());
        Retention {
            best: best.filter(|best| Some(&best.criterion) == job.keep.best.as_ref()),
            keep: job.keep.clone(),
            out,
        }
    }

    /// Renames the best checkpoint so far, since it cannot be compared with later ones.
    pub fn restart_best(&self) -> Result<()> {
        let best = self.out.join(BEST);
        if best.exists() {
            fs::rename(best, disk::unused_path(&self.out, EARLIER_BEST))?;
            let text =
                format!("{BEST} was chosen before this change, so it starts again; that one becomes {EARLIER_BEST}-N");
            events::emit(Event::Note { text });
        }
        Ok(())
    }

    /// Whether a score beats that of [`BEST`], or that folder was set aside.
    pub fn is_best(&self, score: &Score) -> bool {
        self.best.as_ref().is_none_or(|best| score.beats(best) || !self.out.join(BEST).exists())
    }

    /// Keeps the directories that were just saved, if they are to stay, and removes the expired ones.
    pub fn saved(&mut self, iteration: usize, score: Option<Score>, models: &[PathBuf]) -> Result<()> {
        if iteration == 0 {
            return Ok(());
        }

        let link_models = |dir: &Path| Ok(models.iter().try_for_each(|model| disk::link_into(model, dir))?);
        if let Some(score) = score.filter(|score| self.is_best(score)) {
            write_whole(&self.out, BEST, |dir| link_models(dir).and_then(|()| write_json(&dir.join(SCORE), &score)))?;
            self.best = Some(score);
        }
        if self.keep.last > 0 {
            write_whole(&self.out, &format!("{KEPT}{iteration}"), link_models)?;
        }
        self.prune(iteration, models)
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
            fs::remove_dir_all(path)?;
        }
        Ok(())
    }
}
