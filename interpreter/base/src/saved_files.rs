//! The record of the files that a run has written into the folder of a model. Everything else there is the user's, and so is a
//! listed file that has been edited.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::save_index::FileChecksum;
use crate::{disk, untrusted};

/// The record's name in the folder.
pub const RECORD: &str = ".rlhf-files.json";

/// The number and the size of the blocks that the checksum of a file of weights covers.
const SAMPLED_BLOCKS: u64 = 16;
const BLOCK_BYTES: usize = 4096;

/// The files beside the weights that version 0.4.0 and earlier may have written. Those versions kept no record.
const UNRECORDED: [&str; 20] = [
    "adapter_config.json",
    "adapter_training.json",
    "added_tokens.json",
    "additional_chat_templates",
    "chat_template.jinja",
    "chat_template.json",
    "config.json",
    "generation_config.json",
    "iteration.json",
    "merges.txt",
    "preprocessor_config.json",
    "processor_config.json",
    "prompting.json",
    "special_tokens_map.json",
    "tekken.json",
    "tokenizer.json",
    "tokenizer.model",
    "tokenizer_config.json",
    "video_preprocessor_config.json",
    "vocab.json",
];

/// The files of a saved model, by their paths within its folder.
#[derive(Default, Serialize, Deserialize)]
pub struct SavedFiles {
    /// Weights are too large to read again, so only their size and a sample count. A file that is known to be edited has no checksum.
    files: BTreeMap<PathBuf, Option<FileChecksum>>,
}

impl SavedFiles {
    /// Records all files of a folder that a save has just filled.
    pub fn record(folder: &Path) -> io::Result<()> {
        let files = files_below(folder, |_| true)?;
        let entries = files.iter().map(|file| (file.clone(), checksum(&folder.join(file))));
        SavedFiles { files: entries.collect() }.write(folder)
    }

    /// Reads the record of a folder. For a model of an earlier version, it follows from the names and times of the files.
    pub fn of(folder: &Path) -> io::Result<SavedFiles> {
        let stored = untrusted::read(&folder.join(RECORD)).ok().and_then(|text| serde_json::from_str(&text).ok());
        if let Some(record) = stored {
            return Ok(record);
        }

        // A save ends with the first of these files, and the end of a run adds the second.
        let modified = |file: &Path| folder.join(file).metadata().and_then(|file| file.modified()).ok();
        let saved_at = modified("iteration.json".as_ref()).max(modified("prompting.json".as_ref()));
        let is_known = |path: &Path| is_weights(path) || UNRECORDED.iter().any(|name| path.starts_with(name));
        let entry = |file: PathBuf| {
            let is_edited = !is_weights(&file) && saved_at.is_some() && modified(&file) > saved_at;
            let checksum = checksum(&folder.join(&file)).filter(|_| !is_edited);
            (file, checksum)
        };
        Ok(SavedFiles { files: files_below(folder, is_known)?.into_iter().map(entry).collect() })
    }

    /// Whether a path within the folder is a listed file, or a subfolder with one.
    pub fn lists(&self, path: &Path) -> bool {
        self.files.keys().any(|file| file.starts_with(path))
    }

    /// Whether a file of `folder` is listed, and still as the run wrote it.
    pub fn is_unchanged(&self, folder: &Path, file: &Path) -> bool {
        self.files.get(file).is_some_and(|listed| listed.is_some() && *listed == checksum(&folder.join(file)))
    }

    /// The size of all files, as they were written.
    pub fn bytes(&self) -> u64 {
        self.files.values().flatten().fold(0, |sum, file| sum.saturating_add(file.bytes))
    }

    /// Adds a file to a model's folder or replaces it, unless the user has written or edited one of that name.
    pub fn put(folder: &Path, name: &str, text: &str) -> io::Result<()> {
        let mut record = SavedFiles::of(folder)?;
        let path = folder.join(name);
        if path.symlink_metadata().is_ok() && !record.is_unchanged(folder, name.as_ref()) {
            return Ok(());
        }

        let checksum = FileChecksum { bytes: text.len() as u64, crc32: crc32fast::hash(text.as_bytes()) };
        record.files.insert(name.into(), Some(checksum));
        record.write(folder)?;
        disk::put(&path, text.as_bytes())
    }

    /// Makes the folder `to` a copy of a model, without the files that the user has added. The weights are hard-linked. The other
    /// files are copied, so that an edit of one changes one model.
    pub fn link(model: &Path, to: &Path) -> io::Result<()> {
        let record = SavedFiles::of(model)?;
        fs::create_dir_all(to)?;
        for file in files_below(model, |path| record.lists(path))? {
            let (original, copy) = (model.join(&file), to.join(&file));
            fs::create_dir_all(disk::parent(&copy))?;
            if is_weights(&file) || original.is_symlink() {
                disk::link_as(&original, &copy)?;
            } else {
                disk::put_from(&copy, untrusted::open(&original)?)?;
            }
        }
        SavedFiles::record(to)
    }

    fn write(&self, folder: &Path) -> io::Result<()> {
        disk::put(&folder.join(RECORD), &serde_json::to_vec_pretty(self)?)
    }
}

/// Whether a file has a name under which a save writes weights or their index. Loaders find such a file by its name alone.
pub fn is_weights(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let shard = name.strip_prefix("model-").and_then(|rest| rest.strip_suffix(".safetensors")?.split_once("-of-"));
    shard.is_some_and(|(number, count)| number.parse::<u32>().and(count.parse::<u32>()).is_ok())
        || ["model.safetensors", "model.safetensors.index.json", "adapter_model.safetensors"].contains(&&*name)
}

/// The checksum of a regular file that can be read.
fn checksum(path: &Path) -> Option<FileChecksum> {
    let bytes = path.symlink_metadata().ok().filter(|file| file.is_file())?.len();
    let mut file = untrusted::open(path).ok()?;
    let mut contents = vec![];
    if is_weights(path) && bytes > SAMPLED_BLOCKS * BLOCK_BYTES as u64 {
        contents.resize(SAMPLED_BLOCKS as usize * BLOCK_BYTES, 0);
        for (index, block) in (0..).zip(contents.chunks_mut(BLOCK_BYTES)) {
            file.read_exact_at(block, index * (bytes / SAMPLED_BLOCKS)).ok()?;
        }
    } else {
        file.read_to_end(&mut contents).ok()?;
    }
    Some(FileChecksum { bytes, crc32: crc32fast::hash(&contents) })
}

/// The wanted files in a folder and in its wanted subfolders, as relative paths. Symlinks are not followed.
fn files_below(folder: &Path, is_wanted: impl Fn(&Path) -> bool) -> io::Result<Vec<PathBuf>> {
    let mut files = vec![];
    let mut pending = vec![PathBuf::new()];
    while let Some(subfolder) = pending.pop() {
        for entry in fs::read_dir(folder.join(&subfolder))? {
            let entry = entry?;
            let path = subfolder.join(entry.file_name());
            match is_wanted(&path) {
                true if entry.file_type()?.is_dir() => pending.push(path),
                true => files.push(path),
                false => {}
            }
        }
    }
    Ok(files)
}
