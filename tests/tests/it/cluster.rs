//! The faults of a cluster: signals, failures and stalls on several ranks, restarts, and saves beside training.

use std::fs;
use std::io::Write;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use rlhf_test_support::time_limit::{growing, wait_until};
use rlhf_test_support::{Checkpoint, Running, Scene};
use serde_json::Value;

/// A program with stale rollouts, a state, and a reward whose script injects the faults.
const PROGRAM: &str = r#"
param divisor: float = 1
data sums = jsonl("sums.jsonl") { question: text, answer: text }
model policy = causal("./model", optim: adamw(lr: 1e-3))
reward marks(completion: text) -> float = python("marks.py:marks", workers: 1)
state seen: int = 0
step over sums[B: 2], iterations: 5 {
  roll = generate(policy, question, temperature: 1, stale: 1)[G: 2, T: ..4]
  r = marks(roll.text)
  train policy {
    minimize -mean(mean(exp(logp(policy, roll) - roll.logp) * r, T)) / (if iteration == 3 then divisor else 1)
  }
  next seen = seen + 1
  log r: mean(r), seen: seen
}
"#;

/// The reward. In the third iteration it raises if the file `raise` exists, and blocks while `hold` does.
const MARKS: &str = "import os, time
def marks(completions, trainer_state, **kwargs):
    if trainer_state.global_step == 2:
        if os.path.exists('raise'):
            raise ValueError('no marks today')
        while os.path.exists('hold'):
            open('held', 'w').close()
            time.sleep(0.02)
    return [1.0 + len(text) % 3 for text in completions]
";

/// Sampling and training on different ranks, whose iterations overlap; the reward is with the trainer.
const APART: &str = "place apart on cluster(gpus: 2) {
  roll on gpus(0, 1)
  r on gpus(1, 2)
  train policy on gpus(1, 2)
}
";

/// A scene with a program as `p.rlhf`, and its reward.
fn scene_with(program: &str) -> Scene {
    Scene::with(&[("p.rlhf", program), ("marks.py", MARKS)])
}

/// A scene whose program has run unbroken into `whole`.
fn scene_with_baseline(program: &str, words: &[&str]) -> Scene {
    let scene = scene_with(program);
    scene.train(&[&["p.rlhf", "--out", "whole"], words].concat());
    scene
}

/// Starts a run into `cut`, and returns when its reward waits in the third iteration.
fn start_until_blocked(scene: &Scene, words: &[&str]) -> Running {
    try_start_until_blocked(scene, words).expect("the run reaches its third iteration")
}

/// [`start_until_blocked`], or the messages of a run that ends earlier.
fn try_start_until_blocked(scene: &Scene, words: &[&str]) -> Result<Running, String> {
    scene.write("hold", "");
    let mut run = scene.start(&[&["run", "p.rlhf", "--out", "cut", "--threads", "1", "--json"], words].concat());
    wait_until(|| scene.exists("held") || run.has_ended());
    if scene.exists("held") { Ok(run) } else { Err(run.end().err) }
}

fn remove(scene: &Scene, name: &str) {
    fs::remove_file(scene.path(name)).expect("the file is there");
}

/// The ids of a process's descendants, parents first.
fn descendants(pid: &str) -> Vec<String> {
    let threads = fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    let children: String =
        threads.map(|thread| fs::read_to_string(thread.path().join("children")).unwrap_or_default()).collect();
    children.split_whitespace().flat_map(|child| [vec![child.to_string()], descendants(child)].concat()).collect()
}

/// The process of a rank.
fn rank_pid(run: &Running, number: usize) -> String {
    let is_rank = |pid: &String| {
        let command_line = fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        command_line.contains("rlhf-rank\0")
            && (!command_line.contains("--rank\0") || command_line.contains(&format!("--rank\0{number}\0")))
    };
    descendants(&run.id()).into_iter().find(is_rank).expect("the rank runs")
}

fn signal(name: &str, pids: &[String]) {
    // A worker may have ended by itself.
    Command::new("kill").args(["-s", name]).args(pids).output().expect("kill starts");
}

