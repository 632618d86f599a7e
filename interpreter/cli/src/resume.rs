//! A run that resumes: what its directory says of it.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use rlhf_base::untrusted;
use rlhf_lang::graph::Graph;
use rlhf_plan::job::{JOB, Job, MetricsLine, REPLACED, RESUME, Report, STAGING, STATE};
use rlhf_plan::placement::Placement;
use serde::Deserialize;
use serde::de::DeserializeOwned;

use crate::args::Run;
use crate::manifest::{self, Manifest, StoredLibrary};
use crate::outcome::{Outcome, Stop};
use crate::program::{self, Overrides, Program};
use crate::rundir::{self, unreadable};
use rlhf_base::disk;

/// A run as its directory has it.
#[derive(Debug)]
pub struct StoredRun {
    /// The directory.
    pub dir: PathBuf,
    /// What its ranks were told.
    pub job: Job,
    /// The iteration after which it goes on.
    pub iteration: usize,
    /// Whether the evaluations after it have run.
    pub evaluated: bool,
    /// The program as it ran, with its libraries.
    pub program: Program,
}

/// A line of `metrics.jsonl` or `samples.jsonl`, as far as it says when it was written.
#[derive(Deserialize)]
struct Written {
    iteration: usize,
    #[serde(default)]
    kind: String,
}

/// What is read here of the state that ranks go on from.
#[derive(Deserialize)]
struct State {
    iteration: usize,
    evaluated: bool,
}

impl Manifest {
    /// The program from the copies in a run's directory.
    fn program(self, dir: &Path, job: &Job) -> Outcome<Program> {
        let text = |name: &Path, sha256: &str| {
            let path = dir.join(name);
            let text = untrusted::read(&path);
            let text = text.map_err(|e| unreadable(&path, &e.to_string()))?;
            if manifest::sha256(&text) == sha256 {
                Ok(text)
            } else {
                Err(Stop::usage(
                    format!("`{}` has changed since the run began", path.display()),
                    "a run resumes as it was; a new one can begin with its model, as in `base=runs/grpo-1/policy`",
                ))
            }
        };
        let library = |library: &StoredLibrary| {
            let text = text(&library.copy, &library.sha256)?;
            Ok((library.file.clone(), text))
        };
        let libraries = self.libraries.iter().map(library);
        Ok(Program {
            name: self.program.file,
            stem: self.program.name,
            text: text(Path::new(manifest::PROGRAM), &self.program.sha256)?,
            folder: PathBuf::from(&job.base),
            file: None,
            libraries: libraries.collect::<Outcome<_>>()?,
        })
    }
}

impl StoredRun {
    /// Reads the run that `--resume` names, if it does.
    pub fn of(run: &Run) -> Outcome<Option<StoredRun>> {
        run.resume.as_deref().map(StoredRun::read).transpose()
    }

    fn read(dir: &Path) -> Outcome<StoredRun> {
        let manifest: Manifest = json(dir, manifest::FILE)?;
        let state = dir.join(RESUME);
        if !state.exists() {
            return Err(nothing(dir));
        }
        let job: Job = json(&state, JOB)?;
        let State {
            iteration,
            evaluated,
        } = json(&state, STATE)?;
        if iteration > u32::MAX as usize || job.threads > u16::MAX.into() {
            return Err(unreadable(
                &state,
                "no run has that many iterations or threads",
            ));
        }
        Ok(StoredRun {
            program: manifest.program(dir, &job)?,
            dir: dir.into(),
            job,
            iteration,
            evaluated,
        })
    }

    /// The params that were given on its command line.
    pub fn overrides(&self) -> Overrides {
        overrides(&self.job)
    }

    /// Its plan, if that is one for this graph.
    pub fn placement(&self, graph: &Graph) -> Outcome<Placement> {
        if self.job.placement.is_for(graph) {
            Ok(self.job.placement.clone())
        } else {
            Err(Stop::usage(
                format!(
                    "the plan that `{}` has stored does not fit its program",
                    self.dir.display()
                ),
                "`--ranks`, `--layout` or `--plan` gives it another",
            ))
        }
    }

