//! Whole runs of the real executables on a tiny model: what they leave behind, and that it repeats.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Write;
use std::process::{Command, Stdio};
use std::time::Duration;

use rlhf_test_support::{Checkpoint, Scene};
use safetensors::SafeTensors;
use serde_json::Value;

const GRPO: &str = r#"
use std.grpo { group_relative }
use std.ppo { clipped }
use std.kl { k3 }

param base: checkpoint = "./model"
param batch: int in 1.. = 3
param group: int in 2.. = 4
param clip: float in 0..1 = 0.2
param beta: float in 0.. = 0.04
param lr: float in 0..1 = 1e-2

data sums = jsonl("sums.jsonl") { question: text, answer: text }
data held = jsonl("held.jsonl") { question: text, answer: text }

model policy = causal(base, dtype: f32, optim: adamw(lr: warmup(lr, 2)))
model anchor = frozen(policy)

step over sums[B: batch], iterations: 3 {
  roll = generate(policy, chat(question), temperature: 1)[G: group, T: ..8]
  r    = if matches(roll.text, "[a-z]") then 1 else 0
  ref  = logp(anchor, roll)
  adv  = group_relative(r, G)

  train policy {
    lp   = logp(policy, roll)
    loss = beta * k3(lp, ref) - clipped(exp(lp - roll.logp), adv, clip)
    minimize mean(mean(loss, T), [B, G])
    log kl: mean(k3(lp, ref))
  }
  log reward: mean(r), length: mean(len(roll, T))
}

eval every 2 over held {
  best = generate(policy, chat(question), temperature: 0)[T: ..8]
  log accuracy: mean(if last_number(best.text) == number(answer) then 1 else 0),
    confidence: mean(best.logp)
}
"#;

fn grpo() -> Scene {
    Scene::with(&[("grpo.rlhf", GRPO)])
}

fn number(line: &Value, metric: &str) -> f64 {
    let value = &line["metrics"][metric];
    value.as_f64().unwrap_or_else(|| panic!("`{metric}` is {value} in {line}"))
}

/// A metric of every step line.
fn series(scene: &Scene, run: &str, metric: &str) -> Vec<f64> {
    let steps = scene.metrics(run, "step");
    steps.iter().map(|line| number(line, metric)).collect()
}

/// The numbers of `metrics.jsonl` that do not depend on the clock.
fn metrics_without_timings(scene: &Scene, run: &str) -> Vec<Value> {
    let mut lines = scene.lines(&format!("{run}/metrics.jsonl"));
    for line in &mut lines {
        let line = line.as_object_mut().expect("a line is an object");
        line.retain(|key, _| !key.contains("seconds") && key != "flops");
    }
    lines
}

#[test]
fn run_writes_metrics_samples_curves_a_manifest_and_a_checkpoint() {
    let scene = grpo();
    let ran = scene.train(&["grpo.rlhf", "group=5", "--seed", "3", "--out", "run"]);
    for what in ["plan", "reward", "kl", "3 iterations", "checkpoint", "accuracy"] {
        assert!(ran.out.contains(what), "{what}: {}", ran.out);
    }

    let steps = scene.metrics("run", "step");
    assert_eq!(steps.len(), 3);
    for (i, step) in steps.iter().enumerate() {
        assert_eq!(step["iteration"], i + 1);
        let reward = number(step, "reward");
        assert!((0.0..=1.0).contains(&reward), "{step}");
        let length = number(step, "length");
        assert!((0.0..=8.0).contains(&length), "{step}");
        assert!(number(step, "kl") >= 0.0, "{step}");
        assert!(number(step, "policy.grad_norm") > 0.0, "{step}");
        assert!(number(step, "policy.loss").is_finite(), "{step}");
    }
    assert_eq!(series(&scene, "run", "policy.lr"), [0.005, 0.01, 0.01]);
    let evals = scene.metrics("run", "eval");
    let iterations: Vec<&Value> = evals.iter().map(|line| &line["iteration"]).collect();
    assert_eq!(iterations, [0, 2, 3]);
    for eval in &evals {
        assert!((0.0..=1.0).contains(&number(eval, "accuracy")), "{eval}");
    }

    let samples = scene.lines("run/samples.jsonl");
    assert_eq!(samples.len(), 3 * 3 * 5);
    for sample in &samples {
        assert!(sample["prompt"].to_string().contains(" ="), "{sample}");
        let response = sample["response"].as_str().expect("a response is text");
        let letters = response.chars().any(|c| c.is_ascii_lowercase());
        assert_eq!(sample["reward"], f64::from(u8::from(letters)), "{sample}");
    }

    let lengths: Value = serde_json::from_str(&scene.read("run/lengths.json")).expect("JSON");
    let responses = lengths["rollouts"][0]["responses"].as_array().expect("a list");
    let tokens: u64 = responses.iter().filter_map(Value::as_u64).sum();
    assert_eq!((responses.len(), &tokens.into()), (3 * 5, &steps[2]["sampled_tokens"]));

    assert!(scene.read("run/curves.svg").starts_with("<svg"));
    let manifest: Value = serde_json::from_str(&scene.read("run/manifest.json")).expect("JSON");
    assert_eq!(manifest["program"]["name"], "grpo");
    let hash = manifest["program"]["sha256"].as_str().expect("a hash");
    assert_eq!(hash.len(), 64);
    assert_eq!(manifest["params"]["group"], 5);
    assert_eq!(manifest["params"]["clip"], 0.2);
    assert_eq!(manifest["overridden"], serde_json::json!(["group"]));
    assert_eq!(manifest["seed"], 3);
    assert_eq!(manifest["outcome"]["completed"], true);
    assert_eq!(manifest["outcome"]["iteration"], 3);
    assert_eq!(scene.read("run/program.rlhf"), GRPO);

    for file in ["config.json", "tokenizer.json", "tokenizer_config.json"] {
        assert!(scene.path("run/policy").join(file).is_file(), "{file}");
    }
    let before = scene.bytes("model/model.safetensors");
    let after = scene.bytes("run/policy/model.safetensors");
    assert_ne!(before, after);
    assert!(!scene.path("run/anchor").exists(), "only what is trained is saved");
}

