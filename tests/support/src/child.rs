//! The current test, run again in a child process.

use std::env;
use std::process::{Command, Stdio};

/// Set in the child.
const CHILD: &str = "RLHF_TEST_CHILD";

/// Whether this process was started by [`command`].
pub fn is_child() -> bool {
    env::var_os(CHILD).is_some()
}

/// The command that runs only the current test. Call it on the test's own thread, which libtest names after the test.
pub fn command() -> Command {
    let thread = std::thread::current();
    let test = thread.name().filter(|name| *name != "main").expect("this is the thread of a test");
    let mut command = Command::new(env::current_exe().expect("a test knows its path"));
    command.args(["--exact", test, "--nocapture"]).env(CHILD, "1");
    command
}

/// Runs a [`command`], and asserts that one test passed. The exit status does not show that: it is 0 if none ran.
pub fn assert_passes(command: &mut Command) {
    let output = command.stderr(Stdio::inherit()).output().expect("the test starts again");
    let printed = String::from_utf8_lossy(&output.stdout);
    assert!(
        output.status.success() && printed.contains(" 1 passed;"),
        "the child process: {}\n{printed}",
        output.status
    );
}

/// Whether the test has this process to itself. If not, it has passed in a child process, and the caller returns.
///
/// This is for tests that measure or change a whole process. nextest gives each test one, but `cargo test` does not.
#[must_use]
pub fn is_alone() -> bool {
    if !is_child() {
        assert_passes(&mut command());
    }
    is_child()
}
