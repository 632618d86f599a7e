//! Selection of the models that `rlhf profile` measures.

use std::path::{Path, PathBuf};

use rlhf_driver::{Error, Result};
use rlhf_hub::{self as hub, Parts};
use rlhf_lang::graph::{Dtype, Graph, ModelId, ModelKind};
use rlhf_plan::estimate::work;

use crate::{progress, words};

/// Model configuration used if no program is named.
const SMOLLM2: &str = include_str!("smollm2.json");

/// Returns the directory and dtype of each distinct model shape in the program that `words` name. Without a program it is
/// SmolLM2's shape, whose `config.json` is written into `scratch`.
pub fn models(words: &[String], scratch: &Path, usual: Dtype) -> Result<Vec<(String, Dtype)>> {
    if words.is_empty() {
        std::fs::write(scratch.join("config.json"), SMOLLM2).map_err(Error::no_temp_dir)?;
        return Ok(vec![(scratch.display().to_string(), usual)]);
    }
    let program = words::program(words)?;
    let (graph, sources) = program.compile_graph("it has no models")?;
    distinct(&graph, &program.folder, usual).map_err(|error| error.with_sources(&sources))
}

fn distinct(graph: &Graph, folder: &Path, usual: Dtype) -> Result<Vec<(String, Dtype)>> {
    let mut found: Vec<(PathBuf, String, Dtype)> = vec![];
    for (index, model) in graph.models.iter().enumerate() {
        let origin = match model.kind {
            ModelKind::Frozen(origin) => graph.model(origin),
            _ => model,
        };
        let Some(checkpoint) = origin.kind.checkpoint() else {
            continue;
        };
        let directory = hub::resolve(
            checkpoint,
            model.span,
            folder,
            Parts::Shape,
            &progress::verbose(),
        )?;
        let shape = std::fs::read_to_string(directory.join("config.json")).unwrap_or_default();
        let dtype = work::dtype(graph, ModelId(index as u32), usual);
        if !found.iter().any(|(_, s, d)| (s, d) == (&shape, &dtype)) {
            found.push((directory, shape, dtype));
        }
    }
    let named = found.into_iter();
    Ok(named
        .map(|(directory, _, dtype)| (directory.display().to_string(), dtype))
        .collect())
}
