//! The models that a run keeps, and the user's files among them.

use std::fs;

use rlhf_test_support::Scene;

/// `peak` is highest after iteration 2; the loss falls all along.
const PROGRAM: &str = r#"
data sums = jsonl("sums.jsonl") { question: text, answer: text }
data held = jsonl("held.jsonl") { question: text, answer: text }
model policy = causal("./model", optim: adamw(lr: 1e-3))
step over sums[B: 6], iterations: 5 {
  gold = answer(question, answer)[W: ..8]
  train policy { minimize -mean(logp(policy, gold)) }
}
eval every 1 over held {
  gold = answer(question, answer)[W: ..8]
  lp = logp(policy, gold)
  log peak: -abs(iteration - 2), held_loss: -mean(lp)
}
"#;

fn scene() -> Scene {
    let scene = Scene::new();
    scene.write("p.rlhf", PROGRAM);
    scene.write("held.jsonl", &scene.read("sums.jsonl").replace(" + ", "+"));
    scene
}

fn weights(scene: &Scene, dir: &str) -> Vec<u8> {
    scene.bytes(&format!("{dir}/policy/model.safetensors"))
}

/// A scene whose main metric is highest after an iteration.
fn scene_with_peak_at(iteration: usize) -> Scene {
    let scene = scene();
    let metric = format!("accuracy: -abs(iteration - {iteration})");
    scene.write("p.rlhf", &PROGRAM.replace("peak: -abs(iteration - 2)", &metric));
    scene
}

fn best_iteration(scene: &Scene, run: &str) -> Option<usize> {
    rlhf_driver::RunDir::new(scene.path(run)).best().map(|(score, _)| score.iteration)
}

const USERS_FILES: [&str; 4] = ["LICENSE", "README.md", "model.gguf", "notes/config.json"];

fn add_users_files(scene: &Scene, folder: &str) {
    USERS_FILES.iter().for_each(|name| scene.write(&format!("{folder}/{name}"), name));
    std::os::unix::fs::symlink("nowhere", scene.path(folder).join("link")).unwrap();
}

#[track_caller]
fn assert_has_users_files(scene: &Scene, folder: &str) {
    assert_eq!(USERS_FILES.map(|name| scene.read(&format!("{folder}/{name}"))), USERS_FILES);
    assert!(scene.path(folder).join("link").is_symlink());
}

#[test]
fn save_keeps_the_users_files_and_no_stale_shard() {
    let scene = scene_with_peak_at(3);
    scene.train(&["p.rlhf", "--out", "run", "--iterations", "2", "--keep", "1"]);
    let folders = ["run/policy", "run/checkpoint-best", "run/checkpoint-best/policy"];
    for folder in folders.iter().chain(&["run/checkpoint-2/policy", "run/resume-state"]) {
        add_users_files(&scene, folder);
    }
    let edited = scene.read("run/policy/config.json") + "\n";
    scene.write("run/policy/config.json", &edited);
    scene.write("run/policy/model-00001-of-00002.safetensors", "other weights");
    assert_ne!(scene.read("run/checkpoint-best/policy/config.json"), edited);

    scene.train(&["--resume", "run"]);
    for folder in folders.iter().chain(&["run/user-files/checkpoint-2-1/policy", "run/user-files/resume-state-1"]) {
        assert_has_users_files(&scene, folder);
    }
    assert_eq!(scene.read("run/user-files/policy-1/config.json"), edited);
    assert_eq!(scene.path("run/user-files/policy-1").read_dir().unwrap().count(), 2);
    assert_eq!(scene.path("run/user-files").read_dir().unwrap().count(), 3);
    assert!(!scene.exists("run/policy/model-00001-of-00002.safetensors"));
    assert!(!scene.exists("run/checkpoint-5/policy/LICENSE"));
}

#[test]
fn save_deletes_no_weights_of_the_user() {
    let scene = scene_with_peak_at(3);
    scene.train(&["p.rlhf", "--out", "run", "--iterations", "2"]);
    // The first file has the name and the size of the run's own, and the other two are named like a model of the run.
    let mut averaged = weights(&scene, "run");
    let half = averaged.len() / 2;
    averaged[half..].fill(0);
    fs::remove_file(scene.path("run/policy/model.safetensors")).unwrap();
    fs::write(scene.path("run/policy/model.safetensors"), &averaged).unwrap();
    for folder in ["run/merged", "run/checkpoint-best/merged"] {
        scene.write(&format!("{folder}/model.safetensors"), "merged");
    }

    scene.train(&["--resume", "run"]);
    assert!(scene.bytes("run/user-files/policy-1/model.safetensors") == averaged);
    assert_eq!(scene.read("run/checkpoint-best/merged/model.safetensors"), "merged");
}

