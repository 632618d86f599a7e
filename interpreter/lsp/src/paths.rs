//! Conversions between document URIs and file paths.

use std::path::{Component, Path, PathBuf};
use std::str::FromStr;

use lsp_types::Uri;
use url::Url;

/// Converts a URI to a path; `None` for an unsaved document.
pub fn path_of(uri: &Uri) -> Option<PathBuf> {
    let url = Url::parse(uri.as_str()).ok()?;
    let path = url.to_file_path().ok()?;
    Some(normalize(&path))
}

/// Converts a path to a URI.
pub fn uri_of(path: &Path) -> Option<Uri> {
    let absolute = std::path::absolute(path).ok()?;
    let url = Url::from_file_path(normalize(&absolute)).ok()?;
    Uri::from_str(url.as_str()).ok()
}

/// Removes `.` and `..` from a path, so that two spellings of it compare equal.
pub fn normalize(path: &Path) -> PathBuf {
    let mut normal = PathBuf::new();
    for part in path.components() {
        match part {
            Component::CurDir => {}
            Component::ParentDir => {
                normal.pop();
            }
            part => normal.push(part),
        }
    }
    normal
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn path_of_inverts_uri_of() {
        let path = std::env::temp_dir().join("ein Ordner/ä#1.rlhf");
        let uri = uri_of(&path).expect("an absolute path has an address");
        assert_eq!(path_of(&uri), Some(normalize(&path)));
    }

    #[test]
    fn path_of_is_none_for_an_unsaved_document() {
        let uri = Uri::from_str("untitled:Untitled-1").expect("an address");
        assert_eq!(path_of(&uri), None);
    }

    #[test]
    fn normalize_resolves_dots() {
        assert_eq!(normalize(Path::new("/a/./b/../c.rlhf")), Path::new("/a/c.rlhf"));
    }
}
