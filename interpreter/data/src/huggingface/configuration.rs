//! Selects the configuration and the split of a Hugging Face dataset.

use std::collections::BTreeSet;

use rlhf_graph::{Data, DataFormat};

use super::card::{self, Configuration};
use super::dataset_files::SelectError;
use super::pattern::Pattern;
use super::splits::{self, Split};

/// A data file of the dataset.
#[derive(Clone, Copy, Debug)]
pub(crate) struct File<'n> {
    /// Path within the dataset.
    pub path: &'n str,
    /// Path relative to the configuration's folder.
    pub inner: &'n str,
}

/// The files and splits of one configuration.
pub(crate) struct ConfigFiles<'n> {
    pub files: Vec<File<'n>>,
    splits: Vec<Split>,
    /// Whether the card declares the splits.
    declared: bool,
}

/// Selects the configuration that the program asks for with `config:`, or else the default one. The name is looked up
/// in the dataset card first, and otherwise taken as the name of a folder.
pub(crate) fn choose<'n>(
    data: &Data,
    files: Vec<File<'n>>,
    read_card: &dyn Fn(&str) -> Option<String>,
) -> Result<ConfigFiles<'n>, SelectError> {
    let id = &data.path;
    if files.is_empty() {
        let extensions: Vec<&str> = DataFormat::FILES.iter().map(|format| format.name()).collect();
        let help = format!("supported files end in .{}", extensions.join(", ."));
        return Err((format!("`{id}` has no file with rows"), help));
    }

    let card_error = |what: String| {
        let help = "`configs` in its YAML header assigns files to splits; without it, the file names do";
        (format!("`{id}` cannot be read: {what}"), help.into())
    };
    let declared = card::configurations(read_card).map_err(card_error)?;
    let chosen = match &data.config {
        Some(name) => declared.iter().find(|c| c.name == *name),
        None => default_config(id, &declared)?,
    };

    let files: Vec<File> = match (chosen.map(|c| &c.folder), &data.config) {
        (Some(Some(folder)), _) => files.into_iter().filter_map(|file| file.inside(folder)).collect(),
        (None, Some(name)) => {
            let in_folder = Vec::from_iter(files.iter().filter_map(|file| file.below(name)));
            if !in_folder.is_empty() {
                in_folder
            } else if declared.is_empty() && name == "default" {
                // `datasets` calls the whole dataset `default` if its card names no configuration.
                files
            } else {
                return Err(unknown_config(id, name, &declared, &files));
            }
        }
        _ => files,
    };

    let Some(declared_splits) = chosen.and_then(|c| c.splits.as_ref()) else {
        let paths: Vec<&str> = files.iter().map(|file| file.inner).collect();
        let splits = splits::by_names(&paths);
        return Ok(ConfigFiles { files, splits, declared: false });
    };
    let split = |(name, paths): &(String, Vec<String>)| {
        let patterns = paths.iter().map(|path| Pattern::new(path));
        let patterns = patterns.collect::<Result<_, _>>()?;
        Ok(Split { name: name.clone(), patterns })
    };
    let splits = declared_splits.iter().map(split).collect::<Result<_, _>>();
    Ok(ConfigFiles { files, splits: splits.map_err(card_error)?, declared: true })
}

/// The only configuration, or the default one.
fn default_config<'c>(id: &str, declared: &'c [Configuration]) -> Result<Option<&'c Configuration>, SelectError> {
    let defaults = Vec::from_iter(declared.iter().filter(|c| c.default));
    match (declared, &defaults[..]) {
        ([], _) => Ok(None),
        ([one], _) | (_, &[one]) => Ok(Some(one)),
        ([first, ..], _) => {
            let names = quoted(&declared.iter().map(|c| c.name.as_str()).collect());
            Err((
                format!("`{id}` has the configurations {names}, and none was chosen"),
                format!("as in `hf(\"{id}\", config: \"{}\")`", first.name),
            ))
        }
    }
}

