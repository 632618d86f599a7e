//! Iterations that overlap without staleness. A reward holds the critic back until the next iteration has sampled.

use rlhf_test_support::{Ran, Scene, ran};

const PPO: &str = r#"
data sums = jsonl("sums.jsonl") { question: text }
model policy = causal("./model", optim: adamw(lr: 1e-2))
model critic = scalar("./model", per: token, optim: adamw(lr: 1e-2))
reward mark(text: text, n: int) -> float = python("gate.py:mark", workers: 1)
reward gate(text: text, n: int) -> float = python("gate.py:gate", workers: 1, timeout: 120)
state number: int = 1
state baseline: float = 0

step over sums[B: 2], iterations: 4 {
  roll = generate(policy, question, temperature: 1)[G: 2, T: ..4]
  r = mark(roll.text, number)
  old = value(critic, roll)
  train policy { minimize -mean(logp(policy, roll) * (r - old - baseline)) }
  passed = gate(roll.text, number)
  train critic { minimize mean((value(critic, roll) - r - passed) ^ 2) }
  next number = number + 1
  next baseline = mean(r - old)
  log reward: mean(r), baseline: baseline
}

place apart on cluster(gpus: 2) {
  roll on gpus(0, 1)
  train policy on gpus(POLICY)
  old on gpus(1, 2)
  passed on gpus(1, 2)
  train critic on gpus(1, 2)
}
"#;

const GATE: &str = r#"
import time
from pathlib import Path

def mark(text, n):
    if n == 3 and Path("gated").exists():
        Path("sampled").touch()
        if Path("broken").exists():
            raise ValueError("broken on purpose")
    return float(sum(map(ord, text)) % 5)

def gate(text, n):
    while n == 2 and Path("gated").exists() and not Path("sampled").exists():
        time.sleep(0.01)
    return float(len(text) % 2)
"#;

fn scene(policy_ranks: &str) -> Scene {
    Scene::with(&[("ppo.rlhf", &PPO.replace("POLICY", policy_ranks)), ("gate.py", GATE)])
}

fn run(scene: &Scene, out: &str, overlap: &str) -> Ran {
    let mut command = scene.command(&["run", "ppo.rlhf", "--out", out, "--continue"]);
    ran(command.env("RLHF_OVERLAP", overlap).output().expect("rlhf starts"))
}

fn complete(scene: &Scene, out: &str, overlap: &str) {
    let ran = run(scene, out, overlap);
    assert_eq!(ran.code, 0, "{}{}", ran.out, ran.err);
}

fn assert_same_as_without_overlap(scene: &Scene) {
    complete(scene, "serial", "off");

    let metrics = |run| Vec::from_iter(scene.metrics(run, "step").iter().map(|line| line["metrics"].clone()));
    assert_eq!(metrics("gated"), metrics("serial"));
    for file in ["samples.jsonl", "policy/model.safetensors", "critic/model.safetensors"] {
        assert!(scene.bytes(&format!("gated/{file}")) == scene.bytes(&format!("serial/{file}")), "{file}");
    }
}

#[test]
fn iteration_overlap_samples_before_the_critic_has_trained() {
    let scene = scene("0, 1");
    complete(&scene, "gated", "");

    assert!(scene.exists("sampled"));
    assert_same_as_without_overlap(&scene);
}

#[test]
fn slow_iteration_overlap_prefetches_weights_and_resumes_after_a_failure_ahead() {
    let scene = scene("1, 2");
    scene.write("broken", "");
    let failed = run(&scene, "gated", "on");
    assert!(failed.code == 1 && failed.err.contains("broken on purpose"), "{}", failed.err);
    assert_eq!(scene.metrics("gated", "step").len(), 2);
    assert!(scene.exists("gated/resume-state"));

    std::fs::remove_file(scene.path("broken")).expect("it was written");
    complete(&scene, "gated", "on");
    assert_same_as_without_overlap(&scene);
}

#[test]
fn iteration_overlap_refuses_an_unknown_setting() {
    let refused = run(&scene("0, 1"), "refused", "no");
    assert!(refused.code != 0 && refused.err.contains("RLHF_OVERLAP is `no`"), "{}", refused.err);
}
