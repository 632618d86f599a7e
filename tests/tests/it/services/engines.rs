//! `generate(…, engine: …)`

use rlhf_test_support::{Checkpoint, Scene};

use super::engine_server::{Flaw, start};
use super::{assert_says, curve, rlhf, run};

const GRPO: &str = r#"
use std.grpo { group_relative }
use std.ppo { clipped }
data sums = jsonl("sums.jsonl") { question: text, answer: text }
model policy = causal("./model", optim: adamw(1e-2))
step over sums[B: 2], iterations: 16 {
  roll = generate(policy, chat(question), temperature: 0.8 OPTIONS)[G: 8, T: ..3]
  r    = if matches(roll.text, "^[a-z]") then 1 else 0
  train policy {
    lp = logp(policy, roll)
    minimize -mean(clipped(exp(lp - roll.logp), group_relative(r, G), 0.2))
    log apart: mean(abs(lp - roll.logp))
  }
  log reward: mean(r)
}
"#;

const KINDS: [&str; 2] = ["vllm", "sglang"];

/// Writes `p.rlhf` with these further arguments of `generate`.
fn write_program(scene: &Scene, program: &str, options: &str) {
    scene.write("p.rlhf", &program.replace(" OPTIONS", options));
}

fn mean(values: &[f64]) -> f64 {
    values.iter().sum::<f64>() / values.len() as f64
}

#[test]
fn slow_grpo_learns_through_an_engine_as_it_does_without_one() {
    let scene = Scene::new();
    let (url, _) = start(&scene.path("model"), Flaw::None);

    // Of each quarter of the run, the mean over five seeds and its variance.
    let [built_in, served] = [false, true].map(|is_served| {
        let curves = (0..5).map(|seed| {
            let engine = format!(", engine: {}(\"{url}\")", KINDS[seed % 2]);
            write_program(&scene, GRPO, if is_served { &engine } else { "" });
            let out = format!("{is_served}-{seed}");
            let ran = run(&scene, &["p.rlhf", "--seed", &seed.to_string(), "--out", &out]);
            assert!(ran.code == 0 && !ran.err.contains("R404"), "{}", ran.err);
            assert!(curve(&scene, &out, "apart").iter().all(|x| *x < 1e-4));
            curve(&scene, &out, "reward").chunks(4).map(mean).collect()
        });
        let curves: Vec<Vec<f64>> = curves.collect();
        [0, 1, 2, 3].map(|quarter| {
            let rewards: Vec<f64> = curves.iter().map(|curve| curve[quarter]).collect();
            (mean(&rewards), rewards.iter().map(|x| (x - mean(&rewards)).powi(2)).sum::<f64>() / 20.0)
        })
    });

    println!("own {built_in:.4?}\nserved {served:.4?}");
    assert!(served[3].0 > served[0].0 + 0.4, "{served:?}");
    for ((a, variance_a), (b, variance_b)) in built_in.iter().zip(served) {
        assert!((a - b).abs() <= 3.0 * (variance_a + variance_b).sqrt(), "{built_in:?} {served:?}");
    }
}

#[test]
fn slow_engine_faults_are_diagnosed() {
    let scene = Scene::new();
    Checkpoint::new(8).write(&scene.path("other"));
    for (flaw, message) in [
        (Flaw::Blind, "cannot load the folder"),
        (Flaw::Reads(scene.path("other")), "different weights from `policy-0`"),
        (Flaw::KeepsFirst, "stale version: it answers as `policy-0` did, not as `policy-1`"),
        // In the midst of the third call.
        (Flaw::Restarts(44), "stale version"),
        (Flaw::Balanced, "list the servers behind it"),
        (Flaw::Context(12), "exceeds the engine's context"),
        (Flaw::RawLogprobs, "log-probabilities of temperature 1"),
        (Flaw::Hangs, "did not answer in time (3 times)"),
    ] {
        for kind in KINDS {
            let (url, _) = start(&scene.path("model"), flaw.clone());
            let timeout = if flaw == Flaw::Hangs { 0.2 } else { 600.0 };
            write_program(&scene, GRPO, &format!(", engine: {kind}(\"{url}\", timeout: {timeout}, token: \"KEY\")"));
            let code = if matches!(flaw, Flaw::Context(_)) { "M119" } else { "R408" };
            assert_says(&run(&scene, &["p.rlhf"]), 1, &[code, message]);
        }
    }
}

