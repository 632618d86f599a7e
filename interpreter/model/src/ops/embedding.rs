//! The vocab-parallel token embedding, learned position embeddings and image features of a packed pass, with their gradients.

use rlhf_checkpoint::config::Positions;
use rlhf_checkpoint::family::EmbedScale;
use rlhf_checkpoint::targets::Table;
use rlhf_kernels::product::add_product;
use tch::Tensor;

use crate::fault::unwind_if_failed;
use crate::ops::linear::LoraTerm;
use crate::ops::{times, wide};
use crate::parallel::tensor_parallel::TensorParallel;
use crate::params::gradients::Gradients;
use crate::{Model, Packed};

/// The embedding rows of packed tokens.
#[derive(Debug)]
pub(crate) struct EmbeddingLookup {
    /// Rows of the local embedding.
    ids: Tensor,
    /// If the vocabulary is sharded, the packed tokens whose ids are in this rank's shard.
    tokens: Option<Tensor>,
    /// Rows of the learned position embedding.
    positions: Option<Tensor>,
    /// The image tokens among this rank's rows of the residual, if this pipeline stage needs their features.
    image_rows: Option<Tensor>,
    /// The vision tower's outputs. Entry 0 replaces the embeddings of the image tokens, and entry `i + 1` is added
    /// after local layer `i`.
    image_features: Vec<Tensor>,
}

impl EmbeddingLookup {
    pub fn new(model: &Model, packed: &Packed, tp: &TensorParallel) -> EmbeddingLookup {
        let local = tp.local_range();
        let images = Vec::from_iter(packed.images.iter().copied().filter(|(row, _)| local.contains(&(*row as i64))));
        let image_features = unwind_if_failed(model.image_features(&images));
        let image_rows = Vec::from_iter(images.iter().map(|(row, _)| *row as i64 - local.start));

        let ids = &packed.ids;
        let vocabulary = model.shard.vocabulary(&model.config);
        let is_local = || ids.ge(vocabulary.start as i64).logical_and(&ids.lt(vocabulary.end as i64));
        let tokens = (model.shard.tp.count > 1).then(|| is_local().nonzero().view(-1));
        let positions = || Tensor::from_slice(&packed.positions).to_device(model.device());
        EmbeddingLookup {
            ids: match &tokens {
                Some(tokens) => ids.index_select(0, tokens) - vocabulary.start as i64,
                None => ids.shallow_clone(),
            },
            tokens,
            positions: (model.config.encoding == Positions::Learned).then(positions),
            image_rows: (!image_features.is_empty()).then(|| Tensor::from_slice(&image_rows).to_device(model.device())),
            image_features,
        }
    }

    /// This rank's rows of the residual before the first layer.
    pub fn forward(&self, model: &Model, tp: &TensorParallel) -> Tensor {
        let mut x = model.embedding_rows(&self.ids);
        if let Some(tokens) = &self.tokens {
            let shape = [tp.tokens(), model.config.hidden as i64];
            let mut partial = Tensor::zeros(shape, (x.kind(), x.device()));
            x = tp.reduce(partial.index_copy_(0, tokens, &x));
        }

        if let Some(scale) = model.embed_scale() {
            let _ = x.g_mul_scalar_(scale);
        }
        if let (Some(table), Some(positions)) = (&model.weights.positions, &self.positions) {
            x += tp.local_rows(&table.index_select(0, positions));
        }
        if let Some((rows, features)) = self.image_output(0, &x) {
            let _ = x.index_copy_(0, rows, &features);
        }
        x
    }

    /// Adds the image features that follow a local layer (DeepStack) to the residual after it.
    pub fn after_layer(&self, layer: usize, x: Tensor) -> Tensor {
        match self.image_output(layer + 1, &x) {
            Some((rows, features)) => x.index_add(0, rows, &features),
            None => x,
        }
    }

    fn image_output(&self, index: usize, like: &Tensor) -> Option<(&Tensor, Tensor)> {
        Some((self.image_rows.as_ref()?, self.image_features.get(index)?.to_device(like.device()).to_kind(like.kind())))
    }

    /// Accumulates the gradients of the embeddings or of their LoRA term, unless they are frozen.
    pub fn backward(&self, model: &Model, grads: &mut Gradients, tp: &TensorParallel, d_x: &Tensor) {
        let term = model.table_term(Table::Embedding).zip(grads.table_term(Table::Embedding));
        let tables = grads.tables();
        if term.is_none() && tables.is_none() {
            return;
        }

        // Image features have replaced the embeddings in their rows, so no gradient flows from there.
        let d_text = self.image_rows.as_ref().map(|rows| d_x.index_fill(0, rows, 0));
        let mut d_x = tp.gather(d_text.as_ref().unwrap_or(d_x));
        if let Some(scale) = model.embed_scale() {
            let _ = d_x.g_mul_scalar_(scale);
        }
        let d_x = d_x.to_kind(wide(d_x.kind()));
        let d_rows = self.tokens.as_ref().map_or_else(|| d_x.shallow_clone(), |tokens| d_x.index_select(0, tokens));

        if let Some((LoraTerm { a, b }, mut d_term)) = term {
            let [a, b] = [a, &b.index_select(0, &self.ids)].map(|factor| factor.to_kind(d_rows.kind()));
            add_product(&mut d_term.a, &b.tr(), &d_rows);
            let _ = d_term.b.index_add_(0, &self.ids, &times(&d_rows, &a.tr()));
        }
        if let Some((d_embed, d_positions)) = tables {
            let _ = d_embed.index_add_(0, &self.ids, &d_rows);
            if let (Some(table), Some(positions)) = (d_positions, &self.positions) {
                let _ = table.index_add_(0, positions, &d_x);
            }
        }
    }
}

impl Model {
    /// Rows of the local embedding with their LoRA term, `[rows, hidden]`.
    pub(crate) fn embedding_rows(&self, rows: &Tensor) -> Tensor {
        let mut x = self.weights.embed.index_select(0, rows);
        if let Some(LoraTerm { a, b }) = self.table_term(Table::Embedding) {
            add_product(&mut x, &b.index_select(0, rows), a);
        }
        x
    }

    /// Factor of the embeddings. transformers rounds Gemma's to the model's dtype.
    pub(crate) fn embed_scale(&self) -> Option<f64> {
        let scale = self.config.embed_scale?;
        Some(match self.config.family.embed_scale {
            EmbedScale::SqrtHidden => Tensor::from(scale).to_kind(self.dtype.kind()).double_value(&[]),
            EmbedScale::One => scale,
        })
    }
}
