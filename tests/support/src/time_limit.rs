//! Tests of a time limit that do not depend on the speed of the machine.

use std::fmt::Debug;
use std::time::Duration;

/// Runs `attempt` with a short time limit, and again with 5 and 25 times that limit while it returns an error.
///
/// One limit often holds for the step that is meant to time out and for healthy steps around it. `attempt` returns an error
/// if a healthy step did not finish, which may be the machine's fault. It asserts everything else, and that is never retried.
pub fn growing<T, E: Debug>(short: Duration, mut attempt: impl FnMut(Duration) -> Result<T, E>) -> Result<T, E> {
    for limit in [short, 5 * short] {
        match attempt(limit) {
            Ok(value) => return Ok(value),
            Err(error) => eprintln!("with a time limit of {limit:?}: {error:?}"),
        }
    }
    attempt(25 * short)
}

/// Polls a condition. If it never holds, the test runner's own time limit ends the test.
pub fn wait_until(mut condition: impl FnMut() -> bool) {
    while !condition() {
        std::thread::sleep(Duration::from_millis(10));
    }
}
