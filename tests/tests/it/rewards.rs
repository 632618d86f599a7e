//! Reward functions that ask the run for its context, and their cleanup when it ends.

#[cfg(target_os = "linux")]
use std::{path::Path, time::Duration};

use rlhf_test_support::Scene;
use serde_json::{Value, json};

/// A reward with TRL's signature: the number of tokens, plus 100 per completed iteration.
const LATE: &str = "
def late(completions, completion_ids, prompts, trainer_state, log_metric, log_extra, **kwargs):
    assert trainer_state.max_steps == 4
    log_metric('done', trainer_state.global_step)
    log_extra('tokens', [len(ids) for ids in completion_ids])
    log_extra('prompt', prompts)
    return [len(ids) + 100.0 * trainer_state.global_step for ids in completion_ids]
";

const PROGRAM: &str = r#"
data sums = jsonl("sums.jsonl") { question: text, answer: text }
data held = jsonl("held.jsonl") { question: text, answer: text }
reward late(completion: text) -> float = python("late.py:late", timeout: 60)
model policy = causal("./model", dtype: f32, optim: adamw(1e-2))
step over sums[B: 2], iterations: 4 {
  roll = generate(policy, question, temperature: 1)[G: 2, T: ..6]
  s    = late(trim(roll.text))
  train policy { minimize -mean(mean(clamp(exp(logp(policy, roll) - roll.logp), 0.8, 1.2) * s, T)) }
  log s: mean(s), length: mean(len(roll, T))
}
eval every 2 over held {
  best = generate(policy, question, temperature: 0)[T: ..4]
  log late: mean(late(best.text)), length: mean(len(best, T))
}
"#;

fn scene() -> Scene {
    Scene::with(&[("late.py", LATE), ("late.rlhf", PROGRAM)])
}

/// The numbers of a run by kind and iteration, but for times.
fn numbers(scene: &Scene, run: &str) -> Vec<Value> {
    let lines = scene.lines(&format!("{run}/metrics.jsonl")).into_iter();
    lines.map(|line| json!([line["kind"], line["iteration"], line["metrics"]])).collect()
}

#[test]
fn reward_receives_tokens_prompts_and_the_iteration() {
    let scene = scene();
    scene.train(&["late.rlhf", "--out", "run"]);

    for (kind, score) in [("step", "s"), ("eval", "late")] {
        for line in scene.metrics("run", kind) {
            let iteration = line["iteration"].as_f64().expect("a number");
            let metric = |name: &str| line["metrics"][name].as_f64().expect(name);
            // An iteration is done when its evaluation runs.
            let completed = if kind == "step" { iteration - 1.0 } else { iteration };
            assert_eq!(metric("late/done"), completed, "{line}");
            assert_eq!(metric(score), metric("length") + 100.0 * completed, "{line}");
        }
    }

    let samples = scene.lines("run/samples.jsonl");
    assert_eq!(samples.len(), 16);
    for sample in samples {
        let extra = &sample["extra"]["late"];
        assert_eq!(extra["prompt"], sample["prompt"], "{sample}");
        let completed = sample["iteration"].as_f64().expect("a number") - 1.0;
        let tokens = extra["tokens"].as_f64().expect("a number");
        assert_eq!(sample["reward"].as_f64(), Some(tokens + 100.0 * completed), "{sample}");
    }
}

#[test]
fn reward_context_is_the_same_after_resuming_and_on_another_rank() {
    let scene = scene();
    scene.train(&["late.rlhf", "--out", "whole", "--seed", "3"]);
    scene.train(&["late.rlhf", "--out", "cut", "--seed", "3", "--iterations", "2"]);
    scene.train(&["--resume", "cut"]);

    let steps = |run: &str| {
        let mut lines = numbers(&scene, run);
        lines.retain(|line| line[0] == "step");
        lines
    };
    assert_eq!(steps("whole"), steps("cut"));

    let plan = "place mine on cluster(nodes: 1, gpus: 2) {\n  \
                roll on gpus(0, 1) { dp: 1 }\n  s on gpus(1, 2) { dp: 1 }\n  \
                train policy on gpus(0, 1) { dp: 1 }\n}\n";
    scene.write("two.rlhf", &format!("{PROGRAM}{plan}"));
    scene.train(&["two.rlhf", "--out", "two", "--seed", "3"]);
    assert_eq!(steps("whole"), steps("two"));
    assert_eq!(scene.read("whole/samples.jsonl"), scene.read("two/samples.jsonl"));
}

/// The command lines of the processes that mention the scene's path.
#[cfg(target_os = "linux")]
fn surviving_processes(scene: &Scene) -> Vec<String> {
    let mark = scene.path("").to_string_lossy().into_owned();
    let read_command_line = |path: &Path| {
        let words = std::fs::read(path.join("cmdline")).unwrap_or_default();
        String::from_utf8_lossy(&words).replace('\0', " ")
    };
    let entries = std::fs::read_dir("/proc").expect("processes").flatten();
    let command_lines = entries.map(|entry| read_command_line(&entry.path()));
    command_lines.filter(|words| words.contains(&mark)).collect()
}

/// A reward that starts an endless subprocess in a new session.
#[cfg(target_os = "linux")]
const ENDLESS: &str = "
import os, subprocess, sys
here = os.path.dirname(os.path.abspath(__file__))
def late(response):
    open(os.path.join(here, 'begun'), 'w').close()
    subprocess.run([sys.executable, '-c', 'import time\\nwhile True: time.sleep(9)', here], start_new_session=True)
";

