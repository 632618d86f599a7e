//! Whole runs with reward models, critics, LoRA adapters and random weights.

use std::collections::BTreeMap;
use std::process::Command;

use rlhf_runtime::model::{Dtype, Model, WeightInit};
use rlhf_test_support::Scene;
use serde_json::Value;
use tch::Tensor;

/// A model that scores responses, trained on pairs.
const REWARD: &str = r#"
param base: checkpoint = "./model"
data pairs = jsonl("pairs.jsonl") { question: text, chosen: text, rejected: text }
model judge = scalar(base, per: response, dtype: f32, optim: adamw(3e-3))
step over pairs[B: 4], iterations: 12 {
  win  = answer(chat(question), chosen)[W: ..16]
  lose = answer(chat(question), rejected)[L: ..16]
  train judge {
    margin = score(judge, win) - score(judge, lose)
    minimize -mean(log_sigmoid(margin))
    log accuracy: mean(if margin > 0 then 1 else 0)
  }
}
"#;

/// A critic trained on constant returns, and a frozen copy of it.
const CRITIC: &str = r#"
data sums = jsonl("sums.jsonl") { question: text, answer: text }
model policy = causal("./model", dtype: f32)
model critic = scalar("./model", per: token, dtype: f32, optim: adamw(3e-3))
model before = frozen(critic)
step over sums[B: 6], iterations: 8 {
  roll = answer(chat(question), answer)[T: ..8]
  v0   = value(before, roll)
  now  = value(critic, roll)
  train critic {
    v = value(critic, roll)
    minimize mean((v - 1) * (v - 1)) + mean((v.end - 2) * (v.end - 2))
  }
  log drift: mean(abs(now - v0)), level: mean(v0), end: mean(now.end)
}
"#;

/// A policy trained through adapters, held near its base.
const LORA: &str = r#"
use std.kl { k3 }

data sums = jsonl("sums.jsonl") { question: text, answer: text }
model policy = causal("./model", dtype: f32, lora: {rank: 4, alpha: 8}, optim: adamw(1e-2))
model anchor = frozen(policy)
step over sums[B: 6], iterations: 8 {
  roll = answer(chat(question), answer)[T: ..8]
  ref  = logp(anchor, roll)
  train policy {
    lp = logp(policy, roll)
    minimize mean(0.01 * k3(lp, ref) - lp)
    log kl: mean(k3(lp, ref))
  }
  log ref: mean(ref)
}
"#;

fn scene() -> Scene {
    let scene = Scene::new();
    let rows: String = (1..5)
        .map(|n| format!("{{\"question\": \"{n}?\", \"chosen\": \"yes {n}\", \"rejected\": \"no\"}}\n"))
        .collect();
    scene.write("pairs.jsonl", &rows);
    scene
}

fn series(scene: &Scene, run: &str, metric: &str) -> Vec<f64> {
    let number = |line: &Value| {
        let value = &line["metrics"][metric];
        let number = value.as_f64();
        number.unwrap_or_else(|| panic!("`{metric}` is {value} in {line}"))
    };
    scene.metrics(run, "step").iter().map(number).collect()
}

fn assert_halves(losses: &[f64]) {
    let halved = losses.last().zip(losses.first()).map(|(l, f)| 2.0 * l < *f);
    assert_eq!(halved, Some(true), "{losses:?}");
}

/// The tolerance for metrics of unchanged weights, which vary because each epoch reorders the rows.
fn tolerance(dtype: &str) -> f64 {
    match dtype {
        "bf16" => 2e-2,
        _ => 1e-5,
    }
}

fn assert_constant(numbers: &[f64], tolerance: f64) {
    let moved = numbers.iter().any(|n| (n - numbers[0]).abs() > tolerance);
    assert!(!moved, "{numbers:?}");
}

