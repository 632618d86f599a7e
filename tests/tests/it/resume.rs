//! Resuming: an interrupted run continues as if it had not stopped.

use rlhf_test_support::Scene;
use serde_json::Value;
use tch::Tensor;

/// A program with every kind of carried state: Adam's moments, f32 master weights, an EMA, stale weights and `state`s.
const ALL: &str = r#"
data sums = jsonl("sums.jsonl") { question: text, answer: text }
data held = jsonl("held.jsonl") { question: text, answer: text }
model policy = causal("./model", dtype: bf16, optim: adamw(lr: scale / 100))
model critic = scalar("./model", per: token, dtype: f32, optim: adamw(1e-2))
model anchor = frozen(policy)
state scale: float = 0.1
state odd: bool = false
step over sums[B: 2], iterations: 5 {
  roll = generate(policy, question, temperature: 1, stale: 1)[G: 2, T: ..4]
  ref  = logp(anchor, roll)
  old  = value(critic, roll)
  adv  = (if matches(roll.text, "[a-z]") then 1 else 0) - old
  train policy {
    lp = logp(policy, roll)
    minimize mean(mean(0.1 * (lp - ref) ^ 2 - exp(lp - roll.logp) * adv, T))
  }
  train critic { minimize mean(mean((value(critic, roll) - scale) ^ 2, T)) }
  next anchor = lerp(anchor, policy, 0.3)
  next scale = scale * 1.1 + 0.001 * mean(len(roll, T))
  next odd = not odd
  log scale: scale, odd: if odd then 1 else 0, away: mean(mean(roll.logp - ref, T)), value: mean(mean(old, T))
}
eval every 2 over held {
  best = generate(policy, question, temperature: 0)[T: ..4]
  log sure: mean(mean(best.logp, T))
}
"#;

/// The lines of `metrics.jsonl` from iteration `from` on, without timings.
fn metrics_from(scene: &Scene, run: &str, from: u64) -> Vec<Value> {
    let mut lines = scene.lines(&format!("{run}/metrics.jsonl"));
    lines.retain(|line| line["iteration"].as_u64() >= Some(from));
    for line in &mut lines {
        let line = line.as_object_mut().expect("a line is an object");
        line.retain(|key, _| !key.contains("seconds") && key != "flops" && key != "moved_bytes");
        // An interrupted iteration keeps its responses, so they are not sampled again.
        if let Some(tokens) = line.get_mut("tokens").and_then(|tokens| tokens.as_object_mut()) {
            tokens.remove("roll");
        }
    }
    lines
}

fn assert_same_files(scene: &Scene, [a, b]: [&str; 2], names: &[&str]) {
    for name in names {
        let [a, b] = [a, b].map(|run| scene.bytes(&format!("{run}/{name}")));
        assert!(a == b, "{name} differs");
    }
}

/// Runs all iterations at once, then another run in two parts, and compares.
fn assert_resumes_exactly(program: &str, words: &[&str], models: &[&str]) {
    let scene = Scene::new();
    scene.write("all.rlhf", program);
    let run = |more: &[&str]| scene.train(&[&["all.rlhf", "--seed", "7"], words, more].concat());
    run(&["--out", "whole"]);
    assert!(!scene.path("whole/resume-state").exists(), "nothing is left to do");

    let stopped = run(&["--out", "cut", "--iterations", "2"]);
    assert!(stopped.out.contains("rlhf run --resume cut"), "{}", stopped.out);

    // Resuming uses the stored program, so this edit has no effect.
    scene.write("all.rlhf", "step {}");
    let ran = scene.train(&["--resume", "cut"]);
    assert!(ran.out.contains("3 iterations in"), "{}", ran.out);

    assert_eq!(metrics_from(&scene, "whole", 0), metrics_from(&scene, "cut", 0));
    let weights: Vec<String> = models.iter().map(|m| format!("{m}/model.safetensors")).collect();
    let weights: Vec<&str> = weights.iter().map(String::as_str).collect();
    assert_same_files(&scene, ["whole", "cut"], &[&weights[..], &["samples.jsonl"]].concat());

    let manifest: Value = serde_json::from_str(&scene.read("cut/manifest.json")).expect("JSON");
    assert_eq!(manifest["resumed"][0]["after_iteration"], 2);
    assert_eq!(manifest["outcome"]["completed"], true);

    let again = scene.rlhf(&["run", "--resume", "cut"]);
    assert_eq!(again.code, 2);
    assert!(again.err.contains("nothing left to resume"), "{}", again.err);
}