fn saved_iteration(scene: &Scene) -> Value {
    let state: Value = serde_json::from_str(&scene.read("cut/resume-state/state.json")).expect("JSON");
    state["iteration"].clone()
}

fn assert_matches_baseline(scene: &Scene) {
    let metrics =
        |run| -> Vec<Value> { scene.metrics(run, "step").iter().map(|line| line["metrics"].clone()).collect() };
    assert_eq!(metrics("whole"), metrics("cut"));
    for name in ["policy/model.safetensors", "samples.jsonl"] {
        assert!(scene.bytes(&format!("whole/{name}")) == scene.bytes(&format!("cut/{name}")), "{name} differs");
    }
}

#[test]
fn slow_sigterm_cancels_a_pending_reward_and_saves() {
    for (plan, layout, to_all) in [("", "d2z3", true), (APART, "", false)] {
        let words: &[&str] = if layout.is_empty() { &[] } else { &["--layout", layout] };
        let scene = scene_with_baseline(&format!("{PROGRAM}{plan}"), words);
        let run = start_until_blocked(&scene, words);

        if to_all {
            signal("TERM", &[vec![run.id()], descendants(&run.id())].concat());
            run.signal("TERM");
        } else {
            signal("TERM", &[rank_pid(&run, 1)]);
        }

        let ran = run.end();
        assert_eq!(ran.code, 130, "{}", ran.err);
        assert_eq!(saved_iteration(&scene), 2);

        remove(&scene, "hold");
        scene.train(&["--resume", "cut"]);
        assert_matches_baseline(&scene);
    }
}

#[test]
fn reward_failure_on_one_rank_saves_all_ranks() {
    let scene = scene_with_baseline(PROGRAM, &["--layout", "t2p2"]);
    scene.write("raise", "");

    let failed =
        scene.rlhf(&["run", "p.rlhf", "--out", "cut", "--threads", "1", "--layout", "t2p2", "--restarts", "1"]);
    assert_eq!(failed.code, 1);
    assert!(failed.err.contains("no marks today") && !failed.err.contains("restart 1"), "{}", failed.err);
    assert_eq!(saved_iteration(&scene), 2);
    assert!(scene.path("cut/policy/model.safetensors").exists());

    remove(&scene, "raise");
    scene.train(&["--resume", "cut"]);
    assert_matches_baseline(&scene);
}

#[test]
fn non_finite_update_stops_the_run_unless_skipping_is_allowed() {
    let scene = scene_with_baseline(&format!("{PROGRAM}{APART}"), &["divisor=0", "--skip-non-finite", "1"]);
    let skipped: Vec<Value> =
        scene.metrics("whole", "step").iter().map(|line| line["metrics"]["policy.skipped"].clone()).collect();
    assert_eq!(skipped, [0.0, 0.0, 1.0, 0.0, 0.0]);

    let failed = scene.rlhf(&["run", "p.rlhf", "divisor=0", "--out", "cut", "--threads", "1"]);
    assert!(failed.code == 1 && failed.err.contains("--skip-non-finite 1"), "{}", failed.err);
    assert_eq!((saved_iteration(&scene), scene.metrics("cut", "step").len()), (2.into(), 2));

    let resumed = scene.train(&["--resume", "cut", "--skip-non-finite", "1"]);
    assert!(resumed.err.contains("the update is skipped"), "{}", resumed.err);
    assert!(scene.bytes("whole/policy/model.safetensors") == scene.bytes("cut/policy/model.safetensors"));
}

#[test]
fn negative_learning_rate_is_refused_before_the_update() {
    let scene = scene_with(&PROGRAM.replace("lr: 1e-3", "lr: 1e-3 * (2 - iteration)"));
    let failed = scene.rlhf(&["run", "p.rlhf", "--out", "cut", "--threads", "1"]);
    assert!(
        failed.code == 1 && failed.err.contains("iteration 3: the learning rate of `policy` is -1e-3"),
        "{}",
        failed.err
    );
    assert_eq!(saved_iteration(&scene), 2);
}

