//! `--keep` and `--keep-best`.

use rlhf_test_support::Scene;

/// `peak` is highest after iteration 2; the loss falls all along.
const PROGRAM: &str = r#"
data sums = jsonl("sums.jsonl") { question: text, answer: text }
data held = jsonl("held.jsonl") { question: text, answer: text }
model policy = causal("./model", optim: adamw(lr: 1e-3))
step over sums[B: 6], iterations: 5 {
  gold = answer(question, answer)[W: ..8]
  train policy { minimize -mean(logp(policy, gold)) }
}
eval every 1 over held {
  gold = answer(question, answer)[W: ..8]
  lp = logp(policy, gold)
  log peak: -abs(iteration - 2), held_loss: -mean(lp)
}
"#;

fn scene() -> Scene {
    let scene = Scene::new();
    scene.write("p.rlhf", PROGRAM);
    scene.write("held.jsonl", &scene.read("sums.jsonl").replace(" + ", "+"));
    scene
}

fn weights(scene: &Scene, dir: &str) -> Vec<u8> {
    scene.bytes(&format!("{dir}/policy/model.safetensors"))
}

#[test]
fn latest_and_best_checkpoints_survive_resuming() {
    let scene = scene();
    scene.train(&["p.rlhf", "--out", "two", "--iterations", "2"]);
    scene.train(&["p.rlhf", "--out", "run", "--iterations", "3", "--keep", "2", "--keep-best", "peak"]);
    scene.train(&["--resume", "run"]);
    let kept: Vec<usize> = (0..=5).filter(|i| scene.path(&format!("run/checkpoint-{i}")).exists()).collect();
    assert_eq!(kept, [4, 5]);
    assert!(weights(&scene, "run/checkpoint-5") == weights(&scene, "run"));
    assert!(weights(&scene, "run/checkpoint-4") != weights(&scene, "run"));
    assert!(weights(&scene, "run/checkpoint-best") == weights(&scene, "two"));
}

#[test]
fn keep_best_flag_minimizes_a_loss_by_default() {
    let scene = scene();
    for (out, metric, ranks, iteration) in [("low", "held_loss", "2", 5), ("high", "max:held_loss", "1", 1)] {
        scene.train(&["p.rlhf", "--out", out, "--keep-best", metric, "--ranks", ranks]);
        let score = scene.read(&format!("{out}/checkpoint-best/score.json"));
        assert!(score.contains(&format!("\"iteration\": {iteration}")), "{score}");
    }
}

#[test]
fn keep_best_flag_refuses_an_unknown_metric() {
    let scene = scene();
    let ran = scene.rlhf(&["run", "p.rlhf", "--keep-best", "accuracy"]);
    assert!(ran.code == 2 && ran.err.contains("peak, held_loss"), "{}", ran.err);
    assert!(!scene.path("runs").exists());
}
