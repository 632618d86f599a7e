//! Location of a model that a run has saved.

use std::path::{Path, PathBuf};

use rlhf_checkpoint::files;
use rlhf_lang::graph::Graph;
use rlhf_plan::job::{JOB, Job, KEPT, KEPT_END, MANIFEST, SCORE};

use super::{RunDir, base_checkpoint};
use crate::{Error, Result};

/// A model's folder within a run directory.
pub struct SavedModel {
    pub run: PathBuf,
    /// Path relative to the run directory: `policy`, `checkpoint-best/policy`.
    pub name: PathBuf,
    /// The iteration after which it was saved, if known.
    pub iteration: Option<usize>,
}

/// The checkpoint that a saved model started from.
pub struct BaseModel {
    /// The model's name in the program.
    pub name: String,
    /// The directory that the run read it from, and that of a PEFT adapter on it.
    pub folder: String,
    pub adapter: Option<String>,
    /// Whether the program replaced its chat template.
    pub has_other_template: bool,
}

impl SavedModel {
    /// Finds a model from its own folder, or from a folder that holds the program's first trained model.
    pub fn find(path: &Path) -> Result<SavedModel> {
        let usage_error = |problem: &str| {
            Error::usage(
                format!("`{}` {problem}", path.display()),
                "name a run that has trained and saved a model, such as runs/grpo-1",
            )
        };

        let absolute = path.canonicalize().map_err(|e| usage_error(&format!("cannot be read: {e}")))?;
        // The run directory is at most two levels up, as from `RUN/checkpoint-best/policy`.
        let run = absolute
            .ancestors()
            .take(3)
            .find(|dir| dir.join(MANIFEST).is_file())
            .ok_or_else(|| usage_error("is not part of a run"))?;

        let mut name = absolute.strip_prefix(run).unwrap_or(&absolute).to_path_buf();
        if !is_model(&absolute) {
            name.extend(RunDir::new(run).graph().as_ref().and_then(first_trained));
        }
        if !is_model(&run.join(&name)) {
            return Err(usage_error("contains no model"));
        }

        let iteration = match name.parent().and_then(Path::to_str) {
            // A model directly in the run directory is from the last save. Any other is in a kept checkpoint.
            Some("") => RunDir::new(run).manifest().ok().and_then(|manifest| manifest.outcome?.saved_iteration),
            kept => kept.and_then(|kept| kept_iteration(run, kept)),
        };
        Ok(SavedModel { run: run.into(), name, iteration })
    }

    /// [`SavedModel::find`] for a command that needs whole weights.
    pub fn find_merged(path: &Path) -> Result<SavedModel> {
        let model = SavedModel::find(path)?;
        if !model.folder().join(rlhf_checkpoint::files::CONFIG).is_file() {
            let message = format!("`{}` contains only adapters", path.display());
            return Err(Error::usage(message, "pass the run directory, which has the merged model"));
        }
        Ok(model)
    }

    pub fn folder(&self) -> PathBuf {
        self.run.join(&self.name)
    }

    /// Returns the checkpoint that it started from; none for random weights, or if the run's records are unreadable.
    pub fn base(&self) -> Option<BaseModel> {
        let run = RunDir::new(&self.run);
        let graph = run.graph()?;
        let job: Job = run.json(JOB).ok()?;
        let name = self.name.file_name()?.to_str()?;
        let index = job.graph.models.iter().position(|model| model.name == name)?;

        Some(BaseModel {
            name: base_checkpoint(&graph, name)?,
            folder: job.checkpoints.get(index)?.clone(),
            adapter: job.adapters.get(index).cloned().flatten(),
            has_other_template: job.graph.models[index].template.is_some(),
        })
    }

    /// Returns its name in the program: `policy` for `checkpoint-best/policy-adapter`.
    pub(super) fn declared_name(&self) -> String {
        let name = self.name.file_name().unwrap_or_default().to_string_lossy();
        name.strip_suffix("-adapter").unwrap_or(&name).into()
    }

    /// Whether the folder has only the model's adapters, and so a suffix after the model's name.
    pub(super) fn is_adapter(&self) -> bool {
        !self.name.ends_with(self.declared_name())
    }

    /// Describes the model: `policy after iteration 30`.
    pub fn label(&self) -> String {
        let after = self.iteration.map(|n| format!(" after iteration {n}"));
        format!("{}{}", self.name.display(), after.unwrap_or_default())
    }
}

/// Whether a folder holds a model or its adapters.
pub fn is_model(dir: &Path) -> bool {
    [files::CONFIG, files::ADAPTER_CONFIG].iter().any(|file| dir.join(file).is_file())
}

/// Returns the iteration of a kept checkpoint: from its name for `checkpoint-30` and `checkpoint-end-30`, and from its score file for
/// `checkpoint-best`.
pub(crate) fn kept_iteration(run: &Path, kept: &str) -> Option<usize> {
    kept.strip_prefix(KEPT_END).or(kept.strip_prefix(KEPT))?.parse().ok().or_else(|| {
        let score: serde_json::Value = RunDir::new(run).json(Path::new(kept).join(SCORE)).ok()?;
        score["iteration"].as_u64()?.try_into().ok()
    })
}

/// Returns the name of the first trained model, which represents the run.
pub fn first_trained(graph: &Graph) -> Option<&str> {
    let trained = graph.dag.order().filter_map(|id| graph.dag.node(id).kind.changes());
    let first = trained.filter(|id| graph.model(*id).optim.is_some()).min()?;
    Some(&graph.model(first).name)
}
