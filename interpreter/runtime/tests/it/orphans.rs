//! An orphaned rank exits when its launcher is gone.

use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Command, Stdio};

#[test]
fn blocked_rank_exits_when_its_launcher_is_gone() {
    let folder = tempfile::tempdir().expect("a temporary directory");
    // The job is a FIFO without a writer, so the rank blocks, as it would while waiting for another rank.
    let job = folder.path().join("job.json");
    let status = Command::new("mkfifo").arg(&job).status();
    assert!(status.expect("mkfifo is part of every system").success());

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