#[test]
fn slow_stale_engine_samples_are_independent_of_plans_retries_and_resuming() {
    let scene = Scene::new();
    let program = GRPO.replace("iterations: 16", "iterations: 4").replace("1e-2)", "1e-3), lora: { rank: 2 }");
    let run_and_read_responses = |flaw: Flaw, out: &str, launches: &[&[&str]]| {
        let (url, state) = start(&scene.path("model"), flaw);
        write_program(&scene, &program, &format!(", stale: 1, stop: \"e\", engine: vllm(\"{url}\")"));
        for words in launches {
            assert_says(
                &run(&scene, &[&["p.rlhf", "--continue", "--out", out], *words].concat()),
                0,
                &["every version is sent as merged weights"],
            );
        }

        let names = std::fs::read_dir(scene.path(out)).unwrap().flatten().map(|entry| entry.file_name());
        assert!(!names.into_iter().any(|name| name.to_string_lossy().starts_with("engine")), "the folders are gone");
        assert_eq!(state.lock().unwrap().loaded, ["policy-0", "policy-1", "policy-2"]);
        Vec::from_iter(
            scene
                .lines(&format!("{out}/samples.jsonl"))
                .iter()
                .map(|line| line["response"].as_str().unwrap().to_string()),
        )
    };

    let whole = run_and_read_responses(Flaw::None, "whole", &[&[]]);
    let gaps = curve(&scene, "whole", "apart");
    assert!(gaps[0] < 1e-5 && gaps[1] > 1e-4, "the second rollout is one version late: {gaps:?}");

    scene.write("apart.rlhf", "place apart on cluster(nodes: 1, gpus: 3) {\n  train policy on gpus(0, 1) { dp: 1 }\n  roll on gpus(1, 3) { tp: 2 }\n}\n");
    assert_eq!(run_and_read_responses(Flaw::None, "cut", &[&["--iterations", "2"], &[]]), whole);
    assert_eq!(run_and_read_responses(Flaw::Busy, "busy", &[&["--layout", "d2z3"]]), whole);
    assert_eq!(run_and_read_responses(Flaw::None, "apart", &[&["--plan", "apart.rlhf"]]), whole);
}

#[test]
fn engine_samples_multi_turn_episodes() {
    let scene = Scene::new();
    scene.write("game.py", "class Game:\n    def reset(self):\n        return ''\n    def step(self, text):\n        return 'again', len(text), False\n");
    let mut model = Checkpoint::new(7);
    // Many tokens end a turn.
    model.config["eos_token_id"] = (0..100).chain([257]).collect();
    model.write(&scene.path("model"));
    std::fs::remove_file(scene.path("model/generation_config.json")).unwrap();

    let program = GRPO
        .replace(
            "model policy",
            "env game() = python(\"game.py:Game\", turns: 3, timeout: 60, otherwise: 0)\nmodel policy",
        )
        .replace("iterations: 16", "iterations: 2")
        .replace("T: ..3", "T: ..12")
        .replace("mean(r)", "mean(roll.reward), turns: mean(roll.turns)");
    let (url, _) = start(&scene.path("model"), Flaw::None);
    write_program(&scene, &program, &format!(", with: game(), engine: sglang(\"{url}\", workers: 3)"));

    for layout in ["d1", "d2"] {
        assert_says(&run(&scene, &["p.rlhf", "--out", layout, "--layout", layout]), 0, &[]);
        assert!(curve(&scene, layout, "turns").iter().all(|turns| *turns > 2.0));
        assert!(
            curve(&scene, layout, "apart").iter().all(|x| *x < 1e-4),
            "each turn had the context that training reads"
        );
    }
    assert_eq!(curve(&scene, "d1", "reward"), curve(&scene, "d2", "reward"));
}