/// Runs a Python script with arguments, and parses its output as JSON.
fn python(text: &str, words: &[&str]) -> Value {
    let set = std::env::var("RLHF_PYTHON").ok().filter(|p| !p.is_empty());
    let python = set.expect("RLHF_PYTHON names a Python with transformers; ./test sets it");
    let output =
        Command::new(python).args(["-c", text]).args(words).env("HF_HUB_OFFLINE", "1").output().expect("Python starts");
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{errors}");
    serde_json::from_slice(&output.stdout).expect("the text prints JSON")
}

/// Numbers of a list.
fn numbers(list: &Value) -> Vec<f64> {
    let items = list.as_array().into_iter().flatten();
    items.filter_map(Value::as_f64).collect()
}

#[test]
fn slow_reward_model_learns_pairs_and_matches_transformers() {
    let scene = scene();
    scene.write("reward.rlhf", REWARD);
    scene.train(&["reward.rlhf", "--out", "run"]);
    assert_halves(&series(&scene, "run", "judge.loss"));
    assert_eq!(series(&scene, "run", "accuracy").last(), Some(&1.0));

    let config: Value = serde_json::from_str(&scene.read("run/judge/config.json")).expect("JSON");
    assert_eq!(config["architectures"], serde_json::json!(["LlamaForSequenceClassification"]));

    // Scored again in a run of its own, from the saved checkpoint.
    let again = "
data pairs = jsonl(\"pairs.jsonl\") { question: text, chosen: text }
model judge = scalar(\"run/judge\", per: response, dtype: f32)
model policy = causal(\"./model\", dtype: f32, optim: adamw(1e-3))
step over pairs[B: 4], iterations: 1 {
  win = answer(question, chosen)[W: ..16]
  s   = score(judge, win)
  train policy { minimize -mean(logp(policy, win) * s) }
  log low: min(s), high: max(s), mean: mean(s)
}
";
    scene.write("again.rlhf", again);
    scene.train(&["again.rlhf", "--out", "again"]);

    let script = r#"
import json, sys
import torch
from transformers import AutoModelForSequenceClassification, AutoTokenizer
torch.set_num_threads(1)
tokenizer = AutoTokenizer.from_pretrained(sys.argv[1])
model = AutoModelForSequenceClassification.from_pretrained(sys.argv[1], dtype=torch.float32).eval()
assert model.score.weight.shape == (1, 32), model.score.weight.shape
scores = []
for n in range(1, 5):
    ids = tokenizer(f"{n}?")["input_ids"] + tokenizer(f"yes {n}<|im_end|>")["input_ids"]
    with torch.no_grad():
        scores.append(model(torch.tensor([ids])).logits.item())
print(json.dumps(scores))
"#;
    let path = scene.path("run/judge").display().to_string();
    let theirs = numbers(&python(script, &[&path]));

    let low = theirs.iter().copied().fold(f64::INFINITY, f64::min);
    let high = theirs.iter().copied().fold(f64::NEG_INFINITY, f64::max);
    let mean = theirs.iter().sum::<f64>() / 4.0;
    for (metric, expected) in [("low", low), ("high", high), ("mean", mean)] {
        let actual = series(&scene, "again", metric)[0];
        assert!((actual - expected).abs() < 2e-4, "{metric}: {actual} {expected}");
    }
}

#[test]
fn slow_reward_model_loads_a_transformers_classifier() {
    let scene = scene();
    let script = r#"
import json, sys
import torch
from transformers import AutoModelForSequenceClassification, AutoTokenizer
torch.manual_seed(5)
base, out = sys.argv[1:]
model = AutoModelForSequenceClassification.from_pretrained(base, num_labels=1, pad_token_id=None)
torch.nn.init.normal_(model.score.weight)
model.save_pretrained(out)
AutoTokenizer.from_pretrained(base).save_pretrained(out)
print(json.dumps(model(torch.tensor([[1, 2, 3, 257]])).logits[0].tolist()))
"#;
    let path = |name: &str| scene.path(name).display().to_string();
    let theirs = numbers(&python(script, &[&path("model"), &path("classifier")]));

    let init = WeightInit { seed: 0, model: "judge" };
    let model = Model::load_scalar(&scene.path("classifier"), Dtype::F32, &init);
    let rows = rlhf_runtime::batch::TokenBatch {
        prompts: vec![vec![1, 2].into()],
        group: 1,
        responses: vec![vec![3, 257]],
        env_tokens: vec![],
        routing: vec![],
    };
    let values = model.expect("a classifier loads").values(&rows, rlhf_runtime::model::ValuedStates::After);
    let ours = values.after.double_value(&[0]);
    assert!((ours - theirs[0]).abs() < 2e-4, "{ours} {theirs:?}");

    scene.write("reward.rlhf", REWARD);
    scene.train(&["reward.rlhf", "base=classifier", "--out", "run"]);
}

#[test]
fn critic_learns_returns_while_its_frozen_copy_is_unchanged() {
    let scene = scene();
    for (dtype, out) in [("f32", "f32"), ("bf16", "bf16")] {
        scene.write("critic.rlhf", &CRITIC.replace("dtype: f32", &format!("dtype: {dtype}")));
        scene.train(&["critic.rlhf", "--out", out]);
        assert_halves(&series(&scene, out, "critic.loss"));
        let drift = series(&scene, out, "drift");
        assert!(drift[0] < tolerance(dtype), "{drift:?}");
        assert!(drift[7] > 0.1, "{drift:?}");
        assert_constant(&series(&scene, out, "level"), tolerance(dtype));
    }

    // The saved critic is where the next run starts.
    let next = CRITIC.replace("scalar(\"./model\"", "scalar(\"f32/critic\"");
    scene.write("next.rlhf", &next);
    scene.train(&["next.rlhf", "--iterations", "1", "--out", "next"]);
    let first = series(&scene, "next", "end")[0];
    let last = series(&scene, "f32", "end")[7];
    assert!((first - 2.0).abs() < (series(&scene, "f32", "end")[0] - 2.0).abs(), "{first} {last}");
}

#[test]
fn new_head_is_initialized_from_the_seed() {
    let scene = scene();
    scene.write("critic.rlhf", CRITIC);
    for (seed, out) in [("1", "a"), ("1", "b"), ("2", "c")] {
        scene.train(&["critic.rlhf", "--seed", seed, "--iterations", "1", "--out", out]);
    }
    let level = |run: &str| series(&scene, run, "level")[0];
    assert_eq!(level("a"), level("b"));
    assert_ne!(level("a"), level("c"));
}

#[test]
fn critic_learns_faster_with_minibatches_and_epochs() {
    let scene = scene();
    scene.write("critic.rlhf", CRITIC);
    let split = CRITIC.replace("train critic {", "train critic, minibatch: 2, epochs: 2 {");
    scene.write("cut.rlhf", &split);
    scene.train(&["critic.rlhf", "--out", "whole"]);
    scene.train(&["cut.rlhf", "--out", "cut"]);
    assert!(series(&scene, "cut", "critic.loss")[7] < series(&scene, "whole", "critic.loss")[7]);
}

#[test]
fn lora_save_under_zero_3_matches_one_rank() {
    let scene = scene();
    scene.write("lora.rlhf", LORA);
    let saved = |layout: &str| {
        scene.train(&["lora.rlhf", "--layout", layout, "--out", layout]);
        let file = |name: &str| scene.path(&format!("{layout}/{name}.safetensors"));
        let files = [file("policy/model"), file("policy-adapter/adapter_model")];
        let read = |file| Tensor::read_safetensors(file).expect("a checkpoint");
        files.map(|file| BTreeMap::from_iter(read(file)))
    };

    let alone = saved("d1");
    let sharded = saved("d2z3");
    for ((name, a), (other_name, b)) in alone.iter().flatten().zip(sharded.iter().flatten()) {
        assert_eq!(name, other_name);
        let error = (a - b).abs().max().double_value(&[]);
        assert!(error < 1e-3, "{name} is {error:e} apart");
    }
}

#[test]
fn slow_lora_policy_is_saved_merged_and_in_peft_format() {
    let scene = scene();
    scene.write("lora.rlhf", LORA);
    scene.train(&["lora.rlhf", "--out", "run"]);
    let losses = series(&scene, "run", "policy.loss");
    assert!(losses[7] < 0.8 * losses[0], "{losses:?}");
    assert_constant(&series(&scene, "run", "ref"), tolerance("f32"));
    assert!(series(&scene, "run", "kl")[0].abs() < 1e-9);

    // The adapter applied by hand to the base gives the merged checkpoint's logits.
    let script = r#"
import json, sys
import torch
from safetensors.torch import load_file
from transformers import AutoModelForCausalLM, AutoTokenizer
torch.set_num_threads(1)
adapter, merged = sys.argv[1:]
config = json.load(open(adapter + "/adapter_config.json"))
AutoTokenizer.from_pretrained(adapter)
load = lambda path: AutoModelForCausalLM.from_pretrained(path, dtype=torch.float32).eval()
model = load(config["base_model_name_or_path"])
tensors = load_file(adapter + "/adapter_model.safetensors")
ids = torch.tensor([[1, 50, 7, 257, 33, 90]])
with torch.no_grad():
    before = model(ids).logits
    for name, a in tensors.items():
        if name.endswith("lora_A.weight"):
            module = name.removeprefix("base_model.model.").removesuffix(".lora_A.weight")
            assert module.split(".")[-1] in config["target_modules"], module
            b = tensors[name.replace("lora_A", "lora_B")]
            model.get_submodule(module).weight += config["lora_alpha"] / config["r"] * b @ a
    after = model(ids).logits
    whole = load(merged)(ids).logits
print(json.dumps([len(tensors), (after - whole).abs().max().item(), (after - before).abs().max().item()]))
"#;
    let path = |name: &str| scene.path(name).display().to_string();
    let results = numbers(&python(script, &[&path("run/policy-adapter"), &path("run/policy")]));
    let [tensors, merge_error, change] = results[..] else { panic!("{results:?}") };
    assert_eq!(tensors, 2.0 * 2.0 * 7.0);
    assert!(merge_error < 1e-4 && change > 0.1, "{results:?}");

    // The adapter is a checkpoint as well: on its base it is the merged one.
    let from_adapter = LORA.replace("causal(\"./model\"", "causal(\"run/policy-adapter\"");
    scene.write("twice.rlhf", &from_adapter);
    scene.train(&["twice.rlhf", "--iterations", "1", "--out", "twice"]);
    scene.write("on.rlhf", &from_adapter.replace("lora: {rank: 4, alpha: 8}, ", ""));
    scene.train(&["on.rlhf", "--iterations", "1", "--out", "on"]);

    // The merged checkpoint is the start of the next run.
    let next = LORA.replace("causal(\"./model\"", "causal(\"run/policy\"");
    scene.write("next.rlhf", &next);
    scene.train(&["next.rlhf", "--iterations", "1", "--out", "next"]);
    let first = series(&scene, "next", "policy.loss")[0];
    assert!(first < losses[7], "{first} {losses:?}");
    let from_adapter = series(&scene, "on", "policy.loss")[0];
    assert!((first - from_adapter).abs() < 1e-5, "{first} {from_adapter}");
}

#[test]
fn lora_critic_trains_and_saves_a_classifier_adapter() {
    let scene = scene();
    let text = CRITIC.replace(
        "per: token, dtype: f32",
        "per: token, dtype: bf16, lora: {rank: 2, targets: [\"q_proj\", \"v_proj\"]}",
    );
    scene.write("critic.rlhf", &text);
    scene.train(&["critic.rlhf", "--out", "run"]);

    let losses = series(&scene, "run", "critic.loss");
    assert!(losses[7] < losses[0], "{losses:?}");
    assert_constant(&series(&scene, "run", "level"), tolerance("bf16"));

    let config = scene.read("run/critic-adapter/adapter_config.json");
    let config: Value = serde_json::from_str(&config).expect("JSON");
    assert_eq!(config["task_type"], "SEQ_CLS");
}

#[test]
fn random_init_needs_no_weights_file() {
    let scene = scene();
    std::fs::remove_file(scene.path("model/model.safetensors")).expect("it was there");
    let program = r#"
data sums = jsonl("sums.jsonl") { question: text, answer: text }
model policy = causal(init: random(config: "./model"), dtype: f32, optim: adamw(1e-2))
step over sums[B: 6], iterations: 6 {
  roll = answer(chat(question), answer)[T: ..8]
  train policy { minimize -mean(logp(policy, roll)) }
}
"#;
    scene.write("fresh.rlhf", program);
    for (seed, out) in [("1", "a"), ("1", "b"), ("2", "c")] {
        scene.train(&["fresh.rlhf", "--seed", seed, "--out", out]);
    }

    let losses = series(&scene, "a", "policy.loss");
    // Weights of 0.02 give every one of 260 tokens the same probability.
    assert!((losses[0] - 260f64.ln()).abs() < 0.05, "{losses:?}");
    assert!(losses[5] < 0.8 * losses[0], "{losses:?}");
    assert_eq!(losses, series(&scene, "b", "policy.loss"));
    assert_ne!(losses, series(&scene, "c", "policy.loss"));

    let stored = program.replace("init: random(config: \"./model\")", "\"./model\"");
    scene.write("stored.rlhf", &stored);
    let ran = scene.rlhf(&["run", "stored.rlhf", "--out", "d"]);
    assert_eq!(ran.code, 1, "{}", ran.out);
    assert!(ran.err.contains("no weights"), "{}", ran.err);
}

#[test]
fn unknown_lora_target_is_refused() {
    let scene = scene();
    let text = LORA.replace("alpha: 8", "alpha: 8, targets: [\"c_attn\"]");
    scene.write("lora.rlhf", &text);
    let ran = scene.rlhf(&["run", "lora.rlhf", "--out", "run"]);
    assert_eq!(ran.code, 1, "{}", ran.out);
    assert!(
        ran.err.contains("`policy` has no linear layer `c_attn` to adapt") && ran.err.contains("q_proj, k_proj"),
        "{}",
        ran.err
    );
}

#[test]
fn actor_and_critic_train_on_groups_scored_by_a_reward_model() {
    let scene = scene();
    let program = r#"
data sums = jsonl("sums.jsonl") { question: text }
model actor = causal("./model", dtype: f32, optim: adamw(1e-3))
model critic = scalar("./model", per: token, dtype: f32, optim: adamw(1e-3))
model judge = scalar("./model", per: response, dtype: f32)
step over sums[B: 3], iterations: 2 {
  roll = generate(actor, chat(question), temperature: 1)[G: 2, T: ..8]
  s    = score(judge, roll)
  v    = value(critic, roll)
  adv  = s - v
  train actor { minimize -mean(adv * logp(actor, roll)) }
  train critic {
    now = value(critic, roll)
    minimize mean((now - s) * (now - s)) + mean((now.end - s) * (now.end - s))
  }
  log spread: mean(std(s, G)), end: mean(v.end)
}
"#;
    scene.write("actor.rlhf", program);
    let refused = scene.rlhf(&["run", "actor.rlhf"]);
    assert!(refused.code != 0 && refused.err.matches("no scalar head").count() == 1, "{}", refused.err);

    scene.write("actor.rlhf", &program.replace("model judge", "// allow(D315): any scores will do\nmodel judge"));
    scene.train(&["actor.rlhf", "--out", "run"]);
    assert!(series(&scene, "run", "spread").iter().all(|s| *s > 0.0));

    for name in ["actor", "critic"] {
        let file = format!("run/{name}/model.safetensors");
        assert!(scene.path(&file).is_file(), "{file}");
    }
    assert!(!scene.path("run/judge").exists());
    assert!(!scene.path("run/actor-adapter").exists());
}
