//! A folder with a program, its data, a checkpoint's outline, and a script in the place of a rank.

use std::os::unix::fs::PermissionsExt;

use crate::scene::{Ranks, Scene};

/// A small program over `sums.jsonl` and the checkpoint `model`.
pub const PROGRAM: &str = r#"//! Sums, by policy gradient.

/// Where to start.
param base: checkpoint = "./model"
/// Prompts per iteration.
param batch: int in 1.. = 2

data sums = jsonl("sums.jsonl") { question: text, answer: text }

model policy = causal(base, optim: adamw(lr: 1e-5))

step over sums[B: batch], iterations: 3 {
  roll = generate(policy, question, temperature: 1)[G: 2, T: ..8]
  r = if roll.text == answer then 1 else 0

  train policy { // allow(M101): as small as a program can be
    lp = logp(policy, roll)
    minimize -mean(mean(r * lp, T), [B, G])
  }
  log reward: mean(r)
}
"#;

const ROWS: &str = "{\"question\": \"1 + 1 =\", \"answer\": \"2\"}\n\
                    {\"question\": \"2 + 1 =\", \"answer\": \"3\"}\n\
                    {\"question\": \"3 + 1 =\", \"answer\": \"4\"}\n";

const CONFIG: &str = r#"{"architectures": ["LlamaForCausalLM"], "hidden_size": 64,
    "num_attention_heads": 4, "num_hidden_layers": 2, "intermediate_size": 128, "vocab_size": 1000}"#;

/// The smallest tokenizer: it knows one word.
const TOKENIZER: &str = r#"{"version": "1.0", "truncation": null, "padding": null, "added_tokens": [],
    "normalizer": null, "pre_tokenizer": null, "post_processor": null, "decoder": null,
    "model": {"type": "WordLevel", "vocab": {"?": 0}, "unk_token": "?"}}"#;

impl Scene {
    /// A folder with [`PROGRAM`] as `sums.rlhf`, three rows, and the outline of a checkpoint. Its rank is [`Scene::rank`].
    pub fn scripted() -> Self {
        let scene = Scene::empty(Ranks::Scripted);
        scene.write("sums.rlhf", PROGRAM);
        scene.write("sums.jsonl", ROWS);
        scene.write("model/config.json", CONFIG);
        scene.write("model/tokenizer.json", TOKENIZER);
        scene.write("model/model.safetensors", "");
        // The launcher looks for the library; the script does not need it.
        scene.write("torch/lib/libtorch_cpu.so", "");
        scene.write("torch/lib/libtorch_cpu.dylib", "");
        scene
    }

    /// Puts a shell script in the place of the rank.
    pub fn rank(&self, script: &str) {
        self.write("rank.sh", &format!("#!/bin/sh\n{script}\n"));
        let path = self.path("rank.sh");
        let mode = std::fs::Permissions::from_mode(0o755);
        std::fs::set_permissions(path, mode).expect("an executable script");
    }
}
