//! The token embedding and the LM head on panels of rows, both vocab-parallel.

use rlhf_checkpoint::config::Norm;
use rlhf_kernels::attention::TokenSlot;
use rlhf_kernels::linear::logits;
use rlhf_kernels::panel::Panels;
use rlhf_kernels::storage::Matrix;
use tch::{Kind, Tensor};

use super::params::{matrix, norm, vector};
use crate::Model;
use crate::fault::Result;
use crate::vision::ImageRows;

/// The local rows of the token embedding.
pub(super) struct CpuEmbedding<'m> {
    embed: Matrix<'m>,
    /// Token of the first local row.
    first: usize,
    scale: f32,
    /// The learned position embedding, on the one rank that adds it.
    positions: Option<Matrix<'m>>,
}

impl<'m> CpuEmbedding<'m> {
    /// None on later pipeline stages.
    pub fn new(model: &'m Model) -> Result<Option<Self>> {
        if !model.shard.is_first() {
            return Ok(None);
        }
        let positions = model.weights.positions.as_ref().filter(|_| model.shard.tp.index == 0);
        Ok(Some(CpuEmbedding {
            embed: matrix(&model.weights.embed)?,
            first: model.shard.vocabulary(&model.config).start,
            scale: model.embed_scale().map_or(1.0, |scale| scale as f32),
            positions: positions.map(matrix).transpose()?,
        }))
    }

    /// Writes this rank's partial sum of the residual before the first layer, a row per token.
    pub fn forward(&self, tokens: &[u32], places: &[TokenSlot], x: &mut Panels) {
        for (r, (&token, place)) in tokens.iter().zip(places).enumerate() {
            let row = (token as usize).checked_sub(self.first);
            let row = row.filter(|row| *row < self.embed.rows);
            let row = row.map(|row| self.embed.row(row).map(|x| x * self.scale));
            let table = self.positions.as_ref();
            let position = table.map(|table| table.row(place.position));
            match (row, position) {
                (Some(row), None) => x.set_row(r, row),
                (Some(row), Some(position)) => x.set_row(r, row.zip(position).map(|(x, p)| x + p)),
                (None, Some(position)) => x.set_row(r, position),
                (None, None) => x.set_row(r, std::iter::repeat(0.0)),
            }
        }
    }
}

/// [`Model::image_features`] among the `rows` of a pass.
pub(super) fn image_features(model: &Model, images: &ImageRows, rows: usize) -> Result<Vec<Panels>> {
    let spread = |features: Tensor| {
        let values = Vec::<f32>::try_from(features.to_kind(Kind::Float).view(-1))?;
        let mut all = Panels::new(model.config.hidden);
        all.clear(rows);
        for ((row, _), own) in images.iter().zip(values.chunks(model.config.hidden)) {
            all.set_row(*row, own.iter().copied());
        }
        Ok(all)
    };
    model.image_features(images)?.into_iter().map(spread).collect()
}

/// The final norm and the local rows of the LM head.
pub(crate) struct CpuHead<'m> {
    rule: Norm,
    weight: Vec<f32>,
    bias: Vec<f32>,
    head: Matrix<'m>,
    cap: Option<f32>,
    normed: Panels,
}

impl<'m> CpuHead<'m> {
    /// None on earlier pipeline stages.
    pub fn new(model: &'m Model) -> Result<Option<Self>> {
        if !model.shard.is_last() {
            return Ok(None);
        }
        let (config, final_norm) = (&model.config, &model.weights.norm);
        let scale = config.state_scale().unwrap_or(1.0) as f32;
        let weight = vector(&final_norm.weight, config.norm.offset)?;
        Ok(Some(CpuHead {
            rule: config.norm,
            weight: weight.iter().map(|w| w * scale).collect(),
            bias: final_norm.bias.as_ref().map_or(Ok(vec![]), |bias| vector(bias, 0.0))?,
            head: matrix(&model.weights.head)?,
            cap: config.logit_cap.map(|cap| cap as f32),
            normed: Panels::new(config.hidden),
        }))
    }

    /// Tokens of the local vocabulary.
    pub fn tokens(&self) -> usize {
        self.head.rows
    }

    /// Soft-capped logits of rows of the residual, `[rows, tokens]`.
    pub fn logits(&mut self, residual: &Panels, out: &mut Vec<f32>) {
        let normed = &mut self.normed;
        norm(&self.rule, &self.weight, &self.bias, residual, normed);
        out.resize(residual.rows() * self.tokens(), 0.0);
        logits(&self.normed, &self.head, out);
        if let Some(cap) = self.cap {
            out.iter_mut().for_each(|x| *x = cap * (*x / cap).tanh());
        }
    }
}
