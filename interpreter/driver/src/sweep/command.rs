//! The command line of a sweep, from which the command that adds seeds to it is made.

use std::path::{Path, PathBuf};

use rlhf_base::secrets;
use serde::{Deserialize, Serialize};

use crate::shell::quoted;

/// The options that [`SweepCommand::with_seeds`] gives anew. Each takes a value.
const REPLACED: [&str; 2] = ["--seeds", "--out"];
/// The options that only choose the form of one command's output.
const DROPPED: [&str; 1] = ["--json"];

/// The latest command that has run a sweep.
#[derive(Debug, Serialize, Deserialize)]
pub struct SweepCommand {
    /// The working directory, to which the paths among the arguments are relative.
    folder: PathBuf,
    /// The arguments after `rlhf sweep`, without the options that are replaced or dropped.
    arguments: Vec<String>,
}

impl SweepCommand {
    /// Records the `arguments` after `rlhf sweep`. It is none if they have a secret, without which the command would not work,
    /// or if the working directory has no name that JSON can hold.
    pub fn new(arguments: &[String]) -> Option<SweepCommand> {
        let mut values = arguments.iter().map(|word| word.replace(r"\,", ","));
        if values.any(|value| secrets::mask(&value) != value) {
            return None;
        }

        let (options, positional) = split(arguments);
        let mut kept = vec![];
        let mut words = options.iter();
        while let Some(word) = words.next() {
            let name = word.split_once('=').map_or(word.as_str(), |(name, _)| name);
            if REPLACED.contains(&word.as_str()) {
                words.next();
            } else if !REPLACED.contains(&name) && !DROPPED.contains(&name) {
                kept.push(word.clone());
            }
        }
        kept.extend_from_slice(positional);

        let folder = std::env::current_dir().ok().filter(|folder| folder.to_str().is_some())?;
        Some(SweepCommand { folder, arguments: kept })
    }

    /// The shell command that gives the sweep in `dir` this many seeds, from the current working directory.
    pub fn with_seeds(&self, dir: &Path, seeds: usize) -> String {
        let is_elsewhere = std::env::current_dir().is_ok_and(|current| current != self.folder);
        let absolute = std::path::absolute(dir).ok().filter(|_| is_elsewhere);
        let out = absolute.as_deref().unwrap_or(dir).display().to_string();

        let (options, positional) = split(&self.arguments);
        let added = ["--seeds".into(), seeds.to_string(), format!("--out={out}")];
        let words = options.iter().chain(&added).chain(positional).map(|word| quoted(word));
        let command = format!("rlhf sweep {}", Vec::from_iter(words).join(" "));
        if is_elsewhere { format!("(cd {} && {command})", quoted(&self.folder.display().to_string())) } else { command }
    }
}

/// Splits arguments before `--`, after which none is an option.
fn split(arguments: &[String]) -> (&[String], &[String]) {
    arguments.split_at(arguments.iter().position(|word| word == "--").unwrap_or(arguments.len()))
}