#[test]
fn compat_tokenizer_is_saved_at_the_top_level() {
    let scene = grpo();
    scene.train(&["grpo.rlhf", "--out", "plain"]);

    for name in ["tokenizer.json", "tokenizer_config.json"] {
        scene.write(&format!("model/tokenizer-compat/{name}"), &scene.read(&format!("model/{name}")));
    }
    std::fs::remove_file(scene.path("model/tokenizer.json")).unwrap();
    scene.write("model/tokenizer_config.json", r#"{"auto_map": {"AutoTokenizer": ["custom.Tokenizer", null]}}"#);
    scene.train(&["grpo.rlhf", "--out", "compat"]);

    for name in ["tokenizer.json", "tokenizer_config.json", "model.safetensors"] {
        let [plain, compat] = ["plain", "compat"].map(|run| scene.bytes(&format!("{run}/policy/{name}")));
        assert!(plain == compat, "{name}");
    }
}

#[test]
fn saved_policy_can_start_another_run() {
    let scene = grpo();
    scene.train(&["grpo.rlhf", "--out", "first"]);
    scene.train(&["grpo.rlhf", "base=first/policy", "--out", "second"]);
    let last = scene.metrics("first", "eval").pop().expect("an evaluation");
    let first = scene.metrics("second", "eval").swap_remove(0);
    assert_eq!(last["metrics"], first["metrics"]);
    // A frozen anchor is the policy as it was loaded: nothing to diverge from before the first update.
    assert!(series(&scene, "second", "kl")[0].abs() < 1e-6);
}

#[test]
fn samples_show_the_score_of_a_reward_model() {
    let program = r#"
data sums = jsonl("sums.jsonl") { question: text }
model policy = causal("./model")
model judge = scalar("./judge", per: response)

step over sums[B: 2], iterations: 1 {
  roll    = generate(policy, chat(question))[G: 4, T: ..8]
  raw     = score(judge, roll)
  shifted = raw + 10
  log raw: mean(raw), METRIC: mean(shifted)
}
"#;
    for (metric, expected) in [("shifted", "raw"), ("score", "score")] {
        let scene = Scene::with(&[("judged.rlhf", &program.replace("METRIC", metric))]);
        Checkpoint::new(2).with_scalar_head().write(&scene.path("judge"));
        scene.train(&["judged.rlhf", "--out", "run"]);

        let samples = scene.lines("run/samples.jsonl");
        let sum: f64 = samples.iter().map(|sample| sample["reward"].as_f64().expect("a sample has a reward")).sum();
        assert!((sum / 8.0 - series(&scene, "run", expected)[0]).abs() < 1e-5, "{samples:?}");
    }
}

#[test]
fn seed_determines_samples_metrics_and_weights() {
    let scene = grpo();
    for (run, seed) in [("a", "5"), ("b", "5"), ("c", "6")] {
        scene.train(&["grpo.rlhf", "--seed", seed, "--out", run]);
    }

    assert_eq!(metrics_without_timings(&scene, "a"), metrics_without_timings(&scene, "b"));
    assert_eq!(scene.read("a/samples.jsonl"), scene.read("b/samples.jsonl"));
    let weights = |run: &str| scene.bytes(&format!("{run}/policy/model.safetensors"));
    assert_eq!(weights("a"), weights("b"));
    assert_ne!(scene.read("a/samples.jsonl"), scene.read("c/samples.jsonl"));
}

#[test]
fn thread_count_does_not_change_the_samples() {
    let scene = grpo();
    for threads in ["1", "2"] {
        scene.train(&["grpo.rlhf", "--threads", threads, "--out", threads]);
    }
    assert_eq!(scene.read("1/samples.jsonl"), scene.read("2/samples.jsonl"));
}

#[test]
fn minibatches_and_epochs_make_several_updates_per_iteration() {
    let scene = grpo();
    let whole = "train policy {";
    let split = "train policy, minibatch: 2, epochs: 2, shuffle: true {";
    scene.write("cut.rlhf", &GRPO.replace(whole, split));
    scene.train(&["cut.rlhf", "batch=4", "--iterations", "2", "--out", "cut"]);
    scene.train(&["grpo.rlhf", "batch=4", "--iterations", "2", "--out", "whole"]);

    assert_eq!(series(&scene, "cut", "policy.loss").len(), 2);
    // The first rollout is the same; four updates move the policy further than one.
    assert_eq!(series(&scene, "cut", "reward")[0], series(&scene, "whole", "reward")[0]);
    assert!(series(&scene, "cut", "kl")[0] > series(&scene, "whole", "kl")[0]);
}

#[test]
fn iterations_flag_stops_early_with_the_same_schedule() {
    let scene = grpo();
    scene.train(&["grpo.rlhf", "--out", "long"]);
    scene.train(&["grpo.rlhf", "--iterations", "1", "--out", "short"]);

    let steps = scene.metrics("short", "step");
    assert_eq!(steps.len(), 1);
    assert_eq!(steps[0]["metrics"], scene.metrics("long", "step")[0]["metrics"]);

    let evals = scene.metrics("short", "eval");
    let iterations: Vec<&Value> = evals.iter().map(|line| &line["iteration"]).collect();
    assert_eq!(iterations, [0, 1]);
    assert!(scene.path("short/policy/model.safetensors").is_file());
}

#[test]
fn python_reward_scores_every_response() {
    let scene = grpo();
    scene.write(
        "reward.py",
        "def score(response, answer):\n    print('scored')\n    return len(response) + float(answer) / 100\n",
    );
    let declared = "reward points(response: text, answer: text) -> float = python(\"reward.py:score\")\nstep over";
    let text = GRPO
        .replace("step over", declared)
        .replace("if matches(roll.text, \"[a-z]\") then 1 else 0", "points(roll.text, answer)");
    scene.write("python.rlhf", &text);
    scene.train(&["python.rlhf", "--out", "run"]);

    let answers: Vec<f64> =
        scene.lines("sums.jsonl").iter().filter_map(|row| row["answer"].as_str()?.parse().ok()).collect();
    for sample in scene.lines("run/samples.jsonl") {
        let length = sample["response"].as_str().expect("text").chars().count();
        let row = sample["row"].as_u64().expect("a row") as usize;
        let expected = length as f64 + answers[row] / 100.0;
        let actual = sample["reward"].as_f64().expect("a reward");
        assert!((actual - expected).abs() < 1e-9, "{sample}: {expected}");
    }
    assert!(scene.read("run/rewards.log").contains("scored"));
}

/// Four questions in a batch of four: every iteration sees all of them.
fn fixed_batch() -> Scene {
    let scene = Scene::new();
    let rows: String = (1..5)
        .map(|n| format!("{{\"question\": \"{n}?\", \"chosen\": \"yes {n}\", \"rejected\": \"no\"}}\n"))
        .collect();
    scene.write("pairs.jsonl", &rows);
    scene
}

fn assert_decreasing(losses: &[f64]) {
    assert_eq!(losses.len(), 8);
    for (i, pair) in losses.windows(2).enumerate() {
        assert!(pair[1] < pair[0], "after iteration {}: {losses:?}", i + 1);
    }
}

#[test]
fn sft_lowers_the_loss_of_a_fixed_batch() {
    let scene = fixed_batch();
    let program = r#"
data pairs = jsonl("pairs.jsonl") { question: text, chosen: text }
model policy = causal("./model", dtype: f32, optim: adamw(3e-3))
step over pairs[B: 4], iterations: 8 {
  roll = answer(chat(question), chosen)[T: ..16]
  train policy { minimize -mean(logp(policy, roll)) }
  log length: mean(len(roll, T))
}
"#;
    scene.write("sft.rlhf", program);
    scene.train(&["sft.rlhf", "--out", "run"]);

    assert_decreasing(&series(&scene, "run", "policy.loss"));
    // "yes n" is five bytes and the end of the sequence.
    assert_eq!(series(&scene, "run", "length"), [6.0; 8]);
}

#[test]
fn dpo_lowers_the_loss_of_a_fixed_batch() {
    let scene = fixed_batch();
    let program = r#"
use std.dpo { dpo, margin }
data pairs = jsonl("pairs.jsonl") { question: text, chosen: text, rejected: text }
model policy = causal("./model", dtype: f32, optim: adamw(1e-3))
model anchor = frozen(policy)
step over pairs[B: 4], iterations: 8 {
  win   = answer(chat(question), chosen)[W: ..16]
  lose  = answer(chat(question), rejected)[L: ..16]
  ref_w = logp(anchor, win)
  ref_l = logp(anchor, lose)
  train policy {
    m = margin(sum(logp(policy, win), W), sum(logp(policy, lose), L), sum(ref_w, W), sum(ref_l, L))
    minimize mean(dpo(m, beta: 0.1))
    log margin: mean(m)
  }
}
"#;
    scene.write("dpo.rlhf", program);
    scene.train(&["dpo.rlhf", "--out", "run"]);

    let losses = series(&scene, "run", "policy.loss");
    assert_decreasing(&losses);
    // Before the first update the margin is 0, and the loss -log(1/2).
    assert!((losses[0] - std::f64::consts::LN_2).abs() < 1e-6, "{losses:?}");
    assert!(series(&scene, "run", "margin")[7] > 0.0);
}

#[test]
fn tied_heads_train_and_are_saved_tied() {
    let scene = grpo();
    let mut tied = Checkpoint::new(8);
    tied.config["tie_word_embeddings"] = true.into();
    tied.tensors.remove("lm_head.weight");
    tied.write(&scene.path("tied"));

    scene.train(&["grpo.rlhf", "base=tied", "--iterations", "1", "--out", "run"]);
    let config: Value = serde_json::from_str(&scene.read("run/policy/config.json")).expect("JSON");
    assert_eq!(config["tie_word_embeddings"], true);
    scene.train(&["grpo.rlhf", "base=run/policy", "--iterations", "1", "--out", "again"]);
}

#[test]
fn interrupt_saves_a_checkpoint_and_stops() {
    let scene = grpo();
    scene.write("long.rlhf", &GRPO.replace("iterations: 3", "iterations: 100000"));
    let mut run = scene.start(&["run", "long.rlhf", "--threads", "1", "--json", "--out", "run"]);
    run.wait_for(|line| line.contains("\"event\":\"iteration\""));
    run.interrupt();

    let ran = run.end();
    assert_eq!(ran.code, 130, "{}{}", ran.out, ran.err);
    assert!(ran.err.contains("saving and stopping"), "{}", ran.err);
    assert!(ran.err.contains("stopped early"), "{}", ran.err);
    assert!(scene.path("run/policy/model.safetensors").is_file());
    assert!(scene.path("run/curves.svg").is_file());

    let manifest: Value = serde_json::from_str(&scene.read("run/manifest.json")).expect("JSON");
    assert_eq!(manifest["outcome"]["stopped"], true);
    assert_eq!(manifest["outcome"]["completed"], false);
    let steps = scene.metrics("run", "step").len();
    assert!((1..100_000).contains(&steps), "{steps}");
    assert_eq!(manifest["outcome"]["iteration"], steps);
}

#[test]
fn processes_with_different_seeds_refuse_to_train() {
    let scene = grpo();
    let address = rlhf_comm::gloo::meeting_point();
    let start = |task: &str, seed: &str| {
        let words = ["run", "grpo.rlhf", "--threads", "1", "--out", "run", "--seed", seed];
        let mut command = scene.command(&words);
        command.env("RLHF_TASK", task).env("RLHF_TASKS", "2");
        command.stdout(Stdio::null());
        command.env("RLHF_MEET", &address).stderr(Stdio::piped());
        command.spawn().expect("rlhf starts")
    };

    for process in [start("0", "1"), start("1", "2")] {
        let output = process.wait_with_output().expect("it ends");
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(1), "{stderr}");
        assert!(stderr.contains("do not have the same --seed"), "{stderr}");
    }
}

