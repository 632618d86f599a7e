//! Resolves a split of a Hugging Face dataset to the files that `datasets` would read.
//!
//! The card may declare configurations, splits and files (`card.rs`); otherwise they are inferred from file names (`splits.rs`). A
//! split has one format: that of most of its files.

use std::collections::{BTreeMap, BTreeSet};

use rlhf_base::Result;
use rlhf_graph::{Data, DataFormat};

use super::configuration::{self, File};
use super::splits::{Shard, Split};

pub use super::card::CARDS;

/// Extensions of data files with their formats. The first wins a tie.
const EXTENSIONS: [(&str, &str); 11] = [
    ("parquet", "parquet"),
    ("arrow", "Arrow"),
    ("jsonl", "json"),
    ("json", "json"),
    ("csv", "csv"),
    ("zip", "zip"),
    ("tsv", "csv"),
    ("tar", "tar"),
    ("ndjson", "json"),
    ("gpq", "parquet"),
    ("geoparquet", "parquet"),
];

/// Metadata files, which do not count towards the choice of a format.
const METADATA_FILES: [&str; 3] = ["metadata.csv", "metadata.jsonl", "metadata.parquet"];

/// An error message and its help text.
pub(crate) type SelectError = (String, String);

/// The files of the split and configuration that an `hf` dataset declares, in row order.
///
/// `names` are the `/`-separated paths of all its files; an incomplete list may change the result. `text` reads a file of [`CARDS`]
/// if the dataset has it, so a downloader must also fetch those of them that are in `names`.
///
/// D300 if the split does not exist or is ambiguous, or if a file is missing that the card or a shard name such as `-of-00003`
/// implies.
pub fn select(data: &Data, names: &[String], text: &dyn Fn(&str) -> Option<String>) -> Result<Vec<String>> {
    files(data, names, text).map_err(|(message, help)| crate::data_error(data, message, help))
}

fn files(
    data: &Data,
    names: &[String],
    text: &dyn Fn(&str) -> Option<String>,
) -> std::result::Result<Vec<String>, SelectError> {
    let id = &data.path;
    let mut files: Vec<File> =
        names.iter().filter(|name| extensions(name).next().is_some()).map(|name| File::new(name)).collect();
    files.sort_by_key(|file| file.path);
    let set = configuration::choose(data, files, text)?;
    let split = set.split(data)?;
    let named = in_order(&split, &set.files);
    let files = one_format(id, &named)?;
    whole(id, &split, &named, &files)?;
    Ok(files.iter().map(|file| file.path.to_string()).collect())
}

/// The files of a split in the order of its patterns.
fn in_order<'n>(split: &Split, files: &[File<'n>]) -> Vec<File<'n>> {
    let mut seen = BTreeSet::new();
    let mut found = vec![];
    for pattern in &split.patterns {
        let files = files.iter().filter(|f| pattern.matches(f.inner));
        found.extend(files.filter(|f| seen.insert(f.path)));
    }
    found
}

/// The files of the most frequent format.
fn one_format<'n>(id: &str, files: &[File<'n>]) -> std::result::Result<Vec<File<'n>>, SelectError> {
    let about = |f: &File| METADATA_FILES.contains(&f.path.rsplit('/').next().unwrap_or_default());
    let own = !files.iter().all(about);
    let counted = || files.iter().filter(|f| !own || !about(f));
    let count = |ending: &str| counted().filter(|f| extensions(f.path).any(|e| e == ending)).count();
    // `max_by_key` keeps the last maximum, which is the table's first.
    let most = EXTENSIONS.iter().rev().max_by_key(|(ending, _)| count(ending));
    let format = most.map_or("", |(_, format)| format);
    let of_format = |f: &&File| extensions(f.path).any(|e| kind(e) == Some(format));
    match format {
        "Arrow" => Err((
            format!("`{id}` holds Arrow files of `save_to_disk`, which are not supported"),
            "`dataset.to_parquet(\"train.parquet\")` writes a supported file".into(),
        )),
        "zip" | "tar" => Err((
            format!("`{id}` holds {format} archives, which are not unpacked"),
            "unpack them into a folder, which `hf` reads as well".into(),
        )),
        _ => Ok(files.iter().filter(of_format).copied().collect()),
    }
}

/// Rejects a split with a missing file. `named` are its files, `read` the subset that is read.
fn whole(id: &str, split: &Split, named: &[File], read: &[File]) -> std::result::Result<(), SelectError> {
    let exact = split.patterns.iter().filter(|p| p.is_exact());
    let exact = exact.filter(|p| !named.iter().any(|f| p.matches(f.inner)));
    let mut missing: Vec<String> = exact.map(|p| p.text().to_string()).collect();
    let shards = read.iter().filter_map(|f| Some((f, Shard::of(f.path)?)));
    let mut groups: BTreeMap<(&str, usize), Vec<(&File, Shard)>> = BTreeMap::new();
    for (file, shard) in shards {
        let group = groups.entry((shard.before, shard.count));
        group.or_default().push((file, shard));
    }
    for ((_, count), group) in &groups {
        let there: BTreeSet<usize> = group.iter().map(|(_, s)| s.index).collect();
        // Some datasets number shards from 1.
        let first = usize::from(!there.contains(&0) && there.contains(count));
        let (file, shard) = group[0];
        let gaps = (first..first + count).filter(|i| !there.contains(i));
        let gaps = gaps.map(|i| shard.path(i));
        // A card may select only some of the shards.
        missing.extend(gaps.filter(|path| split.has(file.inner_of(path))));
    }
    let name = &split.name;
    let declared = match &missing[..] {
        [] if named.is_empty() => {
            let patterns: Vec<&str> = split.patterns.iter().map(|p| p.text()).collect();
            format!("no file matches `{}`", patterns.join("`, `"))
        }
        [] => return Ok(()),
        [one] => format!("`{one}` is missing"),
        [first, ..] => format!("{} files are missing, `{first}` first", missing.len()),
    };
    Err((
        format!("`{id}` is missing files of the split `{name}`: {declared}"),
        "its card or the names of its other files refer to them: download or copy the dataset again".into(),
    ))
}

/// The format of a file by its extension.
pub(crate) fn format(path: &str) -> DataFormat {
    let known = extensions(path).find_map(|ending| match ending {
        "ndjson" => Some(DataFormat::Jsonl),
        _ => DataFormat::named(ending).or_else(|| DataFormat::named(kind(ending)?)),
    });
    known.unwrap_or(DataFormat::Jsonl)
}

/// All known extensions of a file name; that of its compression may follow them.
fn extensions(path: &str) -> impl Iterator<Item = &'static str> {
    let name = path.rsplit('/').next().unwrap_or_default();
    let parts = name.split('.').skip(1);
    parts.filter_map(|part| EXTENSIONS.iter().map(|(e, _)| *e).find(|e| part.eq_ignore_ascii_case(e)))
}

fn kind(ending: &str) -> Option<&'static str> {
    let known = EXTENSIONS.iter().find(|(e, _)| *e == ending);
    known.map(|(_, format)| *format)
}