fn unknown_config(id: &str, name: &str, declared: &[Configuration], files: &[File]) -> SelectError {
    let named: BTreeSet<&str> = declared.iter().map(|c| c.name.as_str()).collect();
    let folders = files.iter().filter_map(|f| f.path.rsplit_once('/'));
    let folders = folders.map(|(folder, _)| folder.split('/').next_back().unwrap_or(folder));
    let help = match declared {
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

    /// The file relative to a card's `data_dir`.
    fn inside(self, folder: &str) -> Option<File<'n>> {
        let folder = folder.trim_start_matches("./").trim_end_matches('/');
        let inner = match folder {
            "" | "." => self.path,
            _ => self.path.strip_prefix(folder)?.strip_prefix('/')?,
        };
        Some(File { inner, ..self })
    }

    /// The file relative to a folder of this name at any depth.
    fn below(&self, name: &str) -> Option<File<'n>> {
        let mut at = 0;
        for part in self.path.split('/') {
            at += part.len() + 1;
            if part == name {
                let inner = self.path.get(at..)?;
                return Some(File { inner, ..*self });
            }
        }
        None
    }

    /// Makes another path of the dataset relative to the same folder.
    pub fn inner_of<'p>(&self, path: &'p str) -> &'p str {
        path.get(self.path.len() - self.inner.len()..).unwrap_or(path)
    }
}

impl ConfigFiles<'_> {
    /// The paths of the files that belong to any split.
    pub fn paths_in_splits(&self) -> Vec<&str> {
        let files = self.files.iter().filter(|file| self.splits.iter().any(|split| split.has(file.inner)));
        files.map(|file| file.path).collect()
    }

    /// Selects the split that the program asks for; by default `train`, or the only split.
    ///
    /// If no split has the requested name and the card declares none, shards named like `NAME-00000-of-00002` in any
    /// folder match. Last, a synonym matches, such as `dev` for `validation`.
    pub fn split(&self, data: &Data) -> Result<Split, SelectError> {
        let id = &data.path;
        let names: BTreeSet<&str> = self.splits.iter().map(|s| s.name.as_str()).collect();
        let by_name = |name: &str| self.splits.iter().find(|s| s.name == name).cloned();
        let Some(requested) = &data.split else {
            let only = (self.splits.len() == 1).then(|| self.splits[0].clone());
            return by_name("train").or(only).ok_or_else(|| {
                let first = names.first().unwrap_or(&"train");
                (
                    format!("`{id}` has the splits {}, and none was chosen", quoted(&names)),
                    format!("as in `hf(\"{id}\", split: \"{first}\")`"),
                )
            });
        };

        let paths: Vec<&str> = self.files.iter().map(|f| f.inner).collect();
        let by_shard_name = || if self.declared { None } else { splits::of_shards(requested, &paths) };
        let by_synonym = || {
            let wanted = splits::of_keyword(requested)?;
            let mut synonyms = self.splits.iter().filter(|s| splits::of_keyword(&s.name) == Some(wanted));
            let first = synonyms.next()?;
            let is_ambiguous = synonyms.next().is_some();
            if is_ambiguous { None } else { Some(first.clone()) }
        };

        let split = by_name(requested).or_else(by_shard_name).or_else(by_synonym);
        split.ok_or_else(|| {
            if requested.contains(['[', '+']) {
                return (
                    format!("`{requested}` is a slice or a combination of splits, and `hf` reads one whole split"),
                    format!(
                        "in Python, `load_dataset(\"{id}\", split=\"{requested}\").to_json(\"part.jsonl\")` writes these rows, \
                         and `jsonl(\"part.jsonl\")` reads them"
                    ),
                );
            }
            let help = format!("it has {}", quoted(&names));
            (format!("`{id}` has no split `{requested}`"), help)
        })
    }
}

/// Lists names as `` `a`, `b` ``, abbreviating a long list.
fn quoted(names: &BTreeSet<&str>) -> String {
    const MAX_SHOWN: usize = 12;
    let shown: Vec<String> = names.iter().take(MAX_SHOWN).map(|name| format!("`{name}`")).collect();
    match names.len().saturating_sub(MAX_SHOWN) {
        0 => shown.join(", "),
        more => format!("{} and {more} more", shown.join(", ")),
    }
}
