//! Resolves a split of a Hugging Face dataset to the files that `datasets` would read.
//!
//! The card may declare configurations, splits and files (`card.rs`); otherwise they are inferred from file names (`splits.rs`). A
//! split has one format: that of most of its files. Workbooks, and then images, are its rows only in a folder without other tables.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use rlhf_base::Result;
use rlhf_graph::{Data, DataFormat};

use super::configuration::{self, File};
use super::image_folder::{self, is_metadata};
use super::pattern::Pattern;
use super::splits::{Shard, Split};
use crate::media_value::is_image_file;

pub use super::card::CARDS;

/// Extensions of data files with their formats. The first wins a tie.
const EXTENSIONS: [(&str, &str); 12] = [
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
    ("xlsx", "xlsx"),
];

/// The files of a split, by their paths within the dataset.
#[derive(Debug, Default)]
pub struct SplitFiles {
    /// The files with rows, in order. Without any, each image is a row.
    pub tables: Vec<String>,
    /// The images of an image folder.
    pub images: Vec<String>,
    /// The labels of an image folder without tables, each with an image of any split.
    pub classes: BTreeMap<String, String>,
    /// Tables that are left out because of their format. Likely copies, such as `train.csv` beside `train.parquet`, are
    /// not listed.
    pub unread: Vec<String>,
}

/// An error message and its help text.
pub(crate) type SelectError = (String, String);

/// The files of the split and configuration that an `hf` dataset declares: its tables in row order, then its images.
///
/// `names` are the `/`-separated paths of all its files; an incomplete list may change the result. `text` reads a file of [`CARDS`]
/// if the dataset has it, so a downloader must also fetch those of them that are in `names`.
///
/// D300 if the split does not exist or is ambiguous, or if a file is missing that the card or a shard name such as `-of-00003`
/// implies.
pub fn select(data: &Data, names: &[String], text: &dyn Fn(&str) -> Option<String>) -> Result<Vec<String>> {
    let split = split_files(data, names, text)?;
    // With an image of every class, a partial download numbers the labels as the whole dataset does.
    let images = BTreeSet::from_iter(split.images.into_iter().chain(split.classes.into_values()));
    Ok(split.tables.into_iter().chain(images).collect())
}

/// The files of [`select`] by their roles.
pub(crate) fn split_files(data: &Data, names: &[String], text: &dyn Fn(&str) -> Option<String>) -> Result<SplitFiles> {
    let mut files = Vec::from_iter(names.iter().map(|name| File::new(name)));
    files.sort_by_key(|file| file.path);
    let (images, mut tables): (Vec<File>, Vec<File>) = files.into_iter().partition(|file| is_image_file(file.path));
    // Excel keeps a lock file `~$NAME` beside an open workbook.
    tables.retain(|file| extensions(file.path).next().is_some() && !file.path.contains("~$"));

    // The pattern `**` leaves out hidden files and files such as `dataset_info.json`, which hold no rows.
    let any_file = Pattern::new("**");
    let has_rows = |file: &File| any_file.as_ref().is_ok_and(|pattern| pattern.matches(file.path));
    let is_workbook = |file: &File| format(file.path) == DataFormat::Xlsx;
    let mut unread_workbooks = vec![];
    if tables.iter().any(|file| has_rows(file) && !is_workbook(file)) {
        let workbooks;
        (workbooks, tables) = tables.into_iter().partition::<Vec<_>, _>(is_workbook);
        let has_twin = |workbook: &File| tables.iter().any(|table| stem(table.path) == stem(workbook.path));
        unread_workbooks = paths(workbooks.iter().filter(|workbook| has_rows(workbook) && !has_twin(workbook)));
    }

    let split = if images.is_empty() || tables.iter().any(has_rows) {
        split_of_tables(data, tables, &images, text)
    } else {
        split_of_images(data, images, text)
    };
    let mut split = split.map_err(|(message, help)| crate::data_error(data, message, help))?;
    split.unread.extend(unread_workbooks);
    Ok(split)
}

fn split_of_tables(
    data: &Data,
    tables: Vec<File>,
    images: &[File],
    text: &dyn Fn(&str) -> Option<String>,
) -> std::result::Result<SplitFiles, SelectError> {
    let config = configuration::choose(data, tables, text)?;
    let split = config.split(data)?;
    let matched = in_order(&split, &config.files);

    // It is an image folder if the images beside and below the metadata outnumber the other tables.
    let (metadata, others): (Vec<File>, Vec<File>) = matched.iter().partition(|file| is_metadata(file.path));
    let folders = BTreeSet::from_iter(metadata.iter().filter_map(|file| Path::new(file.path).parent()));
    let is_described = |image: &&File| Path::new(image.path).ancestors().any(|folder| folders.contains(folder));
    let images = Some(paths(images.iter().filter(is_described))).filter(|images| images.len() > others.len());
    let read = files_of_main_format(&data.path, if images.is_some() { &metadata } else { &matched })?;
    check_complete(&data.path, &split, &matched, &read)?;

    let stems = BTreeSet::from_iter(read.iter().map(|file| stem(file.path)));
    let unread = paths(others.iter().filter(|file| !stems.contains(stem(file.path))));
    Ok(SplitFiles { tables: paths(&read), images: images.unwrap_or_default(), unread, ..SplitFiles::default() })
}

