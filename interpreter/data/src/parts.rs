//! The files of a data set.

use std::path::{Path, PathBuf};

use rlhf_base::{Result, files};
use rlhf_lang::diag::Diagnostic;
use rlhf_lang::graph::{Data, DataFormat};

use crate::huggingface::dataset_files;

/// One file of a data set.
#[derive(Clone, Debug, PartialEq)]
pub struct Part {
    /// The declaration as it would be of this file alone: its format and its path as messages show it.
    pub data: Data,
    /// Where it is.
    pub path: PathBuf,
}

/// How deep a data set's directory is looked through.
const DEPTH: usize = 12;

/// So many bytes of a card are read; its head may name a thousand configurations.
const LONGEST_HEAD: u64 = 16 << 20;

/// The files of a data set in the order of its rows: one, or those of a Hugging Face directory that are the
/// split. A path is looked for in the program's folder and in the working directory.
///
/// D300 when there is none, or what is there is of another kind.
pub fn parts(data: &Data, folder: &Path) -> Result<Vec<Part>> {
    if data.format != DataFormat::Hf {
        let path = match data.format {
            // Numbered rows are made, not read: their file is an empty one.
            DataFormat::Range => "/dev/null".into(),
            _ => locate(data, folder)?,
        };
        let data = data.clone();
        return Ok(vec![Part { data, path }]);
    }
    let fail = |message: String, help: String| {
        Box::new(Diagnostic::error("D300", data.path_span, message).help(help))
    };
    let Some(root) = files::find(folder, &data.path) else {
        let message = format!("there is no directory `{}`", data.path);
        return Err(fail(message, files::elsewhere(folder, &data.path)));
    };
    if !root.is_dir() {
        let message = format!("`{}` is a file, and `hf` reads a directory", data.path);
        let format = DataFormat::of_path(&data.path).unwrap_or(DataFormat::Jsonl);
        return Err(fail(
            message,
            format!("`{format}(\"{}\")` reads it", data.path),
        ));
    }
    let names = dataset_files::select(data, &names(&root), &|name| card(&root, name))?;
    Ok(names
        .iter()
        .map(|name| of_directory(data, &root, name))
        .collect())
}

fn of_directory(data: &Data, root: &Path, name: &str) -> Part {
    let path = root.join(name);
    let format = match dataset_files::format(name) {
        // On the hub, what ends in .json has either form.
        DataFormat::Json if one_a_line(&path) => DataFormat::Jsonl,
        other => other,
    };
    let shown = Path::new(&data.path).join(name);
    Part {
        data: Data {
            format,
            path: shown.display().to_string(),
            ..data.clone()
        },
        path,
    }
}

/// Whether the text begins with an object rather than with a list of them.
fn one_a_line(path: &Path) -> bool {
    use std::io::Read;
    let Ok(input) = crate::formats::input::open(path) else {
        return false;
    };
    let bytes = std::io::BufReader::new(input.bytes)
        .bytes()
        .map_while(std::io::Result::ok);
    let mark = "\u{feff}".as_bytes();
    let mut text = bytes.filter(|b| !b.is_ascii_whitespace() && !mark.contains(b));
    text.next() == Some(b'{')
}

/// The files of a directory by their paths in it. Folders are followed through links, of which the hub's
/// cache is made, and hidden ones are left alone.
fn names(root: &Path) -> Vec<String> {
    let hidden = |name: &std::ffi::OsStr| name.as_encoded_bytes().starts_with(b".");
    let entries = walkdir::WalkDir::new(root)
        .follow_links(true)
        .max_depth(DEPTH);
    let entries = entries.into_iter();
    let entries = entries
        .filter_entry(|e| e.depth() == 0 || !e.file_type().is_dir() || !hidden(e.file_name()));
    let files = entries.flatten().filter(|e| e.file_type().is_file());
    let paths = files.filter_map(|e| Some(e.path().strip_prefix(root).ok()?.to_str()?.to_string()));
    paths.collect()
}

/// What is in one of [`dataset_files::CARDS`], as far as its head may be long.
pub fn card(root: &Path, name: &str) -> Option<String> {
    use std::io::Read;
    let mut bytes = vec![];
    let file = std::fs::File::open(root.join(name)).ok()?;
    file.take(LONGEST_HEAD).read_to_end(&mut bytes).ok()?;
    Some(String::from_utf8_lossy(&bytes).into_owned())
}

/// The file of a data set of one file, looked for in the program's folder and in the working directory.
///
/// D300 when there is none, or when it is a folder or a device.
fn locate(data: &Data, folder: &Path) -> Result<PathBuf> {
    let fail = |message: String, help: String| {
        Box::new(Diagnostic::error("D300", data.path_span, message).help(help))
    };
    let Some(path) = files::find(folder, &data.path) else {
        let message = format!("there is no file `{}`", data.path);
        return Err(fail(message, files::elsewhere(folder, &data.path)));
    };
    if path.is_dir() {
        let message = format!("`{}` is a folder, not a file", data.path);
        let inside = std::fs::read_dir(&path).into_iter().flatten().flatten();
        let mut names: Vec<String> = inside
            .filter_map(|e| e.file_name().into_string().ok())
            .filter(|name| DataFormat::of_path(name).is_some())
            .collect();
        names.sort();
        let help = match names.first() {
            Some(name) => {
                let file = Path::new(&data.path).join(name);
                format!("a data set is one file, such as `{}`", file.display())
            }
            None => "a data set is one file".into(),
        };
        return Err(fail(message, help));
    }
    // A pipe or a device may never come to its end.
    if !path.is_file() {
        let message = format!("`{}` is not a regular file", data.path);
        let help = "a data set is a file on a disk, not a pipe or a device";
        return Err(fail(message, help.into()));
    }
    Ok(path)
}
