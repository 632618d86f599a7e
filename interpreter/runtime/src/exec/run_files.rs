//! What a run leaves on disk: metrics, samples, and the trained models as Hugging Face directories.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};

use rlhf_inputs::{Message, untrusted};
use rlhf_plan::job::{MetricsLine, RESUME, Report};
use rustix::fs::{FlockOperation, flock};
use serde::Serialize;
use serde_json::{Map, Value};

use crate::episode::End;
use crate::fault::{Fault, Result};

/// Samples of one iteration that are kept; the rest of a large batch is not written.
pub const SAMPLES: usize = 64;

/// The files of a run directory that this rank writes.
pub struct Record {
    out: PathBuf,
    metrics: File,
    /// Opened with the first sample: a run on given responses has none.
    samples: Option<File>,
    /// Keeps others from going on with the run, even when the process that started this one is gone.
    _lock: File,
}

/// One sampled response.
#[derive(Serialize)]
pub struct Sample<'a> {
    /// Iteration, from 1; evaluations are not sampled here.
    pub iteration: usize,
    /// The call that sampled it.
    pub call: &'a str,
    /// The row of the data set, from 0.
    pub row: usize,
    /// The response's index among those of its row.
    pub sample: usize,
    /// The prompt: text, or messages.
    pub prompt: Value,
    /// The response.
    pub response: &'a str,
    /// Ended by EOS or a stop string.
    pub finished: bool,
    /// The program's reward, where it has one.
    pub reward: Option<f64>,
    /// Of an episode.
    #[serde(flatten)]
    pub turns: Option<Turns<'a>>,
    /// What external rewards said of it, by their names.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub extra: BTreeMap<&'a str, &'a Map<String, Value>>,
}

/// What happened in an episode.
#[derive(Serialize)]
pub struct Turns<'a> {
    pub messages: &'a [Message],
    pub turn_rewards: &'a [f64],
    pub end: End,
}

impl Record {
    /// Opens the files of an existing run directory for appending.
    pub fn open(out: &Path) -> Result<Self> {
        let lock = File::open(out)?;
        // A file system without locks cannot keep anybody away.
        let _ = flock(&lock, FlockOperation::NonBlockingLockShared);
        Ok(Record {
            out: out.to_path_buf(),
            metrics: open(&out.join("metrics.jsonl"))?,
            samples: None,
            _lock: lock,
        })
    }

    /// Takes away what a run needs to go on, when it has done all.
    pub fn clear(&self) -> Result<()> {
        let path = self.out.join(RESUME);
        if path.exists() {
            Ok(fs::remove_dir_all(path)?)
        } else {
            Ok(())
        }
    }

    /// Appends a line to `metrics.jsonl`. `kind` is `step` or `eval`.
    pub fn metrics(&mut self, kind: &str, report: &Report) -> Result<()> {
        let path = self.out.join("metrics.jsonl");
        if !path.exists() {
            // Someone has removed it; an open file without a name would take every line and keep none.
            self.metrics = open(&path)?;
        }
        let line = MetricsLine {
            kind: kind.into(),
            report: report.clone(),
        };
        append(&mut self.metrics, &path, &line)
    }

    /// Appends a line to `samples.jsonl`.
    pub fn sample(&mut self, sample: &Sample) -> Result<()> {
        let path = self.out.join("samples.jsonl");
        let file = match self.samples.take().filter(|_| path.exists()) {
            Some(file) => file,
            None => open(&path)?,
        };
        append(self.samples.insert(file), &path, sample)
    }

    /// Makes a directory `<out>/<name>` of what `write` puts into an empty one. It is written beside its
    /// place and renamed, so an earlier checkpoint survives whatever fails.
    pub fn checkpoint(
        &self,
        name: &str,
        write: impl FnOnce(&Path) -> Result<()>,
    ) -> Result<PathBuf> {
        let place = self.out.join(name);
        let fresh = self.out.join(format!("{name}.new"));
        let written = empty(&fresh).and_then(|()| {
            write(&fresh)?;
            Ok(File::open(&fresh)?.sync_all()?)
        });
        if let Err(fault) = written {
            // The unfinished directory would only take the space that is missing.
            let _ = fs::remove_dir_all(&fresh);
            let kept = if place.exists() {
                "the earlier checkpoint is still there"
            } else {
                "there is no earlier one"
            };
            let message = format!(
                "cannot save `{}`: {}; {kept}",
                place.display(),
                fault.diagnostic.message
            );
            return Err(Fault::new(message)
                .help("free some space; a new run writes elsewhere with `--out`"));
        }
        self.put_in_place(&fresh, &place)
            .map_err(|e| cannot_write(&place, &e))?;
        Ok(place)
    }

    /// Gives `fresh` the name `place`; what was there goes. Where the system can exchange two names at
    /// once, `place` is a complete checkpoint at every moment.
    fn put_in_place(&self, fresh: &Path, place: &Path) -> std::io::Result<()> {
        if !place.exists() {
            fs::rename(fresh, place)?;
        } else if exchange(fresh, place).is_ok() {
            fs::remove_dir_all(fresh)?;
        } else {
            let old = place.with_extension("old");
            if old.exists() {
                fs::remove_dir_all(&old)?;
            }
            fs::rename(place, &old)?;
            if let Err(e) = fs::rename(fresh, place) {
                fs::rename(&old, place)?;
                return Err(e);
            }
            fs::remove_dir_all(&old)?;
        }
        File::open(&self.out)?.sync_all()
    }
}

#[cfg(target_os = "linux")]
fn exchange(a: &Path, b: &Path) -> std::io::Result<()> {
    use rustix::fs::{CWD, RenameFlags, renameat_with};
    Ok(renameat_with(CWD, a, CWD, b, RenameFlags::EXCHANGE)?)
}

#[cfg(not(target_os = "linux"))]
fn exchange(_: &Path, _: &Path) -> std::io::Result<()> {
    Err(std::io::ErrorKind::Unsupported.into())
}

fn open(path: &Path) -> Result<File> {
    untrusted::append(path).map_err(|e| cannot_write(path, &e))
}

fn empty(dir: &Path) -> Result<()> {
    if dir.exists() {
        fs::remove_dir_all(dir)?;
    }
    Ok(untrusted::folder(dir)?)
}

fn append(file: &mut File, path: &Path, line: &impl Serialize) -> Result<()> {
    let text = serde_json::to_string(line).map_err(|e| Fault::new(e.to_string()))? + "\n";
    let text = rlhf_inputs::big_integers::unwrap(&text);
    let length = file.metadata().map(|m| m.len());
    file.write_all(text.as_bytes()).map_err(|e| {
        // What a full disk took of the line would become one with the next.
        let _ = length.and_then(|length| file.set_len(length));
        cannot_write(path, &e)
    })
}

fn cannot_write(path: &Path, e: &std::io::Error) -> Fault {
    Fault::new(format!("cannot write `{}`: {e}", path.display()))
}
