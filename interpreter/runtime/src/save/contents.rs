//! The directories of a save: their files, the ranks that hold each file's tensors, and the rank that writes it.
//!
//! A *part* is a rectangle of a tensor that one rank owns. The *holders* of a file send their parts to the file's
//! *writer*. Each rank then sends rank 0 a *receipt*, from which rank 0 completes the directory.

use std::collections::HashMap;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use rlhf_base::save_index::SaveIndex;
use rlhf_base::secrets;
use rlhf_plan::job::{JOB, Job, STATE};
use serde::{Deserialize, Serialize};
use tch::{Device, Kind, Tensor};

use super::export;
use super::export::Export;
use super::resume_state::{RankState, ResumeState};
use super::stored_rows::RowRecords;
use crate::fault::{Fault, Result};
use crate::model::io::state_shard::{WrittenShard, index_shards, write_shard};
use crate::model::{ADAPTERS, AdapterBase, AdapterMap, LazyTensor, Rectangle};
use crate::sizes::SIZES;

/// One directory of a save, as one rank sees it.
pub struct Directory {
    pub name: String,
    pub content: DirectoryKind,
    /// The ranks that hold its tensors.
    pub holders: Range<usize>,
    /// This rank's parts, each with its index among the tensors of the save.
    pub parts: Vec<(PartInfo, usize)>,
}

pub enum DirectoryKind {
    State(Box<ResumeFiles>),
    /// A model for transformers.
    Model(Arc<Export>),
    /// Adapters for PEFT.
    Adapter(Arc<Export>, Box<AdapterMap>, AdapterBase),
}

/// The resume state beside its tensors.
pub struct ResumeFiles {
    /// The contents of `state.json`, with the updates of the models that this rank trains.
    pub state_json: ResumeState,
    pub job: Job,
    pub rows: RowRecords,
    pub save_id: String,
    /// The number of parts that are of models. The parts after them are responses and pools.
    pub model_parts: usize,
    /// The state is saved only if the metrics up to its iteration are on the disk.
    pub logs: Result<()>,
}

/// The description of a part of a tensor.
#[derive(Clone, Debug)]
pub struct PartInfo {
    pub tensor: String,
    pub rectangle: Rectangle,
    pub kind: Kind,
}

impl PartInfo {
    pub fn bytes(&self) -> u64 {
        self.rectangle.area() as u64 * self.kind.elt_size_in_bytes() as u64
    }
}

/// A part on the rank that writes it, with a closure that fetches its tensor.
pub type WritablePart<'a> = (PartInfo, Box<dyn Fn() -> Tensor + 'a>);

/// The ranks of one file.
pub struct FileRanks {
    pub writer: usize,
    pub holders: Range<usize>,
}

/// A rank's report to rank 0 when it has written its part of a directory.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Receipt {
    pub failure: Option<Fault>,
    has_parts: bool,
    of_ranks: RankState,
    shards: Vec<WrittenShard>,
}

/// The files that one rank has written of a directory.
#[derive(Default)]
pub struct WrittenFiles {
    /// Bytes of their tensors.
    pub bytes: u64,
    pub shards: Vec<WrittenShard>,
}

impl Directory {
    /// The writer and the holders of each tensor file. Only ranks that `can_write` become writers; rank 0 always can.
    pub fn files(&self, can_write: &[bool]) -> Vec<FileRanks> {
        let holders = self.holders.clone();
        match &self.content {
            DirectoryKind::State(_) => {
                let writer = |rank: usize| if can_write[rank] { rank } else { 0 };
                let stride = self.response_stride();
                // Each rank has one file. That of every `stride`-th rank also takes the responses of the ranks after it.
                let end = |rank: usize| {
                    let holder_count = if rank.is_multiple_of(stride) { stride } else { 1 };
                    self.holders.end.min(rank + holder_count)
                };
                holders.map(|rank| FileRanks { writer: writer(rank), holders: rank..end(rank) }).collect()
            }
            DirectoryKind::Model(export) => {
                // Each file goes to the rank with the fewest bytes so far.
                let mut loads: Vec<(u64, usize)> =
                    holders.clone().filter(|rank| can_write[*rank]).map(|rank| (0, rank)).collect();
                let assign = |size: u64| {
                    let least_loaded = loads.iter_mut().min().map(|(load, rank)| {
                        *load += size;
                        *rank
                    });
                    FileRanks { writer: least_loaded.unwrap_or(0), holders: holders.clone() }
                };
                export.files.sizes().into_iter().map(assign).collect()
            }
            DirectoryKind::Adapter(..) => vec![FileRanks { writer: 0, holders }],
        }
    }

    /// The number of neighbouring ranks whose responses and pools go into the shard of the first of them.
    fn response_stride(&self) -> usize {
        self.holders.len().div_ceil(SIZES.response_shards)
    }

