//! Run directories, plans, profiles, adapters and data cards that are well formed and wrong.
//!
//! `RLHF_MUTATIONS=10000 ./test mutated` tries more of each.
#![cfg(target_os = "linux")]

use std::collections::BTreeMap;
use std::os::unix::fs::symlink;
use std::process::Command;

use rlhf_test_support::Scene;
use serde_json::{Value, json};

const PROGRAM: &str = r#"
/// Where to start.
param base: checkpoint = "./model"
data sums = jsonl("sums.jsonl") { question: text, answer: text }
model policy = causal(base, optim: adamw(lr: 1e-3))
step over sums[B: 2], iterations: 2 {
  roll = generate(policy, chat(question))[G: 2, T: ..4]
  r = mean(roll.logp, T)
  train policy { minimize -mean(mean(r * logp(policy, roll), T)) }
  log reward: mean(r)
}
"#;

const EVALUATION: &str = r#"
data held = jsonl("held.jsonl") { question: text }
eval every 1 over held[H: 2] {
  best = generate(policy, chat(question), temperature: 0)[U: ..4]
  lp = logp(policy, best)
  log confidence: mean(lp)
}
"#;

fn scene() -> Scene {
    let scene = Scene::new();
    scene.write("p.rlhf", PROGRAM);
    std::fs::create_dir(scene.path("outside")).expect("a folder");
    scene
}

fn assert_nothing_is_outside(scene: &Scene) {
    let written: Vec<_> = std::fs::read_dir(scene.path("outside")).expect("it is there").collect();
    assert!(written.is_empty(), "{written:?}");
}

#[test]
fn links_in_a_run_are_replaced_and_not_followed() {
    let scene = scene();
    scene.write("p.rlhf", &[PROGRAM, EVALUATION].concat());
    scene.train(&["p.rlhf", "--out", "run", "--iterations", "1"]);

    let names = "report.html curves.svg rank.log rewards.log samples.jsonl metrics.jsonl metrics.new manifest.new job.json \
                 forecast.json forecast-inputs.json first-row.json prompting.json inspect-2-policy.json plan.rlhf policy.new";
    for name in names.split(' ') {
        let link = scene.path("run").join(name);
        let _ = std::fs::remove_file(&link);
        symlink(scene.path("outside").join(name), link).expect("a link");
    }
    std::fs::remove_dir_all(scene.path("run/eval-rows")).expect("it was written");
    std::fs::remove_dir_all(scene.path("run/rank-timelines")).expect("it was written");
    for name in ["run/eval-rows", "run/rank-timelines", "run/ranks", "run/checkpoint-2"] {
        symlink(scene.path("outside"), scene.path(name)).expect("a link");
    }

    scene.train(&["--resume", "run", "--ranks", "2", "--keep", "1", "--inspect", "2"]);
    assert_eq!(scene.rlhf(&["report", "run"]).code, 0);
    assert!(scene.read("run/report.html").contains("class=\"graph\""));
    assert_nothing_is_outside(&scene);
}

/// Seeded changes to texts.
struct Mutator(u64);

impl Mutator {
    fn below(&mut self, n: usize) -> usize {
        self.0 = self.0.wrapping_mul(6364136223846793005).wrapping_add(1442695040888963407);
        (self.0 >> 33) as usize % n.max(1)
    }

    fn one_of(&mut self, list: Value) -> Value {
        list[self.below(list.as_array().map_or(0, Vec::len))].clone()
    }

    fn number(&mut self) -> Value {
        self.one_of(json!([
            0,
            1,
            2,
            3,
            7,
            -1,
            4096,
            65536,
            1_000_000,
            u32::MAX,
            i64::MAX,
            u64::MAX,
            1e308,
            -1e308,
            5e-324
        ]))
    }

    fn text(&mut self) -> Value {
        self.one_of(json!([
            "",
            "../outside/x",
            "/dev/zero",
            ".",
            "\u{0}\u{1b}[2J\n",
            "é<b>",
            "**/**/**/*",
            "((a*)*){999}",
            "[",
            "é".repeat(5000)
        ]))
    }