/// The ranks stop within the iteration: nothing after the second reward starts.
#[test]
fn interrupt_stops_all_ranks_during_a_call() {
    let scene = grpo();
    let wait = "import os, time\n\ndef score(response):\n    open('scoring', 'w').close()\n    \
                while not os.path.exists('go'):\n        time.sleep(0.01)\n    return len(response)\n";
    scene.write("reward.py", wait);
    let declared = "reward points(response: text) -> float = python(\"reward.py:score\")\nstep over";
    let text = GRPO
        .replace("step over", declared)
        .replace("if matches(roll.text, \"[a-z]\") then 1 else 0", "points(roll.text)\n  more = points(roll.text)");
    let text = text.replace("group_relative(r, G)", "group_relative(r + more, G)");
    let plan = "place apart on cluster(gpus: 3) {\n  roll on gpus(0, 2)\n  ref on gpus(2, 3)\n  \
                train policy on gpus(0, 3)\n}\n";
    scene.write("apart.rlhf", &(text + plan));

    let mut run = scene.start(&["run", "apart.rlhf", "--threads", "1", "--json", "--out", "run"]);
    // Evaluations come before the first step: the ranks are at work.
    run.wait_for(|line| line.contains("\"event\":\"eval\""));
    while !scene.path("scoring").is_file() {
        std::thread::yield_now();
    }
    run.interrupt();

    let ran = run.end();
    assert_eq!(ran.code, 130, "{}{}", ran.out, ran.err);
    assert!(!scene.path("run/policy").exists(), "nothing was learnt");
    let manifest: Value = serde_json::from_str(&scene.read("run/manifest.json")).expect("JSON");
    assert_eq!(manifest["outcome"]["iteration"], 0);
}

