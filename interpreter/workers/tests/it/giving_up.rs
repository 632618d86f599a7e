//! Cancellation. The flags of `progress` are global, so this test runs in a process of its own.

#![cfg(target_os = "linux")]

use std::sync::atomic::Ordering;
use std::time::Duration;

use rlhf_base::progress;
use rlhf_workers::episodes::{Request, RewardUse};
use rlhf_workers::reward::RunContext;

use crate::common::{Folder, reset};

const USER: &str = r#"
import os, time
def hangs():
    with open(os.path.dirname(__file__) + "/pids", "a") as file:
        print(os.getpid(), file=file)
    time.sleep(9999)
def raises():
    raise KeyError
class Game:
    def reset(self): pass
    def step(self, text): hangs()
    def close(self): hangs()
"#;

#[test]
fn cancellation_ends_hanging_calls_and_their_processes() {
    if !rlhf_test_support::child::is_alone() {
        return;
    }

    let folder = Folder::new("RLHF_PYTHON", &[("user.py", USER)]);
    let start_workers =
        |name: &str| folder.start_workers(&format!("reward r() -> float = python(\"user.py:{name}\", otherwise: 0)"));
    let hangs = start_workers("hangs");
    let raises = start_workers("raises");
    let place = |_| String::new();
    let env = "env e() = python(\"user.py:Game\", turns: 2, otherwise: 0)";
    let mut env = folder.start(env, RewardUse::Unread).unwrap();
    reset(&mut env, 1);

    assert!(raises.score(&[vec![]], &RunContext::default(), &place).is_ok());
    progress::stopping_flag().store(true, Ordering::SeqCst);
    assert!(raises.score(&[vec![]], &RunContext::default(), &place).is_err());

    let text = String::new();
    let calls = vec![];
    env.submit(0, &Request::Turn { text, calls });
    std::thread::scope(|scope| {
        let scored = scope.spawn(|| hangs.score(&[vec![]], &RunContext::default(), &place));
        while folder.read("pids").lines().count() < 2 {
            std::thread::sleep(Duration::from_millis(10));
        }
        // Neither has a `timeout`.
        let steps = progress::steps();
        assert!(env.poll(Duration::from_millis(250)).unwrap().is_empty());
        assert_eq!(progress::steps(), steps);
        progress::cancel();
        assert!(env.poll(Duration::from_secs(9999)).is_err());
        assert!(scored.join().unwrap().is_err());
    });

    drop((hangs, env));
    let pids = folder.read("pids");
    assert_eq!(pids.lines().count(), 3, "`close` was called");
    for pid in pids.lines() {
        assert!(!std::path::Path::new("/proc").join(pid).exists());
    }
}
