//! Change detection for watched paths, by content hash. Pure: the file system is passed as functions.
//!
//! A path is touched if the operating system has reported an event for it, which need not mean that its content
//! differs. An empty set of touched paths means that events were lost, so any path may have changed.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

/// State of a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Content {
    /// Missing or unreadable.
    Missing,
    /// A folder.
    Folder,
    /// A file with this hash.
    File([u8; 32]),
}

/// Absolute paths with their last known contents.
#[derive(Debug, Default)]
pub struct Inputs {
    known: BTreeMap<PathBuf, Input>,
}

#[derive(Debug)]
struct Input {
    content: Content,
    /// Target of the path, if it is a symlink.
    target: Option<PathBuf>,
}

impl Inputs {
    /// Sets the watched paths, and returns those that are new.
    pub fn replace(&mut self, paths: BTreeSet<PathBuf>, canonical: &dyn Fn(&Path) -> Option<PathBuf>) -> Vec<PathBuf> {
        self.known.retain(|path, _| paths.contains(path));
        let added = paths.into_iter().filter(|p| !self.known.contains_key(p));
        let added: Vec<PathBuf> = added.collect();
        for path in &added {
            let input = Input { content: Content::Missing, target: target(path, canonical) };
            self.known.insert(path.clone(), input);
        }
        added
    }

    /// Records the current contents of these paths.
    pub fn read(&mut self, paths: &[PathBuf], content: &dyn Fn(&Path) -> Content) {
        for path in paths {
            if let Some(input) = self.known.get_mut(path) {
                input.content = content(path);
            }
        }
    }

    /// Resolves the symlinks again.
    pub fn resolve(&mut self, canonical: &dyn Fn(&Path) -> Option<PathBuf>) {
        for (path, input) in &mut self.known {
            input.target = target(path, canonical);
        }
    }

    /// Returns the folders to watch: each path's parent, or its nearest existing ancestor.
    pub fn folders(&self, exists: &dyn Fn(&Path) -> bool) -> BTreeSet<PathBuf> {
        let paths = self.known.iter().flat_map(|(path, input)| path_and_target(path, input));
        paths
            .filter_map(|path| path.ancestors().skip(1).find(|ancestor| exists(ancestor)))
            .map(Path::to_path_buf)
            .collect()
    }

    /// Whether an ancestor of a path, or a symlink, was touched, so that the folders to watch may have changed.
    pub fn moved(&self, touched: &BTreeSet<PathBuf>) -> bool {
        touched.is_empty()
            || self.known.iter().any(|(path, input)| {
                let is_ancestor = |touched_path: &PathBuf| {
                    path_and_target(path, input)
                        .any(|watched| watched != touched_path && watched.starts_with(touched_path))
                };
                let is_link = |touched_path: &PathBuf| input.target.is_some() && path == touched_path;
                touched.iter().any(|touched_path| is_ancestor(touched_path) || is_link(touched_path))
            })
    }

    /// Whether the content of a possibly touched path has changed. Records the new content.
    pub fn changed(&mut self, touched: &BTreeSet<PathBuf>, content: &dyn Fn(&Path) -> Content) -> bool {
        let mut changed = false;
        for (path, input) in &mut self.known {
            let is_touched =
                touched.is_empty() || path_and_target(path, input).any(|p| touched.iter().any(|t| p.starts_with(t)));
            if !is_touched {
                continue;
            }
            let current = content(path);
            changed |= current != input.content;
            input.content = current;
        }
        changed
    }

    /// Counts the paths that are files or missing.
    pub fn count(&self) -> usize {
        let inputs = self.known.values();
        inputs.filter(|i| i.content != Content::Folder).count()
    }
}

fn path_and_target<'a>(path: &'a Path, input: &'a Input) -> impl Iterator<Item = &'a Path> {
    std::iter::once(path).chain(input.target.as_deref())
}

