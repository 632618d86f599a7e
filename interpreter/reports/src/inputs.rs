//! The files that made a run's results, and their comparison between runs.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::run::Run;

/// A file or a set of files that a run has read.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Input {
    pub kind: InputKind,
    /// The path or id as the program has it. Code within the program's folder is relative to that.
    pub path: String,
    pub sha256: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum InputKind {
    Code,
    Data,
    Weights,
    /// A checkpoint's configuration, tokenizer and chat template.
    Config,
    /// The file of a `template:`.
    Template,
}

impl Input {
    /// Whether both are of the same file, whatever its contents.
    pub fn is_same_file(&self, other: &Input) -> bool {
        self.kind == other.kind && self.path == other.path
    }

    /// The entry of this input in a [`Change`](crate::Change).
    pub fn edit_item(&self) -> String {
        format!("{self} was edited")
    }

    /// Finds the files that occur in `inputs` with more than one checksum, and returns one `Input` for each such file.
    pub fn changed<'i>(inputs: impl IntoIterator<Item = &'i Input>) -> Vec<&'i Input> {
        let mut versions: BTreeMap<_, BTreeSet<&Input>> = BTreeMap::new();
        for input in inputs {
            versions.entry((input.kind, &input.path)).or_default().insert(input);
        }
        // Only a changed file has a second version.
        versions.into_values().filter_map(|versions| versions.into_iter().nth(1)).collect()
    }
}

impl fmt::Display for Input {
    fn fmt(&self, f: &mut fmt::Formatter) -> fmt::Result {
        let part = match self.kind {
            InputKind::Weights => "the checkpoint ",
            InputKind::Config => "the configuration or tokenizer of ",
            InputKind::Code | InputKind::Data | InputKind::Template => "",
        };
        write!(f, "{part}`{}`", self.path)
    }
}

/// A sentence that names the inputs which differ between these runs or within one.
pub fn warning(runs: &[&Run]) -> Option<String> {
    let changed =
        Vec::from_iter(Input::changed(runs.iter().flat_map(|run| &run.inputs)).iter().map(ToString::to_string));
    (!changed.is_empty()).then(|| format!("These results come from different versions of {}.", changed.join(", ")))
}