#[test]
fn extension_keeps_the_complete_model_and_an_edited_card() {
    for has_record in [true, false] {
        let scene = scene_with_peak_at(9);
        scene.train(&["p.rlhf", "--out", "run", "--keep", "1"]);
        let complete = weights(&scene, "run");
        let card = scene.read("run/policy/README.md") + "My own words.\n";
        scene.write("run/policy/README.md", &card);
        if !has_record {
            // As version 0.4.0 leaves a folder.
            fs::remove_file(scene.path("run/policy/.rlhf-files.json")).unwrap();
            scene.write("run/policy/Modelfile", "# Written by rlhf. Remove this line to keep your changes.\n");
        }

        scene.train(&["--resume", "run", "steps=7"]);
        assert!(weights(&scene, "run/checkpoint-end-5") == complete && weights(&scene, "run") != complete);
        assert_eq!(scene.read("run/policy/README.md"), card);
        let set_aside = ["run/user-files", "run/user-files/policy-1/Modelfile"].map(|path| scene.exists(path));
        assert_eq!(set_aside, [!has_record; 2]);
    }
}

#[test]
fn best_checkpoint_is_kept_by_default() {
    let scene = scene_with_peak_at(2);
    scene.write("p.rlhf", &scene.read("p.rlhf").replace("optim:", "lora: { rank: 2 }, optim:"));
    scene.train(&["p.rlhf", "--out", "run", "--iterations", "2"]);
    let adapter = |dir: &str| scene.bytes(&format!("{dir}/policy-adapter/adapter_model.safetensors"));
    let second = adapter("run");

    let summary = scene.train(&["--resume", "run"]);
    assert!((summary.out + &summary.err).contains("run/checkpoint-best  (iteration 2"));
    assert!(adapter("run/checkpoint-best") == second && adapter("run") != second);

    scene.train(&["p.rlhf", "--out", "none", "--iterations", "1", "--keep-best", "none"]);
    scene.train(&["--resume", "none", "--iterations", "2"]);
    assert_eq!(best_iteration(&scene, "none"), None);
}

#[test]
fn best_checkpoint_is_no_copy_of_the_starting_model() {
    let scene = scene();
    scene.write("p.rlhf", &PROGRAM.replace("held_loss:", "accuracy:"));
    scene.train(&["p.rlhf", "--out", "run", "--iterations", "1"]);
    scene.train(&["--resume", "run", "--iterations", "2"]);
    assert!(best_iteration(&scene, "run") == Some(0) && !scene.exists("run/checkpoint-best"));
}

#[cfg(target_os = "linux")]
mod faults {
    use std::process::Command;

    use super::*;

    /// Fails every `fsync` of a rank while the best model takes room of its own.
    const SMALL_DISK: &str = r#"#define _GNU_SOURCE
#include <errno.h>
#include <string.h>
#include <sys/stat.h>
int fsync(int file) {
    struct stat best;
    if (strcmp(program_invocation_short_name, "rlhf-rank")) return 0;
    if (stat("run/checkpoint-best/policy/model.safetensors", &best) || best.st_nlink > 1) return 0;
    errno = ENOSPC;
    return -1;
}
"#;

    fn shell(scene: &Scene, line: &str) {
        assert!(Command::new("sh").args(["-c", line]).current_dir(scene.path("")).status().unwrap().success());
    }

    fn compile_hook(scene: &Scene, source: &str) {
        scene.write("hook.c", source);
        shell(scene, "cc -shared -fPIC hook.c -o hook.so");
    }

    #[test]
    fn best_checkpoint_yields_to_a_save_that_lacks_room() {
        let scene = scene_with_peak_at(1);
        compile_hook(&scene, SMALL_DISK);
        let mut command = scene.command(&["run", "p.rlhf", "--threads", "1", "--out", "run"]);
        let ran = rlhf_test_support::ran(command.env("LD_PRELOAD", scene.path("hook.so")).output().unwrap());

        assert_eq!(ran.code, 0, "{}", ran.err);
        assert!(scene.read("run/policy/iteration.json").contains('5'));
        assert!(best_iteration(&scene, "run") == Some(1) && !scene.exists("run/checkpoint-best"));
    }

