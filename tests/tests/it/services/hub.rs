//! Model cards, `--push` and `rlhf push`, by huggingface_hub against the routes of the hub.

use std::collections::BTreeMap;
use std::process::Command;
use std::sync::{Arc, Mutex, OnceLock};

use rlhf_test_support::http::{Reply, Request};
use rlhf_test_support::{Ran, Scene};
use serde_json::{Value, json};

use super::{SECRET, assert_says, rlhf, serve};

pub const SFT: &str = r#"
/// Shown nowhere with its key.
param note: text = "https://example.org/page?key=of-the-query"
data sums = jsonl("sums.jsonl") { question: text, answer: text }
data held = jsonl("held.jsonl") { question: text, answer: text }
model policy = causal("./model", optim: adamw(1e-5))
step over sums[B: 6], iterations: 2 {
  roll = answer(chat(question), answer + note)[T: ..64]
  train policy { minimize -mean(logp(policy, roll)) }
}
eval every 1 over held {
  known = answer(chat(question), answer)[S: ..8]
  sure  = logp(policy, known)
  log nll: -mean(sure)
}
"#;

/// Lays out the files of a commit, and loads them and the run's model.
const READER: &str = r#"
import base64, json, pathlib, torch
from huggingface_hub import ModelCard
from transformers import AutoModelForCausalLM, AutoTokenizer

for line in map(json.loads, open("commit")):
    if line["key"] != "header":
        file = line["value"]
        data = base64.b64decode(file["content"]) if line["key"] == "file" else open(file["oid"], "rb").read()
        pathlib.Path("arrived", file["path"]).write_bytes(data)
ids = torch.tensor([AutoTokenizer.from_pretrained("arrived")("1 + 1 =").input_ids])
arrived, saved, first = (AutoModelForCausalLM.from_pretrained(at)(ids).logits for at in ("arrived", "run/policy", "model"))
assert arrived.equal(saved) and not arrived.equal(first)
assert ModelCard.load(pathlib.Path("arrived/README.md")).data.library_name == "transformers"
"#;

#[derive(Default)]
pub struct Hub {
    created: Vec<Value>,
    /// Large files by their digests.
    stored: BTreeMap<String, Vec<u8>>,
    pub commits: Vec<String>,
    /// Files of an earlier upload.
    earlier: Vec<&'static str>,
    /// An injected failure: a path suffix, and the reply to requests that match it.
    failure: Option<(&'static str, Reply)>,
}

impl Hub {
    fn answer(&mut self, request: &Request, url: &str) -> Reply {
        let path = request.path.as_str();
        let body = request.json();
        if let Some(digest) = path.strip_prefix("/store/") {
            self.stored.insert(digest.into(), request.body.clone());
            return Reply::Json(json!({}));
        }
        match &self.failure {
            Some((end, reply)) if path.ends_with(end) => return reply.clone(),
            _ if request.headers.get("authorization") != Some(&format!("Bearer {SECRET}")) => {
                return Reply::Raw(401, "", "{}".into());
            }
            _ => {}
        }

        let map_list = |name: &str, convert: &dyn Fn(&Value) -> Value| json!({ name: Vec::from_iter(body[name].as_array().unwrap().iter().map(convert)) });
        Reply::Json(match path {
            "/api/repos/create" => {
                self.created.push(body.clone());
                json!({ "url": format!("{url}/me/tiny") })
            }
            "/api/validate-yaml" | "/api/models/me/tiny/auth-check/write" => json!({}),
            _ if path.starts_with("/api/models/me/tiny/tree/main") => {
                let file = |path| json!({ "type": "file", "path": path, "size": 1, "oid": "0" });
                self.earlier.iter().map(file).collect()
            }
            "/api/models/me/tiny/preupload/main" => map_list("files", &|file| {
                let is_large = file["path"].as_str().unwrap().ends_with(".safetensors");
                json!({ "path": file["path"], "uploadMode": if is_large { "lfs" } else { "regular" }, "shouldIgnore": false })
            }),
            "/me/tiny.git/info/lfs/objects/batch" => map_list("objects", &|file| {
                let href = format!("{url}/store/{}", file["oid"].as_str().unwrap());
                json!({ "oid": file["oid"], "size": file["size"], "actions": { "upload": { "href": href } } })
            }),
            "/api/models/me/tiny/commit/main" => {
                self.commits.push(String::from_utf8_lossy(&request.body).into());
                json!({ "commitUrl": format!("{url}/me/tiny/commit/1"), "commitOid": "1" })
            }
            _ => return Reply::Raw(404, "", "{}".into()),
        })
    }
}

/// Starts a mock hub. Returns its state, and a function that runs `rlhf` against it with a token.
pub fn hub(scene: &Scene, failure: Option<(&'static str, Reply)>) -> (Arc<Mutex<Hub>>, impl Fn(&[&str]) -> Ran) {
    let seconds = if matches!(failure, Some((_, Reply::Silence))) { "0.5" } else { "300" };
    let hub = Arc::new(Mutex::new(Hub { failure, ..Hub::default() }));
    let url_cell = Arc::new(OnceLock::<String>::new());
    let shared = hub.clone();
    let address = url_cell.clone();
    let url = serve(move |request| shared.lock().unwrap().answer(request, address.wait()));
    url_cell.get_or_init(|| url.clone());

    scene.write("p.rlhf", SFT);
    let rlhf = move |words: &[&str]| {
        let variables =
            [("HF_ENDPOINT", &*url), ("HF_TOKEN", SECRET), ("HF_HUB_DISABLE_XET", "1"), ("RLHF_PUSH_TIMEOUT", seconds)];
        rlhf(scene, words, &variables)
    };
    (hub, rlhf)
}

const RUN: [&str; 8] = ["run", "p.rlhf", "--threads", "1", "--out", "run", "--push", "me/tiny"];

#[test]
fn slow_push_uploads_a_loadable_model_with_its_card() {
    let scene = Scene::new();
    let (hub, rlhf) = hub(&scene, None);
    assert_says(&rlhf(&[&RUN[..], &["--push-every-save"]].concat()), 0, &["pushed policy after iteration 2 to"]);
    let hub = hub.lock().unwrap();
    assert!(hub.created[0]["private"] == true || hub.created[0]["visibility"] == "private", "{:?}", hub.created);
    assert!(hub.commits.len() >= 2, "a save, and the end");

    scene.write("commit", hub.commits.last().unwrap());
    scene.write("arrived/README.md", "");
    hub.stored.iter().for_each(|(digest, bytes)| std::fs::write(scene.path(digest), bytes).unwrap());
    let python = std::env::var("RLHF_PYTHON").expect("./test names a Python with transformers");
    let output = Command::new(python)
        .args(["-c", READER])
        .current_dir(scene.path(""))
        .env("HF_HUB_OFFLINE", "1")
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));

