//! Finds untrained tokens. Tokens that are never a target all get the same gradient, so their rows of the LM head converge.

use rlhf_checkpoint::targets::Table;
use tch::{Kind, Tensor};

use super::Checkpoint;
use crate::fault::Result;
use crate::{Dtype, ModelShard, ParameterMap, Rectangle};

/// The distance within which rows count as equal, relative to their norm. For `<|im_end|>`, the nearest row is 0.014 away in
/// SmolLM2-135M, and 0.136 in SmolLM2-135M-Instruct.
const EQUAL_ROWS: f64 = 0.05;

/// Only rows within this many ids of a given token, or of the end of the vocabulary, are compared. Reserved tokens lie
/// there: they have adjacent ids, or pad the vocabulary.
const NEIGHBOURS: i64 = 256;

impl Checkpoint {
    /// For each of `tokens`, counts the other tokens whose row of the LM head is nearly equal to its own.
    pub fn equal_head_rows(&self, tokens: &[u32]) -> Result<Vec<usize>> {
        let layout = ParameterMap::new(&self.config, &ModelShard::WHOLE);
        let head = layout.table(Table::Head).expect("a whole model has a head");
        let vocabulary = head.extent.whole[0];

        let is_changed = self.peft.as_ref().is_some_and(|peft| peft.changes(&head.name) || peft.replaces(&head.name));
        let is_near = |id: &i64| {
            *id >= vocabulary - NEIGHBOURS || tokens.iter().any(|token| (i64::from(*token) - id).abs() <= NEIGHBOURS)
        };
        let ids = Vec::from_iter((0..vocabulary).filter(is_near));
        // Only the compared rows are read, unless an adapter has to be merged into the head first.
        let unchanged_head = if is_changed { None } else { self.location(&head.name) };
        let rows = match unchanged_head {
            None => self.whole_parameter(head, Dtype::F32)?.index_select(0, &Tensor::from_slice(&ids)),
            Some(location) => {
                let runs = ids.chunk_by(|a, b| a + 1 == *b).map(|run| {
                    let rows = run[0]..run[0] + run.len() as i64;
                    self.read(head, location, &Rectangle { rows, columns: head.extent.columns.clone() })
                });
                Tensor::cat(&runs.collect::<Result<Vec<_>>>()?, 0).to_kind(Kind::Float)
            }
        };

        let count_equal = |index: usize| {
            let row = rows.get(index as i64);
            let distances = (&rows - &row).linalg_norm(2.0, [1i64].as_slice(), false, Kind::Float);
            let equal = distances.le_tensor(&(row.norm() * EQUAL_ROWS)).sum(Kind::Int64).int64_value(&[]);
            // The token's own row does not count. A head whose rows are all equal is a placeholder, as in a benchmark.
            if equal as usize == ids.len() { 0 } else { (equal as usize).saturating_sub(1) }
        };
        Ok(tokens.iter().map(|token| ids.binary_search(&i64::from(*token)).map_or(0, count_equal)).collect())
    }
}
