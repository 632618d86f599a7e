//! `rlhf chat`.

use std::fs::File;
use std::process::Command;

use rlhf_test_support::Scene;

/// Prints transformers' greedy answers to the lines of its input.
const REFERENCE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/reference/chat.py");

/// Exit code, standard output and standard error of a command that reads `input`.
fn run_with_input(scene: &Scene, command: &mut Command, input: &str) -> (Option<i32>, String, String) {
    scene.write("input", input);
    let output = command.stdin(File::open(scene.path("input")).expect("it was written")).output().expect("it starts");
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    (output.status.code(), text(&output.stdout), text(&output.stderr))
}

#[test]
fn slow_chat_answers_match_transformers() {
    let scene = Scene::new();
    let variable = |name: &str| std::env::var(name).expect("./test sets it");
    let model = variable("RLHF_SMOLLM2");
    scene.write("run/metrics.jsonl", "");
    std::os::unix::fs::symlink(&model, scene.path("run/actor")).expect("a link");

    let input = "My name is Zoë.\nWhat is my name?\n/clear\nWhat is my name?\n/clear\nRepeat: 你好\n";
    let (code, expected, err) = run_with_input(
        &scene,
        Command::new(variable("RLHF_PYTHON")).args([REFERENCE, &model, "Be brief.", "12"]),
        input,
    );
    assert_eq!(code, Some(0), "{err}");

    let (code, out, err) = run_with_input(
        &scene,
        &mut scene.command(&["chat", "run", "--system", "Be brief.", "--max-tokens", "12"]),
        input,
    );
    assert_eq!((code, out), (Some(0), expected), "{err}");
}

#[test]
fn chat_refuses_an_overlong_message_and_continues() {
    let scene = Scene::new();
    let chat = |input: &str| run_with_input(&scene, &mut scene.command(&["chat", "model", "--max-tokens", "4"]), input);
    let (code, out, err) = chat(&format!("{}\n1 + 1 =\n", "1 + ".repeat(5000)));
    assert!(code == Some(1) && err.contains("positions"), "{err}");
    assert_eq!(out, chat("1 + 1 =\n").1);
    assert!(out.ends_with('\n'));
}

#[test]
fn chat_reports_a_missing_run_or_model() {
    let scene = Scene::new();
    scene.write("runs/a-1/metrics.jsonl", "");
    for (path, message) in [("runs/a-1", "contains no language model"), ("runs/a-2", "runs/a-1")] {
        let ran = scene.rlhf(&["chat", path]);
        assert!(ran.code > 0 && ran.err.contains(message), "{}", ran.err);
    }
}
