//! Locates the files of a dataset.

use std::collections::BTreeSet;
use std::io::Read;
use std::path::{Path, PathBuf};

use rlhf_base::{Result, files};
use rlhf_graph::diag::Diagnostic;
use rlhf_graph::{Data, DataFormat, listed_paths};

use crate::data_error;
use crate::huggingface::dataset_files::{self, SplitFiles};

/// One file of a dataset, or a folder whose images are the rows.
#[derive(Clone, Debug, PartialEq)]
pub struct DataFile {
    /// The declaration with this file's format, and its path as messages show it.
    pub data: Data,
    /// The path on disk.
    pub path: PathBuf,
}

impl DataFile {
    /// The folder against which the paths in its rows are resolved.
    pub(crate) fn folder(&self) -> &Path {
        if self.data.format == DataFormat::Hf { &self.path } else { self.path.parent().unwrap_or(Path::new("")) }
    }
}

/// Maximum depth at which a dataset's directory is searched.
const MAX_DEPTH: usize = 12;

/// Bytes of a card that are read; its front matter may declare a thousand configurations.
const MAX_CARD_BYTES: u64 = 16 << 20;

/// The files of a dataset in row order: those that its paths and globs name, or the split of a Hugging Face directory. A path is resolved against the
/// program's folder, then the working directory.
///
/// D300 if the path does not exist or is of the wrong kind.
pub fn data_files(data: &Data, folder: &Path) -> Result<Vec<DataFile>> {
    if !data.has_source() {
        return Ok(vec![]);
    }
    if data.format == DataFormat::Range {
        // `range` generates its rows, so its file is empty.
        return Ok(vec![DataFile { data: data.clone(), path: "/dev/null".into() }]);
    }
    if data.format != DataFormat::Hf {
        return listed_files(data, folder);
    }

    let root = find(data, folder, "directory")?;
    if !root.is_dir() {
        return Err(not_a_directory(data));
    }

    let tables = split_files(data, &root)?.tables;
    if tables.is_empty() {
        return Ok(vec![DataFile { data: data.clone(), path: root }]);
    }
    Ok(tables.iter().map(|name| file_in_directory(data, &root, name)).collect())
}

/// The files of the declared split in the directory of an `hf` dataset.
pub fn split_files(data: &Data, root: &Path) -> Result<SplitFiles> {
    dataset_files::split_files(data, &relative_paths(root), &|name| card(root, name))
}

/// D300 for a file in place of an `hf` dataset. The command line takes every path without a known extension for one.
fn not_a_directory(data: &Data) -> Box<Diagnostic> {
    let path = &data.path;
    let Some(format) = DataFormat::of_file(path) else {
        let help = "save the rows as .jsonl, .json, .csv, .tsv, .parquet or .xlsx; if they are in such a format, rename the file";
        return data_error(data, format!("`{path}` does not have the extension of a data file"), help);
    };
    data_error(
        data,
        format!("`{path}` is a file, and `hf` reads a directory"),
        format!("`{format}(\"{path}\")` reads it"),
    )
}

/// The files that a glob matches, sorted by path; none if `pattern` is no glob. The folders before the first wildcard are literal.
pub fn glob_files(folder: &Path, pattern: &str) -> Vec<PathBuf> {
    if !pattern.contains(['*', '?', '[']) {
        return vec![];
    }

    let expand = |full_pattern: PathBuf| {
        // Escape the longest prefix that is an existing folder, since its name may contain characters such as `[`.
        let root = full_pattern.ancestors().skip(1).find(|path| path.is_dir()).unwrap_or(Path::new(""));
        let escaped = Path::new(&glob::Pattern::escape(root.to_str()?)).join(full_pattern.strip_prefix(root).ok()?);
        let options = glob::MatchOptions { require_literal_leading_dot: true, ..glob::MatchOptions::new() };

        // An unreadable folder stays, so that it is reported.
        let paths = glob::glob_with(escaped.to_str()?, options).ok()?.filter_map(|entry| match entry {
            // Excel keeps a lock file beside an open workbook.
            Ok(path) if path.file_name()?.as_encoded_bytes().starts_with(b"~$") => None,
            Ok(path) => (!path.is_dir()).then_some(path),
            Err(error) => Some(error.path().into()),
        });
        Some(Vec::from_iter(BTreeSet::from_iter(paths))).filter(|paths| !paths.is_empty())
    };

    [files::within(folder, pattern), pattern.into()].into_iter().find_map(expand).unwrap_or_default()
}