    /// Changes one value at any depth, mostly to another of its type.
    fn json(&mut self, value: &mut Value) {
        match (self.below(12), value) {
            (0, value) => *value = self.one_of(json!([null, [], {}, "x", 1])),
            (1, Value::Array(items)) => items.extend(items.clone()),
            (1, Value::Object(entries)) => entries.retain(|_, _| self.below(4) > 0),
            (2, Value::Object(entries)) => {
                let first = entries.values().next().cloned().unwrap_or_default();
                entries.insert(self.text().as_str().unwrap_or_default().into(), first);
            }
            (_, Value::Array(items)) if items.is_empty() => items.push(self.text()),
            (_, Value::Array(items)) => {
                let at = self.below(items.len());
                self.json(&mut items[at]);
            }
            (_, Value::Object(entries)) => {
                let at = self.below(entries.len());
                entries.values_mut().nth(at).into_iter().for_each(|inner| self.json(inner));
            }
            (_, Value::Bool(truth)) => *truth = !*truth,
            (_, value @ Value::String(_)) => *value = self.text(),
            (_, value) => *value = self.number(),
        }
    }

    /// Changes one value of JSON or JSON Lines. In other text, changes a number, a string or a word.
    fn mutated(&mut self, text: &str) -> String {
        let values: Result<Vec<Value>, _> = serde_json::Deserializer::from_str(text).into_iter().collect();
        if let Ok(mut values) = values {
            let at = self.below(values.len());
            self.json(&mut values[at]);
            return values.iter().map(|value| format!("{value}\n")).collect();
        }

        let mut words: Vec<String> = text.split(' ').map(String::from).collect();
        let values: Vec<usize> =
            (0..words.len()).filter(|i| serde_json::from_str::<Value>(&words[*i]).is_ok()).collect();
        let (at, word) = match (self.below(5), values[self.below(values.len())]) {
            (0, _) => (self.below(words.len()), words[self.below(words.len())].clone()),
            (_, at) if words[at].starts_with('"') => (at, self.text().to_string()),
            (_, at) => (at, self.number().to_string()),
        };
        words[at] = word;
        words.join(" ")
    }
}

/// Mutates each file in turn and runs its command, within 1 GB and 20 s of CPU time. Ranks are not started.
fn assert_survives_mutations(scene: &Scene, cases: &[(&str, &str)]) {
    scene.write("rank", "#!/bin/sh\necho '{\"event\":\"done\",\"iteration\":1,\"stopped\":false,\"peak_memory\":1}'\n");
    let executable = std::os::unix::fs::PermissionsExt::from_mode(0o755);
    std::fs::set_permissions(scene.path("rank"), executable).expect("it was written");

    let originals: BTreeMap<&str, String> = cases.iter().map(|(file, _)| (*file, scene.read(file))).collect();
    let run_with_file = |file: &str, text: &str, words: &str| {
        originals.iter().for_each(|(file, text)| scene.write(file, text));
        scene.write(file, text);
        let plain = scene.command(&[]);
        let output = Command::new("prlimit")
            .args(["--data=1000000000", "--cpu=20", "--core=0"])
            .arg(plain.get_program())
            .args(words.split(' '))
            .envs(plain.get_envs().filter_map(|(name, value)| Some((name, value?))))
            .env("RLHF_RANK", scene.path("rank"))
            .current_dir(scene.path(""))
            .output()
            .expect("prlimit starts");
        (output.status, String::from_utf8_lossy(&output.stderr).into_owned())
    };

    for (file, words) in cases {
        let (status, stderr) = run_with_file(file, &originals[file], words);
        assert!(status.success(), "{words}: {stderr}");
    }

    let count = std::env::var("RLHF_MUTATIONS").map_or(300, |n| n.parse().expect("a number"));
    let mut mutator = Mutator(7);
    let mut failures = BTreeMap::new();
    let mut refused = 0;
    for (file, words) in cases.iter().cycle().take(count) {
        let text = (0..=mutator.below(3)).fold(originals[file].clone(), |text, _| mutator.mutated(&text));
        let (status, stderr) = run_with_file(file, &text, words);
        refused += usize::from(!status.success());
        if !matches!(status.code(), Some(0..=2)) {
            let last: Vec<&str> = stderr.lines().rev().take(6).collect();
            failures.entry(format!("{words}, {file}: {status} {last:?}")).or_insert(format!("{text:.600}"));
        }
    }

    println!("{refused} of {count} refused");
    assert!(failures.is_empty(), "{failures:#?}");
    assert!(0 < refused && refused < count, "mutations reach the reader, and some pass it");
    assert_nothing_is_outside(scene);
}

