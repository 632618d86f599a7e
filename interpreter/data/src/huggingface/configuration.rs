//! Which configuration of a Hugging Face data set is meant, and what splits it has.

use std::collections::BTreeSet;

use rlhf_lang::graph::{Data, DataFormat};

use super::card::{self, Configuration};
use super::dataset_files::Refusal;
use super::pattern::Pattern;
use super::splits::{self, Split};

/// A file with rows.
#[derive(Clone, Copy, Debug)]
pub(crate) struct File<'n> {
    /// Its path in the data set.
    pub path: &'n str,
    /// Its path below the folder of the configuration.
    pub inner: &'n str,
}

/// What there is to choose a split from.
pub(crate) struct Set<'n> {
    pub files: Vec<File<'n>>,
    splits: Vec<Split>,
    /// The card names the splits.
    said: bool,
}

/// The configuration that the declaration names, else the one to take where none is named. A name is that of
/// the card, or that of a folder.
pub(crate) fn choose<'n>(
    data: &Data,
    files: Vec<File<'n>>,
    text: &dyn Fn(&str) -> Option<String>,
) -> Result<Set<'n>, Refusal> {
    let id = &data.path;
    if files.is_empty() {
        let endings: Vec<&str> = DataFormat::FILES.iter().map(|f| f.name()).collect();
        let help = format!("files that are read end in .{}", endings.join(", ."));
        return Err((format!("`{id}` has no file with rows"), help));
    }
    let wrong = |what: String| {
        let help =
            "`configs` in its head says which files are which split; without it their names do";
        (format!("`{id}` cannot be read: {what}"), help.into())
    };
    let said = card::configurations(text).map_err(wrong)?;
    let chosen = match &data.config {
        Some(name) => said.iter().find(|c| c.name == *name),
        None => usual(id, &said)?,
    };
    let files: Vec<File> = match (chosen, &data.config) {
        (
            Some(Configuration {
                folder: Some(folder),
                ..
            }),
            _,
        ) => files.into_iter().filter_map(|f| f.inside(folder)).collect(),
        (None, Some(name)) => match files.iter().filter_map(|f| f.below(name)).collect() {
            // As `datasets` calls all of a set whose card names none.
            none if Vec::is_empty(&none) && said.is_empty() && name == "default" => files,
            none if none.is_empty() => return Err(unknown(id, name, &said, &files)),
            below => below,
        },
        _ => files,
    };
    let Some(named) = chosen.and_then(|c| c.splits.as_ref()) else {
        let paths: Vec<&str> = files.iter().map(|f| f.inner).collect();
        let splits = splits::by_names(&paths);
        return Ok(Set {
            files,
            splits,
            said: false,
        });
    };
    let split = |(name, paths): &(String, Vec<String>)| {
        let patterns = paths.iter().map(|path| Pattern::new(path));
        let patterns = patterns.collect::<Result<_, _>>()?;
        Ok(Split {
            name: name.clone(),
            patterns,
        })
    };
    let splits = named.iter().map(split).collect::<Result<_, _>>();
    Ok(Set {
        files,
        splits: splits.map_err(wrong)?,
        said: true,
    })
}

/// The one configuration, or the one that is the default.
fn usual<'c>(id: &str, said: &'c [Configuration]) -> Result<Option<&'c Configuration>, Refusal> {
    let defaults = said.iter().filter(|c| c.default);
    let defaults: Vec<&Configuration> = match said {
        [] => return Ok(None),
        [one] => vec![one],
        _ => defaults.collect(),
    };
    match defaults[..] {
        [one] => Ok(Some(one)),
        _ => {
            let all = said.iter().map(|c| c.name.as_str()).collect();
            Err((
                format!(
                    "`{id}` has the configurations {}, and none is named",
                    quoted(&all)
                ),
                format!("as in `hf(\"{id}\", config: \"{}\")`", said[0].name),
            ))
        }
    }
}

