//! Markdown pages whose fenced blocks are tests.

pub mod diff;

use std::ops::Range;

use rlhf_test_support::root;

/// The command that rewrites what is generated from the sources.
pub const UPDATE: &str = "tests/update";

/// Whether pages are rewritten rather than compared.
pub fn updating() -> bool {
    std::env::var_os("UPDATE_SPEC").is_some_and(|v| v == "1")
}

/// The text of a file of the repository.
pub fn read(path: &str) -> String {
    let at = root().join(path);
    std::fs::read_to_string(&at).unwrap_or_else(|e| panic!("{path}: {e}"))
}

pub struct Page {
    /// The path from the root of the repository.
    pub path: String,
    pub name: String,
    /// The page's Markdown.
    pub text: String,
}

/// A fenced block.
pub struct Block {
    /// The words of the fence's info string.
    pub info: Vec<String>,
    /// The block's lines.
    pub text: String,
    /// The byte range of the block's lines in the page.
    pub range: Range<usize>,
    /// The page and the line of the fence, for messages.
    pub place: String,
}

/// The pages of the manual.
pub fn pages() -> Vec<Page> {
    pages_in("docs")
}

/// The pages of a folder and its subfolders in order, without their READMEs.
pub fn pages_in(folder: &str) -> Vec<Page> {
    let paths = markdown_files(folder).into_iter();
    let paths = paths.filter(|path| !path.ends_with("/README.md"));
    let pages: Vec<Page> = paths.map(Page::read).collect();
    assert!(!pages.is_empty(), "{folder} has no pages");
    pages
}

/// Sorted paths of the Markdown files under a folder of the repository.
pub fn markdown_files(folder: &str) -> Vec<String> {
    let mut paths = vec![];
    for entry in std::fs::read_dir(root().join(folder)).expect("the folder is there") {
        let entry = entry.expect("an entry");
        let path = format!("{folder}/{}", entry.file_name().display());
        if path.ends_with(".md") {
            paths.push(path);
        } else if entry.path().is_dir() && entry.file_name() != "node_modules" {
            paths.extend(markdown_files(&path));
        }
    }
    paths.sort();
    paths
}

impl Page {
    /// Reads the page at a path of the repository.
    pub fn read(path: String) -> Page {
        Page { text: read(&path), name: path.rsplit('/').next().unwrap_or(&path).to_string(), path }
    }

    /// The page's fenced blocks, in order.
    pub fn blocks(&self) -> Vec<Block> {
        let mut blocks = vec![];

        // The open block's info string, the offset of its text, and the line of its fence.
        let mut open: Option<(Vec<String>, usize, usize)> = None;
        let mut offset = 0;
        for (number, line) in self.text.split_inclusive('\n').enumerate() {
            let next = offset + line.len();
            if let Some(info) = line.strip_prefix("```") {
                match open.take() {
                    None => {
                        let info = info.split_whitespace().map(str::to_string).collect();
                        open = Some((info, next, number + 1));
                    }
                    Some((info, from, fence)) => blocks.push(Block {
                        info,
                        text: self.text[from..offset].to_string(),
                        range: from..offset,
                        place: format!("{}:{fence}", self.path),
                    }),
                }
            }
            offset = next;
        }

        assert!(open.is_none(), "{}: a block is not closed", self.name);
        blocks
    }

    /// Writes a text over a range of the page.
    pub fn rewrite(&self, parts: &[(Range<usize>, String)]) {
        let mut text = self.text.clone();
        let mut parts: Vec<_> = parts.iter().collect();
        parts.sort_by_key(|(range, _)| std::cmp::Reverse(range.start));
        for (range, new) in parts {
            text.replace_range(range.clone(), new);
        }
        let path = root().join(&self.path);
        std::fs::write(path, text).expect("pages can be written");
    }
}

impl Block {
    /// Whether the info string has this word.
    pub fn is(&self, word: &str) -> bool {
        self.info.iter().any(|w| w == word)
    }

    /// The value of `key=value` in the info string.
    pub fn option(&self, key: &str) -> Option<&str> {
        self.info.iter().find_map(|w| w.strip_prefix(key)?.strip_prefix('='))
    }

    /// The language.
    pub fn language(&self) -> &str {
        self.info.first().map_or("", String::as_str)
    }
}
