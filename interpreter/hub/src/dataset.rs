//! Data sets by their Hugging Face id.

use std::path::{Path, PathBuf};

use rlhf_data::huggingface::dataset_files;
use rlhf_lang::diag::Diagnostic;
use rlhf_lang::graph::Data;

use super::cache::Snapshot;
use super::name::{Name, RepoKind};
use super::progress::Observer;
use super::refused::Refused;
use super::remote::{self, Remote};
use super::settings::Settings;
use super::{home, is_path, kept};
use rlhf_base::files;

/// The directory of an `hf` data set, found or fetched; what is there holds the split. `observer` is told what
/// takes time.
///
/// D300 when there is none, or its files leave no answer to which is the split.
pub fn dataset(
    data: &Data,
    folder: &Path,
    observer: &dyn Observer,
) -> Result<PathBuf, Box<Diagnostic>> {
    if let Some(directory) = files::find(folder, &home(&data.path)) {
        return Ok(directory);
    }
    let Some(name) = name(data) else {
        // What the path lacks, the reading of it says.
        return rlhf_data::parts(data, folder).map(|_| PathBuf::from(&data.path));
    };
    let settings = Settings::of_environment();
    let there = kept(&settings, &name);
    let usable = there
        .as_ref()
        .filter(|there| has_split(there, data, folder));
    // Files that the hub alone has may belong to the split.
    if let Some(there) = usable.filter(|there| there.files().is_some()) {
        return Ok(there.folder.clone());
    }
    let fail = |refused| unreached(data, &settings, refused);
    let remote = match (Remote::open(&settings, &name, observer), usable) {
        (Ok(remote), _) => remote,
        (Err(refused), Some(there)) => {
            let there = there.clone();
            return Ok(remote::instead(there, &refused, &settings, &name, observer));
        }
        (Err(refused), None) => {
            // That it has no such split is known without the hub.
            if let Some(split) = there.and_then(|there| told(&there, data)) {
                split?;
            }
            return Err(fail(refused));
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
    remote.keep().map_err(fail)
}

/// The directory of an `hf` data set that is on this machine already; from the cache only where the split
/// is there.
pub fn local_dataset(data: &Data, folder: &Path) -> Option<PathBuf> {
    files::find(folder, &home(&data.path)).or_else(|| {
        let there = kept(&Settings::of_environment(), &name(data)?)?;
        has_split(&there, data, folder).then_some(there.folder)
    })
}

fn name(data: &Data) -> Option<Name> {
    Name::parse(&data.path, RepoKind::Dataset).filter(|_| !is_path(&data.path))
}

/// The files of the split, where all is known that says them: what the hub has, and its cards.
fn told(there: &Snapshot, data: &Data) -> Option<rlhf_base::Result<Vec<String>>> {
    let files = there.files()?;
    let mut cards = dataset_files::CARDS.into_iter();
    let is_there = |card: &str| there.has(card) || !files.iter().any(|file| file == card);
    let text = |card: &str| rlhf_data::card(&there.folder, card);
    cards
        .all(is_there)
        .then(|| dataset_files::select(data, &files, &text))
}

/// Whether all files of the split are there. Where nobody knows what else the hub has, those that are there count.
fn has_split(there: &Snapshot, data: &Data, folder: &Path) -> bool {
    match there.files() {
        Some(_) => {
            let split = told(there, data).and_then(Result::ok);
            split.is_some_and(|split| split.iter().all(|file| there.has(file)))
        }
        None => {
            let path = there.folder.display().to_string();
            let here = Data {
                path,
                ..data.clone()
            };
            rlhf_data::parts(&here, folder).is_ok()
        }
    }
}

fn unreached(data: &Data, settings: &Settings, refused: Refused) -> Box<Diagnostic> {
    let place = match &settings.cache {
        Some(root) => format!("not in the cache ({})", root.display()),
        None => "no cache directory".into(),
    };
    let message = format!(
        "`{}` is not on this machine and cannot be downloaded: {}",
        data.path, refused.what
    );
    let help = refused.help.unwrap_or_else(|| {
        format!("`hf` also reads a local directory; HF_ENDPOINT names a mirror that can be reached; {place}")
    });
    Box::new(Diagnostic::error("D300", data.path_span, message).help(help))
}
