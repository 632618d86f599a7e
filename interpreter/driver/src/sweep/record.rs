//! `sweep.json`: the variants and seeds of a sweep, and where their runs are.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Component, Path};

use indexmap::IndexMap;
use rlhf_base::{disk, secrets, untrusted};
use rlhf_formats::versions;
use rlhf_lang::graph::Const;
use serde::{Deserialize, Serialize};

use super::command::SweepCommand;
use super::{MAX_RUNS, SweepRun};
use crate::run_dir::create;
use crate::{Error, Result};

/// Name of the file.
pub const RECORD: &str = "sweep.json";

/// Prefix of the name of a run's directory.
const SEED: &str = "seed-";

#[derive(Debug, Serialize, Deserialize)]
pub struct Record {
    format_version: u32,
    /// Names of the programs, separated by commas.
    pub program: String,
    /// Sentences on the params that do not go to every program.
    #[serde(default)]
    pub notices: Vec<String>,
    pub seeds: Vec<u64>,
    /// The grid of the latest command.
    pub variants: Vec<Variant>,
    /// Variants that only earlier commands had. Their directories stay reserved, in case a later command has them again.
    earlier: Vec<Variant>,
    /// The time that the chat templates of all runs read.
    #[serde(default = "rlhf_text::local_time")]
    pub template_time: i64,
    /// None for a sweep of an earlier version, one with a secret param, or one that the library has started.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub command: Option<SweepCommand>,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct Variant {
    /// `lr=1e-6 beta=0`, after the program's name if there are several; empty if nothing varies.
    pub name: String,
    /// Name of its program. Older records lack it, and have one program.
    #[serde(default)]
    pub program: String,
    /// Folder of its runs, relative to the sweep's.
    pub dir: String,
    /// The params that vary, with texts as in `name`.
    pub values: IndexMap<String, Const>,
    /// All params of the program.
    pub params: IndexMap<String, Const>,
    /// Errors of the runs whose latest attempt failed, by seed.
    pub failures: BTreeMap<u64, String>,
}

impl Variant {
    /// Whether both have the same program and params, whatever their names.
    pub fn is_same(&self, other: &Variant) -> bool {
        self.program == other.program && self.params == other.params
    }

    /// Returns the directory of a run, relative to the sweep's.
    pub fn run_dir(&self, seed: u64) -> String {
        match &*self.dir {
            "" => format!("{SEED}{seed}"),
            dir => format!("{dir}/{SEED}{seed}"),
        }
    }
}

impl Record {
    /// Makes the record of a grid. A variant of the `earlier` record keeps its directory, and any other gets a new one.
    pub fn new(
        program: &str,
        seeds: Vec<u64>,
        mut variants: Vec<Variant>,
        notices: Vec<String>,
        earlier: Option<Record>,
    ) -> Record {
        let template_time = earlier.as_ref().map_or_else(rlhf_text::local_time, |record| record.template_time);
        let earlier = earlier.into_iter().flat_map(|r| r.variants.into_iter().chain(r.earlier));
        let mut earlier: Vec<Variant> = earlier.collect();

        // Some file systems ignore case.
        let mut taken: BTreeSet<String> = earlier.iter().map(|v| v.dir.to_lowercase()).collect();
        let mut new_variants = vec![];
        for variant in &mut variants {
            match earlier.iter().position(|old| old.is_same(variant)) {
                Some(index) => {
                    let old = earlier.remove(index);
                    variant.dir = old.dir;
                    variant.failures = old.failures;
                }
                None => new_variants.push(variant),
            }
        }

        for variant in new_variants {
            // An earlier variant with this name differs in a param that is not swept. Reuse its directory, so that the
            // sweep finds the runs there and refuses the change.
            if let Some(index) = earlier.iter().position(|old| old.name == variant.name) {
                variant.dir = earlier.remove(index).dir;
                continue;
            }

            let wanted = variant.dir.clone();
            for suffix in 2.. {
                if taken.insert(variant.dir.to_lowercase()) {
                    break;
                }
                variant.dir = format!("{wanted}_{suffix}");
            }
        }

        Record {
            format_version: versions::SWEEP_RECORD,
            program: program.into(),
            notices,
            seeds,
            variants,
            earlier,
            template_time,
            command: None,
        }
    }

