//! The ends of a decoder on panels of rows: where tokens enter, and where logits leave.

use rlhf_kernels::attention::TokenSlot;
use rlhf_kernels::linear::logits;
use rlhf_kernels::panel::Panels;
use rlhf_kernels::storage::Matrix;

use super::weights::{Norm, matrix};
use crate::fault::Result;
use crate::model::{Model, embed_scale};

/// The embedding, or the rows of some tokens.
pub(super) struct Entry<'m> {
    embed: Matrix<'m>,
    /// The token of its first row.
    first: usize,
    scale: f32,
    /// Learned positions, on the one rank that adds them.
    positions: Option<Matrix<'m>>,
}

impl<'m> Entry<'m> {
    /// None for a stage that others come before.
    pub(super) fn new(model: &'m Model) -> Result<Option<Self>> {
        if !model.shard.is_first() {
            return Ok(None);
        }
        let (config, weights) = (&model.config, &model.weights);
        let scale = embed_scale(config, weights.embed.kind());
        let table = weights.positions.as_ref();
        Ok(Some(Entry {
            embed: matrix(&weights.embed)?,
            first: model.shard.vocabulary(config).start,
            scale: scale.map_or(1.0, |scale| scale as f32),
            positions: table
                .filter(|_| model.shard.tp.index == 0)
                .map(matrix)
                .transpose()?,
        }))
    }

    /// Writes the stream that enters the first layer, a row a token. Among ranks with parts of the vocabulary it is
    /// the sum of what they write.
    pub(super) fn embed(&self, tokens: &[u32], places: &[TokenSlot], x: &mut Panels) {
        for (r, (&token, place)) in tokens.iter().zip(places).enumerate() {
            let row = (token as usize).checked_sub(self.first);
            let row = row.filter(|row| *row < self.embed.rows);
            let row = row.map(|row| self.embed.row(row));
            match (row, &self.positions, self.scale) {
                (Some(row), None, 1.0) => x.set_row(r, row),
                (Some(row), None, scale) => x.set_row(r, row.map(|x| x * scale)),
                (Some(row), Some(table), scale) => {
                    let places = table.row(place.position);
                    x.set_row(r, row.zip(places).map(|(x, p)| x * scale + p));
                }
                (None, Some(table), _) => x.set_row(r, table.row(place.position)),
                (None, None, _) => x.set_row(r, std::iter::repeat(0.0)),
            }
        }
    }
}

/// The last norm and the head, or its rows of some tokens.
pub(super) struct Exit<'m> {
    norm: Norm,
    head: Matrix<'m>,
    cap: Option<f32>,
    normed: Panels,
}

impl<'m> Exit<'m> {
    /// None for a stage that others come after.
    pub(super) fn new(model: &'m Model) -> Result<Option<Self>> {
        if !model.shard.is_last() {
            return Ok(None);
        }
        let mut norm = Norm::new(&model.config, &model.weights.norm)?;
        if let Some(scale) = model.config.state_scale() {
            norm.weight.iter_mut().for_each(|w| *w *= scale as f32);
        }
        Ok(Some(Exit {
            norm,
            head: matrix(&model.weights.head)?,
            cap: model.config.logit_cap.map(|cap| cap as f32),
            normed: Panels::new(model.config.hidden),
        }))
    }

    /// Logits of a row.
    pub(super) fn tokens(&self) -> usize {
        self.head.rows
    }

    /// Logits that follow `hidden`, `[rows, tokens]`.
    pub(super) fn logits(&mut self, hidden: &Panels, out: &mut Vec<f32>) {
        self.norm.apply(hidden, &mut self.normed);
        out.resize(hidden.rows() * self.tokens(), 0.0);
        logits(&self.normed, &self.head, out);
        if let Some(cap) = self.cap {
            out.iter_mut().for_each(|x| *x = cap * (*x / cap).tanh());
        }
    }
}
