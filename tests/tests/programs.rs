//! Every shipped program runs: two iterations and its evaluations on a tiny model.

use rlhf_tests::{Checkpoint, Scene};
use serde_json::Value;

/// Names of params that take a checkpoint, and the tiny one for each.
const CHECKPOINTS: [(&str, &str); 3] = [
    ("base", "./model"),
    ("judge_at", "./judge"),
    ("teacher_at", "./model"),
];

fn scene() -> Scene {
    let scene = Scene::new();
    let mut model = Checkpoint::new(7);
    // A byte is a token, so the shipped rows are long.
    model.config["max_position_embeddings"] = 512.into();
    model.write(&scene.path("model"));
    model.with_scalar_head().write(&scene.path("judge"));
    for (path, text) in rlhf_stdlib::data() {
        // Evaluations read every row of their file.
        let rows = if path.ends_with(".held.jsonl") {
            4
        } else {
            usize::MAX
        };
        scene.write(
            path,
            &text.split_inclusive('\n').take(rows).collect::<String>(),
        );
    }
    for (split, rows) in [("train", "sums.jsonl"), ("test", "held.jsonl")] {
        scene.write(
            &format!("openai/gsm8k/main/{split}.jsonl"),
            &scene.read(rows),
        );
    }
    scene
}

#[test]
fn every_shipped_program_runs_and_logs_numbers() {
    let scene = scene();
    for (name, text) in rlhf_stdlib::algorithms() {
        let file = format!("{name}.rlhf");
        scene.write(&file, text);
        let given = CHECKPOINTS
            .iter()
            .filter(|(param, _)| text.contains(&format!("param {param}: checkpoint")))
            .map(|(param, path)| format!("{param}={path}"));
        let given: Vec<String> = given.collect();
        let mut args = vec![file.as_str(), "--iterations", "2", "--out", name];
        args.extend(given.iter().map(String::as_str));
        if *name == "gsm8k" {
            args.extend(["batch=1", "limit=8", "problems=2"]);
        }
        scene.train(&args);
        let steps = scene.metrics(name, "step");
        assert_eq!(steps.len(), 2, "{name}");
        for line in &steps {
            let metrics = line["metrics"].as_object().expect("metrics");
            assert!(!metrics.is_empty(), "{name}");
            // A skipped update has no loss; nothing else may be missing.
            let missing =
                |(key, value): &(&String, &Value)| value.is_null() && !key.starts_with("policy.");
            assert_eq!(metrics.iter().find(missing), None, "{name}");
        }
    }
}
