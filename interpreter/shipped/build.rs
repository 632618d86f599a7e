//! Embeds the commit, unless `RLHF_COMMIT` gives it or the feature `clone` reads it at run time.

#[path = "src/git.rs"]
mod git;

use std::env;
use std::path::Path;

fn main() {
    println!("cargo:rerun-if-env-changed=RLHF_COMMIT");
    if env::var_os("RLHF_COMMIT").is_some() || env::var_os("CARGO_FEATURE_CLONE").is_some() {
        return;
    }

    let checkout = Path::new("../..");
    let Some(commit) = git::commit(checkout) else { return };
    println!("cargo:rustc-env=RLHF_COMMIT={commit}");

    // The reflog changes with every commit and checkout.
    let reflog = git::rev_parse(checkout, &["--git-path", "logs/HEAD"]).map(|path| checkout.join(path));
    if let Some(reflog) = reflog.filter(|path| path.exists()) {
        println!("cargo:rerun-if-changed={}", reflog.display());
    }
}
