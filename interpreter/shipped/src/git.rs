//! The commit of a checkout. The build script includes this file too.

use std::path::Path;
use std::process::Command;

/// Returns the abbreviated commit, or `None` if the checkout has no `.git`. Git is not asked then, since it might find
/// the repository of another project in a parent folder.
pub fn commit(checkout: &Path) -> Option<String> {
    if !checkout.join(".git").exists() {
        return None;
    }
    rev_parse(checkout, &["--short", "HEAD"])
}

/// The output of a successful `git rev-parse`.
pub fn rev_parse(checkout: &Path, arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").arg("rev-parse").args(arguments).current_dir(checkout).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_string())
}
