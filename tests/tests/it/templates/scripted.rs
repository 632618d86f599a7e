//! A model whose turns are written beforehand. Its weights are zeros, so a mock of vLLM may return any tokens.

use std::collections::VecDeque;
use std::path::Path;
use std::sync::{Arc, Mutex};

use rlhf_test_support::http::{Reply, serve};
use rlhf_test_support::{Checkpoint, Ran, Scene, ran, variable};
use rlhf_text::Tokenizer;
use serde_json::{Value, json};

/// A folder with such a model as `model`, and `player.py`.
pub struct ScriptedModel {
    pub scene: Scene,
    pub tokens: Tokenizer,
}

/// A finished run, and the tokens that the model read before each turn.
pub struct ScriptedRun {
    pub ran: Ran,
    pub prompts: Vec<Vec<u32>>,
}

#[derive(Default)]
struct ServerState {
    turns: VecDeque<Vec<u32>>,
    prompts: Vec<Vec<u32>>,
    version: Value,
}

impl ScriptedModel {
    /// A model with the tokenizer and the template in a folder.
    pub fn new(tokenizer: &Path) -> ScriptedModel {
        let scene = Scene::with(&[("player.py", include_str!("player.py"))]);
        let tokens = Tokenizer::load(tokenizer).unwrap();
        let mut model = Checkpoint::new(0);
        for name in ["model.embed_tokens.weight", "lm_head.weight"] {
            let (shape, numbers) = model.tensors.get_mut(name).unwrap();
            shape[0] = tokens.vocab();
            *numbers = vec![0.0; shape[0] * shape[1]];
        }
        model.config["vocab_size"] = tokens.vocab().into();
        model.config["max_position_embeddings"] = 32768.into();
        model.write(&scene.path("model"));

        for file in tokenizer.read_dir().unwrap().flatten() {
            std::fs::copy(file.path(), scene.path("model").join(file.file_name())).unwrap();
        }
        ScriptedModel { scene, tokens }
    }

    /// Runs a program, which has the model `policy` and samples at `server`, into `out`. The model writes `turns` in their order.
    pub fn run(&self, program: &str, turns: &[impl AsRef<str>]) -> ScriptedRun {
        let turns = turns.iter().map(|turn| self.tokens.encode(turn.as_ref(), false).unwrap()).collect();
        let state = Arc::new(Mutex::new(ServerState { turns, version: "default".into(), ..ServerState::default() }));
        let logp = -(self.tokens.vocab() as f64).ln();
        let shared = state.clone();
        let url = serve(move |request| Reply::Json(shared.lock().unwrap().answer(&request.json(), logp)));

        let head = format!("/// The mock.\nparam server: text = \"{url}\"\nmodel policy = causal(\"./model\")\n");
        self.scene.write("scripted.rlhf", &(head + program));
        let _ = std::fs::remove_dir_all(self.scene.path("out"));

        let mut command = self.scene.command(&["run", "scripted.rlhf", "--threads", "1", "--out", "out"]);
        // This Python has Math-Verify.
        let ran = ran(command.env("RLHF_PYTHON", variable("RLHF_TOOLS_PYTHON")).output().unwrap());
        ScriptedRun { ran, prompts: std::mem::take(&mut state.lock().unwrap().prompts) }
    }
}

impl ServerState {
    fn answer(&mut self, body: &Value, logp: f64) -> Value {
        if let Some(version) = body.get("new_version") {
            self.version = version.clone();
        }
        let Some(limit) = body["max_tokens"].as_u64() else {
            return json!({ "version": "0.35.0", "weight_version": self.version });
        };

        // The probe of the weights ignores EOS.
        let mut ids = vec![65; limit as usize];
        if body["ignore_eos"] != true {
            self.prompts.push(serde_json::from_value(body["prompt"].clone()).unwrap());
            ids = self.turns.pop_front().unwrap_or(ids);
            ids.truncate(limit as usize);
        }

        let logprobs = json!({ "token_logprobs": vec![logp; ids.len()] });
        json!({ "choices": [{ "token_ids": ids, "logprobs": logprobs, "weight_versions": [{ "version": self.version }] }] })
    }
}