#[test]
fn engine_samples_the_evaluations_of_a_mixture_together() {
    let scene = Scene::new();
    // An episode is answered only once both tasks have one that is open.
    scene.write(
        "game.py",
        "import pathlib, time\nclass Game:\n    def reset(self, word):\n        self.word = word\n    def step(self, text):\n        \
         kind, task = self.word.split()\n        pathlib.Path(f'open-{kind}-{task}').touch()\n        \
         while len(list(pathlib.Path().glob(f'open-{kind}-*'))) < 2:\n            time.sleep(0.01)\n        \
         return '', len(text), True\n",
    );
    for task in ["a", "b"] {
        let declarations = r#"data rows = jsonl("rows-TASK.jsonl") { word: text }
            data held = jsonl("held-TASK.jsonl") { word: text }
            env game(word: text) = python("game.py:Game", turns: 1, timeout: 100)
            fn prompt() = chat(word)
            fn sampling() = { with: game(word) }
            fn score(roll: rollout) = roll.reward"#;
        scene.write(&format!("{task}.rlhf"), &declarations.replace("TASK", task));
        for kind in ["rows", "held"] {
            scene.write(&format!("{kind}-{task}.jsonl"), &format!("{{\"word\": \"{kind} {task}\"}}\n"));
        }
    }

    let program = r#"use task.sums { prompts, held, prompt, score }
        model policy = causal("./model", optim: adamw(1e-3))
        step over prompts[B: 2], iterations: 1 {
          roll = generate(policy, prompt OPTIONS)[G: 2, T: ..4]
          train policy { minimize -mean(logp(policy, roll) * score(roll)) }
        }
        eval every 1 over held {
          best = generate(policy, prompt OPTIONS)[T: ..4]
          lp = logp(policy, best)
          log size: mean(score(best)), apart: max(abs(best.logp - lp))
        }"#;
    let (url, _) = start(&scene.path("model"), Flaw::None);
    write_program(&scene, program, &format!(", engine: vllm(\"{url}\")"));
    assert_says(&run(&scene, &["p.rlhf", "task=a.rlhf,b.rlhf", "--out", "out", "--layout", "d2"]), 0, &[]);

    for evaluation in scene.metrics("out", "eval") {
        let gaps = ["a.apart", "b.apart"].map(|name| evaluation["metrics"][name].as_f64().unwrap());
        assert!(gaps.iter().all(|gap| *gap < 1e-4), "{evaluation}");
    }
}

/// Runs two iterations with these arguments of `generate`, and returns the responses. Sampling and training must agree.
fn responses(scene: &Scene, options: &str, out: &str, flags: &[&str]) -> Vec<String> {
    write_program(scene, &GRPO.replace("T: ..3", "T: ..6"), options);
    assert_says(&run(scene, &[&["p.rlhf", "--iterations", "2", "--out", out], flags].concat()), 0, &[]);
    let gaps = curve(scene, out, "apart");
    assert!(gaps.iter().all(|x| *x < 1e-5), "{options}: {gaps:?}");
    let samples = scene.lines(&format!("{out}/samples.jsonl"));
    samples.iter().map(|line| line["response"].as_str().unwrap().into()).collect()
}

#[test]
fn slow_engine_restart_or_late_start_keeps_the_samples() {
    let scene = Scene::new();
    let flaws = [
        (Flaw::None, "vllm", "d1"),
        (Flaw::Starting(2), "sglang", "p2"),
        (Flaw::Crashes(24), "vllm", "t2"),
        (Flaw::Crashes(24), "sglang", "d2z3"),
    ];
    let runs = flaws.map(|(flaw, kind, layout)| {
        let loads = 2 + usize::from(matches!(flaw, Flaw::Crashes(_)));
        let (url, state) = start(&scene.path("model"), flaw);
        let responses = responses(&scene, &format!(", engine: {kind}(\"{url}\")"), layout, &["--layout", layout]);
        assert_eq!(state.lock().unwrap().loaded.len(), loads);
        responses
    });
    assert!(runs.iter().all(|texts| *texts == runs[0]), "{runs:?}");
}

#[test]
fn servers_share_a_call_by_whole_groups() {
    let scene = Scene::new();
    let [(a, first), (b, second)] = [(); 2].map(|()| start(&scene.path("model"), Flaw::None));
    let shared = responses(&scene, &format!(", engine: vllm([\"{a}\", \"{b}\"], workers: 3)"), "two", &[]);

    for server in [first, second] {
        // Each iteration gives it one group. Probes have other temperatures.
        let mut prompts = server.lock().unwrap().prompts.clone();
        prompts.retain(|(temperature, _)| *temperature == 0.8);
        assert_eq!(prompts.len(), 16, "{prompts:?}");
        assert!(prompts.chunks(8).all(|group| group.iter().all(|prompt| *prompt == group[0])));
    }
    assert_eq!(responses(&scene, &format!(", engine: vllm(\"{a}\")"), "one", &[]), shared);

    let (moved, state) = start(&scene.path("model"), Flaw::None);
    assert_says(&rlhf(&scene, &["run", "--resume", "one", "--iterations", "3"], &[("RLHF_SERVERS", &moved)]), 0, &[]);
    assert_eq!(state.lock().unwrap().loaded, ["policy-2"]);
}