    /// Kills the rank in the save after iteration 2. A point is a path and the number of a change of the disk, counted from the
    /// first change of that path.
    fn assert_kills_lose_nothing(points: impl IntoIterator<Item = (&'static str, usize)>) {
        let scene = scene_with_peak_at(2);
        compile_hook(&scene, include_str!("../../tasks/disk_faults.c"));
        scene.train(&["p.rlhf", "--out", "run", "--iterations", "1"]);
        let folders = ["run/policy", "run/checkpoint-best/policy"];
        folders.iter().for_each(|folder| add_users_files(&scene, folder));
        shell(&scene, "cp -a run start");
        scene.train(&["--resume", "run", "--iterations", "2"]);
        let versions = ["start", "run"].map(|run| weights(&scene, run));

        for (path, change) in points {
            shell(&scene, "rm -rf run fault; cp -a start run");
            let change = change.to_string();
            let fault = [("FAULT_IN", "rlhf-rank"), ("FAULT_FROM", path), ("FAULT_AT", &change), ("FAULT_KILLS", "1")];
            let mut command = scene.command(&["run", "--resume", "run", "--iterations", "2"]);
            command.envs(fault).env("LD_PRELOAD", scene.path("hook.so")).output().unwrap();
            assert!(scene.exists("fault"), "{path} {change}");

            for folder in folders {
                assert_has_users_files(&scene, folder);
                assert!(versions.contains(&scene.bytes(&format!("{folder}/model.safetensors"))), "{path} {change}");
                assert!(scene.exists(&format!("{folder}/config.json")));
            }
            scene.train(&["--resume", "run", "--iterations", "3"]);
            folders.iter().for_each(|folder| assert_has_users_files(&scene, folder));
            assert!(weights(&scene, "run/checkpoint-best") == versions[1], "{path} {change}");
        }
    }

    #[test]
    fn kill_during_a_save_keeps_the_users_files_and_a_whole_model() {
        assert_kills_lose_nothing([("user-files/policy", 3), ("user-files/checkpoint-best", 3)]);
    }

    #[test]
    fn slow_kills_throughout_a_save_keep_the_users_files_and_a_whole_model() {
        assert_kills_lose_nothing((1..70).step_by(5).map(|change| ("/.saving-", change)));
    }
}

#[test]
fn latest_and_best_checkpoints_survive_resuming() {
    let scene = scene();
    scene.train(&["p.rlhf", "--out", "two", "--iterations", "2"]);
    scene.train(&["p.rlhf", "--out", "run", "--iterations", "3", "--keep", "2", "--keep-best", "peak"]);
    scene.train(&["--resume", "run"]);
    let kept: Vec<usize> = (0..=5).filter(|i| scene.path(&format!("run/checkpoint-{i}")).exists()).collect();
    assert_eq!(kept, [4, 5]);
    assert!(weights(&scene, "run/checkpoint-5") == weights(&scene, "run"));
    assert!(weights(&scene, "run/checkpoint-4") != weights(&scene, "run"));
    assert!(weights(&scene, "run/checkpoint-best") == weights(&scene, "two"));
}

#[test]
fn keep_best_flag_minimizes_a_loss_by_default() {
    let scene = scene();
    for (out, metric, ranks, iteration) in [("low", "held_loss", "2", 5), ("high", "max:held_loss", "1", 1)] {
        scene.train(&["p.rlhf", "--out", out, "--keep-best", metric, "--ranks", ranks]);
        let score = scene.read(&format!("{out}/checkpoint-best/score.json"));
        assert!(score.contains(&format!("\"iteration\": {iteration}")), "{score}");
    }
}

#[test]
fn keep_best_flag_refuses_an_unknown_metric() {
    let scene = scene();
    let ran = scene.rlhf(&["run", "p.rlhf", "--keep-best", "accuracy"]);
    assert!(ran.code == 2 && ran.err.contains("peak, held_loss"), "{}", ran.err);
    assert!(!scene.path("runs").exists());
}
