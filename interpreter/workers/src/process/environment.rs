//! Environment variables of reward processes: hides secrets and restores the library path.

use std::env;
use std::ffi::{OsStr, OsString};
use std::process::Command;

use rlhf_base::secrets::is_secret;

/// The dynamic linker's search path.
pub const LIBRARY_PATH: &str = if cfg!(target_os = "macos") { "DYLD_LIBRARY_PATH" } else { "LD_LIBRARY_PATH" };

/// A rank's copy of [`LIBRARY_PATH`] from before libtorch was added.
pub const USERS_LIBRARY_PATH: &str = "RLHF_USERS_LIBRARY_PATH";

/// The default of a rank's `GLIBC_TUNABLES`, which asks for transparent huge pages.
pub const HUGE_PAGES: &str = "glibc.malloc.hugetlb=1";

/// Lists the hidden variables for the worker, so that it can tell when the user's code needs one.
const HIDDEN: &str = "RLHF_HIDDEN";

/// Gives a command the user's environment without secrets, except those that are `named`.
pub(crate) fn prepare(command: &mut Command, named: &[String]) {
    let hidden = hidden_names(named);
    for name in &hidden {
        command.env_remove(name);
    }
    command.env(HIDDEN, hidden.join(OsStr::new(" ")));
    // The iteration order of a set of strings must be reproducible.
    command.env("PYTHONHASHSEED", env::var_os("PYTHONHASHSEED").unwrap_or("0".into()));

    // Hundreds of small workers would each round their heap up to huge pages.
    if env::var("GLIBC_TUNABLES").as_deref() == Ok(HUGE_PAGES) {
        command.env_remove("GLIBC_TUNABLES");
    }
    restore_libraries(command);
    super::gpu::select(command);
}

/// The variables that look like secrets, except those that are `named`.
pub(super) fn hidden_names(named: &[String]) -> Vec<OsString> {
    let is_hidden = |(name, value): &(OsString, OsString)| {
        let name = name.to_string_lossy().into_owned();
        is_secret(&name, &value.to_string_lossy()) && !named.contains(&name)
    };
    env::vars_os().filter(is_hidden).map(|(name, _)| name).collect()
}

/// Restores the user's library path: their Python may have another torch, which must not load the rank's libtorch.
fn restore_libraries(command: &mut Command) {
    match env::var_os(USERS_LIBRARY_PATH) {
        Some(path) if path.is_empty() => command.env_remove(LIBRARY_PATH),
        Some(path) => command.env(LIBRARY_PATH, path),
        None => return,
    };
    command.env_remove(USERS_LIBRARY_PATH);
}