#[test]
fn resume_matches_an_uninterrupted_run() {
    assert_resumes_exactly(ALL, &[], &["policy", "critic", "anchor"]);
}

#[test]
fn resume_is_exact_under_zero_3() {
    assert_resumes_exactly(ALL, &["--layout", "d2z3"], &["policy", "critic", "anchor"]);
}

#[test]
fn resume_restores_adapters_and_their_moments() {
    let adapted = ALL.replace("dtype: bf16, ", "dtype: bf16, lora: { rank: 2 }, ");
    assert_resumes_exactly(&adapted, &[], &["policy", "critic", "anchor"]);
}

#[test]
fn resume_with_lora_keeps_a_reference_of_another_dtype() {
    let adapted = ALL
        .replace("dtype: bf16, ", "dtype: f32, lora: { rank: 2 }, ")
        .replace("frozen(policy)", "frozen(policy, dtype: bf16)")
        .replace("  next anchor = lerp(anchor, policy, 0.3)\n", "");
    assert_resumes_exactly(&adapted, &[], &["policy"]);
}

#[test]
fn slow_resume_restores_sharded_qlora_and_8_bit_moments() {
    let small = ALL
        .replace("dtype: bf16, ", "dtype: bf16, lora: { rank: 2, bits: 4 }, ")
        .replace("100)", "100, bits: 8)")
        .replace("1e-2)", "1e-2, bits: 8)");
    assert_resumes_exactly(&small, &["--layout", "d2t2z1"], &["policy", "critic", "anchor"]);
}

/// Format 1 stores stale adapters as a merged model: the checkpoint of the previous iteration.
#[test]
fn resume_reads_stale_adapters_of_format_1() {
    let scene = Scene::new();
    scene.write(
        "all.rlhf",
        &ALL.replace("dtype: bf16, ", "dtype: f32, lora: { rank: 2 }, ")
            .replace("  next anchor = lerp(anchor, policy, 0.3)\n", "")
            .replace(", optim: adamw(1e-2)", "")
            .replace("model critic", "// allow(D315): only the policy has a state\nmodel critic")
            .replace("  train critic { minimize mean(mean((value(critic, roll) - scale) ^ 2, T)) }\n", ""),
    );
    for (run, iterations) in [("before", "2"), ("cut", "3"), ("whole", "5")] {
        scene.train(&["all.rlhf", "--seed", "7", "--out", run, "--iterations", iterations]);
    }

    let state = |name: &str| format!("cut/resume-state/{name}");
    let shard = Tensor::read_safetensors(scene.path(&state("shard-00000.safetensors"))).expect("a shard");
    let adapters = [("numbers", "weights"), ("first", "first"), ("second", "second")].map(|(old, new)| {
        let tensor = shard.iter().find(|(name, _)| name.starts_with(&format!("policy/{new}/")));
        (old, tensor.expect("it was saved").1.view(-1))
    });
    std::fs::create_dir(scene.path(&state("policy"))).expect("a folder");
    Tensor::write_safetensors(&adapters, scene.path(&state("policy/adapters.safetensors"))).expect("a file");
    std::fs::rename(scene.path("before/policy"), scene.path(&state("policy/late"))).expect("a checkpoint");

    let mut metadata: Value = serde_json::from_str(&scene.read(&state("state.json"))).expect("JSON");
    std::fs::remove_file(scene.path(&state("index.json"))).expect("an index");
    metadata["format_version"] = 1.into();
    metadata["shards"] = serde_json::json!([]);
    scene.write(&state("state.json"), &metadata.to_string());

    scene.train(&["--resume", "cut"]);
    let [whole, resumed] = ["whole", "cut"].map(|run| scene.metrics(run, "step"));
    assert_eq!(resumed.len(), 5);
    for (whole, resumed) in whole.iter().zip(&resumed) {
        let [whole, resumed] = [whole, resumed].map(|step| step["metrics"]["away"].as_f64().expect("a number"));
        assert!((whole - resumed).abs() < 1e-5, "{whole} {resumed}");
    }
}