    /// Reads the record in a directory that a sweep is to use; `None` if that is absent or empty.
    pub fn earlier(dir: &Path) -> Result<Option<Record>> {
        if dir.join(RECORD).exists() {
            return Record::read(dir).map(Some);
        }
        let mut entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
        if dir.is_file() || entries.any(|entry| !create::is_leftover(&entry.file_name())) {
            return Err(Error::usage(
                format!("`{}` is neither an empty directory nor that of a sweep", dir.display()),
                "name another with `--out`",
            ));
        }
        Ok(None)
    }

    /// Reads the record of a sweep's directory.
    pub fn read(dir: &Path) -> Result<Record> {
        let path = dir.join(RECORD);
        let unreadable = |reason: String| {
            let message = format!("`{}` cannot be read: {reason}", path.display());
            Error::usage(message, "restore it, or begin a new sweep with another `--out`")
        };

        let text = untrusted::read(&path).map_err(|e| unreadable(e.to_string()))?;
        let mut record: Record = secrets::from_sealed_json(&text).map_err(|e| unreadable(e.to_string()))?;
        for variant in record.variants.iter_mut().chain(&mut record.earlier).filter(|v| v.program.is_empty()) {
            variant.program.clone_from(&record.program);
        }

        let is_inside =
            |variant: &Variant| Path::new(&variant.dir).components().all(|part| matches!(part, Component::Normal(_)));
        if record.format_version != versions::SWEEP_RECORD {
            let version = record.format_version;
            Err(unreadable(format!(
                "it has format {version}, and this version of rlhf reads {}",
                versions::SWEEP_RECORD
            )))
        } else if record.variants.len().saturating_mul(record.seeds.len()) > MAX_RUNS {
            Err(unreadable(format!("it has more than {MAX_RUNS} runs")))
        } else if !record.variants.iter().chain(&record.earlier).all(is_inside) {
            Err(unreadable("a variant's directory is outside the sweep's".into()))
        } else {
            Ok(record)
        }
    }

    /// Writes the record into a sweep's directory.
    pub fn save(&self, dir: &Path) -> Result<()> {
        write(&dir.join(RECORD), &format!("{:#}\n", secrets::in_strings(serde_json::json!(self), &secrets::seal)))
    }

    /// Records or clears a run's error. Paths in the message become relative to the sweep's or the working directory.
    pub fn set_failure(&mut self, dir: &Path, run: &SweepRun, error: Option<&Error>) -> Result<()> {
        let failures = &mut self.variants[run.index].failures;
        let had_failed = failures.remove(&run.seed).is_some();
        if let Some(error) = error {
            let folders = [std::path::absolute(dir), Ok(dir.into()), std::env::current_dir()];
            let folders = folders.into_iter().flatten().filter(|folder| folder.file_name().is_some());
            let message = folders
                .fold(error.to_string(), |text, folder| text.replace(&format!("`{}", folder.join("").display()), "`"));
            failures.insert(run.seed, message);
        }
        if had_failed || error.is_some() { self.save(dir) } else { Ok(()) }
    }
}

/// Returns a run's name for trackers, which is that of its directory. In a sweep it has all folders from the sweep's
/// down: `grpo-sweep-lr lr=1e-6 seed-0`.
pub fn run_name(run: &Path) -> String {
    let names = || run.ancestors().filter_map(Path::file_name).map(|name| name.to_string_lossy());
    let is_seed = names().next().is_some_and(|name| name.starts_with(SEED));
    let depth = run.ancestors().position(|dir| is_seed && dir.join(RECORD).is_file());
    let mut names: Vec<_> = names().take(depth.unwrap_or(0) + 1).collect();
    names.reverse();
    names.join(" ")
}

/// Writes a file of the sweep's directory.
pub fn write(path: &Path, text: &str) -> Result<()> {
    disk::put(path, text.as_bytes()).map_err(|e| unwritable(path, e))
}

pub fn unwritable(path: &Path, error: std::io::Error) -> Error {
    let help = "a sweep's directory needs free space and write permission; the same command then continues it";
    Error::unwritable(path, error, help)
}