#[test]
fn killed_and_frozen_ranks_are_reported_and_restarted() {
    let scene = scene_with_baseline(PROGRAM, &["--layout", "d2z1"]);
    let mut run = start_until_blocked(&scene, &["--layout", "d2z1", "--restarts", "2", "--patience", "6"]);

    signal("KILL", &[rank_pid(&run, 1)]);
    run.wait_for_notice("restart 1 of at most 2");

    remove(&scene, "held");
    wait_until(|| scene.path("held").exists());
    signal("STOP", &[rank_pid(&run, 0)]);
    remove(&scene, "hold");

    let ran = run.end();
    assert_eq!(ran.code, 0, "{}", ran.err);
    for message in ["rank 1 of 2 stopped", "no progress for 3 s: rank 0 does not respond"] {
        assert!(ran.err.contains(message), "{message}: {}", ran.err);
    }
    assert_eq!(ran.err.matches(" of at most 2").count(), 2, "{}", ran.err);
    assert_matches_baseline(&scene);
}

#[test]
fn slow_restarts_count_from_the_last_new_save() {
    let scene = scene_with(PROGRAM);
    // The first attempt dies before any save, the second after one, and the third without a new one.
    let rank = format!(
        "echo >>attempts\n[ $(wc -l <attempts) = 2 ] && '{}' \"$@\" >/dev/null\nkill -KILL $$",
        rlhf_test_support::executable("rlhf-rank").display()
    );
    scene.rank(&rank);
    scene.write("raise", "");

    let mut command = scene.command(&["run", "p.rlhf", "--out", "cut", "--threads", "1", "--restarts", "1"]);
    let ran = rlhf_test_support::ran(command.env("RLHF_RANK", scene.path("rank.sh")).output().expect("rlhf starts"));
    assert_eq!((ran.code, scene.read("attempts").lines().count()), (1, 3), "{}", ran.err);
    assert_eq!(saved_iteration(&scene), 2);
}

#[test]
fn slow_heartbeat_timeout_reports_the_machine_to_the_launcher() {
    for (silent, survivor, code) in [(1, 0, 75), (0, 1, 76)] {
        let scene = scene_with(PROGRAM);
        let address = rlhf_comm::gloo::meeting_point();
        let start = |task: usize| {
            let mut command = scene.command(&["run", "p.rlhf", "--threads", "1", "--out", "cut", "--restarts", "1"]);
            command.env("RLHF_TASK", task.to_string()).envs([("RLHF_TASKS", "2"), ("RLHF_MEET", &address)]);
            command.envs([("RLHF_RELAUNCH", "all"), ("RLHF_FAILURE_DIR", "failures"), ("RLHF_HEARTBEAT_TIMEOUT", "4")]);
            // torchrun's agents count restarts separately.
            command.env("TORCHELASTIC_RESTART_COUNT", task.to_string());
            command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().expect("rlhf starts")
        };
        scene.write("hold", "");
        let [mut frozen, mut living] = [silent, survivor].map(start);
        wait_until(|| scene.exists("held") || living.try_wait().is_ok_and(|status| status.is_some()));

        let pid = frozen.id().to_string();
        let machine = [descendants(&pid), vec![pid]].concat();
        signal("STOP", &machine);
        let ran = rlhf_test_support::ran(living.wait_with_output().expect("it ends"));
        signal("KILL", &machine);
        frozen.wait().expect("it was killed");

        assert!(
            ran.code == code && ran.err.contains(&format!("no heartbeat for 4 s from rank {silent}")),
            "{}",
            ran.err
        );
        assert_eq!(scene.read(&format!("failures/{survivor}")), format!("cluster {silent}\n"));
    }
}

