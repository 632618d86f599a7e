//! Checksums of a run's inputs: data, models, and the local code of rewards, environments and agents.
//!
//! One input can have several files, such as the shards of a checkpoint. They are hashed in order into one running
//! SHA-256, so the digest after the last file is that of the whole input.
//!
//! The manifest has hashes of the program, its libraries, the data, the templates, and each model's configuration and
//! tokenizer. Weights are represented by a sample of 16 MB, which detects further training but can miss an edit of a
//! few elements. Code includes the scripts that a command or another script names, and the local modules that these
//! files import. For a command, a module counts only if it is in the command's folder or the program's. Installed
//! packages, services and files that code merely reads are not covered. A report combines runs into a mean curve only
//! if they have the same inputs.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, BufReader};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use digest_io::IoWrapper;
use rlhf_base::untrusted;
use rlhf_checkpoint::files;
use rlhf_hub::{self as hub, Parts};
use rlhf_lang::graph::{Data, DataFormat, Graph, Init, Reward};
use rlhf_reports::{Input, InputKind};
use rlhf_workers::reward::IMPORTS;
use sha2::{Digest, Sha256};

use crate::python_objects;

/// Number and size of the evenly spaced samples of a checkpoint's weights, which can be terabytes.
const SAMPLES: u64 = 4096;
const SAMPLE_BYTES: u64 = 4096;

/// One file of an input.
#[derive(Clone)]
pub struct HashedFile {
    pub path: PathBuf,
    /// The digest of the input from its beginning to the end of this file.
    pub digest: String,
}

/// Hashes the inputs of a program as they are now. Inputs that are not on this machine are left out.
///
/// `earlier` holds the inputs that were recorded before. Its code files are hashed too, since they include imported
/// modules that the program does not name. `checkpoints` are the models' directories; a model without an entry is
/// looked up by name.
pub fn current<'i>(
    graph: &Graph,
    folder: &Path,
    checkpoints: &[PathBuf],
    earlier: impl IntoIterator<Item = &'i Input>,
) -> BTreeSet<Input> {
    with_files(graph, folder, checkpoints, earlier).into_keys().collect()
}

/// The inputs of [`current`], each with its files.
pub fn with_files<'i>(
    graph: &Graph,
    folder: &Path,
    checkpoints: &[PathBuf],
    earlier: impl IntoIterator<Item = &'i Input>,
) -> BTreeMap<Input, Vec<HashedFile>> {
    let mut inputs = BTreeMap::new();
    let mut add = |kind, path: &str, paths: Vec<PathBuf>| {
        let files = digests(kind, paths).unwrap_or_default();
        if let Some(last) = files.last() {
            inputs.insert(
                Input { kind, path: python_objects::portable(path).into(), sha256: last.digest.clone() },
                files,
            );
        }
    };

    let imported = earlier.into_iter().filter(|input| input.kind == InputKind::Code).map(|input| input.path.clone());
    let named = rlhf_check::local_code(graph, folder).into_iter().map(|path| relative(&path, folder));
    for path in BTreeSet::from_iter(named.chain(imported)) {
        add(InputKind::Code, &path, vec![folder.join(&path)]);
    }

    for data in &graph.data {
        add(InputKind::Data, &data_name(data), rlhf_check::data_paths(data, folder));
    }

    for (index, model) in graph.models.iter().enumerate() {
        if model.stored_template.is_none()
            && let Some(path) = &model.template
        {
            add(InputKind::Template, path, Vec::from_iter(rlhf_base::files::find(folder, path)));
        }

        let Some(name) = model.kind.checkpoint() else { continue };
        let base = checkpoints.get(index).cloned().or_else(|| hub::local_config(name, folder));
        let Some(base) = base.filter(|dir| hub::has_parts(dir, Parts::of(model))) else { continue };
        let dirs = Vec::from_iter([base].into_iter().chain(hub::adapter(name, folder)));
        let config_files = files::without_weights().chain([files::ADAPTER_CONFIG]);
        add(
            InputKind::Config,
            name,
            config_files.flat_map(|file| dirs.iter().map(move |dir| files::locate(dir, file))).collect(),
        );
        if model.init == Init::Checkpoint {
            add(InputKind::Weights, name, dirs.iter().flat_map(|dir| weight_files(dir)).collect());
        }
    }
    inputs
}

/// The [`Input::path`] of each file that the source of some rewards names or imports.
pub fn code_paths(rewards: &[Reward], folder: &Path) -> BTreeSet<String> {
    let paths = rlhf_check::reward_code(rewards, folder).into_iter().map(|path| relative(&path, folder));
    paths.map(|path| python_objects::portable(&path).into()).collect()
}

