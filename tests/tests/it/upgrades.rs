//! Stored runs and sweeps, after an upgrade has changed or removed what is shipped.

use std::process::Command;

use rlhf_base::save_index::SaveIndex;
use rlhf_test_support::{Scene, root};
use serde_json::Value;
use sha2::{Digest, Sha256};

const PROGRAM: &str = r#"
param lr: float in 0..1 = 1e-3
param batch: int in 1.. = 1
data sums = jsonl("sums.jsonl") { question: text, answer: text }
model policy = causal("./model", optim: adamw(lr))
step over sums[B: batch], iterations: 3 {
  demo = answer(question, answer)[T: ..4]
  train policy { minimize -mean(logp(policy, demo)) }
}
"#;

/// Makes the scene a clone that ships `text` as `sft`.
fn ship(scene: &Scene, text: &str) {
    scene.write("algorithms/sft.rlhf", text);
    for command in
        ["init", "add algorithms", "-c user.name=a -c user.email=a@example.com -c commit.gpgsign=false commit -m a"]
    {
        let git = Command::new("git").args(command.split(' ')).current_dir(scene.path("")).output();
        assert!(git.unwrap().status.success());
    }
}

#[track_caller]
fn expect(scene: &Scene, command: &str, code: i32, message: &str) {
    let mut command = scene.command(&Vec::from_iter(command.split(' ')));
    let output = command.args(["--threads", "1"]).env("RLHF_ROOT", scene.path("")).output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
    assert!(output.status.code() == Some(code) && text.contains(message), "{text}");
}

#[test]
fn continue_flag_resumes_the_stored_copy_of_an_unedited_program() {
    let scene = Scene::new();
    ship(&scene, PROGRAM);
    expect(&scene, "run sft batch=2 --out whole", 0, "");
    expect(&scene, "run sft batch=2 --out run --iterations 1", 0, "");

    let upgraded = format!("param warm: int = 1{}", PROGRAM.replace("1e-3", "1e-4"));
    scene.write("algorithms/sft.rlhf", &upgraded);
    expect(&scene, "run sft batch=2 --out run --continue", 2, "has changed");

    ship(&scene, &upgraded);
    expect(&scene, "run sft --out run --continue", 2, "`batch` was 2 and is 1");
    expect(&scene, "run sft batch=2 warm=2 --out run --continue", 2, "`warm`");
    expect(&scene, "run algorithms/sft.rlhf batch=2 --out run --continue", 0, "stored copy");
    assert!(scene.bytes("run/policy/model.safetensors") == scene.bytes("whole/policy/model.safetensors"));
}

#[test]
fn sweep_extended_after_an_upgrade_runs_the_stored_program() {
    let scene = Scene::new();
    ship(&scene, PROGRAM);
    expect(&scene, "sweep sft batch=1,2 --out sweep", 0, "");

    ship(&scene, &PROGRAM.replace("1e-3", "1e-4"));
    expect(&scene, "sweep sft batch=1,2,3 --out sweep", 0, "stored copy");
    assert_eq!(scene.read("sweep/batch=3/seed-0/program.rlhf"), PROGRAM);

    ship(&scene, &PROGRAM.replace("batch", "rows_per_step"));
    expect(&scene, "sweep sft batch=1,2,4 --out sweep", 0, "");
    assert_eq!(scene.read("sweep/batch=4/seed-0/program.rlhf"), PROGRAM);
}

/// A scene with `tests/stored/shipped-0.4.0`: two runs of shipped programs after two of their four iterations, and their
/// inputs. In the sample, `FOLDER` stands for the folder in which they ran.
fn scene_with_released_runs() -> Scene {
    let scene = Scene::new();
    let sample = root().join("tests/stored/shipped-0.4.0/.");
    assert!(Command::new("cp").arg("-R").arg(sample).arg(scene.path("")).status().unwrap().success());

    let folder = scene.path("").canonicalize().unwrap().display().to_string();
    for run in ["ppo_ema", "command"] {
        let located = |file: &str| scene.read(&format!("{run}/{file}")).replace("FOLDER", &folder);
        for file in ["manifest.json", "job.json"] {
            scene.write(&format!("{run}/{file}"), &located(file));
        }
        let mut index = SaveIndex::open(&scene.path(run).join("resume-state")).unwrap().unwrap();
        index.write("job.json", &located("resume-state/job.json")).unwrap();
        index.finish().unwrap();
    }
    scene
}