#[test]
fn slow_importance_ratio_starts_at_one_with_any_engine_options() {
    let scene = Scene::new();
    let (url, _) = start(&scene.path("model"), Flaw::StopsEarly);
    for (index, (kind, options)) in [
        ("vllm", "top_k: 5"),
        ("sglang", "top_k: 5"),
        ("sglang", "top_k: 5, renormalize: true"),
        ("sglang", "min_tokens: 5"),
        ("vllm", r#"stop: ["a", "b", "c", "d", "e"]"#),
    ]
    .into_iter()
    .enumerate()
    {
        let options = format!(", {options}, engine: {kind}(\"{url}\")");
        let texts = responses(&scene, &options, &index.to_string(), &["--layout", ["d2", "d1"][index % 2]]);
        assert!(texts.iter().any(|text| text.chars().count() == 6), "{texts:?}");
    }
}

#[test]
fn missing_admin_key_is_named_before_any_weights_are_sent() {
    let scene = Scene::new();
    let (url, _) = start(&scene.path("model"), Flaw::NoAdminKey);
    write_program(&scene, GRPO, &format!(", engine: sglang(\"{url}\", admin: \"KEY\")"));
    assert_says(&run(&scene, &["p.rlhf"]), 1, &["R408", "continue_generation", "--admin-api-key"]);
    assert_says(
        &rlhf(&scene, &["check", "p.rlhf"], &[]),
        0,
        &["sglang.launch_server", "\"--admin-api-key\", os.environ[\"KEY\"]"],
    );
}

#[test]
fn weight_sync_appears_in_metrics_and_the_forecast() {
    let scene = Scene::new();
    let (url, _) = start(&scene.path("model"), Flaw::None);
    scene.write("apart.rlhf", "place apart on cluster(nodes: 1, gpus: 2) {\n  train policy on gpus(0, 1) { dp: 1 }\n  roll on gpus(1, 2) { dp: 1 }\n}\n");
    responses(&scene, &format!(", engine: vllm(\"{url}\")"), "run", &["--plan", "apart.rlhf"]);

    let forecast: serde_json::Value = serde_json::from_str(&scene.read("run/forecast.json")).unwrap();
    let bytes = forecast["host"]["weight_sync"]["bytes"].as_u64().unwrap();
    for line in scene.metrics("run", "step") {
        assert_eq!(line["engine_bytes"], bytes);
        assert!(["roll/write", "roll/load", "roll/probe"].iter().all(|name| line["seconds"][name].is_f64()), "{line}");
    }
}

#[test]
fn calls_that_share_a_server_begin_at_the_same_device() {
    let scene = Scene::new();
    let engine = ", engine: vllm(\"http://localhost:8000\")";
    let second = format!(
        "  other = generate(policy, chat(question){engine})[H: 2, U: ..5]\n  log other: mean(len(other, U))\n  train policy"
    );
    write_program(&scene, &GRPO.replace("  train policy", &second), engine);
    scene.write("apart.rlhf", "place apart on cluster(nodes: 1, gpus: 2) {\n  train policy on gpus(0, 1) { dp: 1 }\n  roll on gpus(0, 1) { dp: 1 }\n  other on gpus(1, 2) { dp: 1 }\n}\n");
    assert_says(&rlhf(&scene, &["plan", "p.rlhf", "--plan", "apart.rlhf"], &[]), 1, &["R408", "share a server"]);
    assert_says(&rlhf(&scene, &["plan", "p.rlhf", "--on", "1x8:h100-80g", "--output", "best.rlhf"], &[]), 0, &[]);
    assert_says(&rlhf(&scene, &["plan", "p.rlhf", "--plan", "best.rlhf"], &[]), 0, &[]);
}

#[test]
fn invalid_engine_port_is_refused() {
    let scene = Scene::new();
    write_program(&scene, GRPO, ", engine: vllm(\"http://localhost:99999\")");
    assert_says(&rlhf(&scene, &["check", "p.rlhf"], &[]), 1, &["65535"]);
}
