//! Resolution of a run's checkpoints, templates and datasets.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use rlhf_hub::progress::Observer;
use rlhf_hub::{self as hub, Parts};
use rlhf_lang::graph::{DataFormat, Graph, Model};
use rlhf_plan::job::Job;

use crate::plan::workload;
use crate::{Program, Result, SharedObserver};

/// Downloads the hub's models and datasets that a program names, so that it can run offline.
pub fn download_inputs(program: &Program, observer: &SharedObserver) -> Result<()> {
    crate::model_settings::fetch_config(program, observer);
    let (mut graph, sources) = program.compile_graph("there is nothing to download")?;
    checkpoints(&graph, &program.folder, None, observer)
        .and_then(|_| datasets(&mut graph, &program.folder, observer))
        .map_err(|error| error.with_sources(&sources))
}

/// Resolves each model's checkpoint directory, in the graph's order; for an adapter, that of its base. A resumed run keeps its
/// original directories, whatever the names resolve to now.
pub fn checkpoints(
    graph: &Graph,
    folder: &Path,
    earlier: Option<&Job>,
    observer: &dyn Observer,
) -> Result<Vec<PathBuf>> {
    workload::per_model(graph, |preceding, model, checkpoint, span| {
        let parts = Parts::of(model);
        let model_index = preceding.len();
        let original = earlier.and_then(|job| job.checkpoints.get(model_index)).filter(|dir| !dir.is_empty());
        if let Some(kept) = original.filter(|dir| hub::has_parts(Path::new(dir), parts)) {
            if parts == Parts::All {
                hub::check_weights(Path::new(kept), span, observer)?;
            }
            return Ok(kept.into());
        }

        let resolved = hub::resolve(checkpoint, span, folder, parts, observer)?;
        if let Some(original) = original {
            let name = &model.name;
            let resolved = resolved.display();
            observer.message(&format!(
                "`{name}` began with {original}, which no longer exists; it resumes with {resolved}"
            ));
        }
        Ok(resolved)
    })
}

/// Resolves each model's PEFT adapter directory, in the graph's order. A resumed run keeps its original ones: if one is gone,
/// the ranks fail instead of loading the bare base.
pub fn adapters(graph: &Graph, folder: &Path, earlier: Option<&Job>) -> Vec<Option<PathBuf>> {
    let adapter = |(index, model): (usize, &Model)| {
        let original = earlier.and_then(|job| job.adapters.get(index)?.as_ref().map(PathBuf::from));
        let named = || hub::adapter(model.kind.checkpoint()?, folder);
        let kept = original.clone().filter(|dir| dir.is_dir());
        kept.or_else(named).or(original)
    };
    graph.models.iter().enumerate().map(adapter).collect()
}

/// The texts of the models' `template:` files, by path.
pub fn templates(graph: &Graph, folder: &Path) -> Result<BTreeMap<String, String>> {
    let mut texts = BTreeMap::new();
    for model in &graph.models {
        texts.extend(model.template.clone().zip(rlhf_check::read_template(model, folder)?));
    }
    Ok(texts)
}

/// Gives the models of a resumed run the templates that it began with.
pub fn restore_templates(graph: &mut Graph, folder: &Path, job: &Job, observer: &dyn Observer) {
    for model in &mut graph.models {
        if let Some((path, text)) = model.template.as_ref().and_then(|path| job.templates.get_key_value(path)) {
            if rlhf_check::read_template(model, folder).ok().flatten().as_ref() != Some(text) {
                observer.message(&format!("`{path}` has changed; the run keeps the chat template that it began with"));
            }
            model.stored_template = Some(text.clone());
        }
    }
}

/// Finds or downloads the hub datasets, and replaces their ids in the graph with directories.
pub fn datasets(graph: &mut Graph, folder: &Path, observer: &dyn Observer) -> Result<()> {
    for data in graph.data.iter_mut().filter(|d| d.format == DataFormat::Hf) {
        let directory = hub::dataset(data, folder, observer)?;
        let directory = std::path::absolute(&directory).unwrap_or(directory);
        data.path = directory.display().to_string();
    }
    Ok(())
}
