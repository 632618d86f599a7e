//! The commit of a checkout. The build script includes this file too.

use std::path::Path;
use std::process::Command;

/// The abbreviated commit. `None` for sources without their history: a repository around them is another project's.
pub fn commit(checkout: &Path) -> Option<String> {
    checkout.join(".git").exists().then(|| rev_parse(checkout, &["--short", "HEAD"]))?
}

/// The output of a successful `git rev-parse`.
pub fn rev_parse(checkout: &Path, arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").arg("rev-parse").args(arguments).current_dir(checkout).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_string())
}