#[test]
fn slow_resume_restores_models_trained_on_other_ranks() {
    let apart = "place apart on cluster(gpus: 2) {
  roll on gpus(0, 1)
  old on gpus(0, 1)
  ref on gpus(0, 1)
  train policy on gpus(1, 2)
  train critic on gpus(1, 2)
  best on gpus(1, 2)
}
";
    assert_resumes_exactly(&format!("{ALL}{apart}"), &[], &["policy", "critic", "anchor"]);
    let adapted = ALL
        .replace("dtype: bf16, ", "dtype: bf16, lora: { rank: 2 }, ")
        .replace("  next anchor = lerp(anchor, policy, 0.3)\n", "");
    assert_resumes_exactly(&format!("{adapted}{apart}"), &[], &["policy", "critic"]);
}

#[test]
fn resume_accepts_another_plan() {
    let scene = Scene::new();
    scene.write("all.rlhf", &ALL.replace("bf16", "f32"));
    scene.train(&["all.rlhf", "--out", "whole"]);
    scene.train(&["all.rlhf", "--out", "cut", "--iterations", "3", "--layout", "t2"]);
    scene.train(&["--resume", "cut", "--layout", "p2"]);

    let whole = metrics_from(&scene, "whole", 4);
    let resumed = metrics_from(&scene, "cut", 4);
    assert_eq!(whole.len(), resumed.len());
    for (whole, resumed) in whole.iter().zip(&resumed) {
        for name in ["away", "value", "scale"] {
            let [a, b] = [whole, resumed].map(|line| line["metrics"][name].as_f64());
            let (Some(a), Some(b)) = (a, b) else {
                continue;
            };
            assert!((a - b).abs() < 1e-3 * (1.0 + a.abs()), "{name}: {a} and {b}");
        }
    }
}

/// Declares the reward of [`write_gate`].
const GATE: &str = "reward gate(t: text) -> float = python(\"gate.py:gate\", workers: 1)\n";

/// Writes a reward that waits in an iteration while the file `hold` exists, so that a run cannot end before its interrupt.
fn write_gate(scene: &Scene, iteration: usize) {
    let script = format!(
        "import os, time
def gate(t, trainer_state):
    while trainer_state.global_step + 1 == {iteration} and os.path.exists('hold'):
        time.sleep(0.01)
    return 1.0 + len(t) % 2
"
    );
    scene.write("gate.py", &script);
}

fn release_gate(scene: &Scene) {
    std::fs::remove_file(scene.path("hold")).expect("the gate is held");
}

#[test]
fn resume_is_exact_after_an_interrupt() {
    let scene = Scene::new();
    let program = ALL.replace("(if matches(roll.text, \"[a-z]\") then 1 else 0)", "gate(roll.text)");
    scene.write("all.rlhf", &format!("{GATE}{}", program.replace("iterations: 5", "iterations: 40")));
    write_gate(&scene, 40);
    scene.train(&["all.rlhf", "--out", "whole"]);

    scene.write("hold", "");
    let mut run = scene.start(&["run", "all.rlhf", "--json", "--out", "cut", "--threads", "1"]);
    run.wait_for(|line| line.contains("\"event\":\"iteration\""));
    let busy = scene.rlhf(&["run", "--resume", "cut"]);
    assert_eq!(busy.code, 2, "{}", busy.err);
    run.interrupt();
    assert_eq!(run.end().code, 130);

    release_gate(&scene);
    scene.train(&["--resume", "cut"]);
    assert_eq!(metrics_from(&scene, "whole", 0), metrics_from(&scene, "cut", 0));
    assert_same_files(&scene, ["whole", "cut"], &["policy/model.safetensors"]);
}