fn split_of_images(
    data: &Data,
    images: Vec<File>,
    text: &dyn Fn(&str) -> Option<String>,
) -> std::result::Result<SplitFiles, SelectError> {
    let config = configuration::choose(data, images, text)?;
    let split = config.split(data)?;
    let images = in_order(&split, &config.files);
    check_complete(&data.path, &split, &images, &[])?;

    let classes = image_folder::classes(&config.paths_in_splits());
    Ok(SplitFiles { images: paths(&images), classes, ..SplitFiles::default() })
}

fn paths<'a, 'n: 'a>(files: impl IntoIterator<Item = &'a File<'n>>) -> Vec<String> {
    files.into_iter().map(|file| file.path.into()).collect()
}

/// A file's name without its extensions.
fn stem(path: &str) -> &str {
    path.rsplit('/').next().and_then(|name| name.split('.').next()).unwrap_or(path)
}

/// The files of a split in the order of its patterns.
fn in_order<'n>(split: &Split, files: &[File<'n>]) -> Vec<File<'n>> {
    let mut seen = BTreeSet::new();
    let mut ordered = vec![];
    for pattern in &split.patterns {
        let files = files.iter().filter(|f| pattern.matches(f.inner));
        ordered.extend(files.filter(|f| seen.insert(f.path)));
    }
    ordered
}

/// The files of the most frequent format.
fn files_of_main_format<'n>(id: &str, files: &[File<'n>]) -> std::result::Result<Vec<File<'n>>, SelectError> {
    // Metadata files count only if there are no others.
    let has_only_metadata = files.iter().all(|f| is_metadata(f.path));
    let counted = || files.iter().filter(|f| has_only_metadata || !is_metadata(f.path));
    let count = |extension: &str| counted().filter(|f| extensions(f.path).any(|e| e == extension)).count();
    // `max_by_key` keeps the last maximum, which is the table's first.
    let most_frequent = EXTENSIONS.iter().rev().max_by_key(|(extension, _)| count(extension));
    let format = most_frequent.map_or("", |(_, format)| format);

    let of_format = |f: &&File| extensions(f.path).any(|e| format_name(e) == Some(format));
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

/// Rejects a split with a missing file. `matched` are the files that its patterns match, `read` the subset that is read.
fn check_complete(id: &str, split: &Split, matched: &[File], read: &[File]) -> std::result::Result<(), SelectError> {
    let exact = split.patterns.iter().filter(|p| p.is_exact() && !is_image_file(p.text()));
    let exact = exact.filter(|p| !matched.iter().any(|f| p.matches(f.inner)));
    let mut missing: Vec<String> = exact.map(|p| p.text().to_string()).collect();

    let shards = read.iter().filter_map(|f| Some((f, Shard::of(f.path)?)));
    let mut groups: BTreeMap<(&str, usize), Vec<(&File, Shard)>> = BTreeMap::new();
    for (file, shard) in shards {
        let group = groups.entry((shard.before, shard.count));
        group.or_default().push((file, shard));
    }
    for ((_, count), group) in &groups {
        let present: BTreeSet<usize> = group.iter().map(|(_, s)| s.index).collect();
        // Some datasets number shards from 1.
        let is_one_based = !present.contains(&0) && present.contains(count);
        let first = if is_one_based { 1 } else { 0 };
        let (file, shard) = group[0];
        let gaps = (first..first + count).filter(|i| !present.contains(i));
        let gaps = gaps.map(|i| shard.path(i));
        // A card may select only some of the shards.
        missing.extend(gaps.filter(|path| split.has(file.inner_of(path))));
    }

    let name = &split.name;
    let problem = match &missing[..] {
        [] if matched.is_empty() => {
            let patterns: Vec<&str> = split.patterns.iter().map(|p| p.text()).collect();
            format!("no file matches `{}`", patterns.join("`, `"))
        }
        [] => return Ok(()),
        [one] => format!("`{one}` is missing"),
        [first, ..] => format!("{} files are missing, `{first}` first", missing.len()),
    };
    Err((
        format!("`{id}` is missing files of the split `{name}`: {problem}"),
        "its card or the names of its other files refer to them: download or copy the dataset again".into(),
    ))
}

/// The format of a file by its extension.
pub(crate) fn format(path: &str) -> DataFormat {
    let known = extensions(path).find_map(|extension| match extension {
        "ndjson" => Some(DataFormat::Jsonl),
        _ => DataFormat::named(extension).or_else(|| DataFormat::named(format_name(extension)?)),
    });
    known.unwrap_or(DataFormat::Jsonl)
}

/// All known extensions of a file name; that of its compression may follow them.
fn extensions(path: &str) -> impl Iterator<Item = &'static str> {
    let name = path.rsplit('/').next().unwrap_or_default();
    let parts = name.split('.').skip(1);
    parts.filter_map(|part| EXTENSIONS.iter().map(|(e, _)| *e).find(|e| part.eq_ignore_ascii_case(e)))
}

fn format_name(extension: &str) -> Option<&'static str> {
    let known = EXTENSIONS.iter().find(|(e, _)| *e == extension);
    known.map(|(_, format)| *format)
}