    /// The parts of the holder `rank`, by file.
    pub fn parts_by_file(&self, rank: usize, files: usize) -> Vec<Vec<&(PartInfo, usize)>> {
        let file_of: HashMap<&str, usize> = match &self.content {
            DirectoryKind::Model(export) => (0..files)
                .flat_map(|file| export.files.parameters(file).map(move |p| (p.name.as_str(), file)))
                .collect(),
            DirectoryKind::State(_) | DirectoryKind::Adapter(..) => HashMap::new(),
        };

        let mut by_file = vec![vec![]; files];
        for (index, part) in self.parts.iter().enumerate() {
            let file = match &self.content {
                DirectoryKind::State(state) if index < state.model_parts => rank,
                DirectoryKind::State(_) => rank - rank % self.response_stride(),
                DirectoryKind::Model(_) => file_of[part.0.tensor.as_str()],
                DirectoryKind::Adapter(..) => 0,
            };
            by_file[file].push(part);
        }
        by_file
    }

    /// Zeros for the parts of a file that fake peers would send. They are split in halves, so that assembly is exercised too.
    pub fn blank_parts(&self, file: usize) -> Vec<WritablePart<'static>> {
        let DirectoryKind::Model(export) = &self.content else {
            return vec![];
        };
        let kind = export.dtype.kind();
        let mut parts: Vec<WritablePart> = vec![];
        for parameter in export.files.parameters(file) {
            let Rectangle { rows, columns } = Rectangle::whole(&parameter.extent.whole);
            for rows in [0..rows.end / 2, rows.end / 2..rows.end] {
                let tensor = parameter.name.clone();
                let rectangle = Rectangle { rows, columns: columns.clone() };
                let zeros = Tensor::zeros(rectangle.shape(), (kind, Device::Cpu));
                let info = PartInfo { tensor, rectangle, kind };
                parts.push((info, Box::new(move || zeros.shallow_clone())));
            }
        }
        parts
    }

    /// Writes one file into `dir` from the parts of all holders; without `dir` the bytes are discarded. Non-finite
    /// tensors are refused.
    pub fn write_file(&self, file: usize, dir: Option<&Path>, parts: &[WritablePart]) -> Result<Option<WrittenShard>> {
        let finite = |fetch: &dyn Fn() -> Tensor| export::finite(&self.name, fetch());
        let mut by_tensor: HashMap<&str, Vec<_>> = HashMap::new();
        for (info, fetch) in parts {
            by_tensor.entry(&info.tensor).or_default().push((info.rectangle.clone(), fetch));
        }
        let whole = |tensor: &str, shape: &[i64]| {
            let parts = by_tensor.get(tensor).map_or(&[][..], Vec::as_slice);
            let whole = Rectangle::whole(shape).assemble(parts, |fetch, _| finite(fetch))?;
            whole.ok_or_else(|| Fault::internal(format!("the ranks do not hold all of `{tensor}`")))
        };

        match &self.content {
            DirectoryKind::State(_) if parts.is_empty() => Ok(None),
            DirectoryKind::State(state) => {
                let tensors = parts.iter().map(|(info, fetch)| {
                    let tensor = LazyTensor::fallible(info.kind, &info.rectangle.shape(), || finite(fetch));
                    (info.rectangle.label(&info.tensor), tensor)
                });
                write_shard(dir, &state.save_id, file, tensors.collect())
            }
            DirectoryKind::Model(export) => {
                export.files.write(file, dir, &|parameter| whole(&parameter.name, &parameter.extent.whole))?;
                Ok(None)
            }
            DirectoryKind::Adapter(_, map, base) => dir.map_or(Ok(None), |dir| {
                let adapters = map.as_ref().clone().over(whole(ADAPTERS, &[map.count])?.view(-1));
                adapters.save(dir, base)?;
                Ok(None)
            }),
        }
    }

    /// This rank's receipt, after it has `written` its files.
    pub fn receipt(&self, written: Result<WrittenFiles>) -> Receipt {
        let of_ranks = match &self.content {
            DirectoryKind::State(state) => state.state_json.of_ranks.clone(),
            DirectoryKind::Model(_) | DirectoryKind::Adapter(..) => RankState::default(),
        };
        Receipt {
            failure: written.as_ref().err().cloned(),
            shards: written.unwrap_or_default().shards,
            has_parts: !self.parts.is_empty(),
            of_ranks,
        }
    }

    /// Writes the small files into `dir`, on rank 0, given the receipts of all ranks.
    pub fn complete(&self, dir: &Path, receipts: Vec<Receipt>) -> Result<()> {
        if let Some(failure) = receipts.iter().find_map(|receipt| receipt.failure.clone()) {
            return Err(failure);
        }

        std::fs::create_dir_all(dir)?;
        match &self.content {
            DirectoryKind::State(state) => {
                state.logs.clone()?;
                let mut state_json = state.state_json.clone();
                let mut shards = vec![];
                for (rank, receipt) in receipts.into_iter().enumerate() {
                    if receipt.has_parts {
                        state_json.shards.push(rank);
                    }
                    state_json.of_ranks.merge(receipt.of_ranks);
                    shards.extend(receipt.shards);
                }

                let mut index = SaveIndex::new(dir, &state.save_id);
                index_shards(&mut index, shards)?;
                index.write(JOB, &format!("{:#}", secrets::sealed_json(&state.job).map_err(std::io::Error::from)?))?;
                index.write(STATE, &format!("{:#}", serde_json::json!(state_json)))?;
                state.rows.write(&mut index)?;
                Ok(index.finish()?)
            }
            DirectoryKind::Model(export) => export.write_description(dir),
            DirectoryKind::Adapter(export, ..) => export.write_adapter_text_files(dir),
        }
    }
}