/// Many updates at the end of each iteration, and an evaluation that can wait.
const LONG: &str = r#"
data sums = jsonl("sums.jsonl") { question: text, answer: text }
data held = jsonl("held.jsonl") { question: text, answer: text }
model policy = causal("./model", optim: adamw(lr: 1e-3))
reward odd(t: text) -> float = python("odd.py:odd", workers: 1)
step over sums[B: 2], iterations: 4 {
  roll = generate(policy, question, temperature: 1)[G: 2, T: ..4]
  r = gate(roll.text)
  train policy, epochs: 40, minibatch: 1 {
    minimize mean(mean(exp(logp(policy, roll) - roll.logp) * 0.1 * r, T))
  }
  log length: mean(len(roll, T))
}
eval every 1 over held {
  best = generate(policy, question, temperature: 0)[T: ..4]
  log odd: mean(odd(best.text))
}
"#;

#[test]
fn resume_repeats_an_interrupted_update_or_evaluation() {
    let scene = Scene::new();
    // The evaluation's second call waits for its first, in which the interrupt comes.
    let twice = "odd(if odd(best.text) > 0 then best.text else question)";
    scene.write("long.rlhf", &format!("{GATE}{}", LONG.replace("odd(best.text)", twice)));
    write_gate(&scene, 4);
    // This reward sleeps once if the file `wait` exists.
    let script = "import os, time
def odd(t):
    if os.path.exists('wait'):
        os.remove('wait')
        time.sleep(2)
    return float(len(t) % 2)
";
    scene.write("odd.py", script);
    scene.train(&["long.rlhf", "--out", "whole"]);

    // The pauses only aim the interrupts. Wherever one lands, the run must resume to the same numbers.
    let interrupted = |out: &str, after: &str| {
        scene.write("hold", "");
        let words = ["run", "long.rlhf", "--json", "--threads", "1", "--out", out];
        let mut run = scene.start(&words);
        run.wait_for(|line| line.contains(after) && line.contains("\"iteration\":1"));
        run
    };

    // Most of an iteration's time is for its updates.
    let run = interrupted("trained", "\"event\":\"eval\"");
    std::thread::sleep(std::time::Duration::from_millis(100));
    run.interrupt();
    assert_eq!(run.end().code, 130);
    release_gate(&scene);
    scene.train(&["--resume", "trained"]);

    let mut run = interrupted("evaluated", "\"event\":\"eval\"");
    run.wait_for(|line| line.contains("\"iteration\":2") && line.contains("\"eval\""));
    scene.write("wait", "");
    run.wait_for(|line| line.contains("\"event\":\"iteration\""));
    run.interrupt();
    assert_eq!(run.end().code, 130);
    release_gate(&scene);
    scene.train(&["--resume", "evaluated"]);

    for run in ["trained", "evaluated"] {
        assert_eq!(metrics_from(&scene, "whole", 0), metrics_from(&scene, run, 0));
        assert_same_files(&scene, ["whole", run], &["policy/model.safetensors"]);
    }
}

