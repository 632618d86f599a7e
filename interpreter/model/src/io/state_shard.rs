//! The shards of a resume state, and the table of the rectangles in each.
//!
//! A shard is a safetensors file whose tensors are rectangles, with names such as `policy/first/lm_head.weight[0:512,0:64]`. Since
//! format 5 its header has the save's id, and its last tensor has the checksums of the others' blocks, in the order of their names.

use std::cell::RefCell;
use std::collections::{BTreeMap, HashMap};
use std::path::Path;
use std::sync::Arc;

use rlhf_base::save_index::{FileChecksum, INDEX, SaveIndex, damaged};
use serde::{Deserialize, Serialize};
use tch::{Kind, Tensor};

use crate::fault::{Fault, Result};
use crate::io::block_checksums::{BLOCK_BYTES, VerifiedBlocks, block_checksums};
use crate::io::rectangle::Rectangle;
use crate::io::save::{LazyTensor, write_with_metadata};
use crate::io::tensor_file::{RawTensor, SafetensorsFile};

/// The file with the [`TensorTable`].
pub(super) const TENSORS: &str = "tensors.json";
const CHECKSUMS: &str = "checksums";
const SAVE_ID: &str = "save";

/// The rectangles of each tensor: the shard's number, then the start and the end of the rows and of the columns.
pub(super) type TensorTable = BTreeMap<String, Vec<(usize, [i64; 4])>>;

/// A writer's description of its shard, for the index.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct WrittenShard {
    number: usize,
    checksum: FileChecksum,
    labels: Vec<String>,
}

/// An open shard.
pub(super) struct Shard {
    file: Arc<SafetensorsFile>,
    /// The checksums of each rectangle's blocks; none before format 5.
    checksums: HashMap<String, Vec<u32>>,
}

/// Writes rectangles, by their labels, as a shard of the save with this id. Without a directory the bytes are discarded.
pub fn write_shard(
    dir: Option<&Path>,
    save: &str,
    number: usize,
    parts: Vec<(String, LazyTensor)>,
) -> Result<Option<WrittenShard>> {
    let checksums = &RefCell::new(BTreeMap::new());
    let blocks: usize = parts.iter().map(|(_, part)| part.bytes().div_ceil(BLOCK_BYTES)).sum();
    let mut tensors = Vec::from_iter(parts.into_iter().map(|(label, part)| {
        let key = label.clone();
        let record_checksums = move |bytes: &[u8]| {
            checksums.borrow_mut().insert(key.clone(), block_checksums(bytes));
        };
        (label, part.inspected(record_checksums))
    }));

    // safetensors writes the narrowest dtype last, so all checksums are known by then.
    let table = LazyTensor::fallible(Kind::Uint8, &[4 * blocks as i64], || {
        let bytes = Vec::from_iter(checksums.borrow().values().flatten().flat_map(|crc| crc.to_le_bytes()));
        Ok(Tensor::f_from_slice(&bytes)?.f_view([4 * blocks as i64])?)
    });
    tensors.push((CHECKSUMS.into(), table));
    write_with_metadata(dir, &shard_name(number), &[(SAVE_ID, save)], tensors)?;

    let Some(path) = dir.map(|dir| dir.join(shard_name(number))) else {
        return Ok(None);
    };
    let shard = Shard { file: SafetensorsFile::open(&path)?, checksums: checksums.take().into_iter().collect() };
    let checksum = FileChecksum { bytes: path.metadata()?.len(), crc32: shard.crc32() };
    Ok(Some(WrittenShard { number, checksum, labels: shard.parts().map(|part| part.name).collect() }))
}

/// Lists the shards in the index of their save, and writes the table of their rectangles.
pub fn index_shards(index: &mut SaveIndex, shards: Vec<WrittenShard>) -> Result<()> {
    let mut table = TensorTable::new();
    for shard in shards {
        index.files.insert(shard_name(shard.number), shard.checksum);
        shard.labels.iter().try_for_each(|label| add_rectangle(&mut table, shard.number, label))?;
    }
    Ok(index.write(TENSORS, &serde_json::to_string(&table).map_err(std::io::Error::from)?)?)
}

pub(super) fn add_rectangle(table: &mut TensorTable, shard: usize, label: &str) -> Result<()> {
    let invalid_label = || Fault::new(format!("`{label}` in {} is not part of a resume state", shard_name(shard)));
    let (tensor, Rectangle { rows, columns }) = Rectangle::parse(label).ok_or_else(invalid_label)?;
    table.entry(tensor.into()).or_default().push((shard, [rows.start, rows.end, columns.start, columns.end]));
    Ok(())
}

impl Shard {
    /// Reads a shard's header, and verifies it if its state has an index.
    pub(super) fn open(dir: &Path, number: usize, index: Option<&SaveIndex>) -> Result<Shard> {
        let path = dir.join(shard_name(number));
        let mut shard = Shard { file: SafetensorsFile::open(&path)?, checksums: HashMap::new() };
        if shard.file.metadata(SAVE_ID) != index.map(|index| &*index.save) {
            return Err(damaged(&path, format!("and {INDEX} belong to different saves")).into());
        }

        if let Some(index) = index {
            let table = shard.file.get(CHECKSUMS).map_or(Ok(vec![]), |table| table.all_bytes())?;
            let mut table = table.as_chunks().0.iter().copied().map(u32::from_le_bytes);
            for part in shard.parts() {
                let blocks = part.size().div_ceil(BLOCK_BYTES);
                shard.checksums.insert(part.name, table.by_ref().take(blocks).collect());
            }
            index.expect_checksum(&shard_name(number), shard.crc32())?;
        }
        Ok(shard)
    }

    /// The rectangles, sorted by label.
    pub(super) fn parts(&self) -> impl Iterator<Item = RawTensor> + use<> {
        self.file.tensors().into_iter().filter(|part| part.name != CHECKSUMS)
    }

    /// A stored rectangle of a tensor, whose reads are verified.
    pub(super) fn part(&self, tensor: &str, rectangle: &Rectangle) -> Result<RawTensor> {
        let label = rectangle.label(tensor);
        let part = self.file.get(&label).filter(|part| part.shape() == rectangle.shape());
        let mut part = part.ok_or_else(|| damaged(self.file.path(), format!("lacks `{label}`")))?;
        part.blocks =
            self.checksums.get(&label).map(|checksums| Arc::new(VerifiedBlocks::new(checksums.clone(), part.size())));
        Ok(part)
    }

    fn crc32(&self) -> u32 {
        let mut hasher = crc32fast::Hasher::new();
        for part in self.parts() {
            hasher.update(format!("{} {}", part.name, part.dtype()).as_bytes());
            self.checksums[&part.name].iter().for_each(|crc| hasher.update(&crc.to_le_bytes()));
        }
        hasher.finalize()
    }
}

fn shard_name(number: usize) -> String {
    format!("shard-{number:05}.safetensors")
}