fn unknown(id: &str, name: &str, said: &[Configuration], files: &[File]) -> Refusal {
    let named: BTreeSet<&str> = said.iter().map(|c| c.name.as_str()).collect();
    let folders = files.iter().filter_map(|f| f.path.rsplit_once('/'));
    let folders = folders.map(|(folder, _)| folder.split('/').next_back().unwrap_or(folder));
    let help = match said {
        [] => match folders.collect::<BTreeSet<_>>() {
            none if none.is_empty() => "it has one configuration: leave out `config:`".into(),
            folders => format!("it has the folders {}", quoted(&folders)),
        },
        _ => format!("it has {}", quoted(&named)),
    };
    (format!("`{id}` has no configuration `{name}`"), help)
}

impl<'n> File<'n> {
    pub fn new(path: &'n str) -> File<'n> {
        File { path, inner: path }
    }

    /// Seen from the folder that a card names.
    fn inside(self, folder: &str) -> Option<File<'n>> {
        let folder = folder.trim_start_matches("./").trim_end_matches('/');
        let inner = match folder {
            "" | "." => self.path,
            _ => self.path.strip_prefix(folder)?.strip_prefix('/')?,
        };
        Some(File { inner, ..self })
    }

    /// Seen from a folder with this name, wherever it is.
    fn below(&self, name: &str) -> Option<File<'n>> {
        let (mut at, parts) = (0, self.path.split('/'));
        for part in parts {
            at += part.len() + 1;
            if part == name {
                let inner = self.path.get(at..)?;
                return Some(File { inner, ..*self });
            }
        }
        None
    }

    /// Another path of the data set, seen from the same folder.
    pub fn inner_of<'p>(&self, path: &'p str) -> &'p str {
        path.get(self.path.len() - self.inner.len()..)
            .unwrap_or(path)
    }
}

impl Set<'_> {
    /// The split that the declaration names, else `train` or the only one. Another word for it does as well, and
    /// the name of shards outside of `data/` where no card names the splits.
    pub fn split(&self, data: &Data) -> Result<Split, Refusal> {
        let id = &data.path;
        let names: BTreeSet<&str> = self.splits.iter().map(|s| s.name.as_str()).collect();
        let called = |name: &str| self.splits.iter().find(|s| s.name == name).cloned();
        let Some(asked) = &data.split else {
            let only = self
                .splits
                .first()
                .filter(|_| self.splits.len() == 1)
                .cloned();
            return called("train").or(only).ok_or_else(|| {
                let first = names.first().unwrap_or(&"train");
                (
                    format!(
                        "`{id}` has the splits {}, and none is named",
                        quoted(&names)
                    ),
                    format!("as in `hf(\"{id}\", split: \"{first}\")`"),
                )
            });
        };
        let paths: Vec<&str> = self.files.iter().map(|f| f.inner).collect();
        let shards = || splits::of_shards(asked, &paths).filter(|_| !self.said);
        let keyword = || {
            let wanted = splits::of_keyword(asked)?;
            let mut same = self
                .splits
                .iter()
                .filter(|s| splits::of_keyword(&s.name) == Some(wanted));
            same.next().filter(|_| same.next().is_none()).cloned()
        };
        let found = called(asked).or_else(shards).or_else(keyword);
        found.ok_or_else(|| {
            if asked.contains(['[', '+']) {
                return (
                    format!("`{asked}` is a part of a split or several, and `hf` reads one whole"),
                    format!(
                        "in Python, `load_dataset(\"{id}\", split=\"{asked}\").to_json(\"part.jsonl\")` writes these rows, \
                         and `jsonl(\"part.jsonl\")` reads them"
                    ),
                );
            }
            let help = format!("it has {}", quoted(&names));
            (format!("`{id}` has no split `{asked}`"), help)
        })
    }
}

/// `` `a`, `b` ``, the first of many.
fn quoted(names: &BTreeSet<&str>) -> String {
    const SHOWN: usize = 12;
    let shown: Vec<String> = names
        .iter()
        .take(SHOWN)
        .map(|name| format!("`{name}`"))
        .collect();
    match names.len().saturating_sub(SHOWN) {
        0 => shown.join(", "),
        more => format!("{} and {more} more", shown.join(", ")),
    }
}
