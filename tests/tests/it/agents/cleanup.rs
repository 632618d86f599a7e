//! However an episode ends, its agent can clean up, and none of its processes is left.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use rlhf_test_support::time_limit::{growing, wait_until};
use rlhf_test_support::{Running, Scene};

use super::{APP, assert_says, curve};

const PROGRAM: &str = r#"data rows = range(8)
env app() = agent(AGENT, turns: 2, workers: 1, otherwise: -1)
model policy = causal("./model", optim: adamw(1e-3))
step over rows[B: 1], iterations: 2 {
  play = generate(policy, with: app())[G: 2, T: ..16]
  train policy { minimize -mean(logp(policy, play) * play.reward) }
  log reward: mean(play.reward)
}"#;
const RUN: [&str; 7] = ["run", "p.rlhf", "--threads", "1", "--out", "out", "--continue"];
/// The shell has a second command, so it stays the agent's parent, and dies of SIGTERM before the agent has cleaned up.
const COMMAND: &str = r#"command: "$RLHF_PYTHON cleanup.py blocking && true""#;

fn scene_with(agent: &str) -> Scene {
    let program = PROGRAM.replace("AGENT", agent);
    Scene::with(&[("p.rlhf", &program), ("app.py", APP), ("cleanup.py", include_str!("cleanup.py"))])
}

fn has_daemons(scene: &Scene) -> bool {
    scene.read("daemons").lines().any(|pid| Path::new("/proc").join(pid).exists())
}

fn has_leases(scene: &Scene) -> bool {
    scene.path("").read_dir().unwrap().any(|file| file.unwrap().file_name().to_string_lossy().starts_with("lease-"))
}

/// Kills a run and its rank at once, so that neither can end anything.
fn kill_with_rank(run: &Running) {
    let threads = Path::new("/proc").join(run.id()).join("task").read_dir().unwrap();
    let children = threads.flat_map(|thread| std::fs::read_to_string(thread.unwrap().path().join("children")));
    let children = String::from_iter(children);
    assert!(!children.is_empty());
    Command::new("kill").args(["-s", "KILL", &run.id()]).args(children.split_whitespace()).status().unwrap();
}

/// Stops a run whose agent hangs in the second iteration.
fn stop_hanging_run(agent: &str, stop: fn(&Running)) -> Scene {
    let scene = scene_with(&format!("{agent}, args: {{ hangs_at: 2 }}, timeout: 600"));
    let running = scene.start(&RUN);
    wait_until(|| scene.exists("hanging"));
    assert!(has_daemons(&scene) && has_leases(&scene));

    stop(&running);
    running.end();
    scene
}

fn assert_timeout_cleans_up(agent: &str) {
    let outcome = growing(Duration::from_secs(1), |limit| {
        let scene = scene_with(&format!("{agent}, args: {{ hangs_at: 1 }}, timeout: {}", limit.as_secs_f64()));
        let ran = scene.rlhf(&RUN);
        let is_expected = ran.code == 0 && curve(&scene, "app/failed") == [0.5, 0.0];
        if is_expected { Ok((scene, ran)) } else { Err(ran.err) }
    });

    let (scene, ran) = outcome.unwrap();
    assert_says(&ran, 0, "no answer within");
    assert_eq!(curve(&scene, "reward"), [0.0, 1.0]);
    assert!(!has_daemons(&scene) && !has_leases(&scene));
}

fn assert_stop_cleans_up(stop: fn(&Running)) {
    let scene = stop_hanging_run(r#""cleanup.py:blocking""#, stop);
    wait_until(|| !has_daemons(&scene));
    assert!(!has_leases(&scene));

    assert_says(&scene.rlhf(&RUN), 0, "");
    assert_eq!(curve(&scene, "reward"), [1.0; 2]);
}

#[test]
fn episode_end_kills_processes_in_other_sessions() {
    let scene = scene_with(r#""cleanup.py:blocking", args: { hangs_at: -1 }, timeout: 600"#);
    assert_says(&scene.rlhf(&RUN), 0, "");
    assert_eq!(curve(&scene, "reward"), [1.0; 2]);
    assert!(!has_daemons(&scene));
}

#[test]
fn timeout_lets_a_function_clean_up() {
    assert_timeout_cleans_up(r#""cleanup.py:blocking""#);
}

#[test]
fn timeout_lets_a_coroutine_clean_up() {
    assert_timeout_cleans_up(r#""cleanup.py:awaiting""#);
}

#[test]
fn timeout_lets_a_command_clean_up() {
    assert_timeout_cleans_up(COMMAND);
}

#[test]
fn interrupted_run_leaves_nothing_and_resumes() {
    assert_stop_cleans_up(Running::interrupt);
}

#[test]
fn killed_run_leaves_nothing_and_resumes() {
    assert_stop_cleans_up(kill_with_rank);
}

#[test]
fn interrupted_run_kills_an_agent_that_ignores_sigterm() {
    let scene = stop_hanging_run(r#""cleanup.py:stubborn""#, Running::interrupt);
    assert!(!has_daemons(&scene) && has_leases(&scene));
}

#[test]
fn sigterm_fails_the_episode_even_if_the_agent_returns() {
    let scene = scene_with(r#""cleanup.py:terminated", args: { hangs_at: 1 }, timeout: 600"#);
    assert_says(&scene.rlhf(&RUN), 0, "killed by signal 15");
    assert_eq!(curve(&scene, "reward"), [0.0, 1.0]);
}

#[test]
fn killed_worker_leaves_nothing_beside_the_replay() {
    let scene = scene_with(r#""cleanup.py:orphaned", timeout: 600"#);
    assert_says(&scene.rlhf(&RUN), 0, "");
    assert!(scene.exists("orphans"));
    assert_eq!(curve(&scene, "reward"), [1.0; 2]);
}

#[test]
fn outage_after_the_last_turn_is_no_reward() {
    let scene = scene_with(r#"command: "$RLHF_PYTHON cleanup.py ungraded", timeout: 600"#);
    assert_says(&scene.rlhf(&RUN), 0, "");
    assert_eq!(curve(&scene, "reward"), [1.0; 2]);
    assert_eq!(curve(&scene, "app/retried/unavailable")[0], 0.5);
}
