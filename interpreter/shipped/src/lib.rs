//! The files and the commit that a build takes from its checkout: the programs in `algorithms/`, and their data.
//!
//! They are embedded. With the feature `clone`, which `./rlhf` and `./test` enable, they are read from the checkout at run time,
//! so that neither an edit to a program nor a commit compiles anything.

#[cfg(feature = "clone")]
mod git;

use std::sync::LazyLock;

/// Names and texts.
type Files = LazyLock<Vec<(&'static str, &'static str)>>;

/// The shipped programs: name and text.
pub fn algorithms() -> &'static [(&'static str, &'static str)] {
    &ALGORITHMS
}

/// Whether a text is that of a shipped program, without uncommitted edits in a clone.
pub fn is_unedited(name: &str, text: &str) -> bool {
    #[cfg(feature = "clone")]
    if let Some(checkout) = checkouts().next().filter(|checkout| checkout.join(".git").exists()) {
        let arguments = ["diff", "--quiet", "HEAD", "--", &format!("algorithms/{name}.rlhf")];
        let diff = std::process::Command::new("git").args(arguments).current_dir(checkout).output();
        if diff.is_ok_and(|diff| diff.status.code() == Some(1)) {
            return false;
        }
    }
    algorithms().contains(&(name, text))
}

/// The rows and environments of the shipped programs: each path as a program names it, and its text.
pub fn data() -> &'static [(&'static str, &'static str)] {
    &DATA
}

/// The abbreviated commit of the sources. `None` if they came without their history.
pub fn commit() -> Option<String> {
    #[cfg(feature = "clone")]
    if let Some(commit) = checkouts().find_map(|checkout| git::commit(&checkout)) {
        return Some(commit);
    }
    option_env!("RLHF_COMMIT").map(String::from)
}

#[cfg(not(feature = "clone"))]
macro_rules! files {
    ($extension:literal: $($name:literal,)*) => {
        LazyLock::new(|| vec![$(($name, include_str!(concat!("../../../algorithms/", $name, $extension))),)*])
    };
}

#[cfg(feature = "clone")]
macro_rules! files {
    ($extension:literal: $($name:literal,)*) => {
        LazyLock::new(|| [$($name,)*].into_iter().filter_map(|name| Some((name, read(name, $extension)?))).collect())
    };
}

/// The shipped programs, beginning with the tutorial's three.
static ALGORITHMS: Files = files![".rlhf":
    "sft", "reward", "ppo", "rlvr", "dpo", "raft", "grpo", "remax", "rloo", "reinforce_pp", "dapo", "dr_grpo",
    "async_grpo", "replay_grpo", "ttrl", "gigpo", "gspo", "cispo", "ipo", "kto", "orpo", "simpo", "online_dpo",
    "best_of_n", "distill", "opsd", "gdpo", "dppo", "vineppo", "gsm8k", "retry", "guess", "spiral", "sentiment",
    "family", "calculator", "countdown", "treepo", "prefix_rft", "hpt", "digits", "geometry3k",
    "centered_grpo", "multi_distill",
];

static DATA: Files = files!["":
    "envs/arithmetic.py", "envs/family.py", "envs/last_number.py", "envs/checker.py", "envs/kuhn.py", "data/deals.jsonl", "envs/secret.py",
    "data/words.jsonl", "data/words.held.jsonl", "data/demos.jsonl", "data/demos.held.jsonl", "data/labels.jsonl",
    "data/pairs.jsonl", "data/pairs.held.jsonl", "data/prompts.jsonl", "data/prompts.held.jsonl", "data/sums.jsonl", "data/sums.held.jsonl",
    "data/digits.jsonl", "data/digits.held.jsonl", "data/mistakes.jsonl", "data/mistakes.held.jsonl",
];

/// The checkout that `./rlhf` names, which may have been moved since the build, and then the one of the build.
#[cfg(feature = "clone")]
fn checkouts() -> impl Iterator<Item = std::path::PathBuf> {
    let built = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");
    std::env::var_os("RLHF_ROOT").into_iter().chain([built.into()]).map(Into::into)
}

/// The text of a file in `algorithms/`. A file that was deleted is no longer shipped.
#[cfg(feature = "clone")]
fn read(name: &str, extension: &str) -> Option<&'static str> {
    let mut paths = checkouts().map(|checkout| checkout.join(format!("algorithms/{name}{extension}")));
    paths.find_map(|path| std::fs::read_to_string(path).ok()).map(|text| &*text.leak())
}
