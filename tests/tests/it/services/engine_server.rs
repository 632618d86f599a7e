//! An engine with the routes of vLLM and of SGLang. It loads the folders that it is given and draws from their whole forward pass, so
//! that wrong weights or settings show in the numbers. Its limits and refusals are those that `tests/engines` meets in the real servers.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use rlhf_runtime::model::{Dtype, Model};
use rlhf_test_support::http::{Reply, Request};
use serde_json::{Value, json};
use tch::Kind;
use tempfile::TempDir;

use super::serve;

/// The fault that the server simulates.
#[derive(Clone, Debug, Default, PartialEq)]
pub enum Flaw {
    #[default]
    None,
    /// The server cannot see the folder of the weights.
    Blind,
    /// The server loads this checkpoint, whatever path it is given.
    Reads(PathBuf),
    /// The server loads the first version, and only pretends to load later ones.
    KeepsFirst,
    /// The server reverts to its initial weights after this many responses.
    Restarts(usize),
    /// A restart after so many responses, during which the server is unavailable.
    Crashes(usize),
    /// The first so many requests find the server unavailable.
    Starting(usize),
    /// Every third response comes from a second server, which has its first weights.
    Balanced,
    /// The context length, in tokens.
    Context(usize),
    /// SGLang without `--admin-api-key`.
    NoAdminKey,
    /// Responses end after two tokens, as at a stop string or an end token that the run does not have.
    StopsEarly,
    /// Log-probabilities ignore the temperature.
    RawLogprobs,
    Hangs,
    /// Every response is refused once.
    Busy,
}

pub struct State {
    initial_checkpoint: PathBuf,
    /// A copy of the loaded checkpoint, since a model cannot be sent between threads.
    weights: TempDir,
    version: String,
    flaw: Flaw,
    is_paused: bool,
    refused: Vec<Value>,
    responses: usize,
    /// The versions whose folders it was given.
    pub loaded: Vec<String>,
    /// The prompts that it has answered, with their temperatures, except to draw an unused id again.
    pub prompts: Vec<(f64, Vec<u32>)>,
}

