//! The workers' Python package, as the user's code meets it.

use rlhf_workers::episodes::{Request, RewardUse};
use rlhf_workers::reward::RunContext;
use serde_json::json;

use crate::common::{Folder, ask};

/// Scores one call of a function with this body.
fn score(body: &str) -> f64 {
    let source = format!("import sys, traceback\ndef score(): {body}");
    let folder = Folder::new("RLHF_PYTHON", &[("user.py", &source), ("process.py", "SCORE = 7")]);
    let reward = r#"reward r() -> float = python("user.py:score")"#;
    folder.score(reward, json!([[]]), &RunContext::default()).unwrap()[0]
}

#[test]
fn package_is_not_on_the_command_line() {
    assert!(score("return len(str(sys.orig_argv))") < 2000.0);
}

#[test]
fn package_hides_no_module_of_the_user() {
    assert_eq!(score("import process; return process.SCORE"), 7.0);
}

#[test]
fn package_frames_have_a_file_and_a_source_line() {
    let caller = "frame = traceback.extract_stack()[-2]";
    let check = "frame.filename == '<rlhf>/reward/driver.py' and 'function(' in frame.line";
    assert_eq!(score(&format!("{caller}; return {check}")), 1.0);
}

#[test]
fn package_reaches_new_interpreters_when_a_thread_prevents_forking() {
    let source = "import threading\n\
        threading.Thread(target=threading.Event().wait, daemon=True).start()\n\
        def run(seed): return seed";
    let folder = Folder::new("RLHF_PYTHON", &[("user.py", source)]);
    let mut env = folder.start(r#"env e() = agent("user.py:run", turns: 1)"#, RewardUse::Read).unwrap();

    assert_eq!(ask(&mut env, Request::Reset { arguments: json!({}), seed: 5 }).unwrap().reward, 5.0);
}
