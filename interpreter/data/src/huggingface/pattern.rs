//! Glob patterns with the rules of `datasets`.

use glob::MatchOptions;

/// Metadata files, which only match a pattern that names them.
const METADATA_FILES: [&str; 6] =
    ["README.md", "config.json", "dataset_info.json", "dataset_infos.json", "dummy_data.zip", "dataset_dict.json"];

const OPTIONS: MatchOptions =
    MatchOptions { case_sensitive: true, require_literal_separator: true, require_literal_leading_dot: false };

/// A glob: `*` matches within a folder, `**` any number of folders.
#[derive(Clone, Debug)]
pub(crate) struct Pattern(glob::Pattern);

impl Pattern {
    /// Compiles a pattern; the error is a message.
    pub fn new(text: &str) -> Result<Pattern, String> {
        let bare = text.trim_start_matches("./");
        let pattern = glob::Pattern::new(bare);
        pattern.map(Pattern).map_err(|e| format!("`{text}` is not a valid path pattern: {}", e.msg))
    }

    /// The pattern's source.
    pub fn text(&self) -> &str {
        self.0.as_str()
    }

    /// Whether the pattern has no wildcards.
    pub fn is_exact(&self) -> bool {
        !self.text().contains(['*', '?', '['])
    }

    /// Whether a path matches. Hidden files, folders like `__pycache__` and metadata files must be named explicitly.
    pub fn matches(&self, path: &str) -> bool {
        let pattern = self.text();
        let is_unnamed_metadata = || METADATA_FILES.contains(&file_name(path)) && file_name(path) != file_name(pattern);
        self.0.matches_with(path, OPTIONS) && !is_unnamed_metadata() && count_hidden(path) == count_hidden(pattern)
    }
}

fn file_name(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or_default()
}

/// The numbers of hidden components and of folders starting with `__` in a path.
fn count_hidden(path: &str) -> (usize, usize) {
    let hidden = path.split('/').filter(|part| part.starts_with('.'));
    let folders = path.rsplit('/').skip(1).filter(|p| p.starts_with("__"));
    (hidden.count(), folders.count())
}
