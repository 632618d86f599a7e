//! The environment in which reward code runs.

use std::env;
use std::process::Command;

/// The variable that the dynamic linker reads.
pub const LIBRARY_PATH: &str = match cfg!(target_os = "macos") {
    true => "DYLD_LIBRARY_PATH",
    false => "LD_LIBRARY_PATH",
};

/// In a rank: what [`LIBRARY_PATH`] was before libtorch was put into it.
pub const USERS_LIBRARY_PATH: &str = "RLHF_USERS_LIBRARY_PATH";

/// Gives a command the user's libraries: their Python may have another torch, which must not load the rank's libtorch.
pub(super) fn restore_libraries(command: &mut Command) {
    match env::var_os(USERS_LIBRARY_PATH) {
        Some(path) if path.is_empty() => command.env_remove(LIBRARY_PATH),
        Some(path) => command.env(LIBRARY_PATH, path),
        None => return,
    };
    command.env_remove(USERS_LIBRARY_PATH);
}
