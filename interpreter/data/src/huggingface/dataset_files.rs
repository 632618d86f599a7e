//! Which files of a Hugging Face data set are a split of it: those that `datasets` reads.
//!
//! The card may name configurations, their splits and files (`card.rs`); else the names of the files say
//! which are which (`splits.rs`). A split is of one format: the one that most of its files have.

use std::collections::{BTreeMap, BTreeSet};

use rlhf_base::Result;
use rlhf_lang::diag::Diagnostic;
use rlhf_lang::graph::{Data, DataFormat};

use super::configuration::{self, File};
use super::splits::{Shard, Split};

pub use super::card::CARDS;

/// Endings of files with rows, and what such files are. Of several that are as frequent the first is read.
const ENDINGS: [(&str, &str); 11] = [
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

/// Files about other files, by whose number no format is chosen.
const ABOUT: [&str; 3] = ["metadata.csv", "metadata.jsonl", "metadata.parquet"];

/// What is wrong, and a way out.
pub(crate) type Refusal = (String, String);

/// The files of the split and the configuration that an `hf` data set names, in the order of its rows.
///
/// `names` are the paths of all its files, with `/` between their parts; of a set that is not all there the
/// answer may be another one. `text` gives what is in one of [`CARDS`] if the set has it: who downloads the
/// files needs those of them that `names` has, too.
///
/// D300 where there is no such split, where there is a choice, and where a file is missing that the card or
/// `-of-00003` in the names of others tells of.
pub fn select(
    data: &Data,
    names: &[String],
    text: &dyn Fn(&str) -> Option<String>,
) -> Result<Vec<String>> {
    files(data, names, text).map_err(|(message, help)| {
        Box::new(Diagnostic::error("D300", data.path_span, message).help(help))
    })
}

fn files(
    data: &Data,
    names: &[String],
    text: &dyn Fn(&str) -> Option<String>,
) -> std::result::Result<Vec<String>, Refusal> {
    let id = &data.path;
    let mut files: Vec<File> = names
        .iter()
        .filter(|name| endings(name).next().is_some())
        .map(|name| File::new(name))
        .collect();
    files.sort_by_key(|file| file.path);
    let set = configuration::choose(data, files, text)?;
    let split = set.split(data)?;
    let named = in_order(&split, &set.files);
    let files = one_format(id, &named)?;
    whole(id, &split, &named, &files)?;
    Ok(files.iter().map(|file| file.path.to_string()).collect())
}

/// The files of a split, those of the first pattern first.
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
fn one_format<'n>(id: &str, files: &[File<'n>]) -> std::result::Result<Vec<File<'n>>, Refusal> {
    let about = |f: &File| ABOUT.contains(&f.path.rsplit('/').next().unwrap_or_default());
    let own = files.iter().filter(|f| !about(f)).count() > 0;
    let counted = || files.iter().filter(|f| !own || !about(f));
    let count = |ending: &str| {
        counted()
            .filter(|f| endings(f.path).any(|e| e == ending))
            .count()
    };
    // The last of those that are as many is the first of the table.
    let most = ENDINGS.iter().rev().max_by_key(|(ending, _)| count(ending));
    let format = most.map_or("", |(_, format)| format);
    let of_format = |f: &&File| endings(f.path).any(|e| kind(e) == Some(format));
    match format {
        "Arrow" => Err((
            format!("`{id}` holds Arrow files of `save_to_disk`, which are not read"),
            "`dataset.to_parquet(\"train.parquet\")` writes a file that is".into(),
        )),
        "zip" | "tar" => Err((
            format!("`{id}` holds {format} archives, which are not unpacked"),
            "unpack them into a folder, which `hf` reads as well".into(),
        )),
        _ => Ok(files.iter().filter(of_format).copied().collect()),
    }
}

/// Refuses a split of which a file is missing. `named` are its files, `read` those of them that are read.
fn whole(
    id: &str,
    split: &Split,
    named: &[File],
    read: &[File],
) -> std::result::Result<(), Refusal> {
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
        // Some count from 1.
        let first = usize::from(!there.contains(&0) && there.contains(count));
        let (file, shard) = group[0];
        let gaps = (first..first + count).filter(|i| !there.contains(i));
        let gaps = gaps.map(|i| shard.path(i));
        // A card may name some of the shards alone.
        missing.extend(gaps.filter(|path| split.has(file.inner_of(path))));
    }
    let name = &split.name;
    let said = match &missing[..] {
        [] if named.is_empty() => {
            let patterns: Vec<&str> = split.patterns.iter().map(|p| p.text()).collect();
            format!("no file is `{}`", patterns.join("`, `"))
        }
        [] => return Ok(()),
        [one] => format!("`{one}` is missing"),
        [first, ..] => format!("{} files are missing, `{first}` first", missing.len()),
    };
    Err((
        format!("`{id}` has not all files of the split `{name}`: {said}"),
        "its card or the names of its other files tell of them: download or copy the set again"
            .into(),
    ))
}

/// What a file with this path is read as.
pub(crate) fn format(path: &str) -> DataFormat {
    let known = endings(path).find_map(|ending| match ending {
        "ndjson" => Some(DataFormat::Jsonl),
        _ => DataFormat::named(ending).or_else(|| DataFormat::named(kind(ending)?)),
    });
    known.unwrap_or(DataFormat::Jsonl)
}

/// All known endings of a name: what compresses a file is put behind its own.
fn endings(path: &str) -> impl Iterator<Item = &'static str> {
    let name = path.rsplit('/').next().unwrap_or_default();
    let parts = name.split('.').skip(1);
    parts.filter_map(|part| {
        ENDINGS
            .iter()
            .map(|(e, _)| *e)
            .find(|e| part.eq_ignore_ascii_case(e))
    })
}

fn kind(ending: &str) -> Option<&'static str> {
    let known = ENDINGS.iter().find(|(e, _)| *e == ending);
    known.map(|(_, format)| *format)
}