/// The [`Input::path`] of a dataset.
pub fn data_name(data: &Data) -> String {
    Vec::from_iter([&data.path].into_iter().chain(&data.config).chain(&data.split).cloned()).join(":")
}

/// A dataset with the path of its files on this machine; `None` for one of the hub that has not been downloaded.
pub fn located(data: &Data, folder: &Path) -> Option<Data> {
    let mut data = data.clone();
    if data.format == DataFormat::Hf {
        data.path = hub::local_dataset(&data, folder)?.display().to_string();
    }
    Some(data)
}

/// Whether two datasets name the same side of the same source.
pub fn is_same_rows(a: &Data, b: &Data) -> bool {
    data_name(a) == data_name(b) && a.options.part == b.options.part
}

/// The checksum that the files of a dataset have now, if they exist.
pub fn data_digest(data: &Data, folder: &Path) -> Option<String> {
    digests(InputKind::Data, rlhf_check::data_paths(data, folder))?.pop().map(|file| file.digest)
}

/// The checksum that a file of code has now, if it exists. `folder` is the program's.
pub fn current_digest(code: &Input, folder: &Path) -> Option<String> {
    let mut files = digests(InputKind::Code, vec![folder.join(&code.path)]).unwrap_or_default();
    files.pop().map(|file| file.digest)
}

/// The files that the workers of the run in `dir` have imported since [`forget_imports`], oldest first. `folder` is the program's.
pub fn imported(dir: &Path, folder: &Path) -> Vec<Input> {
    let mut entries = Vec::from_iter(fs::read_dir(dir.join(IMPORTS)).into_iter().flatten().flatten());
    entries.sort_by_cached_key(|entry| entry.metadata().and_then(|file| file.modified()).ok());
    let inputs = entries.iter().filter_map(|entry| serde_json::from_str(&untrusted::read(&entry.path()).ok()?).ok());
    inputs
        .map(|input: Input| Input {
            path: python_objects::portable(&relative(Path::new(&input.path), folder)).into(),
            ..input
        })
        .collect()
}

pub fn forget_imports(dir: &Path) {
    // A run without Python has no such folder.
    let _ = fs::remove_dir_all(dir.join(IMPORTS));
}

fn relative(path: &Path, folder: &Path) -> String {
    folder.canonicalize().ok().and_then(|folder| path.strip_prefix(folder).ok()).unwrap_or(path).display().to_string()
}

fn weight_files(dir: &Path) -> BTreeSet<PathBuf> {
    let paths = fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    paths.filter(|path| path.extension() == Some("safetensors".as_ref())).collect()
}

/// Hashes the existing files into one running SHA-256. Results are cached until a file changes, for the runs of a sweep.
fn digests(kind: InputKind, mut paths: Vec<PathBuf>) -> Option<Vec<HashedFile>> {
    static CACHE: Mutex<BTreeMap<Vec<[u64; 5]>, Vec<HashedFile>>> = Mutex::new(BTreeMap::new());
    paths.retain(|path| path.is_file());
    if paths.is_empty() {
        return None;
    }
    // The files share the samples, but each is sampled at least at its beginning and its end.
    let samples = (SAMPLES / paths.len() as u64).max(2);

    let stamp =
        |file: fs::Metadata| [file.dev(), file.ino(), file.len(), file.ctime() as u64, file.ctime_nsec() as u64];
    let stamps = Vec::from_iter(paths.iter().flat_map(fs::metadata).map(stamp));
    let mut cache = CACHE.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some(files) = cache.get(&stamps) {
        return Some(files.clone());
    }

    let mut hasher = IoWrapper(Sha256::new());
    let mut files = vec![];
    for path in paths {
        hash_file(&path, (kind == InputKind::Weights).then_some(samples), &mut hasher).ok()?;
        files.push(HashedFile { path, digest: hex::encode(hasher.0.clone().finalize()) });
    }
    Some(cache.entry(stamps).or_insert(files).clone())
}

/// Feeds a file to `hasher`: this many evenly spaced `samples` of it, or all of it if it is small or `samples` is
/// `None`.
fn hash_file(path: &Path, samples: Option<u64>, hasher: &mut IoWrapper<Sha256>) -> io::Result<()> {
    let file = File::open(path)?;
    let length = file.metadata()?.len();
    let Some(samples) = samples.filter(|samples| length > samples * SAMPLE_BYTES) else {
        return io::copy(&mut BufReader::with_capacity(1 << 20, file), hasher).map(drop);
    };

    let mut bytes = vec![0; SAMPLE_BYTES as usize];
    for sample in 0..samples {
        file.read_exact_at(&mut bytes, (length - SAMPLE_BYTES) * sample / (samples - 1))?;
        hasher.0.update(&bytes);
    }
    Ok(())
}
