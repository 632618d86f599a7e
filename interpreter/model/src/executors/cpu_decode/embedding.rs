//! The token embedding and the LM head on panels of rows, both vocab-parallel.

use rlhf_checkpoint::config::Norm;
use rlhf_checkpoint::targets::Table;
use rlhf_kernels::attention::TokenSlot;
use rlhf_kernels::linear::{LowRank, logits};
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
    lora_term: Option<LowRank<'m>>,
    /// Token of the first local row.
    first_token: usize,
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
        // The embeddings of the tensor-parallel ranks are summed, so only the first rank adds the positions.
        let positions = if model.shard.tp.index == 0 { model.weights.positions.as_ref() } else { None };
        Ok(Some(CpuEmbedding {
            embed: matrix(&model.weights.embed)?,
            lora_term: table_term(model, Table::Embedding)?,
            first_token: model.shard.vocabulary(&model.config).start,
            scale: model.embed_scale().map_or(1.0, |scale| scale as f32),
            positions: positions.map(matrix).transpose()?,
        }))
    }

    /// Writes this rank's partial sum of the residual before the first layer, a row per token.
    pub fn forward(&self, tokens: &[u32], places: &[TokenSlot], x: &mut Panels) {
        for (r, (&token, place)) in tokens.iter().zip(places).enumerate() {
            // A token outside this rank's shard of the vocabulary has no row here.
            let row = (token as usize).checked_sub(self.first_token);
            let row = row.filter(|row| *row < self.embed.rows);
            let row = row.map(|row| self.row(row).into_iter().map(|x| x * self.scale));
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

    /// A local row with its LoRA term.
    fn row(&self, row: usize) -> Vec<f32> {
        let mut values = Vec::from_iter(self.embed.row(row));
        if let Some(LowRank { a, b }) = &self.lora_term {
            for (rank, factor) in b.row(row).enumerate().filter(|(_, factor)| *factor != 0.0) {
                values.iter_mut().zip(a.row(rank)).for_each(|(value, a)| *value += factor * a);
            }
        }
        values
    }
}

fn table_term(model: &Model, table: Table) -> Result<Option<LowRank<'_>>> {
    model
        .table_term(table)
        .map(|lora_term| Ok(LowRank { a: matrix(&lora_term.a)?, b: matrix(&lora_term.b)? }))
        .transpose()
}

/// [`Model::image_features`], scattered to their rows in a pass of `rows` tokens. Other rows are zeros.
pub(super) fn image_features(model: &Model, images: &ImageRows, rows: usize) -> Result<Vec<Panels>> {
    let scatter = |features: Tensor| {
        let values = Vec::<f32>::try_from(features.to_kind(Kind::Float).view(-1))?;
        let mut panels = Panels::new(model.config.hidden);
        panels.clear(rows);
        for ((row, _), row_features) in images.iter().zip(values.chunks(model.config.hidden)) {
            panels.set_row(*row, row_features.iter().copied());
        }
        Ok(panels)
    };
    model.image_features(images)?.into_iter().map(scatter).collect()
}

/// The final norm and the local rows of the LM head.
pub(crate) struct CpuHead<'m> {
    rule: Norm,
    /// The weight and the bias of the final norm, if the model has one.
    norm: Option<[Vec<f32>; 2]>,
    head: Matrix<'m>,
    lora_term: Option<LowRank<'m>>,
    /// The LoRA term's contribution to the logits.
    term_logits: Vec<f32>,
    cap: Option<f32>,
    normed: Panels,
}

impl<'m> CpuHead<'m> {
    /// None on earlier pipeline stages.
    pub fn new(model: &'m Model) -> Result<Option<Self>> {
        if !model.shard.is_last() {
            return Ok(None);
        }
        let config = &model.config;
        let scale = config.state_scale().unwrap_or(1.0) as f32;
        let norm = model.weights.norm.as_ref().map(|norm| -> Result<_> {
            let weight = vector(&norm.weight, config.norm.offset)?.iter().map(|w| w * scale).collect();
            Ok([weight, norm.bias.as_ref().map_or(Ok(vec![]), |bias| vector(bias, 0.0))?])
        });
        Ok(Some(CpuHead {
            rule: config.norm,
            norm: norm.transpose()?,
            head: matrix(&model.weights.head)?,
            lora_term: table_term(model, Table::Head)?,
            term_logits: vec![],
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
        match &self.norm {
            Some([weight, bias]) => norm(&self.rule, weight, bias, residual, &mut self.normed),
            None => self.normed.clone_from(residual),
        }
        out.resize(residual.rows() * self.tokens(), 0.0);
        logits(&self.normed, &self.head, out);

        if let Some(LowRank { a, b }) = &self.lora_term {
            let mut low_rank = vec![0.0; residual.rows() * a.rows];
            logits(&self.normed, a, &mut low_rank);
            self.term_logits.resize(out.len(), 0.0);
            logits(&Panels::from_rows(&low_rank, a.rows), b, &mut self.term_logits);
            out.iter_mut().zip(&self.term_logits).for_each(|(logit, lora_term)| *logit += lora_term);
        }

        if let Some(cap) = self.cap {
            out.iter_mut().for_each(|x| *x = cap * (*x / cap).tanh());
        }
    }
}
