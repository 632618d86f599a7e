//! The parts of a checkpoint and its adapter that loading does not consume, and those that it does not find.
//!
//! An unknown or a missing tensor of the decoder is an error, and so is not among them.

use std::collections::{BTreeSet, HashSet};
use std::path::PathBuf;

use rlhf_checkpoint::composite::Saved;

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
    /// Tensors of multi-token prediction layers, which are neither run nor saved.
    pub mtp: Vec<String>,
    /// Tensors of a value head.
    pub value_head: Vec<String>,
    /// Tensors outside the decoder that the vision tower does not read.
    pub tower: Vec<String>,
    /// Files of weights that are not opened.
    pub files: Vec<String>,
    /// Settings of the adapter, as `key: value`.
    pub adapter_settings: Vec<String>,
    /// Modules that the adapter lists, and has no tensor of.
    pub unfilled: Vec<String>,
}

impl Checkpoint {
    /// Lists what is left over. Reads no tensor.
    pub fn leftovers(&self) -> Result<Leftovers> {
        let (value_head, mtp) = self.skipped.iter().cloned().partition(|name| name.starts_with(VALUE_HEAD));
        let mut leftovers = Leftovers { mtp, value_head, ..Leftovers::default() };

        // If the model is saved as a bare decoder, the tensors outside it are dropped, and are listed under `mtp`.
        // Otherwise only those are left over that the vision tower does not read.
        let others = self.others.iter().map(|tensor| tensor.name.clone());
        if self.config.composite.is_some_and(|class| class.saved == Saved::Decoder) {
            leftovers.mtp.extend(others);
        } else if let Ok(tower) = &self.config.tower {
            let read: HashSet<String> = tower.tensors().into_iter().map(|(name, _)| name).collect();
            let is_read = |name: &str| full_name(name, "model.", |name| read.contains(name)).is_some();
            leftovers.tower.extend(others.filter(|name| !is_read(name) && !self.config.is_mtp(name)));
        }

        let mut opened = weight_paths(&self.dir)?;
        if let Some(peft) = &self.peft {
            opened.push(peft.path.clone());
            leftovers.adapter_settings.clone_from(&peft.adapter.unread);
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