#[cfg(target_os = "linux")]
#[test]
fn reward_processes_end_after_a_check_or_a_killed_run() {
    let scene = scene();
    scene.write("late.py", ENDLESS);
    let gold = PROGRAM
        .replace("late(completion: text)", "late(completion: text, answer: text)")
        .replace("late(trim(roll.text))", "late(roll.text, answer)")
        .replace("late(best.text)", "late(best.text, answer)");
    scene.write("late.py", &ENDLESS.replace("(response)", "(response, answer)"));
    rlhf_test_support::time_limit::growing(Duration::from_secs(1), |limit| {
        scene.write("gold.rlhf", &gold.replace("timeout: 60", &format!("timeout: {}, otherwise: 0", limit.as_secs())));
        let ran = scene.rlhf(&["check", "gold.rlhf", "--scripts"]);
        if scene.exists("begun") { Ok(()) } else { Err(ran) }
    })
    .expect("check calls it");
    assert_eq!(surviving_processes(&scene), [""; 0]);

    std::fs::remove_file(scene.path("begun")).expect("it is there");
    scene.write("late.py", ENDLESS);
    // The rank shuts down cleanly once its current call has timed out.
    scene.write("late.rlhf", &PROGRAM.replace("timeout: 60", "timeout: 5"));
    let mut run = scene
        .command(&["run", "late.rlhf", "--out", "run", "--threads", "1"])
        .stdout(std::process::Stdio::null())
        .stderr(std::process::Stdio::null())
        .spawn()
        .expect("rlhf starts");

    let pause = || std::thread::sleep(Duration::from_millis(20));
    while !scene.exists("begun") {
        assert_eq!(run.try_wait().expect("it is a child"), None, "the run has not called it");
        pause();
    }
    run.kill().expect("it runs");
    run.wait().expect("it has ended");

    // The reward's program never ends by itself, so this test hangs if it is left.
    while !surviving_processes(&scene).is_empty() {
        pause();
    }
}

/// A reward with verl's signature. It checks the row's values, and the prompt against a Python f-string.
const ROW_REWARD: &str = r#"
def score(data_source, solution_str, ground_truth, extra_info):
    assert data_source == f"set {extra_info['index']}" and ground_truth == {"target": 10 * extra_info["index"]}
    assert extra_info["task"] == f"Make {ground_truth['target']}\nof {[1, extra_info['index']]}: 1+{extra_info['index']}, {extra_info['index'] / 3:.2f}"
    assert extra_info["stop"] not in solution_str
    return extra_info["index"]
"#;

const ROW_PROGRAM: &str = r#"
data puzzles = json("puzzles.json") { i: int from "extra_info.index", nums: int[], truth: json from "reward_model.ground_truth" }
reward score(response: text, ground_truth: json, task: text, stop: text) -> float = python("row.py:score", timeout: 60)
model policy = causal("./model", dtype: f32)
step over puzzles[B: 4], iterations: 2 {
  task = "Make " + text(10 * i) + """
of """ + text(nums) + ": " + join(nums, "+") + ", " + text(i / 3, decimals: 2)
  roll = generate(policy, task, stop: ["e", "a"], include_stop: false)[G: 4, T: ..60]
  rows D = B where i % 2 == 1
  s = score(roll.text, truth, task, "e")
  log right: mean(s == i), odd: mean(score(roll.text, truth, task, "a"), [D, G]), stopped: mean(roll.finished)
}
"#;

#[test]
fn reward_receives_its_row_and_resume_reports_an_edited_script() {
    let scene = Scene::new();
    let row = |i: usize| {
        let truth = json!({ "ground_truth": { "target": 10 * i } });
        json!({ "data_source": format!("set {i}"), "nums": [1, i], "reward_model": truth, "extra_info": { "index": i } })
    };
    scene.write("puzzles.json", &Value::from_iter((0..4).map(row)).to_string());
    scene.write("row.py", ROW_REWARD);
    scene.write("row.rlhf", ROW_PROGRAM);

    let first = scene.rlhf(&["run", "row.rlhf", "--threads", "1", "--out", "run", "--iterations", "1"]);
    assert_eq!(first.code, 0, "{}", first.err);
    let metrics = &scene.metrics("run", "step")[0]["metrics"];
    assert_eq!((&metrics["right"], &metrics["odd"]), (&json!(1.0), &json!(2.0)));
    assert!(metrics["stopped"].as_f64().unwrap() > 0.2, "{metrics}");

    scene.write("row.py", &format!("{ROW_REWARD}# edited\n"));
    let resumed = scene.rlhf(&["run", "--resume", "run"]);
    assert!(resumed.err.contains(".py` has changed"), "{}", resumed.err);
}

#[test]
fn reward_is_imported_once_per_run_or_check() {
    let code =
        "open(__file__ + '.log', 'a').write('.')\ndef late(completion, scale):\n    return scale * len(completion)\n";
    let program = PROGRAM
        .replace("timeout: 60", "args: { scale: 2 }, timeout: 60, workers: 1")
        .replace("trim(roll.text)", "roll.text");
    let scene = Scene::with(&[("late.py", code), ("late.rlhf", &program)]);
    scene.train(&["late.rlhf", "--out", "run"]);
    assert_eq!(scene.read("late.py.log"), ".");
    assert_eq!(scene.rlhf(&["check", "late.rlhf", "--scripts"]).code, 0);
    assert_eq!(scene.read("late.py.log"), "..");

    scene.write("late.py", &format!("import no_such_package\n{code}"));
    let ran = scene.rlhf(&["run", "late.rlhf", "--out", "broken"]);
    assert!(ran.code == 1 && ran.err.contains("no_such_package") && ran.err.contains("late.rlhf:4"), "{}", ran.err);
}
