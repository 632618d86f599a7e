//! The digests of this machine's inputs, which the ranks compare with those of the other machines.
//!
//! Code and data are compared in full. Weights are compared by samples, which reveal another fine-tune or a replaced
//! tensor, but can miss an edit of a few values. The program's folder and the hub's cache may be at different paths.
//! Not compared are libtorch, drivers, installed packages, commands on the `PATH`, two builds with the same version
//! number, image files, the files and variables that a reward reads, modules that it first imports after training has
//! begun, and functions from Python.

use std::path::{Path, PathBuf};

use rlhf_base::secrets;
use rlhf_plan::job::{FileDigest, InputDigests, MachineInputs};
use rlhf_reports::InputKind;

use super::validate::Validated;
use super::{RunOptions, tensor_samples};
use crate::python_objects;
use crate::run_dir::inputs::{self, HashedFile};
use crate::run_dir::manifest;

/// Lists the program, its libraries and the inputs of the manifest.
pub fn collect(options: &RunOptions, run: &Validated, checkpoints: &[PathBuf]) -> MachineInputs {
    // The plan file is left out: the ranks compare the placement itself.
    let is_program = |name: &Path| name.extension() == Some("rlhf".as_ref()) && Some(name) != options.placement.file();
    let texts = run.sources.iter().filter(|(_, source)| is_program(source.name.as_ref())).map(|(_, source)| {
        let file = FileDigest { name: String::new(), digest: manifest::sha256(&secrets::mask(&source.text)) };
        InputDigests { label: format!("`{}`", source.name), files: vec![file] }
    });

    let mut files = inputs::with_files(&run.graph, &run.program.folder, checkpoints, []);
    // Every Python process pickles its functions by itself, and equal functions can give different bytes.
    files.retain(|input, _| input.kind != InputKind::Code || python_objects::split_stored(&input.path).is_none());
    let files = files
        .into_iter()
        .map(|(input, files)| InputDigests { label: input.to_string(), files: file_digests(input.kind, files) });

    MachineInputs { version: env!("CARGO_PKG_VERSION").into(), inputs: texts.chain(files).collect() }
}

/// Returns the name and digest of each file of an input. Each digest also covers the files before it.
///
/// The given digests of weights come from evenly spaced samples, which can miss a small tensor. So the beginning of
/// every tensor is hashed into them here.
fn file_digests(kind: InputKind, mut files: Vec<HashedFile>) -> Vec<FileDigest> {
    if kind == InputKind::Weights {
        let paths = Vec::from_iter(files.iter().map(|file| file.path.as_path()));
        let tensor_digests = tensor_samples::digests(&paths);

        let mut running = String::new();
        for (file, tensors) in files.iter_mut().zip(tensor_digests) {
            running = manifest::sha256(&format!("{running}{}{tensors}", file.digest));
            file.digest = running.clone();
        }
    }

    let name = |path: &Path| path.file_name().unwrap_or_default().display().to_string();
    files.into_iter().map(|file| FileDigest { name: name(&file.path), digest: file.digest }).collect()
}
