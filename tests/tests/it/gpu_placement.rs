//! Runs that choose their own GPUs and plan, on the stand-in GPU.
#![cfg(target_os = "linux")]

use rlhf_test_support::gpu::libraries;
use rlhf_test_support::{Checkpoint, Scene, ran};
use serde_json::json;

use crate::gpu::assert_same_run;

/// A long run whose sampling has its own copy of the weights.
const STALE: &str = r#"
use std.grpo { group_relative }
data sums = jsonl("sums.jsonl") { question: text }
model policy = causal(init: random(config: "wide"), dtype: f32, optim: adamw(lr: 1e-5))
step over sums[B: 2], iterations: 1000000 {
  roll = generate(policy, question, temperature: 1, stale: 1)[G: 2, T: ..8]
  adv  = group_relative(mean(roll.logp, T), G)
  train policy { minimize -mean(exp(logp(policy, roll) - roll.logp) * adv) }
  log confidence: mean(roll.logp)
}
"#;

/// Runs `rlhf run` without a default device, and returns its exit code and all output without line breaks.
fn run(scene: &Scene, words: &str, settings: &[(&str, &str)]) -> (i32, String) {
    let mut command = scene.command(&Vec::from_iter(["run", "--threads", "1"].into_iter().chain(words.split(' '))));
    command.env_remove("RLHF_DEVICE").env("RLHF_CUDA", libraries()).env("RLHF_GPU_FOREIGN", scene.path("foreign"));
    // Emulated kernels are slow, and other tests cover them.
    command.env("RLHF_FALLBACK", "all").env("RLHF_DOCTOR", "off");

    let ran = ran(command.envs(settings.iter().copied()).output().unwrap());
    let output = format!("{} {}", ran.out, ran.err).replace('│', " ");
    (ran.code, Vec::from_iter(output.split_whitespace()).join(" "))
}

#[test]
fn slow_plain_run_moves_weights_between_small_idle_gpus_and_keeps_its_numbers() {
    let scene = Scene::with(&[("stale.rlhf", STALE), ("foreign", "1400000000 0")]);
    let mut wide = Checkpoint::new(1);
    for (key, size) in [
        ("hidden_size", 1024),
        ("intermediate_size", 4096),
        ("head_dim", 64),
        ("num_attention_heads", 16),
        ("num_key_value_heads", 16),
    ] {
        wide.config[key] = json!(size);
    }
    wide.write(&scene.path("wide"));
    scene.train(&["stale.rlhf", "--iterations", "4", "--no-save", "--out", "cpu"]);

    // One such GPU could hold both copies only by offloading them in turn.
    let small = [("RLHF_GPU_COUNT", "3"), ("RLHF_GPU_MEMORY", "1470000000")];
    let (code, output) = run(&scene, "stale.rlhf --iterations 3 --out plain", &small);
    assert!(code == 0 && output.contains("gpu 2 of 3 × stand-in GPU (GPU 1, 2)"), "{output}");
    let moved = scene.metrics("plain", "step").iter().filter_map(|step| step["moved_bytes"].as_u64()).max();
    assert!(moved > Some(100_000_000), "{output}");

    // On large GPUs a new run would take one.
    let plan = scene.read("plain/plan.rlhf");
    let (code, output) = run(&scene, "--resume plain --iterations 4", &[("RLHF_GPU_COUNT", "3")]);
    assert!(code == 0 && output.contains("plan 2 ranks"), "{output}");
    assert_eq!(scene.read("plain/plan.rlhf"), plan);
    assert_same_run(&scene, "plain", "cpu");
}

#[test]
fn out_of_memory_names_the_call_and_the_row_of_the_file() {
    // Once the ranks run, the reward fills the GPU as another process would.
    let reward = r#"
import os, pathlib
def score(response):
    if "CUDA_VISIBLE_DEVICES" in os.environ and pathlib.Path("run/metrics.jsonl").read_text():
        pathlib.Path(os.environ["RLHF_GPU_FOREIGN"]).write_text(str(64 << 30))
    return len(response)
"#;
    let scene = Scene::with(&[("reward.py", reward)]);
    let row = |index: usize| format!("{}\n", json!({"prompt": format!("{index}{}", "+1".repeat(index))}));
    scene.write("rows.jsonl", &String::from_iter((1..=12).map(row)));

    // Row 12 and three others are held out, so row 11 of the file is the eighth of the run.
    let words = "grpo prompts=rows.jsonl score=reward.py:score base=./model form=plain held=0.3 batch=12 group=2 limit=2 --out run";
    let (code, output) = run(&scene, words, &[]);
    assert!(code == 1 && output.contains("` on rank 0 ran out of memory"), "{output}");
    assert!(
        output.contains("the longest row of its batch is row 11 of") && output.contains("prompt of 24 tokens"),
        "{output}"
    );
    assert!(scene.exists("run/out-of-memory.json"));
}
