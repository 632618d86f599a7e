//! State carried between iterations: `state` values, and EMA references.

use rlhf_test_support::Scene;
use safetensors::SafeTensors;
use serde_json::Value;

const STATES: &str = r#"
data sums = jsonl("sums.jsonl") { question: text, answer: text }
data held = jsonl("held.jsonl") { question: text, answer: text }
model policy = causal("./model", dtype: f32, optim: adamw(lr: scale / 1000))
state scale: float = 1
state seen: int = 0
state odd: bool = false
step over sums[B: 3], iterations: 3 {
  roll = generate(policy, question, temperature: 1)[T: ..4]
  train policy {
    minimize -mean(mean(logp(policy, roll), T) * scale)
    log inside: scale
  }
  next scale = scale * 2 + mean(len(roll, T)) * 0
  next seen = seen + count(len(roll, T))
  next odd = not odd
  log scale: scale, seen: seen, odd: if odd then 1 else 0
}
eval every 2 over held {
  log now: scale + 0 * mean(number(answer)), had: seen + 0 * mean(number(answer))
}
"#;

fn series(scene: &Scene, run: &str, kind: &str, metric: &str) -> Vec<f64> {
    let value_in = |line: &Value| line["metrics"][metric].as_f64();
    let lines = scene.metrics(run, kind);
    lines.iter().map(|line| value_in(line).unwrap_or_else(|| panic!("`{metric}` in {line}"))).collect()
}

fn weights(scene: &Scene, checkpoint: &str) -> Vec<(String, Vec<f32>)> {
    let bytes = scene.bytes(&format!("{checkpoint}/model.safetensors"));
    let file = SafeTensors::deserialize(&bytes).expect("a checkpoint");
    let number = |b: &[u8]| f32::from_le_bytes([b[0], b[1], b[2], b[3]]);
    let mut tensors: Vec<_> =
        file.tensors().into_iter().map(|(name, t)| (name, t.data().chunks(4).map(number).collect())).collect();
    tensors.sort_by(|(a, _): &(String, Vec<f32>), (b, _)| a.cmp(b));
    tensors
}

#[test]
fn state_update_is_visible_to_eval_and_the_next_iteration() {
    let scene = Scene::new();
    scene.write("states.rlhf", STATES);
    scene.train(&["states.rlhf", "--out", "run"]);

    let curve = |metric| series(&scene, "run", "step", metric);
    assert_eq!(curve("scale"), [1.0, 2.0, 4.0]);
    assert_eq!(curve("inside"), [1.0, 2.0, 4.0]);
    assert_eq!(curve("policy.lr"), [0.001, 0.002, 0.004]);
    assert_eq!(curve("seen"), [0.0, 3.0, 6.0]);
    assert_eq!(curve("odd"), [0.0, 1.0, 0.0]);
    assert_eq!(series(&scene, "run", "eval", "now"), [1.0, 4.0, 8.0]);
    assert_eq!(series(&scene, "run", "eval", "had"), [0.0, 6.0, 9.0]);
}

#[test]
fn non_finite_state_stops_the_run_at_its_assignment() {
    let scene = Scene::new();
    let text = STATES.replace("next scale = scale * 2", "next scale = log(0 - scale)");
    scene.write("states.rlhf", &text);
    let ran = scene.rlhf(&["run", "states.rlhf", "--threads", "1", "--out", "run"]);
    assert_eq!(ran.code, 1, "{}{}", ran.out, ran.err);
    let message = "`next scale` became NaN at iteration 1";
    assert!(ran.err.contains(message), "{}", ran.err);
    assert!(ran.err.contains("states.rlhf:14"), "{}", ran.err);
}

const EMA: &str = r#"
data sums = jsonl("sums.jsonl") { question: text, answer: text }
data held = jsonl("held.jsonl") { question: text, answer: text }
model policy = causal("./model", dtype: f32, optim: adamw(1e-2))
model anchor = frozen(policy)
step over sums[B: 3], iterations: 1 {
  roll = generate(policy, question, temperature: 1)[T: ..4]
  ref  = logp(anchor, roll)
  train policy {
    lp = logp(policy, roll)
    minimize -mean(mean(lp - ref, T))
  }
  next anchor = lerp(anchor, policy, 0.25)
  log drift: mean(roll.logp - ref)
}
eval every 1 over held {
  gold = answer(question, answer)[T: ..8]
  own  = logp(policy, gold)
  ref  = logp(anchor, gold)
  log apart: mean(abs(own - ref))
}
"#;

#[test]
fn ema_reference_moves_towards_the_policy_and_is_saved() {
    let scene = Scene::new();
    scene.write("ema.rlhf", EMA);
    scene.train(&["ema.rlhf", "--out", "run"]);

    let [before, policy, anchor] = ["model", "run/policy", "run/anchor"].map(|dir| weights(&scene, dir));
    let mut largest_change = 0.0f32;
    for (((name, initial), (_, trained)), (_, average)) in before.iter().zip(&policy).zip(&anchor) {
        for ((initial, trained), average) in initial.iter().zip(trained).zip(average) {
            assert!((initial + 0.25 * (trained - initial) - average).abs() < 1e-6, "{name}");
            largest_change = largest_change.max((average - initial).abs());
        }
    }
    assert!(largest_change > 1e-3, "{largest_change}");

    // The iteration read the anchor it began with; the evaluation after it reads the moved one.
    assert!(series(&scene, "run", "step", "drift")[0].abs() < 1e-5);
    let gaps = series(&scene, "run", "eval", "apart");
    assert!(gaps[0] < 1e-6 && gaps[1] > 1e-4, "{gaps:?}");
}

#[test]
fn ema_reference_moves_only_when_its_rate_is_nonzero() {
    let scene = Scene::new();
    let text = EMA
        .replace("iterations: 1", "iterations: 3")
        .replace("lerp(anchor, policy, 0.25)", "lerp(anchor, policy, if iteration % 2 == 0 then 1 else 0)");
    scene.write("sync.rlhf", &text);
    scene.train(&["sync.rlhf", "--out", "run"]);
    let gaps = series(&scene, "run", "eval", "apart");
    // As loaded, then left behind, then caught up, then left behind again.
    assert!(gaps[0] < 1e-6 && gaps[1] > 1e-4, "{gaps:?}");
    assert!(gaps[2] < 1e-6 && gaps[3] > 1e-4, "{gaps:?}");
}

#[test]
fn next_statement_without_lerp_copies_the_weights() {
    let scene = Scene::new();
    let text = EMA.replace("lerp(anchor, policy, 0.25)", "policy");
    scene.write("copy.rlhf", &text);
    scene.train(&["copy.rlhf", "--out", "run"]);
    assert_eq!(weights(&scene, "run/policy"), weights(&scene, "run/anchor"));
}