    let card = scene.read("arrived/README.md");
    assert_eq!(card, scene.read("run/policy/README.md"));
    for part in [
        "| `nll` | ",
        "| `policy.loss` |",
        "| `sums` | `sums.jsonl` |",
        "| `--seed` | 0 |",
        "minimize -mean(logp(policy, roll))",
    ] {
        assert!(card.contains(part), "{part}: {card}");
    }
    assert!(!card.contains("of-the-query") && !card.contains("base_model"), "{card}");
}

#[test]
fn push_replaces_earlier_weights_in_one_commit() {
    let scene = Scene::new();
    let (hub, rlhf) = hub(&scene, None);
    assert_says(&rlhf(&RUN[..6]), 0, &[]);

    let shards = ["model-00001-of-00002.safetensors", "model-00002-of-00002.safetensors"];
    let index = "model.safetensors.index.json";
    std::fs::remove_file(scene.path("run/policy/model.safetensors")).unwrap();
    for name in [shards[0], shards[1], index] {
        scene.write(&format!("run/policy/{name}"), name);
    }
    let stale = [
        "adapter_config.json",
        "adapter_model.safetensors",
        "model-00003-of-00003.safetensors",
        "model.safetensors",
        "pytorch_model-00001-of-00002.bin",
        "pytorch_model.bin.index.json",
    ];
    let others = [".gitattributes", "config.json", index, "training_args.bin", "original/model.safetensors"];
    hub.lock().unwrap().earlier = [&stale[..], &others].concat();

    let message = format!("and deleted an earlier model's {}\n", stale.join(", "));
    let pushed = rlhf(&["push", "run", "me/tiny"]);
    assert_says(&pushed, 0, &[]);
    assert!(pushed.out.ends_with(&message), "{}", pushed.out);

    let hub = hub.lock().unwrap();
    assert_eq!(hub.commits.len(), 1);
    let lines: Vec<Value> = hub.commits[0].lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let paths = |key: &str| -> Vec<&str> {
        let of_key = lines.iter().filter(|line| line["key"] == key);
        of_key.map(|line| line["value"]["path"].as_str().unwrap()).collect()
    };
    assert_eq!(paths("deletedFile"), stale);
    assert_eq!(paths("lfsFile"), shards);
    assert!(paths("file").contains(&index));
}

#[test]
fn push_flag_uploads_only_the_files_of_the_run() {
    let scene = Scene::new();
    let (hub, rlhf) = hub(&scene, None);
    assert_says(&rlhf(&[&RUN[..6], &["--iterations", "1"]].concat()), 0, &[]);
    scene.write("run/policy/private/notes.txt", "");

    assert_says(&rlhf(&["run", "--resume", "run", "--push", "me/tiny"]), 0, &[]);
    let commit = &hub.lock().unwrap().commits[0];
    assert!(commit.contains("README.md") && !commit.contains("notes.txt") && !commit.contains(".rlhf-files"));
    assert!(scene.exists("run/policy/private/notes.txt"));
}

#[test]
fn push_checks_the_token_before_training() {
    let scene = Scene::new();
    let (_, rlhf) = hub(&scene, Some(("create", Reply::Raw(401, "", json!({ "error": SECRET }).to_string()))));
    assert_says(&rlhf(&RUN), 1, &["cannot push to `me/tiny`", "rejected the token"]);
    assert!(!scene.path("run").exists());
}

#[test]
fn slow_failed_push_is_explained_and_can_be_retried() {
    let refusal = |status| Reply::Raw(status, "", json!({ "error": format!("not {SECRET}") }).to_string());
    let cases = [
        (refusal(429), "status 429 not … (3 times)"),
        (refusal(500), "status 500 not … (3 times)"),
        (Reply::Raw(200, "", "<html>".into()), "response is invalid"),
        (Reply::Silence, "did not respond for 0.5 s"),
    ];
    std::thread::scope(|scope| {
        for (reply, message) in cases {
            scope.spawn(move || {
                let scene = Scene::new();
                let (failing, rlhf) = hub(&scene, Some(("commit/main", reply)));
                assert_says(&rlhf(&RUN), 1, &[message, "`rlhf push run me/tiny` tries again"]);
                assert!(failing.lock().unwrap().commits.is_empty());
                let (healthy, rlhf) = hub(&scene, None);
                assert_says(&rlhf(&["push", "run", "me/tiny"]), 0, &[]);
                assert_eq!(healthy.lock().unwrap().commits.len(), 1);
            });
        }
    });
}
