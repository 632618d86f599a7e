//! The values that the host supplies for each token of a pass: rows of frozen tables, and RoPE's angles.

use std::collections::HashMap;

use rlhf_checkpoint::layers::{Op, PassInput};
use rlhf_image::tokens::is_image;
use tch::{Device, Kind, Tensor};

use crate::fault::Result;
use crate::ops::rope::RopeTables;
use crate::ops::unfold::Predecessors;
use crate::vision::ImageRows;
use crate::{Model, Packed};

/// Each input that the local layers read, `[tokens, width]`.
pub(crate) type PassInputs = HashMap<PassInput, Tensor>;

/// The tokens of a pass.
pub(crate) struct PassTokens<'t> {
    /// The tokens whose rows are looked up, each followed by its predecessors: [`Model::lookup_tokens`] at most.
    pub recent: &'t [Vec<u32>],
    pub positions: &'t [i64],
    pub images: &'t ImageRows,
}

impl Model {
    /// The distinct inputs of the local layers, with their widths.
    pub(crate) fn input_widths(&self) -> HashMap<PassInput, usize> {
        let inputs = self.ops_with_widths().filter_map(|(op, width)| match op {
            Op::Input(input) => Some((*input, width)),
            _ => None,
        });
        inputs.collect()
    }

    /// Computes the inputs of a pass, on the host.
    pub(crate) fn pass_inputs(&self, tokens: &PassTokens, kind: Kind) -> Result<PassInputs> {
        let compute = |input| match input {
            PassInput::TableRows(table) => self.host_tables[table].look_up(tokens.recent, kind),
            PassInput::RopeAngles(rope) => {
                let tables = RopeTables::with_images(&self.config, tokens.positions, tokens.images, Device::Cpu);
                Ok(tables.concatenated(rope).to_kind(kind))
            }
        };
        self.input_widths().into_keys().map(|input| Ok((input, compute(input)?))).collect()
    }

    /// The number of consecutive tokens that choose a row of a frozen table; 0 without tables.
    pub(crate) fn lookup_tokens(&self) -> usize {
        match &self.config.ngrams {
            Some(ngrams) => ngrams.longest,
            None => self.config.layer_embeddings.is_some().into(),
        }
    }

    /// The id under which a token is looked up. The ids of an image spell its digest, so they are replaced.
    pub(crate) fn lookup_id(&self, token: u32) -> u32 {
        if is_image(token) { self.config.ngrams.as_ref().map_or(0, |ngrams| ngrams.image_token) } else { token }
    }

    /// [`PassTokens::recent`] of a batch whose sequences begin in it.
    pub(crate) fn recent_tokens(&self, packed: &Packed) -> Vec<Vec<u32>> {
        let rows = 0..packed.tokens.len();
        let id = |row: usize| self.lookup_id(packed.tokens[row]);
        match self.lookup_tokens() {
            0 => vec![vec![]; rows.len()],
            1 => rows.map(|row| vec![id(row)]).collect(),
            count => {
                let predecessors = Predecessors::new(&packed.branches);
                rows.map(|row| predecessors.back_from(row).take(count).map(id).collect()).collect()
            }
        }
    }
}
