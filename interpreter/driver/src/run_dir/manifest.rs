//! `manifest.json`: the record of a run's settings and outcome.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use indexmap::IndexMap;
use rlhf_base::disk;
use rlhf_base::secrets::{self, without_credentials};
use rlhf_base::untrusted;
use rlhf_formats::doctor::Fallbacks;
use rlhf_formats::versions;
use rlhf_lang::compile::Purpose;
use rlhf_lang::graph::{Const, Dtype, Graph, Schedule};
use rlhf_lang::source::Source;
use rlhf_plan::job::{DeviceType, Job, MANIFEST, PROGRAM};
use rlhf_reports::{Change, Input, Parent, SEED};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use sha2::{Digest, Sha256};

use super::{RunDir, inputs, unreadable};
use crate::launch::Release;
use crate::program::follows_upgrades;
use crate::{Error, Program, Result, program};

#[derive(Debug, Serialize, Deserialize)]
pub struct Manifest {
    format_version: u32,
    pub program: StoredProgram,
    pub libraries: Vec<StoredLibrary>,
    pub params: IndexMap<String, Const>,
    /// Names of the overridden params.
    pub overridden: Vec<String>,
    pub seed: u64,
    /// Value of `--iterations`.
    pub iterations: Option<usize>,
    /// The length of a run that was extended.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub extended_to: Option<Schedule>,
    pub device: DeviceType,
    /// Value of `--only-rank`, with which the metrics are meaningless.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) only_rank: Option<usize>,
    /// Default dtype of models.
    pub dtype: Dtype,
    threads: usize,
    /// The directory that each model started from.
    pub checkpoints: IndexMap<String, String>,
    /// The latest version of each file that the run has read.
    #[serde(default)]
    pub inputs: BTreeSet<Input>,
    /// Earlier versions, with which a part of the run was made.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub replaced_inputs: BTreeSet<Input>,
    /// Whether all stored evaluations of the run have `cells_id`, so that their rows can be paired across an edit.
    #[serde(default)]
    pub has_cells_ids: bool,
    pub versions: Versions,
    /// The kernels that the latest launch on GPUs replaced.
    #[serde(skip_serializing_if = "Option::is_none")]
    fallbacks: Option<Fallbacks>,
    started: String,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub resumed: Vec<Resumption>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub branched_from: Option<Parent>,
    /// The changes of settings and inputs, with those of its ancestors.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub change_history: Vec<Change>,
    #[serde(skip_serializing_if = "Option::is_none")]
    ended: Option<String>,
    /// None while the run is going, and after it was killed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub outcome: Option<RunOutcome>,
    /// Entries that users or their tools added; they survive resuming.
    #[serde(flatten)]
    others: Map<String, Value>,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct StoredProgram {
    pub name: String,
    pub file: String,
    /// The digest of the copy, whose secrets are sealed: a password cannot be guessed from it.
    pub sha256: String,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct StoredLibrary {
    /// Path in the program's import.
    pub file: String,
    /// Path of the copy, relative to the run directory.
    pub copy: PathBuf,
    pub sha256: String,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct Versions {
    pub rlhf: String,
    libtorch: String,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct Resumption {
    pub after_iteration: usize,
    at: String,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RunOutcome {
    pub completed: bool,
    /// Whether the run was stopped early.
    pub stopped: bool,
    pub failure: Option<String>,
    pub iteration: usize,
    pub seconds: f64,
    /// Peak resident bytes of rank 0.
    pub peak_memory: Option<u64>,
    pub checkpoints: Vec<String>,
    pub saved_iteration: Option<usize>,
}

impl Manifest {
    /// Writes the manifest of a new run and, beside it, the texts of the program and of everything that it imports.
    pub fn create(
        job: &Job,
        program: &Program,
        libraries: &[&Source],
        checkpoints: &[PathBuf],
        libtorch: Option<&Release>,
    ) -> io::Result<Manifest> {
        let dir = Path::new(&job.out);
        inputs::forget_imports(dir);
        disk::put(&dir.join(PROGRAM), secrets::seal(&program.text).as_bytes())?;

        let store_library = |(i, library): (usize, &&Source)| {
            // Copies are numbered, since two folders may each have a library of the same name.
            let name = Path::new(&library.name).file_name().unwrap_or_default();
            let copy = PathBuf::from(format!("libraries/{}-{}", i + 1, name.display()));
            untrusted::folder(&dir.join("libraries"))?;
            disk::put(&dir.join(&copy), secrets::seal(&library.text).as_bytes())?;
            Ok(StoredLibrary { file: library.name.clone(), copy, sha256: sha256(&secrets::seal(&library.text)) })
        };

        let params = || job.graph.params.iter();
        let models = job.graph.models.iter().zip(checkpoints);
        let manifest = Manifest {
            format_version: versions::MANIFEST,
            program: StoredProgram {
                name: program.stem.clone(),
                file: program.name.clone(),
                sha256: sha256(&secrets::seal(&program.text)),
            },
            libraries: libraries.iter().enumerate().map(store_library).collect::<io::Result<_>>()?,
            params: params().map(|param| (param.name.clone(), param.value.clone())).collect(),
            overridden: params().filter(|param| param.overridden).map(|param| param.name.clone()).collect(),
            seed: job.seed,
            iterations: job.iterations,
            extended_to: None,
            device: job.device,
            only_rank: job.only_rank,
            dtype: job.dtype,
            threads: job.threads,
            checkpoints: models.map(|(model, path)| (model.name.clone(), path.display().to_string())).collect(),
            versions: Versions {
                rlhf: env!("CARGO_PKG_VERSION").into(),
                libtorch: libtorch.map_or("unknown", Release::name).into(),
            },
            fallbacks: None,
            inputs: BTreeSet::new(),
            replaced_inputs: BTreeSet::new(),
            has_cells_ids: true,
            started: now(),
            resumed: vec![],
            branched_from: None,
            change_history: vec![],
            ended: None,
            outcome: None,
            others: Map::new(),
        };
        manifest.save(dir)?;
        Ok(manifest)
    }

    /// Records that the run in `dir` resumes, with the length and the params of `extended` if it gets longer.
    pub fn resume(dir: &Path, after_iteration: usize, extended: Option<&Graph>) -> io::Result<Manifest> {
        let mut manifest = RunDir::new(dir).manifest()?;
        if let Some(graph) = extended {
            manifest.extended_to = Some(graph.schedule);
            manifest.params = graph.params.iter().map(|param| (param.name.clone(), param.value.clone())).collect();
            manifest.overridden =
                graph.params.iter().filter(|param| param.overridden).map(|param| param.name.clone()).collect();
        }

        // The iterations that are repeated now come after every change.
        for change in manifest.change_history.iter_mut().filter(|change| change.after_iteration > after_iteration) {
            change.after_iteration = after_iteration;
            change.measured_from = change.measured_from.map(|_| after_iteration + 1);
            change.other_rows_from = change.other_rows_from.map(|_| after_iteration + 1);
        }

        manifest.ended = None;
        manifest.outcome = None;
        manifest.resumed.push(Resumption { after_iteration, at: now() });
        manifest.save(dir)?;
        Ok(manifest)
    }

    /// Records the kernels that the ranks of the run in `dir` have replaced.
    pub fn record_fallbacks(&mut self, dir: &Path, fallbacks: Fallbacks) -> io::Result<()> {
        self.fallbacks = Some(fallbacks);
        self.save(dir)
    }

    /// Records the inputs that a job has read, and the files that its workers have imported so far.
    pub fn record_inputs(&mut self, job: &Job, read: &BTreeSet<Input>) -> io::Result<()> {
        let dir = Path::new(&job.out);
        for input in read {
            let is_replaced = |known: &Input| known.is_same_file(input) && known != input;
            self.replaced_inputs.extend(self.inputs.iter().filter(|known| is_replaced(known)).cloned());
            self.inputs.retain(|known| !is_replaced(known));
            self.inputs.insert(input.clone());
        }

        // A known file keeps its version. A launch that is killed while it loads has imported an edit, but not recorded it.
        for input in inputs::imported(dir, Path::new(&job.base)) {
            if !self.inputs.iter().any(|known| known.is_same_file(&input)) {
                self.inputs.insert(input);
            }
        }
        self.save(dir)
    }

    /// The inputs that differ from those with which the state after `iteration` was made. They have been edited since the latest
    /// launch, as their `current` versions show, or before a launch that came after that state.
    pub fn edited_since<'i>(&'i self, iteration: usize, current: &'i BTreeSet<Input>) -> Vec<&'i Input> {
        let later = self.change_history.iter().filter(|change| change.after_iteration >= iteration);
        let later_items = BTreeSet::from_iter(later.flat_map(|change| &change.items));
        let replaced = self.replaced_inputs.iter().filter(|input| later_items.contains(&input.edit_item()));
        Input::changed(current.iter().chain(&self.inputs).chain(replaced))
    }

    /// Records how the run in `dir` ended.
    pub fn finish(&mut self, dir: &Path, outcome: RunOutcome) -> io::Result<()> {
        self.ended = Some(now());
        self.outcome = Some(outcome);
        self.save(dir)
    }

    /// Rebuilds the program from the copies in the run directory, verifying their digests.
    pub fn program(self, run: &RunDir, job: &Job) -> Result<Program> {
        let read_verified = |name: &Path, digest: &str| {
            let path = run.path.join(name);
            let text = untrusted::read(&path);
            let text = text.map_err(|e| unreadable(&path, &e.to_string()))?;
            if sha256(&text) == digest {
                Ok(secrets::unseal(&text))
            } else {
                Err(Error::usage(
                    format!("`{}` has changed since the run began", path.display()),
                    "a run only resumes unchanged; restore this copy, and `rlhf run FILE --from RUN` continues with another program",
                ))
            }
        };
        let library = |library: &StoredLibrary| {
            let text = read_verified(&library.copy, &library.sha256)?;
            Ok((library.file.clone(), text))
        };

        let libraries = self.libraries.iter().map(library);
        Ok(Program {
            name: self.program.file,
            stem: self.program.name,
            text: read_verified(Path::new(PROGRAM), &self.program.sha256)?,
            folder: PathBuf::from(&job.base),
            file: None,
            params: program::overrides_of(&job.graph),
            origins: vec![],
            objects: Some(run.path.clone()),
            is_stored: true,
            inherited: Default::default(),
            branched_from: None,
            purpose: if job.graph.only_evaluates() { Purpose::Evaluation } else { Purpose::Training },
            libraries: libraries.collect::<Result<_>>()?,
        })
    }

    /// Lists the params with their values, without credentials.
    pub fn param_texts(&self) -> Vec<(String, String)> {
        self.params.iter().map(|(name, value)| (name.clone(), param_text(value))).collect()
    }

    /// Lists the settings that determine a run's results. Source files appear with a prefix of their digest.
    pub fn settings(&self) -> Vec<(String, String)> {
        let program = &self.program;
        let mut entries = vec![("program".into(), format!("{} ({:.8})", program.name, program.sha256))];
        for library in self.libraries.iter().filter(|library| !follows_upgrades(&library.file)) {
            entries.push((library.file.clone(), format!("{:.8}", library.sha256)));
        }
        entries.extend(self.param_texts());
        entries.extend(self.extended_to.map(|length| ("extended to".into(), super::extension::length(length))));
        entries.extend(
            self.branched_from.iter().map(|from| ("--from".into(), format!("{}@{}", from.run, from.iteration))),
        );
        entries.extend([
            (SEED.into(), self.seed.to_string()),
            ("--device".into(), text(json!(self.device))),
            (rlhf_reports::DTYPE.into(), self.dtype.name().into()),
            ("rlhf version".into(), self.versions.rlhf.clone()),
        ]);
        entries
    }

    /// Describes why a run is incomplete; `None` if it completed.
    pub fn early_end(self) -> Option<String> {
        let Some(outcome) = self.outcome else {
            return Some("The run is still in progress, or was killed.".into());
        };
        let after = outcome.iteration;
        match outcome.failure {
            Some(failure) => Some(format!("The run failed after iteration {after}: {failure}.")),
            None if !outcome.completed => Some(format!("The run was stopped after iteration {after}.")),
            None => None,
        }
    }

    pub fn save(&self, dir: &Path) -> io::Result<()> {
        let text = format!("{:#}\n", secrets::sealed_json(self)?);
        disk::put(&dir.join(MANIFEST), text.as_bytes())
    }
}

/// Formats a param's value, without credentials.
pub fn param_text(value: &Const) -> String {
    match value {
        // Learning rates are easier to compare as `2e-5` than as `0.00002`.
        Const::Float(x) if *x != 0.0 && x.abs() < 1e-3 => format!("{x:e}"),
        value => text(json!(value)),
    }
}

/// Formats a setting: a string without quotes or credentials, anything else as JSON.
fn text(value: Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), without_credentials)
}

/// Returns the SHA-256 digest of a text, in hexadecimal.
pub fn sha256(text: &str) -> String {
    hex::encode(Sha256::digest(text))
}

/// Formats the time in UTC, clamped to the epoch for a clock that was never set.
fn now() -> String {
    let time = SystemTime::now().max(SystemTime::UNIX_EPOCH);
    humantime::format_rfc3339_seconds(time).to_string()
}
