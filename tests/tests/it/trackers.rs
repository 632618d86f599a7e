//! `--track`, with the trackers' own packages on local folders.

use std::process::Command;

use rlhf_test_support::Scene;
use serde_json::{Value, json};

/// Prints what a tracker holds, read with its own package.
const READ_BACK: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/reference/tracked.py");

const PROGRAM: &str = r#"
/// Learning rate.
param lr: float = 1e-3
data sums = jsonl("sums.jsonl") { question: text, answer: text }
data held = jsonl("held.jsonl") { question: text }
model policy = causal("./model", optim: adamw(lr: lr))
step over sums[B: 2], iterations: 4 {
  roll = generate(policy, question)[G: 2, T: ..4]
  gold = answer(question, answer)[W: ..8]
  train policy { minimize -mean(logp(policy, gold)) }
  log surprise: -mean(roll.logp)
}
eval every 2 over held {
  best = generate(policy, question, temperature: 0)[T: ..4]
  log held_surprise: -mean(best.logp)
}
"#;

fn python() -> String {
    std::env::var("RLHF_TOOLS_PYTHON").expect("RLHF_TOOLS_PYTHON has the trackers; ./test sets it")
}

/// Standard output and standard error of a command that succeeds, with all trackers kept to the scene.
fn run_locally(scene: &Scene, command: &mut Command) -> (String, String) {
    let output = command
        .current_dir(scene.path(""))
        .env("RLHF_PYTHON", python())
        .env("HOME", scene.path("home"))
        .env("PYTHONPATH", scene.path("packages"))
        .env("WANDB_MODE", "offline")
        .env("WANDB_ERROR_REPORTING", "false")
        .env("MLFLOW_TRACKING_URI", scene.path("mlruns"))
        .env("DO_NOT_TRACK", "true")
        .env("HF_HUB_OFFLINE", "1")
        .env("TRACKIO_DIR", scene.path("trackio"))
        .output()
        .expect("it starts");
    let [out, err] = [output.stdout, output.stderr].map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
    assert!(output.status.success(), "{out}{err}");
    (out, err)
}

fn train(scene: &Scene, words: &str) -> String {
    run_locally(scene, scene.command(&["run", "--threads", "1"]).args(words.split(' '))).1
}

#[test]
fn slow_every_tracker_holds_the_curves_of_a_resumed_run_once() {
    let scene = Scene::new();
    scene.write("p.rlhf", PROGRAM);
    let trackers = "wandb,mlflow,tensorboard,trackio";
    let mut stderr =
        train(&scene, &format!("p.rlhf lr=0.002 --out run --iterations 2 --track {trackers} --track-samples"));
    stderr += &train(&scene, "--resume run");

    for tracker in trackers.split(',') {
        let (out, _) = run_locally(&scene, Command::new(python()).args([READ_BACK, tracker, "run", "p"]));
        let stored: Value = serde_json::from_str(&out).expect(&out);
        assert_eq!(
            json!([stored["runs"], stored["lr"], stored["samples"]]),
            json!([1, 0.002, 16]),
            "{tracker}: {stderr}"
        );

        for (kind, name) in [("step", "surprise"), ("step", "policy.loss"), ("eval", "held_surprise")] {
            // TensorBoard keeps f32.
            let point = |at: &Value, value: &Value| (at.as_u64(), value.as_f64().expect("a number") as f32);
            let lines = scene.metrics("run", kind);
            let expected: Vec<_> = lines.iter().map(|line| point(&line["iteration"], &line["metrics"][name])).collect();
            let curve = stored["curves"][name].as_array().expect(&out);
            let curve: Vec<_> = curve.iter().map(|p| point(&p[0], &p[1])).collect();
            assert_eq!(curve, expected, "{tracker}: {name}");
        }
    }
}

#[test]
fn trackers_that_are_killed_missing_or_failing_change_no_number() {
    let scene = Scene::new();
    scene.write("p.rlhf", PROGRAM);
    scene.write("packages/wandb.py", "import os\nos.kill(os.getpid(), 9)\n");
    scene.write("packages/mlflow.py", "raise ConnectionError('nobody answers')\n");
    scene.write("packages/trackio.py", "import not_installed\n");

    train(&scene, "p.rlhf --out plain");
    let stderr = train(&scene, "p.rlhf --out run --track wandb,mlflow --track trackio");

    for words in ["wandb: ended early (signal: 9", "nobody answers", "pip install trackio"] {
        assert!(stderr.contains(words), "{stderr}");
    }
    for file in ["samples.jsonl", "policy/model.safetensors"] {
        assert!(scene.bytes(&format!("run/{file}")) == scene.bytes(&format!("plain/{file}")), "{file}");
    }
}

#[test]
fn trackers_get_repeated_iterations_only_if_they_differ() {
    let scene = Scene::new();
    scene.write("p.rlhf", PROGRAM);
    let mock = "from unittest.mock import Mock as Table
init = finish = Table()
def log(values, step):
    if 'roll.entropy' in values: print(step, end=' ', file=open('sent', 'a'), flush=True)
";
    scene.write("packages/trackio.py", mock);
    train(&scene, "p.rlhf --out run --iterations 3 --keep-every 1 --track trackio");

    let rewind_to = |iteration| {
        std::fs::remove_dir_all(scene.path("run/resume-state")).unwrap();
        std::fs::rename(scene.path(&format!("run/kept-states/{iteration}")), scene.path("run/resume-state")).unwrap();
        train(&scene, "--resume run --iterations 3")
    };
    rewind_to(2);
    assert_eq!(scene.read("sent"), "1 2 3 ");

    scene.write("sums.jsonl", &"{\"question\": \"other\", \"answer\": \"1\"}\n".repeat(4));
    assert!(rewind_to(1).contains("from 2 on are sent again"));
    assert_eq!(scene.read("sent"), "1 2 3 2 3 ");
}