    /// Takes away what it reported after the iteration from which it goes on. Gives what is left: iterations, and
    /// evaluations.
    pub fn rewind(&self) -> std::io::Result<(Vec<Report>, Vec<Report>)> {
        self.trim("samples.jsonl")?;
        let metrics = self.trim("metrics.jsonl")?;
        Ok(MetricsLine::steps_and_evals(metrics.lines()))
    }

    /// Takes later lines out of a file, and gives the others.
    fn trim(&self, name: &str) -> std::io::Result<String> {
        let path = self.dir.join(name);
        let text = match untrusted::read(&path) {
            // A run on given responses has no samples.
            Err(e) if e.kind() == ErrorKind::NotFound => return Ok(String::new()),
            read => read?,
        };
        // The last line of a run that was killed may be a part of one.
        let stays = |line: &&str| match serde_json::from_str(line) {
            Ok(Written { iteration, kind }) if kind == "eval" && !self.evaluated => {
                iteration < self.iteration
            }
            Ok(Written { iteration, .. }) => iteration <= self.iteration,
            Err(_) => false,
        };
        let kept = text.lines().filter(stays).map(|line| format!("{line}\n"));
        let kept: String = kept.collect();
        disk::put(&path, kept.as_bytes())?;
        Ok(kept)
    }
}

/// Gives the resume state its name back if a save was killed between two renames, unless the run is under way.
pub fn recover_state(dir: &Path) {
    let state = dir.join(RESUME);
    let replaced = state.with_extension(REPLACED);
    if !state.exists()
        && replaced.exists()
        && let Ok(_lock) = rundir::lock(dir)
    {
        // If this fails, the run has no state.
        let _ = std::fs::rename(replaced, &state);
    }
}

/// Whether a run directory has a resume state, after [`recover_state`].
pub fn has_state(dir: &Path) -> bool {
    recover_state(dir);
    dir.join(RESUME).exists()
}

/// Removes the resume state of a complete run. It loses its name first, so that no part of it is ever taken for a state.
pub fn remove_state(dir: &Path) -> std::io::Result<()> {
    if !has_state(dir) {
        return Ok(());
    }
    let removed = dir.join(format!("{STAGING}{RESUME}"));
    std::fs::rename(dir.join(RESUME), &removed)?;
    std::fs::remove_dir_all(removed)
}

/// The program of a run, new or not, and its overrides.
pub fn program(run: &Run) -> Outcome<(Program, Overrides)> {
    match StoredRun::of(run)? {
        Some(earlier) => Ok((earlier.program.clone(), earlier.overrides())),
        None => program::one(&run.words),
    }
}

/// The program of a run that may be over, and its overrides.
pub fn stored_program(dir: &Path) -> Outcome<(Program, Overrides)> {
    let (manifest, job): (Manifest, Job) = (json(dir, manifest::FILE)?, json(dir, JOB)?);
    Ok((manifest.program(dir, &job)?, overrides(&job)))
}

fn overrides(job: &Job) -> Overrides {
    let given = job.graph.params.iter().filter(|p| p.overridden);
    given
        .map(|p| (p.name.clone(), program::given(&p.value)))
        .collect()
}

/// A JSON file of a run directory.
pub fn json<T: DeserializeOwned>(dir: &Path, name: impl AsRef<Path>) -> Outcome<T> {
    let path = dir.join(name);
    let text = untrusted::read(&path).map_err(|e| unreadable(&path, &e.to_string()))?;
    serde_json::from_str(&text).map_err(|e| unreadable(&path, &e.to_string()))
}

/// A run without anything to go on from.
fn nothing(dir: &Path) -> Stop {
    Stop::usage(
        format!("`{}` has nothing left to resume", dir.display()),
        format!(
            "if it ended before it was saved, its command with `--continue --out {0}` starts it again; if it has done all its \
             iterations, a new run can begin with its model, as in `base={0}/policy`",
            dir.display()
        ),
    )
}
