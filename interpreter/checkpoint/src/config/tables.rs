//! Lookup tables beside the token embedding: Gemma 4's per-layer embeddings and Qwen4's n-gram embeddings.
//!
//! They have up to 51 billion elements, of which a token reads a few thousand. So they are frozen, and stay in the
//! checkpoint's files instead of a device's memory.

use super::ngrams::NgramHash;
use crate::fields::Fields;
use crate::{Config, Error, Result};

/// A frozen matrix, of which each token reads some rows.
#[derive(Clone, Debug, PartialEq)]
pub struct FrozenTable {
    /// The module that holds the table and the buffers of its hash.
    pub module: String,
    /// The name of the table, without `.weight`.
    pub name: String,
    pub rows: usize,
    pub width: usize,
    /// The hash that chooses a token's rows. Without one, a token reads the row of its id.
    pub hash: Option<NgramHash>,
}

/// Per-layer embeddings: each token has a small input for every layer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LayerEmbeddings {
    /// Elements per token and layer.
    pub width: usize,
    rows: usize,
}

impl FrozenTable {
    /// Whether a tensor, by its name in the family, belongs to this table.
    pub fn owns(&self, tensor: &str) -> bool {
        tensor.strip_prefix(&self.module).is_some_and(|rest| rest.starts_with('.'))
    }

    /// Elements that a token reads.
    pub fn token_width(&self) -> usize {
        self.width * self.hash.as_ref().map_or(1, |hash| hash.sizes.len())
    }
}

impl LayerEmbeddings {
    pub(crate) fn read(fields: &Fields, vocab: usize) -> Result<Option<LayerEmbeddings>> {
        let width = fields.count_or_zero("hidden_size_per_layer_input", 256)?;
        if width == 0 {
            return Ok(None);
        }

        let rows = fields.count("vocab_size_per_layer_input")?.unwrap_or(262_144);
        if rows < vocab {
            let error = Error::new(format!("`vocab_size_per_layer_input` is {rows}, and the model has {vocab} tokens"));
            return Err(error.help("`model.resize_token_embeddings(…)` in transformers resizes both embeddings"));
        }
        Ok(Some(LayerEmbeddings { width, rows }))
    }
}

impl Config {
    /// The model's frozen tables. A model has per-layer embeddings, or one table for each layer with n-gram embeddings.
    pub fn frozen_tables(&self) -> Vec<FrozenTable> {
        let per_layer = self.layer_embeddings.map(|LayerEmbeddings { width, rows }| {
            let name = format!("{}embed_tokens_per_layer", self.family.names.body);
            FrozenTable { module: name.clone(), name, rows, width: self.layers * width, hash: None }
        });
        let ngrams = self.ngrams.iter().flat_map(|ngrams| &ngrams.tables);
        per_layer.into_iter().chain(ngrams.map(|(_, table)| table.clone())).collect()
    }
}
