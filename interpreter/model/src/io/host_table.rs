//! Reads the rows of a frozen table from its checkpoint, when a pass needs them.
//!
//! No process holds the table. The rows in use stay in the operating system's page cache, which a machine's ranks share.
//!
//! The per-layer embeddings of Gemma 4 E2B have 2.3 billion elements, and the n-gram table of Qwen3.8-Flash-Next has 51
//! billion. They do not count in a model's size. At every decode step, a GPU waits for the host to read the rows. With
//! `init: random`, the values do not depend on the seed.
//!
//! A saved model contains a copy of the table, but an adapter and a resume state do not. Saving needs host memory of
//! twice the size of the table's largest tensor, which is 9.4 GB for Gemma 4 E2B.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;
use std::path::Path;

use rlhf_checkpoint::parameters::full_name;
use rlhf_checkpoint::tables::FrozenTable;
use tch::{Kind, Tensor};

use super::checkpoint_tensor::{CheckpointTensor, INCOMPLETE};
use super::weight_files::{SavedTensor, TensorSource};
use crate::fault::{Fault, Result};
use crate::{Config, Dtype, WeightInit};

/// The key of random tables. Every copy of a model derives them from its configuration alone.
const RANDOM: WeightInit = WeightInit { seed: 0, model: "frozen tables" };

/// Elements of each tensor in which a random table of n-grams is saved.
const RANDOM_SHARD_ELEMENTS: usize = 1 << 28;

/// A frozen table with the source of its rows.
pub(crate) struct HostTable {
    table: FrozenTable,
    /// The checkpoint's tensors of the table and of its hash, by their names in the family. Empty if the table is random.
    tensors: BTreeMap<String, CheckpointTensor>,
    /// The tensors that hold its rows, by their first row.
    shards: BTreeMap<i64, CheckpointTensor>,
    init_range: f64,
}

/// Consecutive rows of a random table.
pub struct RandomRows {
    table: FrozenTable,
    rows: Range<i64>,
    init_range: f64,
}

impl HostTable {
    /// Opens all of [`Config::frozen_tables`]. Fails if one is incomplete.
    pub fn open_all(config: &Config) -> Result<Vec<HostTable>> {
        let random = |table| HostTable { table, tensors: [].into(), shards: [].into(), init_range: config.init_range };
        let mut tables = Vec::from_iter(config.frozen_tables().into_iter().map(random));
        let Some(dir) = &config.tables_checkpoint else {
            return Ok(tables);
        };

        let stored = CheckpointTensor::list(dir)?;
        for host in &mut tables {
            for tensor in &stored {
                if let Some(name) = full_name(&tensor.name, config.family.names.body, |name| host.table.owns(name)) {
                    host.tensors.insert(name, tensor.clone());
                }
            }
            host.locate_shards(dir)?;
            host.read_hash()?;
        }
        Ok(tables)
    }

    /// The rows that some tokens read, `[tokens, token width]`. Each token comes with its predecessors, newest first.
    pub fn look_up(&self, recent_tokens: &[Vec<u32>], kind: Kind) -> Result<Tensor> {
        let rows: Vec<i64> = match &self.table.hash {
            Some(hash) => recent_tokens.iter().flat_map(|recent| hash.rows(recent)).collect(),
            None => recent_tokens.iter().map(|recent| recent[0].into()).collect(),
        };

        // Each row is read once, in the order of the files.
        let mut distinct = rows.clone();
        distinct.sort_unstable();
        distinct.dedup();
        let indices = Vec::from_iter(rows.iter().map(|row| distinct.partition_point(|other| other < row) as i64));

        let values = self.read(&distinct, kind)?.index_select(0, &Tensor::from_slice(&indices));
        Ok(values.view([-1, self.table.token_width() as i64]))
    }

    /// The tensors that a saved model has for this table, under the family's names.
    pub fn saved_tensors(self, dtype: Dtype) -> Result<Vec<SavedTensor>> {
        if self.tensors.is_empty() {
            return Ok(self.random_tensors(dtype));
        }
        let copied = |(name, tensor): (String, CheckpointTensor)| {
            let kind = match tensor.saved_kind(dtype.kind())? {
                Kind::Float if dtype == Dtype::Bf16 => Kind::BFloat16,
                stored => stored,
            };
            Ok(SavedTensor { name, kind, shape: tensor.shape(), source: TensorSource::Copied(tensor) })
        };
        self.tensors.into_iter().map(copied).collect()
    }

