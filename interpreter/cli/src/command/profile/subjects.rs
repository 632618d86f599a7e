//! Which models are measured.

use std::path::{Path, PathBuf};

use rlhf_lang::graph::{Dtype, Graph, ModelId, ModelKind};
use rlhf_plan::estimate::work;

use crate::outcome::{Outcome, Stop};
use crate::program;
use rlhf_hub::{self as hub, Parts};

/// The shape that counts where no program is named.
const SMOLLM2: &str = include_str!("smollm2.json");

/// Models whose times differ.
pub struct Subjects {
    /// Directories with a `config.json`, and types.
    pub models: Vec<(String, Dtype)>,
}

impl Subjects {
    /// Those of the program that the words name, or one of a common shape, whose `config.json` is written into
    /// `folder`; none where the program has errors, which are shown.
    pub fn of(words: &[String], folder: &Path, usual: Dtype) -> Outcome<Option<Subjects>> {
        if words.is_empty() {
            std::fs::write(folder.join("config.json"), SMOLLM2)
                .map_err(|e| Stop::failed(format!("no temporary folder: {e}"), "set TMPDIR"))?;
            let models = vec![(folder.display().to_string(), usual)];
            return Ok(Some(Subjects { models }));
        }
        let (program, overrides) = program::one(words)?;
        let compiled = crate::command::compile(&program, &overrides);
        if !compiled.diagnostics.is_empty() {
            return Ok(None);
        }
        let Some(graph) = compiled.graph else {
            return Err(Stop::failed(
                format!("`{}` has no step, so it has no models", program.name),
                "a library can be imported by a program",
            ));
        };
        let models = models(&graph, &program.folder, usual)?;
        Ok(Some(Subjects { models }))
    }
}

/// Every shape in every type once.
fn models(graph: &Graph, folder: &Path, usual: Dtype) -> Outcome<Vec<(String, Dtype)>> {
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
            &crate::progress::STDERR,
        )
        .map_err(Stop::Failed)?;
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