/// Starts a server, and returns its URL and its state.
pub fn start(checkpoint: &Path, flaw: Flaw) -> (String, Arc<Mutex<State>>) {
    let state = Arc::new(Mutex::new(State {
        initial_checkpoint: checkpoint.into(),
        weights: copied(checkpoint),
        version: "default".into(),
        flaw,
        is_paused: false,
        refused: vec![],
        responses: 0,
        loaded: vec![],
        prompts: vec![],
    }));
    let shared = state.clone();
    (serve(move |request| shared.lock().unwrap().answer(request)), state)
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
        let refusal =
            |status, message: &str| Reply::Raw(status, "", json!({ "error": { "message": message } }).to_string());
        let context = if let Flaw::Context(tokens) = self.flaw { tokens } else { 1 << 20 };
        let length = |list: &Value| list.as_array().map_or(0, Vec::len);
        let max_tokens = body["max_tokens"].as_u64().or(body["sampling_params"]["max_new_tokens"].as_u64());
        let total_tokens = length(&body["prompt"]) + length(&body["input_ids"]) + max_tokens.unwrap_or(0) as usize;

        if self.flaw == Flaw::Crashes(self.responses) {
            self.restart();
            self.flaw = Flaw::Starting(3);
        }
        if let Flaw::Starting(left @ 1..) = &mut self.flaw {
            *left -= 1;
            return refusal(503, "starting");
        }

        match request.path.as_str() {
            "/continue_generation" | "/update_weights_from_disk" if self.flaw == Flaw::NoAdminKey => {
                refusal(403, "no admin key")
            }
            "/health" | "/ready" | "/continue_generation" => Reply::Raw(200, "", String::new()),
            "/version" => Reply::Json(json!({ "version": "0.35.0" })),
            "/server_info" => Reply::Json(json!({ "version": "1.0.1", "max_req_input_len": context - 6 })),
            "/v1/models" => Reply::Json(json!({ "data": [{ "id": "model", "max_model_len": context }] })),
            "/weight_info" | "/model_info" => Reply::Json(json!({ "weight_version": self.version })),
            "/update_weight_version" => {
                self.version = body["new_version"].as_str().unwrap().into();
                Reply::Json(json!({ "success": true }))
            }
            "/v1/load_lora_adapter" => refusal(404, "Not Found"),
            _ if total_tokens > context || length(&body["input_ids"]) > context - 6 => refusal(400, "too long"),
            _ if length(&body["stop"]) > 4 || body["temperature"].as_f64() > Some(2.0) => refusal(400, "invalid"),
            "/pause" | "/resume" => {
                self.is_paused = request.path == "/pause";
                Reply::Json(json!({ "status": "done" }))
            }
            "/collective_rpc" if self.is_paused && body["method"] == "reload_weights" => {
                self.load(&body["kwargs"]["weights_path"], "", 500)
            }
            "/update_weights_from_disk" => {
                self.load(&body["model_path"], body["weight_version"].as_str().unwrap(), 400)
            }
            _ if self.is_paused => refusal(503, "paused"),
            _ if self.flaw == Flaw::Hangs => Reply::Silence,
            _ if self.flaw == Flaw::Busy && !self.refused.contains(&body) => {
                self.refused.push(body);
                Reply::Raw(503, "", "busy".into())
            }
            "/v1/completions" if body["return_token_ids"] == true && body["logprobs"].is_u64() => {
                let sampled = self.sample(&body["prompt"], &body, ["max_tokens", "min_tokens", "seed"]);
                let (ids, logp): (Vec<u32>, Vec<f64>) = sampled.into_iter().unzip();
                let versions =
                    (body["return_weight_versions"] == true).then(|| json!([{ "version": self.answering_version() }]));
                Reply::Json(
                    json!({ "choices": [{ "token_ids": ids, "weight_versions": versions, "logprobs": { "token_logprobs": logp } }] }),
                )
            }
            "/generate" if body["return_logprob"] == true => {
                let sampled = self.sample(
                    &body["input_ids"],
                    &body["sampling_params"],
                    ["max_new_tokens", "min_new_tokens", "sampling_seed"],
                );
                let entries: Vec<Value> = sampled.iter().map(|(id, logp)| json!([logp, id, null])).collect();
                Reply::Json(
                    json!({ "meta_info": { "output_token_logprobs": entries, "weight_version": self.answering_version() } }),
                )
            }
            _ => Reply::Raw(404, "", json!({ "detail": "Not Found" }).to_string()),
        }
    }

    fn restart(&mut self) {
        self.weights = copied(&self.initial_checkpoint);
        self.version = "default".into();
    }

    fn answering_version(&self) -> &str {
        if self.flaw == Flaw::Balanced && self.responses.is_multiple_of(3) { "default" } else { &self.version }
    }

    fn load(&mut self, path: &Value, version: &str, refusal: u16) -> Reply {
        let path = Path::new(path.as_str().unwrap());
        assert!(path.is_absolute());
        let name = path.file_name().unwrap().to_string_lossy();
        self.loaded.push(name.split_once('-').unwrap().1.into());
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

    /// Samples tokens and their log-probabilities, ignoring stop strings. `names` are the keys of the limits and the seed.
    fn sample(&mut self, prompt: &Value, settings: &Value, names: [&str; 3]) -> Vec<(u32, f64)> {
        tch::set_num_threads(1);
        self.responses += 1;
        if self.flaw == Flaw::Restarts(self.responses) {
            self.restart();
        }

        let [max_tokens, min_tokens, mut random] = names.map(|name| settings[name].as_u64().unwrap());
        let [mut ids, stop_ids]: [Vec<u32>; 2] =
            [prompt, &settings["stop_token_ids"]].map(|ids| serde_json::from_value(ids.clone()).unwrap());
        let temperature = settings["temperature"].as_f64().unwrap();
        let mut sampled = vec![];
        let model = Model::load(self.weights.path(), Dtype::F32).unwrap();
        if settings["logit_bias"].as_object().is_none_or(|banned| banned.is_empty()) {
            self.prompts.push((temperature, ids.clone()));
        }

        let max_tokens = if self.flaw == Flaw::StopsEarly { max_tokens.min(2) } else { max_tokens };
        while sampled.len() < max_tokens as usize {
            let mut logits = model.forward_logits(&ids).get(-1).to_kind(Kind::Double);
            let biased = settings["logit_bias"].as_object().into_iter().flatten().map(|(id, _)| id.parse().unwrap());
            for id in stop_ids.iter().copied().filter(|_| sampled.len() < min_tokens as usize).chain(biased) {
                let _ = logits.get(id.into()).fill_(-1e3);
            }
            let unfiltered = logits.copy();
            if let Some(k) = settings["top_k"].as_i64().filter(|k| *k > 0) {
                logits = logits.masked_fill(&logits.lt_tensor(&logits.topk(k, 0, true, true).0.get(-1)), -1e3);
            }

            let logp = |logits: &tch::Tensor, temperature: f64| {
                Vec::<f64>::try_from((logits / temperature).log_softmax(0, Kind::Double)).unwrap()
            };
            let weights: Vec<f64> = logp(&logits, temperature.max(1e-6)).iter().map(|x| x.exp()).collect();
            random = random.wrapping_mul(6364136223846793005).wrapping_add(1442695040888963407);
            let mut remaining_mass = (random >> 11) as f64 / (1u64 << 53) as f64 * weights.iter().sum::<f64>();
            let token = weights.iter().position(|weight| {
                remaining_mass -= weight;
                remaining_mass < 0.0
            });
            let token = token.unwrap();

            let is_raw = self.flaw == Flaw::RawLogprobs || temperature == 0.0;
            // vLLM reports the truncated distribution, and SGLang the one before its filters.
            let reported = if names[0] == "max_tokens" { &logits } else { &unfiltered };
            sampled.push((token as u32, logp(reported, if is_raw { 1.0 } else { temperature })[token]));
            ids.push(token as u32);
            if stop_ids.contains(&(token as u32)) {
                break;
            }
        }
        sampled
    }
}
