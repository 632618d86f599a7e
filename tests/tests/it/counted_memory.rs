//! The planner's memory forecast against a run's allocations on the stand-in GPU, for a model too large to compute here.
#![cfg(target_os = "linux")]

use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::process::Stdio;

use rlhf_runtime::model::{Config, ModelShard, ParameterMap};
use rlhf_test_support::{Checkpoint, Scene};
use serde_json::{Map, Value, json};

const GRPO: &str = r#"
use std.kl { k3 }
data sums = jsonl("sums.jsonl") { question: text, answer: text }
model policy = causal("./large", dtype: bf16, lora: { rank: 16 }, optim: adamw(lr: 1e-5))
model anchor = frozen(policy)
step over sums[B: 4], iterations: 9 {
  roll = generate(policy, chat(question), temperature: 1, min_tokens: 1024)[G: 8, T: ..1024]
  ref  = logp(anchor, roll)
  train policy {
    lp = logp(policy, roll)
    minimize mean(mean(0.04 * k3(lp, ref) - exp(lp - roll.logp), T), [B, G])
  }
  log length: mean(len(roll, T))
}
"#;

/// Writes a checkpoint with the shape of Llama 3 8B, whose weights are a sparse file.
fn write_large(scene: &Scene) {
    let mut checkpoint = Checkpoint::new(0);
    let sizes = [
        ("hidden_size", 4096),
        ("intermediate_size", 14336),
        ("num_hidden_layers", 32),
        ("num_attention_heads", 32),
        ("num_key_value_heads", 8),
        ("head_dim", 128),
        ("vocab_size", 128_256),
        ("max_position_embeddings", 8192),
    ];
    for (key, size) in sizes {
        checkpoint.config[key] = size.into();
    }
    checkpoint.write(&scene.path("large"));

    let layout = ParameterMap::new(&Config::load(&scene.path("large")).expect("a shape"), &ModelShard::WHOLE);
    let tensors = layout.parameters.iter().map(|parameter| {
        let bytes = [2 * parameter.slot.offset, 2 * (parameter.slot.offset + parameter.slot.len())];
        (parameter.name.clone(), json!({ "dtype": "BF16", "shape": parameter.slot.shape, "data_offsets": bytes }))
    });
    let header = Value::from(tensors.collect::<Map<_, _>>()).to_string();

    let mut file = File::create(scene.path("large/model.safetensors")).expect("a file");
    file.write_all(&[&header.len().to_le_bytes(), header.as_bytes()].concat()).expect("room");
    file.set_len(8 + header.len() as u64 + 2 * layout.len() as u64).expect("a hole");
}

#[test]
fn slow_lora_on_8b_fits_24_gb_and_matches_the_forecast() {
    let scene = Scene::new();
    write_large(&scene);
    scene.write("grpo.rlhf", GRPO);

    // Passes are as large as the card allows, so it has the 24 GB.
    let mut command = scene.command(&["run", "grpo.rlhf", "--device", "cuda", "--json", "--out", "run"]);
    command
        .env("RLHF_CUDA", rlhf_test_support::gpu::libraries())
        .env("RLHF_GPU_MEMORY", "24000000000")
        .env("RLHF_DOCTOR", "off")
        .env("RLHF_GPU_IDLE", "1");
    let mut child = command.stdout(Stdio::piped()).spawn().expect("rlhf starts");

    let lines = BufReader::new(child.stdout.take().expect("a pipe")).lines();
    let mut steps = lines.filter_map(|line| serde_json::from_str::<Value>(&line.ok()?).ok());
    let step = steps.find(|line| line["event"] == "iteration");
    // Kill the run before it saves 16 GB.
    child.kill().and_then(|()| child.wait()).expect("it ends");

    let step = step.expect("an iteration");
    assert_eq!(step["metrics"]["length"], 1024.0);
    let job: Value = serde_json::from_str(&scene.read("run/job.json")).expect("JSON");
    let [counted, planned] =
        [&step["gpu_memory"], &job["counted"][0]].map(|bytes| bytes.as_f64().expect("bytes") / 1e9);
    println!("counted {counted:.2} GB, planned {planned:.2} GB");
    assert!(counted <= 24.0 && planned <= 24.0 && (planned / counted - 1.0).abs() <= 0.1, "{counted} {planned}");
}
