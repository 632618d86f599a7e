//! Where the stand-in GPU is: included by tests that start executables on it.

use std::path::{Path, PathBuf};
use std::process::Command;

/// Where the libraries are, built if need be.
pub fn libraries() -> PathBuf {
    let out = Path::new(env!("CARGO_TARGET_TMPDIR")).join("gpu");
    let mut above = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors();
    let build = above.find_map(|folder| {
        let build = folder.join("tests/gpu/build");
        build.is_file().then_some(build)
    });
    let built = Command::new(build.expect("it is in this checkout")).arg(&out).status();
    assert!(built.expect("bash is here").success());
    out
}
