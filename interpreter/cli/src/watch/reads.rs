//! The input paths of a program's check, including those that do not exist.

use std::collections::BTreeSet;
use std::path::PathBuf;

use rlhf_base::files::{find, within};
use rlhf_checkpoint::files;
use rlhf_driver::Program;
use rlhf_lang::compile::Compiled;
use rlhf_lang::graph::{Data, DataFormat, RewardSource};
use rlhf_workers::process::UserCode;

/// Lists the program, its imports, data and reward scripts, and the tokenizers of local checkpoints. A relative path is resolved
/// against both the program's folder and the working directory.
pub fn reads(program: &Program, compiled: &Compiled) -> BTreeSet<PathBuf> {
    let mut paths: BTreeSet<PathBuf> = program.file.iter().cloned().collect();
    let imports = compiled.imports.iter();
    paths.extend(imports.map(|path| within(&program.folder, path)));

    let facts = &compiled.facts;
    let scripts = facts.rewards.iter().filter_map(|reward| match &reward.source {
        RewardSource::Python { file, .. } => Some(file),
        _ => None,
    });

    let (hf_datasets, other_data): (Vec<&Data>, Vec<&Data>) =
        facts.data.iter().partition(|d| d.format == DataFormat::Hf);
    for dataset in hf_datasets {
        // A local directory is watched with the files of its split; hub datasets are not watched.
        if let Some(directory) = find(&program.folder, &dataset.path) {
            let cards = rlhf_data::huggingface::dataset_files::CARDS.map(|card| directory.join(card));
            paths.extend(cards.into_iter().filter(|card| card.exists()));
            paths.insert(directory);
            let parts = rlhf_data::data_files(dataset, &program.folder).unwrap_or_default();
            paths.extend(parts.into_iter().map(|part| part.path));
        }
    }

    // A reward may name a Python module instead of a file. The module is watched if it is a local file.
    let modules = scripts.clone().filter(|name| !name.ends_with(".py"));
    paths.extend(modules.filter_map(|name| UserCode::local_file(&program.folder, name)));

    let file_data =
        other_data.iter().filter(|d| !matches!(d.format, DataFormat::Range | DataFormat::Pool | DataFormat::Mixture));
    let parts = file_data.clone().flat_map(|data| rlhf_data::data_files(data, &program.folder)).flatten();
    paths.extend(parts.map(|part| part.path));
    let templates = facts.models.iter().filter_map(|model| model.template.as_ref());
    for path in file_data.map(|d| &d.path).chain(scripts).chain(templates) {
        paths.insert(within(&program.folder, path));
        paths.insert(PathBuf::from(path));
    }

    for checkpoint in facts.models.iter().filter_map(|m| m.kind.checkpoint()) {
        if let Some(directory) = find(&program.folder, checkpoint) {
            paths.extend(files::without_weights().map(|name| files::locate(&directory, name)));
        }
    }
    paths
}