#[test]
fn resume_after_a_kill_starts_from_the_last_save() {
    let scene = Scene::new();
    let reward = "reward right(t: text) -> float = python(\"right.py:right\", workers: 1)\n";
    let program = ALL.replace("(if matches(roll.text, \"[a-z]\") then 1 else 0)", "right(roll.text)");
    scene.write("all.rlhf", &format!("{reward}{program}"));
    // Kills the rank when `left` responses are scored.
    let script = "import os, time
def right(t):
    if os.path.exists('left'):
        left = int(open('left').read()) - 1
        open('left', 'w').write(str(left))
        if left == 0:
            os.remove('left')
            while not os.path.exists('cut/resume-state'):
                time.sleep(0.01)
            # The rank is above the guard of the reward.
            guard = open(f'/proc/{os.getppid()}/stat').read()
            os.kill(int(guard.rpartition(')')[2].split()[1]), 9)
    return float(len(t) % 2)
";
    scene.write("right.py", script);
    scene.train(&["all.rlhf", "--out", "whole"]);

    // Four responses an iteration: in the fourth, after the evaluation of the second has saved.
    scene.write("left", "14");
    let killed = scene.rlhf(&["run", "all.rlhf", "--out", "cut"]);
    assert_eq!(killed.code, 1, "{}", killed.out);
    assert_eq!(metrics_from(&scene, "cut", 3).len(), 1, "the third iteration is undone");

    let ran = scene.train(&["--resume", "cut"]);
    assert!(ran.out.contains("3 iterations in"), "{}", ran.out);
    assert_eq!(metrics_from(&scene, "whole", 0), metrics_from(&scene, "cut", 0));
    let files = ["policy/model.safetensors", "anchor/model.safetensors", "samples.jsonl"];
    assert_same_files(&scene, ["whole", "cut"], &files);
}

#[test]
fn resume_warns_of_changed_data() {
    let scene = Scene::new();
    scene.write("all.rlhf", ALL);
    scene.train(&["all.rlhf", "--out", "cut", "--iterations", "1"]);
    let unchanged = scene.train(&["--resume", "cut", "--iterations", "2"]);
    assert!(!unchanged.err.contains("has changed"), "{}", unchanged.err);

    let rows = scene.read("held.jsonl");
    let reversed: Vec<&str> = rows.lines().rev().collect();
    scene.write("held.jsonl", &reversed.join("\n"));
    let changed = scene.train(&["--resume", "cut", "--iterations", "3"]);
    let message = "`held.jsonl` has changed since the run read it";
    assert!(changed.err.contains(message), "{}", changed.err);
    assert!(changed.err.contains("the same rows"), "{}", changed.err);
    assert!(!changed.err.contains("`sums.jsonl`"), "{}", changed.err);
}

#[test]
fn resume_recovers_a_save_killed_between_renames() {
    let scene = Scene::new();
    scene.write("all.rlhf", ALL);
    scene.train(&["all.rlhf", "--out", "cut", "--iterations", "4"]);
    std::fs::rename(scene.path("cut/resume-state"), scene.path("cut/resume-state.old")).expect("a state");
    let ran = scene.train(&["all.rlhf", "--out", "cut", "--continue"]);
    assert!(ran.out.contains("1 iteration in"), "{}", ran.out);
}

#[test]
fn resume_refuses_a_missing_run() {
    let scene = Scene::new();
    let none = scene.rlhf(&["run", "--resume", "runs/none"]);
    assert_eq!(none.code, 2);
    assert!(none.err.contains("the directory of a run"), "{}", none.err);
    let both = scene.rlhf(&["run", "all.rlhf", "--resume", "runs/none"]);
    assert_eq!(both.code, 2);
}

#[test]
fn resume_succeeds_after_a_failed_reward_is_fixed() {
    let scene = Scene::new();
    let program = LONG.replace("gate(roll.text)", "odd(roll.text)").replace("0.1 * r", "r");
    scene.write("fails.rlhf", &program);
    // Four responses an iteration and two of each evaluation: in the third iteration.
    let script = "import os
def odd(t):
    if os.path.exists('left'):
        left = int(open('left').read()) - 1
        open('left', 'w').write(str(left))
        if left == 0:
            raise RuntimeError('service is down')
    return float(len(t) % 2)
";
    scene.write("odd.py", script);
    scene.train(&["fails.rlhf", "--out", "whole"]);

    scene.write("left", "16");
    let failed = scene.rlhf(&["run", "fails.rlhf", "--out", "cut", "--threads", "1"]);
    assert_eq!(failed.code, 1, "{}", failed.err);
    assert!(failed.err.contains("service is down"), "{}", failed.err);

    std::fs::remove_file(scene.path("left")).expect("the reward has counted");
    scene.train(&["--resume", "cut"]);
    assert_eq!(metrics_from(&scene, "whole", 0), metrics_from(&scene, "cut", 0));
    assert_same_files(&scene, ["whole", "cut"], &["policy/model.safetensors"]);
}

