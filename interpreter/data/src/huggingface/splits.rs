//! Infers splits from file names, by the rules of `data_files.py` in `datasets`.
//!
//! | files (the first rule that matches applies) | splits |
//! |---|---|
//! | `data/NAME-00000-of-00002.parquet` | each NAME |
//! | folders with a keyword in their name: `train/`, `my-test_2/` | those of the keywords |
//! | files with a keyword in their name: `train1.jsonl`, `x.test.csv` | those of the keywords |
//! | any file | `train` |
//!
//! A keyword is delimited by hyphens, underscores, dots, spaces or digits.

use std::collections::BTreeSet;

use super::pattern::Pattern;

/// The standard splits with their keywords.
const KEYWORDS: [(&str, &[&str]); 3] = [
    ("train", &["train", "training"]),
    ("validation", &["validation", "valid", "dev", "val"]),
    ("test", &["test", "testing", "eval", "evaluation"]),
];

const IN_FOLDERS: [&str; 4] =
    ["**/WORD/**", "**/WORD[-._ 0-9]*/**", "**/*[-._ 0-9]WORD/**", "**/*[-._ 0-9]WORD[-._ 0-9]*/**"];

const IN_NAMES: [&str; 2] = ["**/WORD[-._ 0-9]*", "**/*[-._ 0-9]WORD[-._ 0-9]*"];

/// A split and the patterns of its files.
#[derive(Clone, Debug)]
pub(crate) struct Split {
    pub name: String,
    pub patterns: Vec<Pattern>,
}

impl Split {
    /// Whether a path is one of its files.
    pub fn has(&self, path: &str) -> bool {
        self.patterns.iter().any(|p| p.matches(path))
    }
}

/// Infers the splits of `paths`: train, validation and test first, then the others by name.
pub(crate) fn by_names(paths: &[&str]) -> Vec<Split> {
    let sharded = sharded(paths);
    if !sharded.is_empty() {
        return sharded;
    }

    // Most files have no keyword, which is faster to check than the patterns.
    let words = || KEYWORDS.iter().flat_map(|(_, words)| words.iter());
    let has_keyword = |path: &&&str| words().any(|word| path.contains(word));
    let candidates: Vec<&str> = paths.iter().filter(has_keyword).copied().collect();
    let has_files = |split: &Split| candidates.iter().any(|path| split.has(path));
    for templates in [&IN_FOLDERS[..], &IN_NAMES] {
        let splits = KEYWORDS.iter().map(|(name, words)| {
            let templates = words.iter().flat_map(|word| templates.iter().map(move |f| (f, word)));
            split(name, templates.map(|(template, word)| template.replace("WORD", word)))
        });
        let splits: Vec<Split> = splits.filter(has_files).collect();
        if !splits.is_empty() {
            return splits;
        }
    }

    vec![split("train", ["**".to_string()])]
}

fn sharded(paths: &[&str]) -> Vec<Split> {
    let in_data = paths.iter().filter_map(|path| path.strip_prefix("data/"));
    let shards = in_data.filter(|name| !name.contains('/')).filter_map(Shard::of);
    let names: BTreeSet<&str> = shards.filter_map(|s| s.split()).collect();

    let mut names = Vec::from_iter(names);
    let rank = |name: &str| KEYWORDS.iter().position(|(standard, _)| *standard == name);
    names.sort_by_key(|name| rank(name).unwrap_or(KEYWORDS.len()));
    names.into_iter().map(|name| split(name, [shards_of(&format!("data/{name}-"))])).collect()
}

/// The split of the shards with this name in any folder, such as `train_sft-00000-of-00002.parquet`.
pub(crate) fn of_shards(name: &str, paths: &[&str]) -> Option<Split> {
    let shards = paths.iter().filter_map(|path| Shard::of(path));
    let before: BTreeSet<&str> = shards.filter(|s| s.split() == Some(name)).map(|s| s.before).collect();
    (!before.is_empty()).then(|| split(name, before.into_iter().map(shards_of)))
}

/// The pattern of all shards with this prefix.
fn shards_of(before: &str) -> String {
    let number = "[0-9]".repeat(5);
    format!("{}{number}-of-{number}*.*", glob::Pattern::escape(before))
}

/// Builds a split from this module's patterns, which are all valid.
fn split(name: &str, patterns: impl IntoIterator<Item = String>) -> Split {
    let patterns = patterns.into_iter().filter_map(|p| Pattern::new(&p).ok());
    Split { name: name.into(), patterns: patterns.collect() }
}

/// The standard split of a keyword.
pub(crate) fn of_keyword(word: &str) -> Option<&'static str> {
    let known = KEYWORDS.iter().find(|(_, words)| words.contains(&word));
    known.map(|(name, _)| *name)
}

/// A shard's file name: `train-00000-of-00002.parquet`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Shard<'n> {
    /// The path before the index.
    pub before: &'n str,
    /// The shard's index, from 0 or from 1.
    pub index: usize,
    pub count: usize,
    /// The path after the count.
    pub after: &'n str,
}

impl<'n> Shard<'n> {
    /// Parses the last `NNNNN-of-NNNNN` of a path.
    pub fn of(path: &'n str) -> Option<Shard<'n>> {
        let (head, tail) = path.rsplit_once("-of-")?;
        let (before, index) = head.split_at_checked(head.len().checked_sub(5)?)?;
        let (count, after) = tail.split_at_checked(5)?;
        let number = |digits: &str| if digits.starts_with('+') { None } else { digits.parse::<usize>().ok() };
        Some(Shard { before, index: number(index)?, count: number(count)?, after })
    }

    /// The split name in the prefix.
    pub fn split(&self) -> Option<&'n str> {
        let name = self.before.rsplit('/').next()?.strip_suffix('-')?;
        Some(name).filter(|name| !name.is_empty())
    }

    /// The path of the sibling shard `index`.
    pub fn path(&self, index: usize) -> String {
        format!("{}{index:05}-of-{:05}{}", self.before, self.count, self.after)
    }
}
