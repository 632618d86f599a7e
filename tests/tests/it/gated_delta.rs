//! Whole runs of a gated DeltaNet model, whose layers keep a recurrent state instead of a KV cache.

use rlhf_test_support::{Checkpoint, Scene};
use serde_json::{Value, json};

const GRPO: &str = r#"
use std.grpo { group_relative }
use std.ppo { clipped }
use std.kl { k3 }
data sums = jsonl("sums.jsonl") { question: text, answer: text }
model policy = causal(init: random(config: "./qwen"), optim: adamw(1e-4))
model anchor = frozen(policy)
step over sums[B: 4], iterations: 4 {
  roll = generate(policy, chat(question), temperature: 1)[G: 4, T: ..80]
  adv  = group_relative(len(roll, T) + (if contains(roll.text, "a") then 9 else 0), G)
  ref  = logp(anchor, roll)
  train policy {
    lp = logp(policy, roll)
    minimize mean(mean(0.04 * k3(lp, ref) - clipped(exp(lp - roll.logp), adv, 0.2), T), [B, G])
    log apart: mean(abs(lp - roll.logp)), kl: mean(k3(lp, ref))
  }
  log length: mean(len(roll, T)), logp: mean(roll.logp)
}
"#;

/// Qwen3.5 with one layer of each kind.
fn scene() -> Scene {
    let scene = Scene::new();
    let mut qwen = Checkpoint::new(0);
    qwen.config = json!({
        "architectures": ["Qwen3_5ForCausalLM"], "model_type": "qwen3_5_text", "vocab_size": 260, "eos_token_id": 257,
        "hidden_size": 32, "intermediate_size": 64, "max_position_embeddings": 128, "initializer_range": 0.2,
        "num_hidden_layers": 2, "layer_types": ["linear_attention", "full_attention"],
        "num_attention_heads": 4, "num_key_value_heads": 2, "head_dim": 16,
        "linear_num_key_heads": 2, "linear_num_value_heads": 4, "linear_key_head_dim": 8, "linear_value_head_dim": 8,
    });
    qwen.write(&scene.path("qwen"));
    scene.write("grpo.rlhf", GRPO);
    scene
}

fn metrics(scene: &Scene, run: &str) -> Vec<Value> {
    scene.metrics(run, "step").iter().map(|line| line["metrics"].clone()).collect()
}

#[test]
fn slow_gated_delta_is_consistent_across_sampling_scoring_and_layouts() {
    let scene = scene();
    let ran = scene.train(&["grpo.rlhf", "--out", "one"]);
    assert!(!ran.err.contains("R404"), "{}", ran.err);
    let one = metrics(&scene, "one");
    assert!(one.iter().all(|m| m["apart"].as_f64().unwrap() < 1e-5), "{one:?}");
    assert!(one[3]["kl"].as_f64().unwrap() > 1e-5, "it is trained: {one:?}");

    for layout in ["d2", "t2", "p2"] {
        scene.train(&["grpo.rlhf", "--out", layout, "--layout", layout]);
        for (one, two) in one.iter().zip(metrics(&scene, layout)) {
            for (name, value) in one.as_object().unwrap() {
                let [a, b] = [value, &two[name]].map(|x| x.as_f64().unwrap());
                assert!((a - b).abs() <= 1e-5 * a.abs().max(1.0), "{layout}, {name}: {a} {b}");
            }
        }
    }
}

#[test]
fn gated_delta_resumes_bit_for_bit() {
    let scene = scene();
    scene.train(&["grpo.rlhf", "--out", "whole"]);
    scene.train(&["grpo.rlhf", "--out", "cut", "--iterations", "2"]);
    scene.train(&["--resume", "cut"]);
    assert_eq!(metrics(&scene, "whole"), metrics(&scene, "cut"));
    assert!(scene.bytes("whole/policy/model.safetensors") == scene.bytes("cut/policy/model.safetensors"));
}
