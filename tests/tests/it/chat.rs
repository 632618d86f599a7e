//! `rlhf chat`.

use std::fs::File;
use std::process::Command;

use rlhf_test_support::Scene;
use serde_json::{Value, json};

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

/// Trains `run` with these arguments of `generate`, and returns its last evaluation's response to `1 + 2 =`.
fn train_with_prompt(scene: &Scene, arguments: &str) -> String {
    let row = |question: &str| {
        let turns = json!([{"role": "system", "content": "Add."}, {"role": "user", "content": question}]);
        format!("{}\n", json!({ "question": question, "turns": turns }))
    };
    scene.write("rows.jsonl", &(row("1 + 2 =") + &row("3 + 4 =")));
    scene.write("t.jinja", "{% for m in messages %}{{ m.content }}|{% endfor %}{{ tone }}");
    let program = r#"data d = jsonl("rows.jsonl") { question: text, turns: chat }
model policy = causal("./model", template: "t.jinja", optim: adamw(lr: 1e-5))
data sums = jsonl("sums.jsonl") { question: text }
step over sums[B: 2], iterations: 1 {
  gold = answer(question, "3")[W: ..4]
  train policy { minimize -mean(logp(policy, gold)) }
}
eval every 1 over d {
  roll = generate(policy, ARGUMENTS, temperature: 0)[T: ..12]
  log length: mean(len(roll, T))
}
"#;
    scene.write("p.rlhf", &program.replace("ARGUMENTS", arguments));
    scene.train(&["p.rlhf", "--out", "run"]);
    scene.lines("run/eval-rows/1.jsonl")[0]["responses"][0]["response"].as_str().expect("a text").into()
}

/// The answer to `1 + 2 =`, and standard error.
fn ask(scene: &Scene, words: &[&str]) -> (String, String) {
    let mut command = scene.command(&[&["chat", "--json", "--max-tokens", "12"], words].concat());
    let (code, out, err) = run_with_input(scene, &mut command, r#"[{"role": "user", "content": "1 + 2 ="}]"#);
    assert_eq!(code, Some(0), "{err}");
    (serde_json::from_str::<Value>(&out).expect("a message")["content"].as_str().expect("a text").into(), err)
}

#[test]
fn chat_takes_the_system_message_and_options_of_the_run() {
    let scene = Scene::new();
    let expected = train_with_prompt(&scene, r#"chat(question, system: "Add.", tone: "dry")"#);
    assert_eq!(ask(&scene, &["run"]).0, expected);
    assert_ne!(ask(&scene, &["run", "--system=", "--template-option", "tone="]).0, expected);
    let card = scene.read("run/policy/README.md");
    assert!(card.contains(r#""content": "Add.""#) && card.contains(r#""tone": "dry""#), "{card}");

    // Runs of earlier versions have no record.
    std::fs::remove_file(scene.path("run/prompting.json")).expect("it was written");
    assert_eq!(ask(&scene, &["run/policy"]).0, expected);
}

#[test]
fn chat_keeps_the_rows_system_message_without_the_data() {
    let scene = Scene::new();
    let expected = train_with_prompt(&scene, "turns");
    std::fs::remove_file(scene.path("rows.jsonl")).expect("it was written");
    let (answer, err) = ask(&scene, &["run"]);
    assert!(answer == expected && !err.contains("prompting"), "{err}");

    let (_, _, err) = run_with_input(&scene, &mut scene.command(&["chat", "run"]), "");
    assert!(err.contains(r#"system message "Add.""#), "{err}");
}

#[test]
fn chat_continues_plain_text_up_to_the_stop_string() {
    let whole = train_with_prompt(&Scene::new(), "question");
    let stop = whole.chars().rfind(char::is_ascii_alphanumeric).expect("a letter or a digit");

    let scene = Scene::new();
    train_with_prompt(&scene, &format!("question, stop: \"{stop}\", include_stop: false"));
    assert_eq!(Some(&*ask(&scene, &["run"]).0), whole.split(stop).next());
    assert_eq!(ask(&scene, &["run", "--stop="]).0, whole);
    assert_eq!(ask(&scene, &["run", r"--stop=\n"]), ask(&scene, &["run", "--stop=\n"]));
}

#[test]
fn chat_names_what_it_cannot_reproduce() {
    let scene = Scene::new();
    train_with_prompt(&scene, r#"chat("Q: " + question, system: question)"#);
    let (_, err) = ask(&scene, &["run"]);
    assert!(err.contains("Q: {question}") && err.contains("system message varied"), "{err}");
}
