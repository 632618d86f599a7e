//! The directories of a save: their files, the ranks that hold each file's tensors, and the rank that writes it.

use std::collections::HashMap;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use rlhf_graph::Base;
use rlhf_plan::job::{JOB, Job, STATE};
use serde::{Deserialize, Serialize};
use tch::{Device, Kind, Tensor};

use super::export;
use super::export::Export;
use super::resume_state::{ResumeState, UpdateCounts};
use crate::fault::{Fault, Result};
use crate::model::io::stored_state::shard_name;
use crate::model::{ADAPTERS, AdapterMap, LazyTensor, Rectangle, write_tensors};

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
    /// Adapters for PEFT, with the name of their base and whether training quantizes it.
    Adapter(Arc<Export>, Box<AdapterMap>, (String, Base)),
}

/// The resume state beside its tensors.
pub struct ResumeFiles {
    /// The contents of `state.json`, with the updates of the models that this rank trains.
    pub state_json: ResumeState,
    pub job: Job,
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
    pub failure: Option<rlhf_graph::diag::Diagnostic>,
    has_parts: bool,
    updates: UpdateCounts,
}

impl Directory {
    /// The files of tensors. Only ranks that `can_write` get one; rank 0 always can.
    pub fn files(&self, can_write: &[bool]) -> Vec<FileRanks> {
        let holders = self.holders.clone();
        match &self.content {
            DirectoryKind::State(_) => {
                let writer = |rank: usize| if can_write[rank] { rank } else { 0 };
                holders.map(|rank| FileRanks { writer: writer(rank), holders: rank..rank + 1 }).collect()
            }
            DirectoryKind::Model(export) => {
                let mut loads: Vec<(u64, usize)> =
                    holders.clone().filter(|rank| can_write[*rank]).map(|rank| (0, rank)).collect();
                let deal = |size: u64| {
                    let least = loads.iter_mut().min().map(|(load, rank)| {
                        *load += size;
                        *rank
                    });
                    FileRanks { writer: least.unwrap_or(0), holders: holders.clone() }
                };
                export.files.sizes().into_iter().map(deal).collect()
            }
            DirectoryKind::Adapter(..) => vec![FileRanks { writer: 0, holders }],
        }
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
        for part in &self.parts {
            let file = match &self.content {
                DirectoryKind::State(_) => rank,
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
        let (mut parts, kind): (Vec<WritablePart>, _) = (vec![], export.dtype.kind());
        for parameter in export.files.parameters(file) {
            let Rectangle { rows, columns } = Rectangle::whole(&parameter.extent.whole);
            for rows in [0..rows.end / 2, rows.end / 2..rows.end] {
                let (tensor, columns) = (parameter.name.clone(), columns.clone());
                let rectangle = Rectangle { rows, columns };
                let zeros = Tensor::zeros(rectangle.shape(), (kind, Device::Cpu));
                let info = PartInfo { tensor, rectangle, kind };
                parts.push((info, Box::new(move || zeros.shallow_clone())));
            }
        }
        parts
    }

    /// Writes one of its files into `dir`, or discards it, given the parts of all holders. Non-finite tensors are refused.
    pub fn write_file(&self, file: usize, dir: Option<&Path>, parts: &[WritablePart]) -> Result<()> {
        let finite = |fetch: &dyn Fn() -> Tensor| export::finite(&self.name, fetch());
        let mut by_tensor: HashMap<&str, Vec<_>> = HashMap::new();
        for (info, fetch) in parts {
            by_tensor.entry(&info.tensor).or_default().push((info.rectangle.clone(), fetch));
        }
        let whole = |tensor: &str, shape: &[i64]| {
            let parts = by_tensor.get(tensor).map_or(&[][..], Vec::as_slice);
            let whole = Rectangle::whole(shape).assemble(parts, |fetch, _| finite(fetch))?;
            whole.ok_or_else(|| Fault::new(format!("the ranks do not hold all of `{tensor}`")))
        };
        match &self.content {
            DirectoryKind::State(_) if parts.is_empty() => Ok(()),
            DirectoryKind::State(_) => {
                let tensors = parts.iter().map(|(info, fetch)| {
                    let tensor = LazyTensor::fallible(info.kind, &info.rectangle.shape(), || finite(fetch));
                    (info.rectangle.label(&info.tensor), tensor)
                });
                write_tensors(dir, &shard_name(file), tensors.collect())
            }
            DirectoryKind::Model(export) => {
                export.files.write(file, dir, &|parameter| whole(&parameter.name, &parameter.extent.whole))
            }
            DirectoryKind::Adapter(_, map, (base, held)) => dir.map_or(Ok(()), |dir| {
                map.as_ref().clone().over(whole(ADAPTERS, &[map.count])?.view(-1)).save(dir, base, (*held).into())
            }),
        }
    }

    /// This rank's receipt, after it has `written` its files.
    pub fn receipt(&self, written: Result<()>) -> Receipt {
        let updates = match &self.content {
            DirectoryKind::State(state) => state.state_json.updates.clone(),
            DirectoryKind::Model(_) | DirectoryKind::Adapter(..) => UpdateCounts::default(),
        };
        Receipt { failure: written.err().map(|fault| *fault.diagnostic), has_parts: !self.parts.is_empty(), updates }
    }

    /// Writes the small files into `dir`, on rank 0, given the receipts of all ranks.
    pub fn complete(&self, dir: &Path, receipts: Vec<Receipt>) -> Result<()> {
        if let Some(failure) = receipts.iter().find_map(|receipt| receipt.failure.clone()) {
            return Err(Box::new(failure).into());
        }
        std::fs::create_dir_all(dir)?;
        match &self.content {
            DirectoryKind::State(state) => {
                state.logs.clone()?;
                let (mut state_json, job) = (state.state_json.clone(), &state.job);
                for (rank, receipt) in receipts.into_iter().enumerate() {
                    state_json.shards.extend(receipt.has_parts.then_some(rank));
                    state_json.updates.merge(receipt.updates);
                }
                export::write_json(&dir.join(JOB), job)?;
                export::write_json(&dir.join(STATE), &state_json)
            }
            DirectoryKind::Model(export) => export.write_description(dir),
            DirectoryKind::Adapter(export, ..) => export.write_tokenizer(dir),
        }
    }
}
