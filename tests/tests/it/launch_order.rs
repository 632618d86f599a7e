//! All GPUs launch NCCL's operations in one order. The stand-in GPU ends a run in which they do not.
#![cfg(target_os = "linux")]

use rlhf_test_support::Scene;

use crate::gpu::on_gpus;

/// Activations and gradients cross between the stages, whose adapters are then all-reduced.
const PROGRAM: &str = r#"
data sums = jsonl("sums.jsonl") { question: text, answer: text }
model policy = causal(init: random(config: "./model"), dtype: f32, lora: { rank: 4 }, optim: adamw(lr: 1e-3))
step over sums[B: 5], iterations: 2 {
  given = answer(question, answer)[T: ..8]
  train policy { minimize -mean(logp(policy, given)) }
}
"#;

#[test]
fn launch_order_holds_for_lora_in_a_pipeline_with_a_slowed_stage() {
    let scene = Scene::with(&[("grpo.rlhf", PROGRAM)]);
    let mut config: serde_json::Value = serde_json::from_str(&scene.read("model/config.json")).unwrap();
    config["num_hidden_layers"] = 3.into();
    scene.write("model/config.json", &config.to_string());

    let record = scene.path("launches").display().to_string();
    let settings = [("RLHF_GPU_LAUNCHES", &*record), ("RLHF_GPU_SLOW", "3"), ("RLHF_DOCTOR", "off")];
    let ran = on_gpus(&scene, "3", &settings, &["--layout", "p3m1", "--no-save", "--out", "run"]);
    assert_eq!(ran.code, 0, "{}", ran.err);

    // Both ends launch a residual and a gradient, for 2 borders, 5 micro-batches and 2 iterations.
    assert!(scene.read("launches").matches("message#").count() >= 2 * 2 * 2 * 5 * 2);
}