fn target(path: &Path, canonical: &dyn Fn(&Path) -> Option<PathBuf>) -> Option<PathBuf> {
    canonical(path).filter(|target| target != path)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn paths(names: &[&str]) -> BTreeSet<PathBuf> {
        names.iter().map(PathBuf::from).collect()
    }

    fn same(path: &Path) -> Option<PathBuf> {
        Some(path.into())
    }

    fn inputs(names: &[&str]) -> Inputs {
        let mut inputs = Inputs::default();
        let added = inputs.replace(paths(names), &same);
        inputs.read(&added, &|_| Content::File([1; 32]));
        inputs
    }

    const OTHER: Content = Content::File([2; 32]);

    #[test]
    fn change_detection_ignores_a_save_of_the_same_content() {
        let mut inputs = inputs(&["/a/p.rlhf"]);
        let touched = paths(&["/a/p.rlhf"]);
        assert!(!inputs.changed(&touched, &|_| Content::File([1; 32])));
        assert!(inputs.changed(&touched, &|_| OTHER));
        assert!(!inputs.changed(&touched, &|_| OTHER), "it is known now");
    }

    #[test]
    fn change_detection_does_not_read_unwatched_files() {
        let mut inputs = inputs(&["/a/p.rlhf"]);
        let touched = paths(&["/a/.p.rlhf.swp", "/a/q.rlhf", "/a/p.rlhf~"]);
        assert!(!inputs.changed(&touched, &|path| panic!("{path:?} is read")));
    }

    #[test]
    fn change_detection_rereads_the_files_in_a_touched_folder() {
        let mut inputs = inputs(&["/a/data/rows.jsonl", "/a/p.rlhf"]);
        let touched = paths(&["/a/data"]);
        let content = |path: &Path| {
            if path.ends_with("rows.jsonl") { OTHER } else { panic!("{path:?} is read") }
        };
        assert!(inputs.moved(&touched));
        assert!(inputs.changed(&touched, &content));
        assert!(!inputs.moved(&paths(&["/a/p.rlhf"])));
    }

    #[test]
    fn watched_folder_falls_back_to_the_nearest_existing_ancestor() {
        let inputs = inputs(&["/a/p.rlhf", "/a/data/deep/rows.jsonl", "/b/q.rlhf"]);
        let exists = |path: &Path| [Path::new("/a"), Path::new("/")].contains(&path);
        assert_eq!(inputs.folders(&exists), paths(&["/", "/a"]));
    }

    #[test]
    fn symlink_and_its_target_are_both_watched() {
        let mut inputs = Inputs::default();
        let resolve = |_: &Path| Some(PathBuf::from("/store/p.rlhf"));
        let added = inputs.replace(paths(&["/a/p.rlhf"]), &resolve);
        inputs.read(&added, &|_| Content::File([1; 32]));

        assert_eq!(inputs.folders(&|_| true), paths(&["/a", "/store"]));
        assert!(inputs.changed(&paths(&["/store/p.rlhf"]), &|_| OTHER));
        assert!(inputs.moved(&paths(&["/a/p.rlhf"])));
    }

    #[test]
    fn lost_events_count_as_touching_every_path() {
        let mut inputs = inputs(&["/a/p.rlhf", "/b/q.rlhf"]);
        assert!(inputs.moved(&paths(&[])));
        assert!(inputs.changed(&paths(&[]), &|_| OTHER));
    }

    #[test]
    fn replacing_watched_inputs_returns_only_added_paths() {
        let mut inputs = inputs(&["/a/p.rlhf", "/a/old.rlhf"]);
        let added = inputs.replace(paths(&["/a/p.rlhf", "/a/new.rlhf"]), &same);
        assert_eq!(added, [PathBuf::from("/a/new.rlhf")]);
        assert_eq!(inputs.count(), 2);
        assert!(!inputs.changed(&paths(&["/a/old.rlhf"]), &|_| OTHER));
    }
}
