//! Which files are which split where only their names say it: the rules of `datasets` (its `data_files.py`).
//!
//! | the first of these that there is | splits |
//! |---|---|
//! | `data/NAME-00000-of-00002.parquet` | each NAME |
//! | folders with a keyword in their name: `train/`, `my-test_2/` | those of the keywords |
//! | files with a keyword in their name: `train1.jsonl`, `x.test.csv` | those of the keywords |
//! | any file | `train` |
//!
//! A keyword is a word of its own: between hyphens, underscores, dots, blanks or digits.

use std::collections::BTreeSet;

use super::pattern::Pattern;

/// What a split is called, with the words that stand for it.
const KEYWORDS: [(&str, &[&str]); 3] = [
    ("train", &["train", "training"]),
    ("validation", &["validation", "valid", "dev", "val"]),
    ("test", &["test", "testing", "eval", "evaluation"]),
];

const IN_FOLDERS: [&str; 4] = [
    "**/WORD/**",
    "**/WORD[-._ 0-9]*/**",
    "**/*[-._ 0-9]WORD/**",
    "**/*[-._ 0-9]WORD[-._ 0-9]*/**",
];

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

/// The splits of files with these paths: train, validation and test first, others by their names.
pub(crate) fn by_names(paths: &[&str]) -> Vec<Split> {
    let sharded = sharded(paths);
    if !sharded.is_empty() {
        return sharded;
    }
    // Of many files most have no word that counts, which is known sooner than that no pattern fits.
    let words = || KEYWORDS.iter().flat_map(|(_, words)| words.iter());
    let worded = |path: &&&str| words().any(|word| path.contains(word));
    let worded: Vec<&str> = paths.iter().filter(worded).copied().collect();
    let there = |split: &Split| worded.iter().any(|path| split.has(path));
    for forms in [&IN_FOLDERS[..], &IN_NAMES] {
        let splits = KEYWORDS.iter().map(|(name, words)| {
            let forms = words
                .iter()
                .flat_map(|word| forms.iter().map(move |f| (f, word)));
            split(name, forms.map(|(form, word)| form.replace("WORD", word)))
        });
        let splits: Vec<Split> = splits.filter(there).collect();
        if !splits.is_empty() {
            return splits;
        }
    }
    vec![split("train", ["**".to_string()])]
}

fn sharded(paths: &[&str]) -> Vec<Split> {
    let inside = paths.iter().filter_map(|path| path.strip_prefix("data/"));
    let shards = inside
        .filter(|name| !name.contains('/'))
        .filter_map(Shard::of);
    let names: BTreeSet<&str> = shards.filter_map(|s| s.split()).collect();
    let usual = KEYWORDS.iter().map(|(name, _)| *name);
    let others = names
        .iter()
        .copied()
        .filter(|n| !usual.clone().any(|u| u == *n));
    let names = usual
        .clone()
        .filter(|name| names.contains(name))
        .chain(others);
    names
        .map(|name| split(name, [shards_of(&format!("data/{name}-"))]))
        .collect()
}

/// The split whose name is that of shards in any folder, such as `train_sft-00000-of-00002.parquet`.
pub(crate) fn of_shards(name: &str, paths: &[&str]) -> Option<Split> {
    let shards = paths.iter().filter_map(|path| Shard::of(path));
    let before: BTreeSet<&str> = shards
        .filter(|s| s.split() == Some(name))
        .map(|s| s.before)
        .collect();
    (!before.is_empty()).then(|| split(name, before.into_iter().map(shards_of)))
}

/// The pattern of all shards with the same text before their number.
fn shards_of(before: &str) -> String {
    let number = "[0-9]".repeat(5);
    format!("{}{number}-of-{number}*.*", glob::Pattern::escape(before))
}

/// All patterns are made of those above, which are right.
fn split(name: &str, patterns: impl IntoIterator<Item = String>) -> Split {
    let patterns = patterns.into_iter().filter_map(|p| Pattern::new(&p).ok());
    Split {
        name: name.into(),
        patterns: patterns.collect(),
    }
}

/// The split that a word stands for.
pub(crate) fn of_keyword(word: &str) -> Option<&'static str> {
    let known = KEYWORDS.iter().find(|(_, words)| words.contains(&word));
    known.map(|(name, _)| *name)
}

/// A file that says how many there are: `train-00000-of-00002.parquet`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Shard<'n> {
    /// What is before the number.
    pub before: &'n str,
    /// From 0, or from 1.
    pub index: usize,
    pub count: usize,
    /// What is after the count.
    pub after: &'n str,
}

impl<'n> Shard<'n> {
    /// Reads the last such numbers of a path.
    pub fn of(path: &'n str) -> Option<Shard<'n>> {
        let (head, tail) = path.rsplit_once("-of-")?;
        let (before, index) = head.split_at_checked(head.len().checked_sub(5)?)?;
        let (count, after) = tail.split_at_checked(5)?;
        let number = |digits: &str| {
            digits
                .bytes()
                .all(|b| b.is_ascii_digit())
                .then(|| digits.parse().ok())
        };
        Some(Shard {
            before,
            index: number(index)??,
            count: number(count)??,
            after,
        })
    }

    /// The split it names.
    pub fn split(&self) -> Option<&'n str> {
        let name = self.before.rsplit('/').next()?.strip_suffix('-')?;
        Some(name).filter(|name| !name.is_empty())
    }

    /// The path of another one of them.
    pub fn path(&self, index: usize) -> String {
        format!(
            "{}{index:05}-of-{:05}{}",
            self.before, self.count, self.after
        )
    }
}
