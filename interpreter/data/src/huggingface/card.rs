//! Reads the configurations and splits that a Hugging Face dataset card declares.

use super::yaml::Yaml;

/// Files with this metadata: the card's front matter, and a YAML file that overrides it.
pub const CARDS: [&str; 2] = ["README.md", ".huggingface.yaml"];

/// One item of `configs:`.
#[derive(Debug, PartialEq)]
pub(crate) struct Configuration {
    pub name: String,
    /// Whether it is used when none is named.
    pub default: bool,
    /// `data_dir`: the folder of its files.
    pub folder: Option<String>,
    /// `data_files`: each split with its glob patterns. Without it, splits are inferred from file names.
    pub splits: Option<Vec<(String, Vec<String>)>>,
}

/// The declared configurations in order, possibly none. `text` reads a file of [`CARDS`].
///
/// The error names the file and the problem.
pub(crate) fn configurations(text: &dyn Fn(&str) -> Option<String>) -> Result<Vec<Configuration>, String> {
    for name in CARDS.into_iter().rev() {
        let Some(text) = text(name) else { continue };
        let yaml = if name.ends_with(".md") { front_matter(&text) } else { Some(text.as_str()) };
        // Other metadata is not parsed, so errors in it do not matter.
        let Some(yaml) = yaml.filter(|yaml| yaml.lines().any(|l| l.starts_with("configs"))) else {
            continue;
        };

        let yaml = Yaml::read(yaml).map_err(|e| format!("{name} is no YAML: {e}"))?;
        let declared = yaml.get("configs").and_then(Yaml::list);
        if let Some(declared) = declared.filter(|declared| !declared.is_empty()) {
            let parsed: Result<Vec<_>, _> = declared.iter().map(|item| configuration(item)).collect();
            let mut configs = parsed.map_err(|e| format!("{name}: {e}"))?;
            if !configs.iter().any(|config| config.default) {
                let described = described(&yaml);
                for config in &mut configs {
                    config.default = Some(&config.name) == described.as_ref();
                }
            }
            return Ok(configs);
        }
    }
    Ok(vec![])
}

/// The YAML front matter between two `---` lines.
fn front_matter(text: &str) -> Option<&str> {
    let text = text.trim_start_matches('\u{feff}').trim_start();
    let rest = text.strip_prefix("---")?;
    if !rest.starts_with(['\n', '\r']) {
        return None;
    }

    let mut end = 0;
    for line in rest.split_inclusive('\n') {
        if end > 0 && line.trim_end() == "---" {
            return Some(&rest[..end]);
        }
        end += line.len();
    }
    None
}

/// The configuration that `dataset_info` describes, if it describes a single one.
fn described(document: &Yaml) -> Option<String> {
    let info = document.get("dataset_info")?;
    let only = match info.list() {
        Some([item]) => &**item,
        Some(_) => return None,
        None => info,
    };
    only.get("config_name").and_then(text)
}

fn configuration(yaml: &Yaml) -> Result<Configuration, String> {
    let name = yaml.get("config_name").and_then(text);
    let name = name.ok_or("an item of `configs` has no `config_name`")?;

    let invalid_files =
        || format!("`data_files` of `{name}` is neither a path, a list of paths, nor a list of `split` and `path`");
    let splits = match yaml.get("data_files") {
        None => None,
        Some(files) => Some(splits(files).ok_or_else(invalid_files)?),
    };

    let default = yaml.get("default").and_then(text);
    Ok(Configuration {
        default: name == "default" || default.is_some_and(|d| matches!(&*d.to_lowercase(), "true" | "yes" | "on")),
        folder: yaml.get("data_dir").and_then(text),
        splits,
        name,
    })
}

/// Parses the three forms of `data_files`.
fn splits(files: &Yaml) -> Option<Vec<(String, Vec<String>)>> {
    let split = |item: &Yaml| {
        let name = item.get("split").and_then(text)?;
        Some((name, paths(item.get("path")?)?))
    };
    match files.list() {
        Some(items) if items.iter().any(|item| matches!(**item, Yaml::Map(_))) => {
            items.iter().map(|item| split(item)).collect()
        }
        _ => Some(vec![("train".into(), paths(files)?)]),
    }
}

fn paths(yaml: &Yaml) -> Option<Vec<String>> {
    match yaml.list() {
        Some(paths) => paths.iter().map(|path| text(path)).collect(),
        None => text(yaml).map(|path| vec![path]),
    }
}

fn text(yaml: &Yaml) -> Option<String> {
    yaml.text().map(String::from)
}