#[test]
fn failed_save_keeps_the_earlier_checkpoint() {
    let scene = grpo();
    let text = GRPO.replace("iterations: 3", "iterations: 100000");
    scene.write("long.rlhf", &text.replace("eval every 2", "eval every 1"));
    let mut run = scene.start(&["run", "long.rlhf", "--threads", "1", "--json", "--out", "run"]);
    run.wait_for(|line| line.contains("\"event\":\"saved\""));

    // Every later save fails where it reads this.
    scene.write("broken.json", "[");
    std::fs::rename(scene.path("broken.json"), scene.path("model/config.json")).expect("it is replaced");
    run.wait_for(|line| line.contains("cannot save"));
    run.interrupt();

    let ran = run.end();
    assert_eq!(ran.code, 1, "{}{}", ran.out, ran.err);
    assert!(ran.err.contains("cannot save `run/policy`"), "{}", ran.err);
    assert!(ran.err.contains("earlier checkpoint is intact"), "{}", ran.err);
    scene.train(&["grpo.rlhf", "base=run/policy", "--iterations", "1", "--out", "next"]);
}

#[test]
fn constant_reward_warns_that_the_model_is_not_learning() {
    let scene = grpo();
    let program = GRPO
        .replace("iterations: 3", "iterations: 6")
        .replace("if matches(roll.text, \"[a-z]\") then 1 else 0", "len(roll, T) * 0");
    scene.write("idle.rlhf", &program);
    let ran = scene.train(&["idle.rlhf", "beta=0", "--out", "run"]);
    assert_eq!(ran.err.matches("R405").count(), 1, "{}", ran.err);
    assert!(ran.err.contains("the model is not learning"), "{}", ran.err);
}

