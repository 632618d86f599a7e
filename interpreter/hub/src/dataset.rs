//! Resolution and download of datasets by their Hugging Face id.
//!
//! Only the files of the requested split, such as `train`, are downloaded. They are selected from the repository's
//! *file list* with the help of its *cards*, the metadata files that describe the splits. A *snapshot* is the cached
//! part of one commit.

use std::path::{Path, PathBuf};

use rlhf_base::files;
use rlhf_data::huggingface::dataset_files;
use rlhf_graph::Data;
use rlhf_graph::diag::{Code, Diagnostic};

use super::cache::Snapshot;
use super::error::HubError;
use super::progress::Observer;
use super::remote::{self, Remote};
use super::repo_id::{RepoId, RepoKind};
use super::settings::Settings;
use super::{cached_snapshot, is_path};

/// Finds or downloads an `hf` dataset, and returns a directory that holds its split.
///
/// D300 if it is unavailable, or its files do not determine the split.
pub fn dataset(data: &Data, folder: &Path, observer: &dyn Observer) -> Result<PathBuf, Box<Diagnostic>> {
    if let Some(directory) = files::find(folder, &data.path) {
        return Ok(directory);
    }
    let Some(name) = repo_id(data) else {
        // Reading the path reports what is wrong with it.
        return rlhf_data::data_files(data, folder).map(|_| PathBuf::from(&data.path));
    };

    let settings = Settings::of_environment();
    let snapshot = cached_snapshot(&settings, &name);
    let usable = snapshot.as_ref().filter(|snapshot| has_split(snapshot, data, folder));
    // Only a cached file list proves that the split is complete. Without one, ask the hub, and fall back to the
    // snapshot if that fails.
    if let Some(snapshot) = usable.filter(|snapshot| snapshot.files().is_some()) {
        return Ok(snapshot.folder.clone());
    }

    let fail = |failure| download_error(data, &settings, failure);
    let remote = match (Remote::open(&settings, &name, observer), usable) {
        (Ok(remote), _) => remote,
        (Err(failure), Some(snapshot)) => {
            remote::report_fallback(&failure, &settings, &name, observer);
            return Ok(snapshot.folder.clone());
        }
        (Err(failure), None) => {
            // If the cached file list shows that there is no such split, report that rather than the failed request.
            if let Some(split) = snapshot.and_then(|snapshot| cached_split(&snapshot, data)) {
                split?;
            }
            return Err(fail(failure));
        }
    };

    let cards = dataset_files::CARDS.into_iter();
    let cards = cards.filter(|card| remote.files.iter().any(|file| file == card));
    let cards = cards.map(|card| remote.text(card).map(|text| (card, text)));
    let cards: Vec<(&str, String)> = cards.collect::<Result<_, _>>().map_err(fail)?;
    let text = |name: &str| {
        let card = cards.iter().find(|(card, _)| *card == name);
        card.map(|(_, text)| text.clone())
    };

    let files = dataset_files::select(data, &remote.files, &text)?;
    let files: Vec<&str> = files.iter().map(String::as_str).collect();
    remote.download(&files).map_err(fail)?;
    remote.finish().map_err(fail)
}

/// Returns the directory of an `hf` dataset that is on this machine already; from the cache only if the split is complete.
pub fn local_dataset(data: &Data, folder: &Path) -> Option<PathBuf> {
    files::find(folder, &data.path).or_else(|| {
        let snapshot = cached_snapshot(&Settings::of_environment(), &repo_id(data)?)?;
        has_split(&snapshot, data, folder).then_some(snapshot.folder)
    })
}

fn repo_id(data: &Data) -> Option<RepoId> {
    if is_path(&data.path) { None } else { RepoId::parse(&data.path, RepoKind::Dataset) }
}

/// Selects the split's files from the cached file list and dataset cards; `None` if those are not cached.
fn cached_split(snapshot: &Snapshot, data: &Data) -> Option<rlhf_base::Result<Vec<String>>> {
    let files = snapshot.files()?;
    let mut cards = dataset_files::CARDS.into_iter();
    let is_cached = |card: &str| snapshot.has(card) || !files.iter().any(|file| file == card);
    let text = |card: &str| rlhf_data::card(&snapshot.folder, card);
    cards.all(is_cached).then(|| dataset_files::select(data, &files, &text))
}

/// Whether all files of the split are cached. Without a file list, the cached files are taken as complete.
fn has_split(snapshot: &Snapshot, data: &Data, folder: &Path) -> bool {
    match snapshot.files() {
        Some(_) => {
            let split = cached_split(snapshot, data).and_then(Result::ok);
            split.is_some_and(|split| split.iter().all(|file| snapshot.has(file)))
        }
        None => {
            let path = snapshot.folder.display().to_string();
            let cached_data = Data { path, ..data.clone() };
            rlhf_data::data_files(&cached_data, folder).is_ok()
        }
    }
}

fn download_error(data: &Data, settings: &Settings, failure: HubError) -> Box<Diagnostic> {
    let cache_note = match &settings.cache {
        Some(root) => format!("not in the cache ({})", root.display()),
        None => "no cache directory".into(),
    };
    let message = format!("`{}` is not on this machine and cannot be downloaded: {}", data.path, failure.message);
    let help = failure.help.unwrap_or_else(|| {
        format!("`hf` also reads a local directory; or set HF_ENDPOINT to a reachable mirror; {cache_note}")
    });
    Box::new(Diagnostic::error(Code::UnreadableData, data.path_span, message).help(help))
}
