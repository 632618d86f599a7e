//! Patterns of paths, as `datasets` has them.

use glob::MatchOptions;

/// Described by their names, not by patterns: they hold no rows.
const DESCRIBING: [&str; 6] = [
    "README.md",
    "config.json",
    "dataset_info.json",
    "dataset_infos.json",
    "dummy_data.zip",
    "dataset_dict.json",
];

const OPTIONS: MatchOptions = MatchOptions {
    case_sensitive: true,
    require_literal_separator: true,
    require_literal_leading_dot: false,
};

/// `*` is within a folder, `**` any number of folders.
#[derive(Clone, Debug)]
pub(crate) struct Pattern(glob::Pattern);

impl Pattern {
    /// The error says what is wrong with the text.
    pub fn new(text: &str) -> Result<Pattern, String> {
        let bare = text.trim_start_matches("./");
        let pattern = glob::Pattern::new(bare);
        pattern
            .map(Pattern)
            .map_err(|e| format!("`{text}` is no pattern of paths: {}", e.msg))
    }

    /// As it was written.
    pub fn text(&self) -> &str {
        self.0.as_str()
    }

    /// It is the path of one file.
    pub fn is_exact(&self) -> bool {
        !self.text().contains(['*', '?', '['])
    }

    /// What is hidden, lies in a folder like `__pycache__` or describes the data set has to be named by the
    /// pattern itself.
    pub fn matches(&self, path: &str) -> bool {
        let of = self.text();
        let describes = |path| DESCRIBING.contains(&name(path)) && name(path) != name(of);
        self.0.matches_with(path, OPTIONS) && !describes(path) && special(path) == special(of)
    }
}

fn name(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or_default()
}

/// How many parts of a path are hidden, and how many of its folders begin with `__`.
fn special(path: &str) -> (usize, usize) {
    let hidden = path.split('/').filter(|part| part.starts_with('.'));
    let folders = path.rsplit('/').skip(1).filter(|p| p.starts_with("__"));
    (hidden.count(), folders.count())
}
