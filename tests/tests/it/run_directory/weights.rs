//! Trained weights outlive a full disk, a launch that starts behind them, and a second run.

use std::io::{BufRead, BufReader};
use std::process::Stdio;

use super::{PROGRAM, assert_says, scene, shell, weights, words};

/// Fails every `fsync` while the file `full` exists, as a full network disk does.
const FULL_DISK: &str = "#include <errno.h>
#include <unistd.h>
int fsync(int file) { if (access(\"full\", F_OK)) return 0; errno = ENOSPC; return -1; }
";

#[test]
fn final_save_waits_for_disk_space_until_the_timeout() {
    let scene = scene("open('full', 'w')");
    scene.write("full.c", FULL_DISK);
    scene.train(&words("p.rlhf --ranks 2 --out whole"));
    shell(&scene, "cc -shared -fPIC full.c -o full.so; rm full");

    let mut command = scene.command(&words("run p.rlhf --ranks 2 --threads 1 --out run --iterations 3 --patience 60"));
    let mut run = command.env("LD_PRELOAD", scene.path("full.so")).stderr(Stdio::piped()).spawn().expect("it starts");
    let mut lines = BufReader::new(run.stderr.take().expect("a pipe")).lines().map_while(Result::ok);
    assert!(lines.any(|line| line.contains("still in memory")));
    shell(&scene, "rm full");
    assert!(run.wait().expect("it ends").success());

    scene.train(&words("--resume run"));
    assert!(weights(&scene, "run") == weights(&scene, "whole"));

    let mut command = scene.command(&words("run p.rlhf --threads 1 --out lost --patience 3"));
    let output = command.env("LD_PRELOAD", scene.path("full.so")).output().expect("it starts");
    assert_says(&rlhf_test_support::ran(output), 1, "No space left");
}

#[test]
fn low_disk_space_warns_before_training() {
    let scene = scene("raise ValueError");
    scene.write("p.rlhf", &PROGRAM.replace("iterations: 4", "iterations: 1000000000"));
    for (keep, is_warned) in [("1000000000", true), ("3", false)] {
        scene.rlhf(&["run", "p.rlhf", "--threads", "1", "--keep", keep, "--out", keep]);
        let diagnostics = rlhf_driver::RunDir::new(scene.path(keep)).diagnostics();
        assert_eq!(
            diagnostics.iter().any(|diagnostic| diagnostic.iteration == 0 && diagnostic.message.contains("disk space")),
            is_warned
        );
    }
}

#[test]
fn newer_checkpoint_survives_a_restart_from_an_older_state() {
    let scene = scene("pass");
    scene.train(&words("p.rlhf --out run --iterations 1"));
    shell(&scene, "cp -R run/resume-state first");
    scene.train(&words("--resume run --iterations 3"));
    let third = weights(&scene, "run");

    shell(&scene, "rm -r run/resume-state; mv first run/resume-state");
    assert_says(&scene.train(&words("--resume run --iterations 2")), 0, "kept in run/checkpoint-3");
    assert!(weights(&scene, "run/checkpoint-3") == third && weights(&scene, "run") != third);
    assert_eq!(["run", "run/checkpoint-3"].map(|run| scene.metrics(run, "step").len()), [2, 3]);

    scene.train(&words("--resume run --iterations 3"));
    assert!(weights(&scene, "run") == third && !scene.exists("run/checkpoint-3"));

    shell(&scene, "rm -r run/resume-state");
    assert_says(&scene.train(&words("p.rlhf lr=0.1 --out run --continue --keep 1")), 0, "kept in run/earlier-1");
    assert!(weights(&scene, "run/earlier-1") == third);
    assert_eq!(["run", "run/earlier-1"].map(|run| scene.metrics(run, "step").len()), [4, 3]);
    assert_eq!(scene.rlhf(&words("report run/earlier-1")).code, 0);
}

#[test]
fn keep_best_flag_counts_an_evaluation_repeated_on_resuming() {
    let scene = scene("assert not os.path.exists('broken')");
    let eval = "data held = jsonl(\"held.jsonl\") { question: text }\neval every 1 over held {\n log peak: 0 * mean(own(question)) - abs(iteration - 2)\n}\n";
    scene.write("p.rlhf", &format!("{PROGRAM}{eval}"));
    scene.write("broken", "");
    assert_says(&scene.rlhf(&words("run p.rlhf --threads 1 --out run --keep-best peak")), 1, "AssertionError");
    let second = weights(&scene, "run");
    shell(&scene, "rm broken");
    scene.train(&words("--resume run"));
    assert!(weights(&scene, "run/checkpoint-best") == second && weights(&scene, "run") != second);
}

#[test]
fn lease_allows_one_writer_without_a_shared_file_lock() {
    let scene = scene("while os.path.exists('hold'): time.sleep(0.01)");
    scene.write("hold", "");
    let command = words("run p.rlhf --threads 1 --json --out run --continue");
    let mut first = scene.start(&command);
    first.wait_for(|line| line.contains(r#""event":"iteration","iteration":2"#));

    // Another machine has a lock of its own.
    shell(&scene, "rm run/.lock");
    assert_says(&scene.rlhf(&command), 2, "is still running on");

    // Simulate a takeover by that machine, as after an expired lease.
    shell(&scene, "echo other > new; mv new run/.owner; cp run/manifest.json before.json; rm hold");
    assert_says(&first.end(), 1, "another run has taken over");
    assert!(scene.metrics("run", "step").len() == 2 && !scene.exists("run/policy"));
    assert_eq!(scene.read("run/manifest.json"), scene.read("before.json"));
}