/// The expected values are those of version 0.4.0 without a break.
#[test]
fn shipped_programs_of_0_4_0_resume_to_the_results_of_that_version() {
    let scene = scene_with_released_runs();
    for (run, metric, expected) in [
        ("ppo_ema", "score", [3.0, 3.75, 3.5, 4.375]),
        ("ppo_ema", "kl", [0.0, 0.055_771, 0.128_144, 2.017_499]),
        ("command", "reward", [2.25, 2.0, 2.125, 2.5]),
        ("command", "kl", [0.0, 0.010_113, 0.058_527, 0.073_043]),
    ] {
        if scene.metrics(run, "step").len() < expected.len() {
            scene.train(&["--resume", run]);
        }
        let steps = scene.metrics(run, "step");
        assert_eq!(steps.len(), expected.len());
        for (step, expected) in steps.iter().zip(expected) {
            let value = step["metrics"][metric].as_f64().unwrap();
            assert!((value - expected).abs() < 1e-3, "{run}, {metric}: {value} and {expected}");
        }
    }
}

/// Replaces a text in the copies of a run's program and libraries, as if an earlier version had shipped them so.
fn rewrite_copies(scene: &Scene, run: &str, old: &str, new: &str) {
    let path = format!("{run}/manifest.json");
    let mut manifest: Value = serde_json::from_str(&scene.read(&path).replace(old, new)).unwrap();
    let rewrite = |copy: &str| {
        let copy = format!("{run}/{copy}");
        let text = scene.read(&copy).replace(old, new);
        let copy = copy.replace(old, new);
        scene.write(&copy, &text);
        Value::from(hex::encode(Sha256::digest(&text)))
    };

    manifest["program"]["sha256"] = rewrite("program.rlhf");
    for library in manifest["libraries"].as_array_mut().unwrap() {
        library["sha256"] = rewrite(&library["copy"].as_str().unwrap().replace(new, old));
    }
    scene.write(&path, &manifest.to_string());
}

/// Version 0.4.0 had a node for an update that is switched off.
fn switch_off_ema(scene: &Scene) {
    let update = "lerp(anchor, policy, 0.02)";
    rewrite_copies(scene, "ppo_ema", update, &format!("if steps < 0 then {update} else anchor"));
}

#[test]
fn stored_branch_never_loses_the_weights_of_a_reference() {
    let scene = scene_with_released_runs();
    switch_off_ema(&scene);
    let mut manifest: Value = serde_json::from_str(&scene.read("ppo_ema/manifest.json")).unwrap();
    manifest["branched_from"] = serde_json::json!({ "run": "parent", "iteration": 1 });
    scene.write("ppo_ema/manifest.json", &manifest.to_string());

    let ran = scene.rlhf(&["run", "--resume", "ppo_ema"]);
    assert!(ran.code != 0 && ran.err.contains("`anchor`"), "{}", ran.err);
}

#[test]
fn stored_plan_follows_its_calls_if_the_graph_loses_a_node() {
    let scene = scene_with_released_runs();
    switch_off_ema(&scene);
    scene.train(&["--from", "ppo_ema", "--out", "branch"]);
    scene.train(&["--resume", "ppo_ema"]);
    assert_eq!(scene.metrics("ppo_ema", "step").len(), 4);
}

#[test]
fn stored_run_outlives_its_task_and_its_standard_functions() {
    let scene = Scene::new();
    let words = "grpo sums=sums.jsonl base=./model batch=2 group=2 limit=4 steps=3 held=none";
    scene.train(&Vec::from_iter(format!("{words} --out whole").split(' ')));
    scene.train(&Vec::from_iter(format!("{words} --out run --iterations 1").split(' ')));

    rewrite_copies(&scene, "run", "task.sums", "task.retired");
    rewrite_copies(&scene, "run", "std.ppo", "std.retired");
    rewrite_copies(&scene, "run", "group_relative", "retired_advantage");

    // The branch has to store the retired texts in turn.
    scene.train(&["--from", "run", "--out", "branch", "--iterations", "2"]);
    for run in ["run", "branch"] {
        scene.train(&["--resume", run]);
        let weights = scene.bytes(&format!("{run}/policy/model.safetensors"));
        assert!(weights == scene.bytes("whole/policy/model.safetensors"), "{run}");
    }
}
