//! An orphaned rank exits when its launcher is gone.

use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Command, Stdio};

#[test]
fn a_rank_that_waits_for_others_ends_when_nobody_listens_to_it() {
    let folder = tempfile::tempdir().expect("a temporary directory");
    // Reading its job, it waits for a writer that never comes, as it could wait for another rank.
    let job = folder.path().join("job.json");
    let made = Command::new("mkfifo").arg(&job).status();
    assert!(made.expect("mkfifo is part of every system").success());
    let mut rank = Command::new(env!("CARGO_BIN_EXE_rlhf-rank"))
        .arg("run")
        .arg(&job)
        .args(["--rank", "1", "--ranks", "2", "--meet", "127.0.0.1:1"])
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .process_group(0)
        .spawn()
        .expect("the rank starts");
    drop(rank.stdin.take());
    assert_eq!(rank.wait().expect("it ends").signal(), Some(9));
}