#[test]
fn metric_summary_is_the_same_in_terminal_report_and_model_card() {
    const COUNTING: &str = r#"
data sums = jsonl("sums.jsonl") { question: text, answer: text }
model policy = causal("./model", dtype: f32, optim: adamw(1e-5))
step over sums[B: 2], iterations: 30 {
  known = answer(question, answer)[T: ..4]
  train policy { minimize -mean(logp(policy, known)) }
  log gain: iteration
}
"#;
    let scene = Scene::new();
    scene.write("counting.rlhf", COUNTING);
    let ran = scene.train(&["counting.rlhf", "--out", "run"]);
    assert_eq!(scene.rlhf(&["report", "run"]).code, 0);

    let files = ["run/report.html", "run/curves.svg", "run/policy/README.md"];
    for text in files.map(|file| scene.read(file)).iter().chain([&ran.out]) {
        // The means of 1..=5 and of 21..=30.
        assert!(text.contains("3 → 25.5"), "{text}");
    }
}

#[test]
fn answer_tokens_are_counted_once_under_any_plan() {
    let program = |end: &str| {
        format!(
            r#"
data sums = jsonl("sums.jsonl") {{ question: text, answer: text }}
model policy = causal("./model", dtype: f32, optim: adamw(1e-5))
step over sums[B: 2], iterations: 2 {{
  known = answer(question, answer)[T: ..4]
  train policy {{ minimize -mean(logp(policy, known)) }}
  {end}
"#
        )
    };
    let scene = Scene::new();
    scene.write("one.rlhf", &program("log tokens: sum(len(known, T))\n}"));
    // Rank 0 neither trains nor logs anything about the answers.
    let apart = "}\nplace apart on cluster(gpus: 3) { train policy on gpus(1, 3) { dp: 2 } }";
    scene.write("apart.rlhf", &program(apart));
    scene.train(&["one.rlhf", "--out", "one"]);
    scene.train(&["apart.rlhf", "--out", "apart"]);

    let numbers = |run: &str, pointer: &str| -> Vec<f64> {
        let steps = scene.metrics(run, "step");
        steps.iter().filter_map(|step| step.pointer(pointer)?.as_f64()).collect()
    };
    let expected = numbers("one", "/metrics/tokens");
    assert_eq!(expected.len(), 2);
    assert_eq!(numbers("one", "/answer_tokens"), expected);
    assert_eq!(numbers("apart", "/answer_tokens"), expected);
}

/// Rank 0 is delayed in saving the first model, while the other rank still holds 19 MB of the second.
#[test]
fn slow_ranks_exit_only_after_every_model_is_saved() {
    const TWO: &str = r#"
data sums = jsonl("sums.jsonl") { question: text, answer: text }
model first = causal("./first", dtype: f32, optim: adamw(1e-3))
model second = causal("./second", dtype: f32, optim: adamw(1e-3))
step over sums[B: 2], iterations: 100000 {
  known = answer(question, answer)[T: ..4]
  train first { minimize -mean(sum(logp(first, known), T)) }
  train second { minimize -mean(sum(logp(second, known), T)) }
}
"#;
    let scene = Scene::new();
    let wide = Checkpoint::new(3).with_mlps_of(50_000);
    for model in ["first", "second"] {
        wide.write(&scene.path(model));
    }
    scene.write("two.rlhf", TWO);
    let words = ["run", "two.rlhf", "--layout", "p2", "--threads", "1"];
    let mut run = scene.start(&[&words[..], &["--json", "--out", "run"]].concat());
    run.wait_for(|line| line.contains("\"event\":\"iteration\""));

    // Only a save reads the configuration again, so a pipe in its place blocks the save.
    let config = scene.path("first/config.json");
    let pipe = scene.path("pipe");
    let status = Command::new("mkfifo").arg(&pipe).status();
    assert!(status.expect("mkfifo is part of every system").success());
    std::fs::rename(&pipe, &config).expect("the pipe takes its place");
    run.interrupt();
    let mut pipe = File::create(&config).expect("rank 0 reads");
    // A rank that leaves gives others two seconds to take what it has sent.
    std::thread::sleep(Duration::from_secs(3));
    write!(pipe, "{}", wide.config).expect("rank 0 still reads");
    drop(pipe);

    let ran = run.end();
    assert_eq!(ran.code, 130, "{}{}", ran.out, ran.err);
    for model in ["first", "second"] {
        let files = [1, 2].map(|n| scene.bytes(&format!("run/{model}/model-0000{n}-of-00002.safetensors")));
        let saved = files.each_ref().map(|bytes| SafeTensors::deserialize(bytes).expect("a whole file"));
        let shapes = saved.iter().flat_map(SafeTensors::iter).map(|(name, t)| (name, t.shape().to_vec()));
        let before = wide.tensors.iter();
        let before = before.map(|(name, (shape, _))| (name.as_str(), shape.clone()));
        assert_eq!(shapes.collect::<BTreeMap<_, _>>(), before.collect::<BTreeMap<_, _>>());
    }
}