#[test]
fn resume_restores_the_data_position_of_format_2() {
    let steps = resume_stored("run-format-2", &[]);
    let sums: Vec<_> =
        steps.iter().map(|step| ["n", "seen"].map(|key| step["metrics"][key].as_f64().expect("a number"))).collect();
    assert_eq!(sums, [[15.0, 0.0], [28.0, 2.0], [27.0, 4.0]]);
}

/// Resumes a run of `tests/stored` to its end, and returns its steps. A branch from it must have the same.
fn resume_stored(name: &str, words: &[&str]) -> Vec<Value> {
    let scene = Scene::new();
    let stored = &format!("{}/stored/{name}", env!("CARGO_MANIFEST_DIR"));
    let mut copy = std::process::Command::new("cp");
    copy.args(["-R", stored]).arg(scene.path("run"));
    assert!(copy.status().expect("cp starts").success());

    let job = "run/resume-state/job.json";
    let folder = scene.path(".").display().to_string();
    scene.write(job, &scene.read(job).replace("FOLDER", &folder));
    scene.train(&[&["--from", "run", "--out", "branch"], words].concat());
    scene.train(&[&["--resume", "run"], words].concat());

    let last_metrics = |run| scene.metrics(run, "step").pop().expect("an iteration")["metrics"].take();
    assert_eq!(last_metrics("branch"), last_metrics("run"));
    scene.metrics("run", "step")
}

/// Version 0.1.0 wrote the sample after two of four iterations, and had these losses when it ran without a break.
#[test]
fn resume_reads_format_1() {
    let steps = resume_stored("run-format-1", &[]);
    assert_eq!(steps.len(), 4);
    for (step, expected) in steps[2..].iter().zip([1.482_449_8, 0.660_676_06]) {
        let loss = step["metrics"]["policy.loss"].as_f64().expect("a loss");
        assert!((loss - expected).abs() < 1e-5, "{loss}");
    }
}

/// Both samples are of one program after two iterations: whole weights, moments and late weights in format 2; in format 3 the shards
/// of `d2t2z1`, with the rollout of the third iteration, whose loss is not finite.
#[test]
fn resume_reshards_full_weights_of_formats_2_and_3() {
    assert_stored_runs_resume(&["run-format-3", "run-format-2-full"]);
}

/// Both samples are of `d2` after two iterations.
#[test]
fn resume_reads_open_responses_and_pools_of_formats_4_and_5() {
    assert_stored_runs_resume(&["run-format-4", "run-format-5"]);
}

/// Resumes stored runs of one program, and compares them with an uninterrupted run.
fn assert_stored_runs_resume(names: &[&str]) {
    let scene = Scene::new();
    let program = format!("{}/stored/{}/program.rlhf", env!("CARGO_MANIFEST_DIR"), names[0]);
    std::fs::copy(program, scene.path("p.rlhf")).expect("a program");
    scene.train(&["p.rlhf", "--out", "whole", "--skip-non-finite", "1"]);
    let whole = scene.metrics("whole", "step");

    for name in names {
        let steps = resume_stored(name, &["--skip-non-finite", "1", "--layout", "d2z3"]);
        assert_eq!(steps.len(), 5);
        for (ours, theirs) in steps.iter().zip(&whole) {
            let [ours, theirs] = [ours, theirs].map(|step| step["metrics"]["sure"].as_f64().expect("a number"));
            assert!((ours - theirs).abs() < 1e-4, "{name}: {ours} and {theirs}");
        }
    }
}
