//! Everything of a program's hub models but their weights, fetched so that the checks see it before any weights are downloaded.

use std::path::Path;

use rlhf_lang::diag::Diagnostic;
use rlhf_lang::graph::{Graph, Init};
use rlhf_lang::source::Span;

use super::fetch::Weights;
use super::progress::Observer;
use super::{Parts, adapter, from_hub, is_id};

/// A checkpoint on the hub that a program names, itself or as the base of an adapter.
#[derive(Debug)]
pub struct HubModel {
    /// The repository on the hub.
    pub id: String,
    span: Span,
    parts: Parts,
}

/// The reason why the hub did not give a checkpoint.
#[derive(Debug)]
pub struct Unavailable {
    /// The reason alone, in a few words.
    pub why: String,
    /// Whether the hub has the checkpoint, but not the files that a run reads.
    pub lacks_files: bool,
    /// The error of a run.
    pub diagnostic: Box<Diagnostic>,
}

impl HubModel {
    /// The hub models of a program, each once.
    pub fn all(graph: &Graph, folder: &Path) -> Vec<HubModel> {
        let mut found: Vec<HubModel> = vec![];
        for model in &graph.models {
            let Some((checkpoint, span)) = model.kind.checkpoint_at() else {
                continue;
            };
            let base = adapter(checkpoint, folder).and_then(|dir| adapter::base(&dir).ok());
            let id = base.unwrap_or_else(|| checkpoint.into());
            let parts = match model.init {
                Init::Checkpoint => Parts::All,
                Init::Random => Parts::Shape,
            };
            match found.iter_mut().find(|known| known.id == id) {
                Some(known) if parts == Parts::All => known.parts = parts,
                None if is_id(&id, folder) => found.push(HubModel { id, span, parts }),
                _ => {}
            }
        }
        found
    }

    /// Brings its configuration and its tokenizer into the cache; only the configuration if that is refused.
    pub fn preview(&self, observer: &dyn Observer) -> Result<(), Unavailable> {
        from_hub(&self.id, self.span, (self.parts, Weights::Skip), observer).map(drop)
    }
}