#[test]
fn slow_mutated_run_directories_cause_no_crash() {
    let scene = scene();
    scene.write("p.rlhf", &[PROGRAM, EVALUATION].concat());
    scene.train(&["p.rlhf", "base=model", "--out", "run", "--iterations", "1", "--inspect", "1"]);
    let report = "report run";
    let resume = "run --resume run";
    assert_survives_mutations(
        &scene,
        &[
            ("run/manifest.json", report),
            ("run/metrics.jsonl", report),
            ("run/metrics.jsonl", "report run run"),
            ("run/samples.jsonl", report),
            ("run/eval-rows/0.jsonl", report),
            ("run/eval-rows/1.jsonl", report),
            ("run/forecast.json", report),
            ("run/forecast-inputs.json", report),
            ("run/rank-timelines/1.json", report),
            ("run/rank-timelines/1.json", "report run --trace trace.json"),
            ("run/first-row.json", report),
            ("run/inspect-1-policy.json", report),
            ("run/job.json", report),
            ("run/manifest.json", resume),
            ("run/metrics.jsonl", resume),
            ("run/resume-state/job.json", resume),
            ("run/resume-state/state.json", resume),
        ],
    );
}

#[test]
fn mutated_plans_cause_no_crash() {
    let scene = scene();
    let plan = "place p on cluster(nodes: 2 , gpus: 2 , device: \"h200\" ) {\n  roll on gpus( 0 , 2 ) { tp: 2 , decode: 4 }\n  \
                train policy on gpus( 0 , 4 ) { dp: 2 , pp: 2 , zero: 1 , micro: 1 }\n}\n";
    scene.write("plan.rlhf", plan);
    assert_survives_mutations(&scene, &[("plan.rlhf", "plan p.rlhf --plan plan.rlhf --html plan.html")]);
}

#[test]
fn slow_mutated_profiles_cause_no_crash() {
    let scene = scene();
    assert_eq!(scene.rlhf(&["profile", "p.rlhf"]).code, 0);
    let mut profiles = std::fs::read_dir(scene.path("cache/profile")).expect("it was written");
    let profile = profiles.next().expect("one").expect("an entry").path().display().to_string();
    assert_survives_mutations(&scene, &[(&profile, "plan p.rlhf"), (&profile, "plan p.rlhf --layout t2")]);
}

#[test]
fn mutated_adapters_cause_no_crash() {
    let scene = scene();
    let config = json!({
        "peft_type": "LORA", "base_model_name_or_path": "../model", "r": 4, "lora_alpha": 8, "use_rslora": false,
        "target_modules": ["q_proj"], "rank_pattern": {"q_proj": 2}, "alpha_pattern": {"layers.0.*": 4}, "bias": "none",
        "init_lora_weights": true, "modules_to_save": [], "fan_in_fan_out": false, "use_dora": false,
    });
    scene.write("adapter/adapter_config.json", &config.to_string());
    scene.write("adapter/adapter_model.safetensors", "");
    assert_survives_mutations(&scene, &[("adapter/adapter_config.json", "plan p.rlhf base=adapter --layout d1")]);
}

#[test]
fn mutated_data_cards_cause_no_crash() {
    let scene = scene();
    scene.write("p.rlhf", &PROGRAM.replace("jsonl(\"sums.jsonl\")", "hf(\"./set\", split: \"train\")"));
    scene.write("set/data/rows.jsonl", &scene.read("sums.jsonl"));
    let card = "---\nconfigs:\n- config_name: \"default\" \n  data_dir: \"data\" \n  data_files: &files \n  - split: \"train\" \n    \
                path: [ \"*.jsonl\" ]\n- config_name: \"other\" \n  default: false \n  data_files: *files \n---\n";
    scene.write("set/README.md", card);
    assert_survives_mutations(&scene, &[("set/README.md", "check p.rlhf --format concise")]);
}
