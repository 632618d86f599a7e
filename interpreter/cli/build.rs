//! Tells `rlhf` its version with the commit, and how it is linked.

use std::env;
use std::path::Path;
use std::process::Command;

fn main() {
    println!("cargo:rerun-if-changed=build.rs");
    println!("cargo:rerun-if-env-changed=RLHF_COMMIT");
    let commit = env::var("RLHF_COMMIT").ok().or_else(commit);
    let commit = commit.unwrap_or_else(|| "unknown commit".into());
    println!("cargo:rustc-env=RLHF_VERSION={} ({commit})", env!("CARGO_PKG_VERSION"));
    // At a fixed address the loader has no addresses to write into its tables, which is a third of the time that
    // `rlhf check` takes to start.
    if env::var("CARGO_CFG_TARGET_OS").is_ok_and(|os| os == "linux") {
        println!("cargo:rustc-link-arg-bin=rlhf=-no-pie");
    }
}

/// None for sources that came without their history; a repository around them is another project's.
fn commit() -> Option<String> {
    let git = |words: &[&str]| {
        let output = Command::new("git").args(words).output().ok()?;
        output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_string())
    };
    if !Path::new("../../.git").exists() {
        return None;
    }
    let moves = git(&["rev-parse", "--git-path", "logs/HEAD"]);
    if let Some(moves) = moves.filter(|path| Path::new(path).exists()) {
        println!("cargo:rerun-if-changed={moves}");
    }
    git(&["rev-parse", "--short", "HEAD"])
}