/// The files that a path names: one file, or a comma-separated list of files and globs.
fn listed_files(data: &Data, folder: &Path) -> Result<Vec<DataFile>> {
    // An existing path is one file, even if its name has commas or wildcards.
    if files::find(folder, &data.path).is_some() {
        // The extension `.xlsx` overrides the declared format: a user may pass a workbook to a program with `jsonl(path)`.
        let format =
            DataFormat::of_path(&data.path).filter(|format| *format == DataFormat::Xlsx).unwrap_or(data.format);
        return Ok(vec![DataFile { data: Data { format, ..data.clone() }, path: locate(data, folder)? }]);
    }

    let data_file = |path: &str, folder: &Path| -> Result<DataFile> {
        let data = Data { format: DataFormat::of_file(path).unwrap_or(data.format), path: path.into(), ..data.clone() };
        Ok(DataFile { path: locate(&data, folder)?, data })
    };

    let mut parts = vec![];
    let pieces = Vec::from_iter(data.path.split(','));
    let are_files = pieces.iter().all(|piece| files::find(folder, piece).is_some_and(|path| path.is_file()));
    for entry in if are_files { pieces } else { listed_paths(&data.path) } {
        let matches = if files::find(folder, entry).is_some() { vec![] } else { glob_files(folder, entry) };
        if matches.is_empty() {
            parts.push(data_file(entry, folder)?);
        }
        for path in matches {
            parts.push(data_file(&path.to_string_lossy(), Path::new("."))?);
        }
    }
    Ok(parts)
}

/// Resolves the declared path; `kind` names what is missing.
fn find(data: &Data, folder: &Path, kind: &str) -> Result<PathBuf> {
    files::find(folder, &data.path).ok_or_else(|| {
        let message = format!("there is no {kind} `{}`", data.path);
        data_error(data, message, files::elsewhere(folder, &data.path))
    })
}

fn file_in_directory(data: &Data, root: &Path, name: &str) -> DataFile {
    let path = root.join(name);
    let format = match dataset_files::format(name) {
        // On the Hub, a `.json` file may be JSON or JSON Lines.
        DataFormat::Json if is_json_lines(&path) => DataFormat::Jsonl,
        other => other,
    };
    let shown = Path::new(&data.path).join(name);
    // A workbook would take the split for the name of a sheet.
    DataFile { data: Data { format, path: shown.display().to_string(), split: None, ..data.clone() }, path }
}

/// Whether the text starts with an object rather than a list.
fn is_json_lines(path: &Path) -> bool {
    let Ok(input) = crate::formats::input::open(path) else {
        return false;
    };
    let bytes = std::io::BufReader::new(input.bytes).bytes().map_while(std::io::Result::ok);
    let bom = "\u{feff}".as_bytes();
    let mut text = bytes.filter(|b| !b.is_ascii_whitespace() && !bom.contains(b));
    text.next() == Some(b'{')
}

/// The relative paths of a directory's files. Follows symlinks, which the Hub cache is made of, and skips hidden folders.
fn relative_paths(root: &Path) -> Vec<String> {
    let is_hidden = |name: &std::ffi::OsStr| name.as_encoded_bytes().starts_with(b".");
    let entries = walkdir::WalkDir::new(root).follow_links(true).max_depth(MAX_DEPTH);
    let entries = entries
        .into_iter()
        .filter_entry(|entry| entry.depth() == 0 || !entry.file_type().is_dir() || !is_hidden(entry.file_name()));

    let files = entries.flatten().filter(|entry| entry.file_type().is_file());
    let paths = files.filter_map(|entry| Some(entry.path().strip_prefix(root).ok()?.to_str()?.to_string()));
    paths.collect()
}

/// Reads a file of [`dataset_files::CARDS`], up to the size limit of its front matter.
pub fn card(root: &Path, name: &str) -> Option<String> {
    let mut bytes = vec![];
    let file = std::fs::File::open(root.join(name)).ok()?;
    file.take(MAX_CARD_BYTES).read_to_end(&mut bytes).ok()?;
    Some(String::from_utf8_lossy(&bytes).into_owned())
}

/// Resolves a single-file dataset against the program's folder, then the working directory.
///
/// D300 if it is missing, a folder or a device.
fn locate(data: &Data, folder: &Path) -> Result<PathBuf> {
    let path = find(data, folder, "file")?;
    if path.is_dir() {
        let message = format!("`{}` is a folder, not a file", data.path);
        let entries = std::fs::read_dir(&path).into_iter().flatten().flatten();
        let mut names: Vec<String> = entries
            .filter_map(|entry| entry.file_name().into_string().ok())
            .filter(|name| DataFormat::of_path(name).is_some())
            .collect();
        names.sort();
        let help = match names.first() {
            Some(name) => {
                let file = Path::new(&data.path).join(name);
                format!("name a file, such as `{}`, or several by a glob", file.display())
            }
            None => "name a file, or several by a glob".into(),
        };
        return Err(data_error(data, message, help));
    }

    // A pipe or a device may never end.
    if !path.is_file() {
        let message = format!("`{}` is not a regular file", data.path);
        let help = "a dataset is a file on a disk, not a pipe or a device";
        return Err(data_error(data, message, help));
    }
    Ok(path)
}
