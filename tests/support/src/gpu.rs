//! The stand-in GPU of `tests/gpu`.
//!
//! libtorch looks for GPUs once in a process, so a test starts itself again with the stand-in's libraries before all others.

use std::env;
use std::path::PathBuf;
use std::process::Command;

use crate::{child, profile_folder, root};

/// The folder of the stand-in's libraries, which are built if they are out of date.
pub fn libraries() -> PathBuf {
    build("tests/gpu/build", "gpu")
}

/// The folder of the dry card's driver for rlhf's probe, which only describes GPUs.
pub fn probed_driver() -> PathBuf {
    build("tests/dry/probed/build", "probed")
}

fn build(script: &str, name: &str) -> PathBuf {
    let folder = profile_folder().with_file_name("tmp").join(name);
    let built = Command::new(root().join(script)).arg(&folder).status();
    assert!(built.expect("bash starts").success(), "{script} has failed");
    folder
}

/// The command that runs the current test on the stand-in, with these variables set.
pub fn command(settings: &[(&str, &str)]) -> Command {
    let others = env::var_os("LD_LIBRARY_PATH").unwrap_or_default();
    let paths = std::iter::once(libraries()).chain(env::split_paths(&others));
    let mut command = child::command();
    command.env("LD_LIBRARY_PATH", env::join_paths(paths).expect("paths without colons"));
    command.envs(settings.iter().copied());
    command
}

/// Whether this process has the stand-in's libraries. If not, the test has passed in a child process that has them and
/// these variables, and the caller returns.
#[must_use]
pub fn is_loaded(settings: &[(&str, &str)]) -> bool {
    if !child::is_child() {
        child::assert_passes(&mut command(settings));
    }
    child::is_child()
}
