//! Runs against mocks of external services: engines, judges, the hub, and the evaluation harness.

mod engine_server;
mod engines;
mod harness;
mod hub;
mod judges;
mod marked_secrets;

use std::path::Path;

use rlhf_test_support::http::{self, Reply, Request};
use rlhf_test_support::{Ran, Scene};

/// The value of the variable `KEY` and of the hub's token.
const SECRET: &str = "hf_neverShown0123";

/// `rlhf WORDS` with these variables. Neither what it prints nor a file that it leaves has the secret.
fn rlhf(scene: &Scene, words: &[&str], variables: &[(&str, &str)]) -> Ran {
    let mut command = scene.command(words);
    command.env("KEY", SECRET).env("HF_HOME", scene.path("home")).env_remove("HF_TOKEN");
    if !variables.is_empty() {
        command.env_remove("HF_HUB_OFFLINE").envs(variables.iter().copied());
    }

    let output = command.output().expect("rlhf starts");
    let [out, err] = [output.stdout, output.stderr].map(|text| String::from_utf8_lossy(&text).into_owned());
    assert!(!out.contains(SECRET) && !err.contains(SECRET), "{out}{err}");
    assert_no_secret(&scene.path(""));

    // Messages are wrapped.
    let err = err.replace('│', " ").split_whitespace().collect::<Vec<_>>().join(" ");
    Ran { code: output.status.code().unwrap_or(-1), out, err }
}

fn run(scene: &Scene, words: &[&str]) -> Ran {
    rlhf(scene, &[&["run", "--threads", "1"], words].concat(), &[])
}

fn assert_no_secret(path: &Path) {
    match std::fs::read_dir(path) {
        Ok(entries) => entries.flatten().for_each(|entry| assert_no_secret(&entry.path())),
        Err(_) => {
            let bytes = std::fs::read(path).unwrap_or_default();
            assert!(!String::from_utf8_lossy(&bytes).contains(SECRET), "{}", path.display());
        }
    }
}

/// Starts a server, and returns its URL.
fn serve(answer: impl Fn(&Request) -> Reply + Send + Sync + 'static) -> String {
    http::serve(move |request| {
        if request.headers.contains_key("authorization") {
            assert_no_secret_in_command_lines();
        }
        answer(request)
    })
}

/// A mock calls this while a request with the secret is pending, so a failure leaves that request unanswered.
fn assert_no_secret_in_command_lines() {
    for process in std::fs::read_dir("/proc").into_iter().flatten().flatten() {
        assert_no_secret(&process.path().join("cmdline"));
    }
}

#[track_caller]
fn assert_says(ran: &Ran, code: i32, words: &[&str]) {
    assert!(ran.code == code && words.iter().all(|word| ran.err.contains(word)), "{words:?}: {} {}", ran.code, ran.err);
}

/// A metric in every iteration.
fn curve(scene: &Scene, run: &str, name: &str) -> Vec<f64> {
    let lines = scene.metrics(run, "step");
    lines.iter().map(|line| line["metrics"][name].as_f64().unwrap()).collect()
}
