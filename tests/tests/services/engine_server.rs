//! An engine with the routes of vLLM and of SGLang. It loads the folders that it is given and draws from their whole forward pass, so
//! that wrong weights or settings show in the numbers.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use rlhf_runtime::model::{Dtype, Model};
use serde_json::{Value, json};
use tch::Kind;
use tempfile::TempDir;

use crate::server::{Reply, Request, serve};

/// What is wrong with it.
#[derive(Clone, Debug, Default, PartialEq)]
pub enum Flaw {
    #[default]
    None,
    /// It has no such folder.
    Blind,
    /// It has this one under every path.
    Reads(PathBuf),
    /// It loads the first version, and then only says so.
    KeepsFirst,
    /// It has its first weights again after so many responses.
    Restarts(usize),
    /// Its log-probabilities are those before the temperature.
    RawLogprobs,
    Hangs,
    /// Every response is refused once.
    Busy,
}

pub struct State {
    first: PathBuf,
    /// A copy of what it has loaded: a model cannot pass between threads.
    weights: TempDir,
    version: String,
    flaw: Flaw,
    is_paused: bool,
    refused: Vec<Value>,
    responses: usize,
    /// The names of the folders that it was given.
    pub loaded: Vec<String>,
}

/// Gives its address and what it knows.
pub fn start(checkpoint: &Path, flaw: Flaw) -> (String, Arc<Mutex<State>>) {
    let state = Arc::new(Mutex::new(State {
        first: checkpoint.into(),
        weights: copied(checkpoint),
        version: "default".into(),
        flaw,
        is_paused: false,
        refused: vec![],
        responses: 0,
        loaded: vec![],
    }));
    let shared = state.clone();
    (
        serve(move |request| shared.lock().unwrap().answer(request)),
        state,
    )
}

fn copied(checkpoint: &Path) -> TempDir {
    let folder = tempfile::tempdir().expect("a temporary directory");
    for name in ["config.json", "model.safetensors"] {
        std::fs::copy(checkpoint.join(name), folder.path().join(name)).expect("a checkpoint");
    }
    folder
}

impl State {
    fn answer(&mut self, request: &Request) -> Reply {
        let body = request.json();
        match request.path.as_str() {
            "/pause" | "/resume" => {
                self.is_paused = request.path == "/pause";
                Reply::Json(json!({ "status": "done" }))
            }
            "/collective_rpc" if self.is_paused && body["method"] == "reload_weights" => {
                self.load(&body["kwargs"]["weights_path"], "", 500)
            }
            "/update_weights_from_disk" => self.load(
                &body["model_path"],
                body["weight_version"].as_str().unwrap(),
                400,
            ),
            _ if self.flaw == Flaw::Hangs || self.is_paused => Reply::Silence,
            _ if self.flaw == Flaw::Busy && !self.refused.contains(&body) => {
                self.refused.push(body);
                Reply::Raw(503, "", "busy".into())
            }
            "/v1/completions" if body["return_token_ids"] == true && body["logprobs"].is_u64() => {
                let drawn = self.draw(&body["prompt"], &body, ["max_tokens", "min_tokens", "seed"]);
                let (ids, logp): (Vec<u32>, Vec<f64>) = drawn.into_iter().unzip();
                Reply::Json(
                    json!({ "choices": [{ "token_ids": ids, "logprobs": { "token_logprobs": logp } }] }),
                )
            }
            "/generate" if body["return_logprob"] == true => {
                let drawn = self.draw(
                    &body["input_ids"],
                    &body["sampling_params"],
                    ["max_new_tokens", "min_new_tokens", "sampling_seed"],
                );
                let entries: Vec<Value> = drawn
                    .iter()
                    .map(|(id, logp)| json!([logp, id, null]))
                    .collect();
                Reply::Json(
                    json!({ "meta_info": { "output_token_logprobs": entries, "weight_version": self.version } }),
                )
            }
            _ => Reply::Raw(404, "", json!({ "detail": "Not Found" }).to_string()),
        }
    }

    fn load(&mut self, path: &Value, version: &str, refusal: u16) -> Reply {
        let path = Path::new(path.as_str().unwrap());
        assert!(path.is_absolute());
        self.loaded
            .push(path.file_name().unwrap().to_string_lossy().into());
        self.version = version.into();
        match &self.flaw {
            Flaw::Blind => {
                return Reply::Raw(
                    refusal,
                    "",
                    json!({ "success": false, "message": "no such directory" }).to_string(),
                );
            }
            Flaw::KeepsFirst if self.loaded.len() > 1 => {}
            Flaw::Reads(other) => self.weights = copied(other),
            _ => self.weights = copied(path),
        }
        Reply::Raw(200, "", String::new())
    }

    /// It knows no stop strings, having no tokenizer.
    fn draw(&mut self, prompt: &Value, settings: &Value, names: [&str; 3]) -> Vec<(u32, f64)> {
        tch::set_num_threads(1);
        self.responses += 1;
        if self.flaw == Flaw::Restarts(self.responses) {
            (self.weights, self.version) = (copied(&self.first), "default".into());
        }
        let [most, least, mut random] = names.map(|name| settings[name].as_u64().unwrap());
        let [mut ids, ends]: [Vec<u32>; 2] = [prompt, &settings["stop_token_ids"]]
            .map(|ids| serde_json::from_value(ids.clone()).unwrap());
        let (temperature, mut drawn) = (settings["temperature"].as_f64().unwrap(), vec![]);
        let model = Model::load(self.weights.path(), Dtype::F32).unwrap();
        while drawn.len() < most as usize {
            let logits = model.forward_logits(&ids).get(-1).to_kind(Kind::Double);
            let logp = |temperature: f64| {
                Vec::<f64>::try_from((&logits / temperature).log_softmax(0, Kind::Double)).unwrap()
            };
            let mut weights: Vec<f64> = logp(temperature.max(1e-6))
                .iter()
                .map(|x| x.exp())
                .collect();
            if drawn.len() < least as usize {
                ends.iter().for_each(|end| weights[*end as usize] = 0.0);
            }
            random = random
                .wrapping_mul(6364136223846793005)
                .wrapping_add(1442695040888963407);
            let mut left =
                (random >> 11) as f64 / (1u64 << 53) as f64 * weights.iter().sum::<f64>();
            let token = weights.iter().position(|weight| {
                left -= weight;
                left < 0.0
            });
            let token = token.unwrap();
            let is_raw = self.flaw == Flaw::RawLogprobs || temperature == 0.0;
            drawn.push((
                token as u32,
                logp(if is_raw { 1.0 } else { temperature })[token],
            ));
            ids.push(token as u32);
            if ends.contains(&(token as u32)) {
                break;
            }
        }
        drawn
    }
}
