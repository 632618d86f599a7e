//! Lists the tensors, files and settings of a checkpoint that loading leaves unused, so that the run can report them.
//! For a LoRA adapter, it also lists the target modules that have no tensors.
//!
//! The decoder's own tensors never appear here: loading fails if one of them is unknown or missing.

use std::collections::{BTreeSet, HashSet};
use std::path::PathBuf;

use rlhf_checkpoint::composite::Saved;
use rlhf_checkpoint::files;

use super::{Checkpoint, VALUE_HEAD, full_name};
use crate::fault::Result;
use crate::io::checkpoint_tensor::weight_paths;

/// Name prefixes of files that repeat the weights in another format, or that hold a trainer's state.
const HARMLESS_FILES: [&str; 8] =
    ["consolidated", "openvino", "optimizer", "pytorch_model", "rng_state", "scaler", "scheduler", "training_args"];

const WEIGHT_EXTENSIONS: [&str; 4] = ["safetensors", "bin", "pt", "pth"];

/// The names of everything that is left over.
#[derive(Debug, Default)]
pub struct Leftovers {
    /// Tensors of multi-token prediction (MTP) layers, which are neither run nor saved.
    pub multi_token_prediction: Vec<String>,
    /// Tensors of a value head.
    pub value_head: Vec<String>,
    /// Tensors outside the decoder that the vision tower does not read.
    pub tower: Vec<String>,
    /// Files of weights that are not opened.
    pub files: Vec<String>,
    /// Tensors of the adapter for modules that the model never runs.
    pub adapter_tensors: Vec<String>,
    /// Settings of the adapter that are ignored, as `key: value`.
    pub adapter_settings: Vec<String>,
    /// Modules that the adapter's configuration lists, but for which it has no tensors.
    pub unfilled: Vec<String>,
}

impl Checkpoint {
    /// Lists what is left over. Reads no tensor.
    pub fn leftovers(&self) -> Result<Leftovers> {
        let (value_head, multi_token_prediction) =
            self.skipped.iter().cloned().partition(|name| name.starts_with(VALUE_HEAD));
        let mut leftovers = Leftovers { multi_token_prediction, value_head, ..Leftovers::default() };

        let outside_decoder = self.others.iter().map(|tensor| tensor.name.clone());
        if self.config.composite.is_some_and(|class| class.saved == Saved::Decoder) {
            // Only the decoder of such a model is saved. Its other modules are MTP layers.
            leftovers.multi_token_prediction.extend(outside_decoder);
        } else if let Ok(tower) = &self.config.tower {
            // A tensor outside the decoder is unused unless the vision tower reads it.
            let read: HashSet<String> = tower.tensors().into_iter().map(|(name, _)| name).collect();
            let is_read = |name: &str| full_name(name, "model.", |name| read.contains(name)).is_some();
            leftovers.tower.extend(outside_decoder.filter(|name| !is_read(name) && !self.config.is_mtp(name)));
        }

        let mut opened = weight_paths(&self.dir)?;
        if let Some(peft) = &self.peft {
            opened.push(peft.path.clone());
            leftovers.adapter_settings.clone_from(&peft.adapter.unread);
            leftovers.adapter_tensors.clone_from(&peft.unused);
            if let Some(revision) = &peft.adapter.revision
                && !files::is_snapshot(&self.dir)
            {
                leftovers.adapter_settings.push(format!("revision: {revision:?}"));
            }
            leftovers.unfilled = peft.unfilled(&self.config);
        }
        leftovers.files = unopened_files(&opened);
        Ok(leftovers)
    }
}

/// The names of the other files of weights in the folders of those that were `opened`.
fn unopened_files(opened: &[PathBuf]) -> Vec<String> {
    let folders = BTreeSet::from_iter(opened.iter().filter_map(|path| path.parent()));
    let entries = folders.into_iter().filter_map(|folder| folder.read_dir().ok()).flatten().flatten();

    let mut names = vec![];
    for entry in entries {
        let name = entry.file_name().to_string_lossy().into_owned();
        let has_weights = name.rsplit_once('.').is_some_and(|(_, extension)| WEIGHT_EXTENSIONS.contains(&extension));
        let is_harmless = name.starts_with('.') || HARMLESS_FILES.iter().any(|start| name.starts_with(start));
        if has_weights && !is_harmless && !opened.contains(&entry.path().with_extension("safetensors")) {
            names.push(name);
        }
    }
    names.sort();
    names
}
