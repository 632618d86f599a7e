//! Resolves the paths that a program names, and suggests similar names.

use std::path::{Path, PathBuf};

/// Resolves `path` against the program's folder, then the working directory; the first that exists.
pub fn find(folder: &Path, path: &str) -> Option<PathBuf> {
    [within(folder, path), PathBuf::from(path)].into_iter().find(|p| p.exists())
}

/// Joins `path` to the program's folder, without a leading `./`. A leading `~` is the home directory.
pub fn within(folder: &Path, path: &str) -> PathBuf {
    if let (Ok(rest), Some(home)) = (Path::new(path).strip_prefix("~"), std::env::home_dir()) {
        return home.join(rest);
    }
    if folder == Path::new(".") { PathBuf::from(path) } else { folder.join(path) }
}

/// The sibling of `path` with the most similar name.
pub fn nearest(path: &Path) -> Option<PathBuf> {
    let wanted = path.file_name()?.to_string_lossy().into_owned();
    let entries = std::fs::read_dir(crate::disk::parent(path)).ok()?;
    let names = Vec::from_iter(entries.filter_map(|entry| entry.ok()?.file_name().into_string().ok()));

    // A common extension makes all names more alike, so the bound is higher.
    most_similar(&wanted, names.iter().map(String::as_str), 0.8).map(|name| path.with_file_name(name))
}

/// The candidate most similar to `wanted`, if any is close enough. A common beginning counts most, as in `answer` and `answers_list`.
pub fn alike<'a>(wanted: &str, candidates: impl Iterator<Item = &'a str>) -> Option<&'a str> {
    most_similar(wanted, candidates, 0.75)
}

fn most_similar<'a>(wanted: &str, candidates: impl Iterator<Item = &'a str>, min_score: f64) -> Option<&'a str> {
    candidates
        .map(|candidate| (strsim::jaro_winkler(wanted, candidate), candidate))
        .filter(|(score, _)| *score > min_score)
        .max_by(|a, b| a.0.total_cmp(&b.0))
        .map(|(_, candidate)| candidate)
}

/// Help text for a missing file. It suggests the most similar name in the folders that [`find`] searches.
pub fn elsewhere(folder: &Path, path: &str) -> String {
    let name_of = |path: &Path| path.file_name().unwrap_or_default().to_string_lossy().into_owned();
    let similarity = |near: &PathBuf| strsim::jaro_winkler(&name_of(Path::new(path)), &name_of(near));
    let candidates = [nearest(Path::new(path)), nearest(&within(folder, path))].into_iter().flatten();

    match candidates.max_by(|a, b| similarity(a).total_cmp(&similarity(b))) {
        Some(near) => format!("a similar name exists: `{}`", near.display()),
        None if path.starts_with("~/") || Path::new(path).is_absolute() => {
            format!("looked for `{}`", within(folder, path).display())
        }
        None => format!("looked in the program's folder (`{}`) and in the working directory", folder.display()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn find_prefers_the_programs_folder_to_the_working_directory() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        // Tests run in the crate's folder, which has this file too.
        let beside_program = dir.path().join("Cargo.toml");
        assert_eq!(find(dir.path(), "Cargo.toml"), Some("Cargo.toml".into()));

        std::fs::write(&beside_program, "").expect("a small file");
        assert_eq!(find(dir.path(), "Cargo.toml"), Some(beside_program));
        assert_eq!(find(dir.path(), "nothing"), None);
    }

    #[test]
    fn help_for_a_missing_file_suggests_the_nearest_name() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        std::fs::write(dir.path().join("sums.jsonl"), "").expect("a small file");
        assert!(elsewhere(dir.path(), "summs.jsonl").ends_with("sums.jsonl`"));
        assert!(elsewhere(dir.path(), "x").starts_with("looked in"));
    }

    #[test]
    fn help_for_a_missing_file_prefers_a_nearer_name_in_the_working_directory() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        std::fs::write(dir.path().join("Carrgo.tsv"), "").expect("a small file");
        // Tests run in the crate's folder.
        assert_eq!(elsewhere(dir.path(), "Carrgo.toml"), "a similar name exists: `Cargo.toml`");
    }
}