    fn random_tensors(&self, dtype: Dtype) -> Vec<SavedTensor> {
        let table = &self.table;
        // transformers joins shards only for n-grams.
        let shard_rows = if table.hash.is_some() { RANDOM_SHARD_ELEMENTS.div_ceil(table.width) } else { table.rows };
        let shards = (0..table.rows).step_by(shard_rows).enumerate().map(|(index, first)| {
            let rows = first as i64..table.rows.min(first + shard_rows) as i64;
            SavedTensor {
                name: if table.hash.is_some() { self.shard_name(index) } else { self.whole_name() },
                kind: dtype.kind(),
                shape: vec![rows.end - rows.start, table.width as i64],
                source: TensorSource::Random(RandomRows { table: table.clone(), rows, init_range: self.init_range }),
            }
        });
        shards.collect()
    }

    /// Ascending rows, `[rows, width]`.
    fn read(&self, rows: &[i64], kind: Kind) -> Result<Tensor> {
        if self.shards.is_empty() || rows.is_empty() {
            return Ok(random_rows(&self.table, rows, self.init_range).to_kind(kind));
        }

        let shard_of = |row: i64| self.shards.range(..=row).next_back().expect("the first shard begins at row 0");
        let parts = rows.chunk_by(|a, b| shard_of(*a).0 == shard_of(*b).0).map(|rows| {
            let (first, shard) = shard_of(rows[0]);
            Ok(shard.rows(&Vec::from_iter(rows.iter().map(|row| row - first)))?.to_kind(kind))
        });
        Ok(Tensor::cat(&parts.collect::<Result<Vec<_>>>()?, 0))
    }

    /// Finds the table as one tensor, or as numbered shards of its rows.
    fn locate_shards(&mut self, dir: &Path) -> Result<()> {
        let [rows, width] = [self.table.rows, self.table.width].map(|n| n as i64);
        if let Some(whole) = self.tensors.get(&self.whole_name()) {
            whole.expect(&[rows, width])?;
            self.shards.insert(0, whole.clone());
            return Ok(());
        }

        let mut first = 0;
        while first < rows {
            let name = if self.table.hash.is_some() { self.shard_name(self.shards.len()) } else { self.whole_name() };
            let Some(shard) = self.tensors.get(&name) else {
                return Err(Fault::new(format!("`{}` has no tensor `{name}`", dir.display())).help(INCOMPLETE));
            };
            let count = shard.shape().first().map_or(1, |count| (*count).clamp(1, rows - first));
            shard.expect(&[count, width])?;
            self.shards.insert(first, shard.clone());
            first += count;
        }
        Ok(())
    }

    /// Replaces the hash that the configuration implies by the stored one, as transformers does.
    fn read_hash(&mut self) -> Result<()> {
        let FrozenTable { module, rows, hash: Some(hash), .. } = &mut self.table else {
            return Ok(());
        };

        let buffers = [
            ("layer_multipliers", &mut hash.multipliers),
            ("ngram_heads_vocab_sizes", &mut hash.sizes),
            ("ngram_heads_offsets", &mut hash.offsets),
        ];
        for (name, values) in buffers {
            let Some(tensor) = self.tensors.get(&format!("{module}.{name}")) else { continue };
            tensor.raw.expect_shape(&tensor.shape(), &[values.len() as i64])?;
            if tensor.raw.kind()? != Kind::Int64 {
                return Err(Fault::new(format!("tensor {} is not stored as I64", tensor.raw)).help(INCOMPLETE));
            }
            *values = tensor.whole()?.try_into()?;
        }

        let is_inside = |(offset, size): (&i64, &i64)| *offset >= 0 && (1..=*rows as i64 - offset).contains(size);
        if !hash.offsets.iter().zip(&hash.sizes).all(is_inside) {
            return Err(Fault::new(format!("the heads of `{module}` reach outside its {rows} rows")).help(INCOMPLETE));
        }
        Ok(())
    }

    fn whole_name(&self) -> String {
        format!("{}.weight", self.table.name)
    }

    fn shard_name(&self, index: usize) -> String {
        format!("{}.shard_{index}.weight", self.table.name)
    }
}

impl fmt::Debug for HostTable {
    fn fmt(&self, f: &mut fmt::Formatter) -> fmt::Result {
        self.table.fmt(f)
    }
}

impl RandomRows {
    pub(super) fn values(&self) -> Tensor {
        random_rows(&self.table, &Vec::from_iter(self.rows.clone()), self.init_range)
    }
}

fn random_rows(table: &FrozenTable, rows: &[i64], deviation: f64) -> Tensor {
    RANDOM.normal_rows(&table.name, rows, table.width, deviation)
}
