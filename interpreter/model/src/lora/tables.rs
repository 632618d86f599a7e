//! LoRA on the embedding and the LM head: low-rank factors, or whole rows of chosen tokens.
//!
//! These two matrices have a row per token, and are called *tables*. Passes apply either kind of update as a term B·A
//! that is added to the frozen table, so no table is copied. For trained rows, A holds each row's difference from the
//! base, and B is a constant one-hot matrix that assigns it to its token.
//!
//! Only a loss that uses the outputs for the whole vocabulary needs a copy of the matrix. PEFT's `modules_to_save`, in
//! contrast, always trains a full copy.

use rlhf_checkpoint::adapter::LM_HEAD;
use rlhf_checkpoint::composite::module_name;
use rlhf_checkpoint::targets::{Table, Targets};
use tch::Tensor;

use crate::lora::adapters::{AdapterMap, Adapters, TargetModule};
use crate::names::Form;
use crate::ops::linear::LoraTerm;
use crate::ops::wide;
use crate::params::map::ParameterMap;
use crate::params::weights::{Cursor, Parameter, Slot};
use crate::{Config, LoraConfig, Model, Rectangle};

/// Rows of a table that are merged at a time, which bounds the temporaries in f32.
const MERGED_ROWS: i64 = 4096;

/// A table that the adapters change.
#[derive(Clone, Debug)]
pub(crate) struct AdaptedTable {
    pub(crate) table: Table,
    /// The table's name among the model's parameters.
    pub(crate) weight: String,
    pub(crate) update: TableUpdate,
}

/// The trained parameters of a table.
#[derive(Clone, Debug)]
pub(crate) enum TableUpdate {
    /// A `[rank, hidden]` and B `[vocabulary, rank]`.
    LowRank(TargetModule),
    /// The rows of [`LoraConfig::tokens`], `[tokens, hidden]`.
    Rows(Slot),
}

impl AdaptedTable {
    /// Lays out the trained parameters of a model's tables.
    pub(crate) fn all(whole: &Config, lora: &LoraConfig, cursor: &mut Cursor) -> Vec<AdaptedTable> {
        let [rank, hidden, vocabulary] = [lora.rank, whole.hidden, whole.vocab].map(|size| size as i64);

        let mut tables = vec![];
        for &table in Table::of(whole) {
            let weight = format!("{}.weight", table.module(whole));
            let update = if Targets(&lora.targets).adapts(table, whole) {
                TableUpdate::LowRank(TargetModule {
                    module: peft_name(table, whole),
                    weight: weight.clone(),
                    form: Form::Plain,
                    expert: None,
                    a: cursor.slot(&[rank, hidden]),
                    b: cursor.slot(&[vocabulary, rank]),
                })
            } else if lora.tokens.is_empty() {
                continue;
            } else {
                TableUpdate::Rows(cursor.slot(&[lora.tokens.len() as i64, hidden]))
            };
            tables.push(AdaptedTable { table, weight, update });
        }
        tables
    }

    /// This rank's shard of the table, if its pipeline stage has one.
    pub(crate) fn parameter<'l>(&self, layout: &'l ParameterMap) -> Option<&'l Parameter> {
        Table::ALL.into_iter().filter_map(|table| layout.table(table)).find(|parameter| parameter.name == self.weight)
    }
}

/// The module of a table in transformers.
pub(crate) fn peft_name(table: Table, whole: &Config) -> String {
    match table {
        Table::Embedding => module_name(whole.composite, table.module(whole)),
        Table::Head => LM_HEAD.into(),
    }
}

impl ParameterMap {
    /// This rank's shard of the embedding or of the head, if it has one.
    pub(crate) fn table(&self, table: Table) -> Option<&Parameter> {
        let slot = match table {
            Table::Embedding => &self.weights.embed,
            Table::Head => &self.weights.head,
        };
        self.within(slot).first()
    }
}

impl AdapterMap {
    /// The trained tokens in a shard of a table: the index of each among all trained tokens, and its row in the shard.
    pub(crate) fn local_tokens(&self, table: &Parameter) -> Vec<(i64, i64)> {
        let rows = &table.extent.rows[0].range;
        let tokens = (0..).zip(self.lora.tokens.iter().map(|id| i64::from(*id)));
        tokens.filter(|(_, id)| rows.contains(id)).map(|(index, id)| (index, id - rows.start)).collect()
    }

    /// The tables with trained rows, each with the slot of its rows in the adapters.
    pub(crate) fn token_rows(&self) -> impl Iterator<Item = (&AdaptedTable, &Slot)> {
        self.tables.iter().filter_map(|table| match &table.update {
            TableUpdate::Rows(rows) => Some((table, rows)),
            TableUpdate::LowRank(_) => None,
        })
    }
}

impl Model {
    /// The term that passes add to this rank's shard of a table.
    pub(crate) fn table_term(&self, table: Table) -> Option<&LoraTerm> {
        self.adapted.as_ref()?.table_terms[table as usize].as_ref()
    }

    /// The base's rows of the trained tokens, f32 at least, `[tokens, hidden]`; zeros for those of other shards.
    pub(crate) fn base_rows(&self, map: &AdapterMap, table: &Parameter) -> Tensor {
        let base = self.base_table(table);
        let rows = Tensor::zeros([map.lora.tokens.len() as i64, base.size()[1]], (wide(base.kind()), base.device()));
        for (index, row) in map.local_tokens(table) {
            rows.get(index).copy_(&base.get(row));
        }
        rows
    }

    /// A copy of this rank's shard of a table with its update merged, in the model's dtype; `None` for any other parameter.
    pub(crate) fn merged_table(&self, parameter: &Parameter) -> Option<Tensor> {
        let Adapters { map, flat } = self.adapters()?;
        let table = map.tables.iter().find(|table| table.weight == parameter.name)?;
        let trained = |slot: &Slot| slot.view(flat).to_device(self.device());

        let merged = self.base_table(parameter).copy();
        let write = |row: i64, exact: Tensor| {
            let first = parameter.extent.rows[0].range.start + row;
            let count = exact.size()[0];
            let place = Rectangle { rows: first..first + count, columns: parameter.extent.columns.clone() };
            merged.narrow(0, row, count).copy_(&self.rounding.round_to(&parameter.name, &place, &exact, merged.kind()));
        };

        match &table.update {
            TableUpdate::Rows(rows) => {
                let rows = trained(rows);
                for (index, row) in map.local_tokens(parameter) {
                    write(row, rows.narrow(0, index, 1));
                }
            }
            TableUpdate::LowRank(target) => {
                let a = trained(&target.a);
                for (chunk, b) in (0..).zip(parameter.rows_of(&trained(&target.b)).split(MERGED_ROWS, 0)) {
                    let row = chunk * MERGED_ROWS;
                    write(row, b.mm(&a) * map.scale() + merged.narrow(0, row, b.size()[0]));
                }
            }
        }
        Some(merged)
    }

    fn base_table(&self, table: &Parameter) -> Tensor {
        self.end_view(&table.slot)
    }
}
