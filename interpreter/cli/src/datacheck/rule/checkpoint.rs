//! D315: checkpoints that are not there, or whose model does not run.

use std::collections::BTreeMap;
use std::path::Path;

use rlhf_checkpoint::adapter::Adapter;
use rlhf_checkpoint::architecture::is_named;
use rlhf_checkpoint::{Config, Error, files};
use rlhf_lang::diag::{Diagnostic, Level};
use rlhf_lang::graph::{Graph, ModelKind};
use rlhf_lang::source::Span;

use crate::hub::{self, Parts};

/// The code of all that is found.
pub const CODE: &str = "D315";

/// What is wrong with the checkpoints that a program names by a path; the hub is not asked.
pub fn check(graph: &Graph, folder: &Path) -> Vec<Diagnostic> {
    let mut loads = BTreeMap::new();
    let named = graph.models.iter().filter_map(|model| match &model.kind {
        ModelKind::Causal { checkpoint, span }
        | ModelKind::Scalar {
            checkpoint, span, ..
        } => Some((model, checkpoint, *span)),
        ModelKind::Frozen(_) => None,
    });
    let mut found = vec![];
    for (model, checkpoint, span) in named {
        let is_sound = *loads.entry(checkpoint).or_insert_with(|| {
            let wrong = of(checkpoint, span, folder);
            found.extend(wrong.clone());
            wrong.is_none()
        });
        if is_sound {
            found.extend(super::adapter::check(model, span, folder));
        }
    }
    found
}

fn of(checkpoint: &str, span: Span, folder: &Path) -> Option<Diagnostic> {
    match hub::here(checkpoint, span, folder, Parts::Shape) {
        Ok(found) => shape(&found?, span),
        // What of a checkpoint is there can be checked; the run says what is missing.
        Err(_) if hub::local(checkpoint, folder).is_some() => None,
        Err(mut d) => {
            d.code = CODE.into();
            // An earlier run may still have to make it.
            d.level = Level::Warning;
            Some(*d)
        }
    }
}

/// What of its configuration a run would refuse. No weights are read.
fn shape(directory: &Path, span: Span) -> Option<Diagnostic> {
    let error = match std::fs::read_to_string(directory.join(files::CONFIG)) {
        // A few sizes without a family are enough to plan, and such a file is not meant to run.
        Ok(text) if serde_json::from_str(&text).is_ok_and(|json| !is_named(&json)) => None,
        Ok(_) => Config::load(directory).err(),
        Err(_) => Adapter::load(directory).err(),
    }?;
    Some(refused(error, span))
}

/// The error for a checkpoint that cannot be read.
pub fn refused(error: Error, span: Span) -> Diagnostic {
    let d = Diagnostic::error(CODE, span, error.message);
    match error.help {
        Some(help) => d.help(help),
        None => d,
    }
}
