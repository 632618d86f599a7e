//! A run directory can be trusted: its state is whole, its weights stay, and it says what made it.

mod damage;
mod machines;
#[cfg(target_os = "linux")]
mod many_ranks;
mod provenance;
mod replanning;
mod save_size;
mod weights;

use std::process::Command;

use rlhf_test_support::{Ran, Scene};

const PROGRAM: &str = r#"
param lr: float = 1e-3
data sums = jsonl("sums.jsonl") { question: text }
model policy = causal("./model", optim: adamw(lr))
reward own(t: text) -> float = python("score.py:score", workers: 1)
step over sums[B: 2], iterations: 4 {
  roll = generate(policy, question)[G: 2, T: ..4]
  r    = own(roll.text)
  train policy { minimize -mean(r * logp(policy, roll)) }
  log reward: mean(r)
}
"#;

/// A scene with `p.rlhf`, whose reward runs these statements in its third iteration.
fn scene(statements: &str) -> Scene {
    let scene = Scene::new();
    scene.write("p.rlhf", PROGRAM);
    let score = format!(
        "import os, sys, time\ndef score(t, trainer_state):\n    if trainer_state.global_step == 2:\n        {}\n    return 1 + len(t)\n",
        statements.replace('\n', "\n        ")
    );
    scene.write("score.py", &score);
    scene
}

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

#[track_caller]
fn shell(scene: &Scene, line: &str) {
    assert!(Command::new("sh").args(["-c", line]).current_dir(scene.path("")).status().expect("sh starts").success());
}

#[track_caller]
fn assert_says(ran: &Ran, code: i32, text: &str) {
    let stderr = Vec::from_iter(ran.err.split_whitespace().filter(|word| *word != "│")).join(" ");
    assert!(ran.code == code && stderr.contains(text), "{text}: {} {stderr}", ran.code);
}

fn weights(scene: &Scene, run: &str) -> Vec<u8> {
    scene.bytes(&format!("{run}/policy/model.safetensors"))
}