#[test]
fn slow_surviving_process_restarts_and_joins_the_replaced_peer() {
    let scene = scene_with_baseline(PROGRAM, &["--layout", "d2z1"]);
    let address = rlhf_comm::gloo::meeting_point();
    let start = |task: &str| {
        let mut command = scene.command(&[
            "run",
            "p.rlhf",
            "--layout",
            "d2z1",
            "--threads",
            "1",
            "--out",
            "cut",
            "--continue",
            "--restarts",
            "1",
        ]);
        command.envs([("RLHF_TASK", task), ("RLHF_TASKS", "2"), ("RLHF_MEET", &address)]);
        command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().expect("rlhf starts")
    };

    scene.write("hold", "");
    let [first, mut second] = ["0", "1"].map(start);
    wait_until(|| scene.path("held").exists());

    second.kill().and_then(|()| second.wait()).expect("it runs");
    wait_until(|| scene.path("cut/resume-state").exists());
    remove(&scene, "hold");

    let outputs = [start("1"), first].map(|process| process.wait_with_output().expect("it ends"));
    let errors = outputs.each_ref().map(|output| String::from_utf8_lossy(&output.stderr));
    assert!(outputs.iter().all(|output| output.status.success()), "{errors:?}");
    assert!(errors[1].contains("that started it has exited"), "{errors:?}");
    assert_matches_baseline(&scene);
}

#[test]
fn relaunch_waits_for_orphaned_ranks() {
    let scene = scene_with_baseline(PROGRAM, &[]);
    let run = start_until_blocked(&scene, &["--continue"]);

    // The frozen rank keeps the lock of the directory.
    let orphan = [rank_pid(&run, 0)];
    signal("STOP", &orphan);
    run.signal("KILL");
    remove(&scene, "hold");

    let again = scene.start(&["run", "p.rlhf", "--out", "cut", "--threads", "1", "--continue"]);
    // The pause only makes it likely that the new run finds the lock; either order must succeed.
    std::thread::sleep(Duration::from_millis(500));
    signal("KILL", &orphan);

    let ran = again.end();
    assert_eq!((run.end().code, ran.code), (-1, 0), "{}", ran.err);
    assert_matches_baseline(&scene);
}

#[test]
fn slow_patience_flag_stops_a_frozen_or_blocked_single_rank() -> Result<(), String> {
    growing(Duration::from_secs(3), |patience| {
        let patience = patience.as_secs().to_string();
        let says = |stall: &str| format!("no progress for {patience} s: {stall}");
        let scene = scene_with(PROGRAM);
        let ran = try_start_until_blocked(&scene, &["--patience", &patience])?.end();
        assert!(ran.code == 1 && ran.err.contains(&says("rank 0 is at `r` of iteration 3")), "{}", ran.err);
        assert_eq!(saved_iteration(&scene), 2);

        remove(&scene, "held");
        let run = try_start_until_blocked(&scene, &["--patience", &patience, "--continue"])?;
        signal("STOP", &[rank_pid(&run, 0)]);
        let ran = run.end();
        assert!(ran.code == 1 && ran.err.contains(&says("rank 0 does not respond")), "{}", ran.err);
        Ok(())
    })
}

#[test]
fn timeouts_spare_a_long_call_that_makes_progress() -> Result<(), String> {
    growing(Duration::from_secs(3), |patience| {
        let patience = patience.as_secs();
        let scene = scene_with(PROGRAM);
        scene.write(
            "marks.py",
            &format!("import time\ndef marks(completion):\n    time.sleep({patience} / 3)\n    return 1.0\n"),
        );

        let words = ["run", "p.rlhf", "--ranks", "2", "--iterations", "1", "--threads", "1", "--out", "run"];
        let mut command = scene.command(&words);
        command.args(["--patience", &patience.to_string()]).env("RLHF_HEARTBEAT_TIMEOUT", patience.to_string());
        let ran = rlhf_test_support::ran(command.output().expect("rlhf starts"));
        if ran.code != 0 {
            return Err(ran.err);
        }

        let seconds = scene.metrics("run", "step")[0]["seconds"]["r"].as_f64();
        assert!(seconds > Some(patience as f64), "{}", ran.out);
        Ok(())
    })
}

