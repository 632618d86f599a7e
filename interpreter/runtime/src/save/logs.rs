//! The logs of a run: `metrics.jsonl` and `samples.jsonl`.
//!
//! The evaluation at the end of a run that `--iterations` has stopped stays in the metrics when the run is resumed.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};

use rlhf_base::{owner, secrets, untrusted};
use rlhf_graph::display::number;
use rlhf_plan::job::{Event, METRICS, MetricsLine, Report, SAMPLES};
use rlhf_text::Message;
use serde::Serialize;
use serde_json::{Map, Value};

use crate::events;
use crate::fault::{Fault, Result};
use crate::frame::EpisodeEnd;

/// The limit on the lines that are buffered while the disk is full. Later lines are dropped.
const MAX_UNWRITTEN_BYTES: usize = 64 << 20;

/// Once `samples.jsonl` has this size, an iteration adds only its first response, and more up to [`LATER_SAMPLE_BYTES`].
const ALL_SAMPLES_BYTES: u64 = 256_000_000;
const LATER_SAMPLE_BYTES: usize = 128_000;

/// The files of a run directory that this rank writes.
pub struct RunLogs {
    metrics: Log,
    samples: Log,
    /// Whether the user has been told that samples are left out.
    is_thinning: bool,
    /// A lock that keeps others from resuming the run, even when this rank's parent is gone.
    _lock: File,
}

/// A file of JSON lines. Lines that cannot be written stay in memory for the next flush.
struct Log {
    path: PathBuf,
    unwritten: String,
}

/// One sampled response.
#[derive(Serialize)]
pub struct Sample<'a> {
    /// Iteration, from 1; 0 in the evaluation before training.
    pub iteration: usize,
    /// The call that sampled it.
    pub call: &'a str,
    /// The row of the dataset, from 0.
    pub row: usize,
    /// The row's source, if its dataset has several.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub source: Option<&'a str>,
    /// The response's index among those of its row.
    pub sample: usize,
    /// The prompt: text, or messages.
    pub prompt: Value,
    /// The response.
    pub response: &'a str,
    /// Present if the response has a thought.
    #[serde(flatten)]
    pub parts: Option<ResponseParts<'a>>,
    /// Ended by EOS or a stop string.
    pub finished: bool,
    /// The program's reward, where it has one.
    pub reward: Option<f64>,
    /// Present for an episode.
    #[serde(flatten)]
    pub turns: Option<EpisodeRecord<'a>>,
    /// The extra data of external rewards, by their names.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub extra: BTreeMap<&'a str, &'a Map<String, Value>>,
    /// Thumbnails of its first images as data URIs, by digest.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub thumbnails: BTreeMap<String, String>,
}

/// The thought and the answer of a response.
#[derive(Serialize)]
pub struct ResponseParts<'a> {
    pub thought: &'a str,
    pub answer: &'a str,
}

/// The messages and rewards of an episode.
#[derive(Serialize)]
pub struct EpisodeRecord<'a> {
    pub messages: &'a [Message],
    pub turn_rewards: &'a [f64],
    pub end: EpisodeEnd,
}

impl RunLogs {
    /// Opens the files of an existing run directory for appending.
    pub fn open(out: &Path) -> Result<Self> {
        let lock = untrusted::append(&out.join(owner::LOCK))?;
        // On a file system without locks, the run continues unprotected.
        let _ = lock.try_lock_shared();

        let log = |name| Log { path: out.join(name), unwritten: String::new() };
        let metrics = log(METRICS);
        // A run on given responses has no samples, but every run has metrics.
        untrusted::append(&metrics.path).map_err(|e| cannot_write(&metrics.path, &e))?;
        Ok(RunLogs { metrics, samples: log(SAMPLES), is_thinning: false, _lock: lock })
    }

    /// Appends a line to `metrics.jsonl`. `kind` is `step` or `eval`.
    pub fn metrics(&mut self, kind: &str, report: &Report) -> Result<()> {
        self.metrics.push(&json_line(&MetricsLine { kind: kind.into(), report: report.clone() })?);
        self.samples.flush().and(self.metrics.flush())
    }

    /// Adds an iteration's lines for `samples.jsonl`, which are written with its metrics.
    pub fn samples(&mut self, lines: &[String]) {
        let is_large = self.samples.path.metadata().is_ok_and(|file| file.len() >= ALL_SAMPLES_BYTES);
        let mut total_bytes = 0;
        for (index, line) in lines.iter().enumerate() {
            total_bytes += line.len();
            if !is_large || index == 0 || total_bytes <= LATER_SAMPLE_BYTES {
                self.samples.push(line);
            } else if !std::mem::replace(&mut self.is_thinning, true) {
                let size = number::bytes(ALL_SAMPLES_BYTES);
                let later = LATER_SAMPLE_BYTES / 1000;
                let text =
                    format!("logs  {SAMPLES} is over {size}, so it keeps only the first {later} kB of each iteration");
                events::emit(Event::Note { text });
            }
        }
    }

    /// Syncs all lines so far to the disk. A run that resumes does not write them again.
    pub fn sync(&mut self) -> Result<()> {
        for log in [&mut self.metrics, &mut self.samples] {
            log.flush()?;
            if log.path.exists() {
                untrusted::append(&log.path)
                    .and_then(|file| file.sync_data())
                    .map_err(|e| cannot_write(&log.path, &e))?;
            }
        }
        Ok(())
    }
}

impl Log {
    fn push(&mut self, line: &str) {
        if self.unwritten.len() < MAX_UNWRITTEN_BYTES {
            self.unwritten += &rlhf_text::big_integers::unwrap(&secrets::mask_known_in_json(line));
        }
    }

    /// The file is opened anew each time, in case someone has removed it.
    fn flush(&mut self) -> Result<()> {
        if self.unwritten.is_empty() {
            return Ok(());
        }

        let appended = untrusted::append(&self.path).and_then(|mut file| {
            let old_len = file.metadata()?.len();
            let written = file.write_all(self.unwritten.as_bytes());
            let mut complete_bytes = self.unwritten.len();
            if written.is_err() {
                // Remove a partly written line, which would otherwise merge with the next.
                let written_bytes = file.metadata()?.len().saturating_sub(old_len) as usize;
                let mut bytes = self.unwritten.bytes().take(written_bytes);
                complete_bytes = bytes.rposition(|byte| byte == b'\n').map_or(0, |end| end + 1);
                file.set_len(old_len + complete_bytes as u64)?;
            }
            self.unwritten.drain(..complete_bytes);
            written
        });
        appended.map_err(|e| cannot_write(&self.path, &e))
    }
}

/// A line of a log.
pub fn json_line(line: &impl Serialize) -> Result<String> {
    Ok(serde_json::to_string(line).map_err(|e| Fault::internal(format!("JSON encoding: {e}")))? + "\n")
}

fn cannot_write(path: &Path, e: &std::io::Error) -> Fault {
    Fault::io(format!("cannot write `{}`", path.display()), e)
}
