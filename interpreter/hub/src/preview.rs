//! Prefetch of the configurations and tokenizers of a program's hub models, so that checks run before any weights are
//! downloaded.

use std::path::{Path, PathBuf};

use rlhf_graph::Graph;
use rlhf_graph::diag::Diagnostic;
use rlhf_graph::source::Span;

use super::fetch::Weights;
use super::progress::Observer;
use super::{Parts, adapter, from_hub, is_id, unloadable};

/// A checkpoint on the hub that a program names, itself or as the base of an adapter.
#[derive(Debug)]
pub struct HubModel {
    /// The repository on the hub.
    pub id: String,
    span: Span,
    parts: Parts,
    /// The adapter that names it.
    adapter: Option<PathBuf>,
}

/// A failed download of a checkpoint.
#[derive(Debug)]
pub struct Unavailable {
    /// Short reason.
    pub why: String,
    /// Whether the hub has the checkpoint, but not the files that a run reads.
    pub lacks_files: bool,
    /// The full error, as a run reports it.
    pub diagnostic: Box<Diagnostic>,
}

impl HubModel {
    /// Lists the distinct hub models of a program.
    pub fn all(graph: &Graph, folder: &Path) -> Vec<HubModel> {
        let mut models: Vec<HubModel> = vec![];
        for model in &graph.models {
            let Some((checkpoint, span)) = model.kind.checkpoint_at() else {
                continue;
            };
            let adapter = adapter(checkpoint, folder);
            let base = adapter.as_ref().and_then(|dir| adapter::base(dir, folder).ok());
            let id = base.unwrap_or_else(|| checkpoint.into());

            let parts = Parts::of(model);
            match models.iter_mut().find(|known| known.id == id) {
                Some(known) if parts == Parts::All => known.parts = parts,
                None if is_id(&id, folder) => models.push(HubModel { id, span, parts, adapter }),
                _ => {}
            }
        }
        models
    }

    /// Downloads the configuration and tokenizer into the cache; only the configuration if the model is unsupported.
    pub fn preview(&self, observer: &dyn Observer) -> Result<(), Unavailable> {
        from_hub(&self.id, self.span, self.parts, Weights::Skip, observer).map(drop).map_err(|mut failure| {
            if let Some(adapter) = &self.adapter {
                *failure.diagnostic = unloadable::of_base(*failure.diagnostic, adapter);
            }
            failure
        })
    }
}