#[test]
fn resume_refuses_changed_base_weights_unless_allowed() {
    let scene = scene_with(&PROGRAM.replace("optim:", "lora: { rank: 2 }, optim:"));
    scene.train(&["p.rlhf", "--out", "cut", "--iterations", "1"]);
    Checkpoint::new(8).write(&scene.path("model"));

    let refused = scene.rlhf(&["run", "--resume", "cut"]);
    assert!(refused.code == 1 && refused.err.contains("--allow-other-weights"), "{}", refused.err);

    let allowed = scene.train(&["--resume", "cut", "--iterations", "2", "--allow-other-weights"]);
    assert!(allowed.err.contains("resumes with the weights as they are now"), "{}", allowed.err);
    assert!(!scene.train(&["--resume", "cut"]).err.contains("weights"));
}

#[test]
fn blocked_save_does_not_block_training() {
    let evaluated = "data held = jsonl(\"held.jsonl\") { question: text }
eval every 3 over held {
  best = generate(policy, question, temperature: 0)[T: ..2]
  log length: mean(len(best, T))
}
";
    let scene = scene_with_baseline(&format!("{PROGRAM}{evaluated}"), &["--layout", "d2z1"]);
    let mut run = start_until_blocked(&scene, &["--layout", "d2z1"]);

    // Every save reads this file, and a pipe makes it wait.
    let config = scene.path("model/config.json");
    let text = scene.read("model/config.json");
    remove(&scene, "model/config.json");
    assert!(Command::new("mkfifo").arg(&config).status().expect("mkfifo starts").success());

    remove(&scene, "hold");
    run.wait_for(|line| {
        assert!(!line.contains("\"saved\""), "{line}");
        line.contains("\"event\":\"iteration\",\"iteration\":5")
    });
    assert!(!scene.path("cut/policy").exists());

    let mut pipe = fs::File::options().write(true).open(&config).expect("the save waits for the pipe");
    remove(&scene, "model/config.json");
    scene.write("model/config.json", &text);
    pipe.write_all(text.as_bytes()).expect("the save reads");
    drop(pipe);

    run.wait_for(|line| line.contains("\"event\":\"saved\",\"iteration\":3"));
    assert_eq!(run.end().code, 0);
    assert_matches_baseline(&scene);
}

/// The sizes of the safetensors files in a directory.
fn sizes(dir: &Path) -> Vec<u64> {
    let files = fs::read_dir(dir).expect("a directory").flatten();
    let tensors = files.filter(|file| file.path().extension().is_some_and(|end| end == "safetensors"));
    tensors.map(|file| file.metadata().expect("a file").len()).collect()
}

#[test]
fn sharded_save_is_balanced_and_resumes_under_another_layout() {
    let scene = scene_with(PROGRAM);
    Checkpoint::new(7).with_mlps_of(12_000).write(&scene.path("model"));
    scene.train(&["p.rlhf", "--out", "whole", "--iterations", "2"]);
    scene.train(&["p.rlhf", "--out", "cut", "--iterations", "1", "--layout", "d2t2"]);

    let shards = sizes(&scene.path("cut/resume-state"));
    let whole = sizes(&scene.path("whole/resume-state"))[0];
    assert!(shards.len() == 4 && shards.iter().all(|size| *size < whole * 3 / 10), "{shards:?} of {whole}");
    assert_eq!(sizes(&scene.path("cut/policy")).len(), 2);

    // The files and their index are a checkpoint.
    scene.write("next.rlhf", &PROGRAM.replace("./model", "cut/policy"));
    scene.train(&["next.rlhf", "--out", "next", "--iterations", "1", "--no-save"]);

    scene.train(&["--resume", "cut", "--iterations", "2", "--layout", "p2"]);
    let [whole, cut] = ["whole", "cut"]
        .map(|run| scene.metrics(run, "step")[1]["metrics"]["policy.grad_norm"].as_f64().expect("a norm"));
    assert!((whole - cut).abs() < 1e-3 * whole, "{whole} {cut}");
}
