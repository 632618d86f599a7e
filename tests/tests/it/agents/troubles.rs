//! Failures of the trainer or the machine never count as an agent's reward.

use rlhf_test_support::{Ran, Scene};

use super::{APP, MESSAGES, assert_says, curve};

const PROGRAM: &str = r#"data rows = range(8)
env app() = agent(AGENT, turns: 2, timeout: 600, otherwise: -1)
reward slow(text: text) -> float = python("app.py:slow_update", timeout: 600)
model policy = causal("./model", optim: adamw(1e-3))
step over rows[B: 1], iterations: 2 {
  play = generate(policy, with: app(), stale: 0..1)[G: 4, T: ..16]
  r = play.reward
  train policy { minimize -mean(exp(logp(policy, play) - play.logp) * (r - mean(r, G))) }
  log reward: mean(r), failed: mean(play.failed)
}"#;

/// Runs the program with an agent, after some replacements.
fn run(agent: &str, changes: &[[&str; 2]]) -> (Scene, Ran) {
    let program = changes.iter().fold(PROGRAM.replace("AGENT", agent), |text, [old, new]| text.replace(old, new));
    let keyed = "import os\nKEY = os.getenv('OPENAI_API_KEY')";
    let scene = Scene::with(&[
        ("p.rlhf", &program),
        ("app.py", APP),
        ("messages.py", MESSAGES),
        ("site-packages/plain.py", ""),
        ("site-packages/keyed.py", keyed),
    ]);
    let ran = scene.rlhf(&["run", "p.rlhf", "--threads", "1", "--out", "out"]);
    (scene, ran)
}

#[test]
fn client_hang_up_replays_or_resamples_the_episode() {
    for is_repeatable in [true, false] {
        let agent = format!(r#""app.py:impatient", args: {{ is_repeatable: {is_repeatable} }}"#);
        let (scene, ran) = run(&agent, &[["= play.reward", "= play.reward + slow(play.text)"]]);
        assert_says(&ran, 0, if is_repeatable { "" } else { "stopped waiting" });
        assert_eq!(curve(&scene, "reward"), [1.0; 2]);
        assert!(curve(&scene, "app/retried/undelivered").contains(&0.25));
    }
}

#[test]
fn count_tokens_is_replayed_with_its_episode() {
    let (scene, ran) = run(r#""messages.py:interrupted""#, &[[", stale: 0..1", ""]]);
    assert_says(&ran, 0, "");
    assert!(!ran.err.contains("R412"), "{}", ran.err);
    assert_eq!(curve(&scene, "reward"), [1.0; 2]);
    assert_eq!(curve(&scene, "app/retried/unavailable")[0], 0.25);
}

#[test]
fn resource_exhaustion_keeps_the_samples_or_stops_the_run() {
    let with_room = |room: usize| format!(r#""app.py:crowded", args: {{ room: {room} }}"#);
    let (free, _) = run(&with_room(99), &[]);
    let (full, ran) = run(&with_room(2), &[]);
    assert_says(&ran, 0, "no room for all episodes");
    assert_eq!(full.lines("out/samples.jsonl"), free.lines("out/samples.jsonl"));
    assert_says(&run(&with_room(0), &[["600, otherwise", "3, otherwise"]]).1, 1, "Resource temporarily unavailable");
}

#[test]
fn fork_failure_retries_the_episode() {
    let command = r#"command: "mkdir once 2>/dev/null && { echo sh: Cannot fork >&2; exit 2; }; python3 -c 'import app; print(app.crowded(99))'""#;
    let (scene, ran) = run(command, &[]);
    assert_says(&ran, 0, "no room for all episodes");
    assert_eq!(curve(&scene, "reward"), [1.0; 2]);
    assert!(scene.read("out/rewards.log").contains("Cannot fork"));
}

#[test]
fn episode_without_a_request_does_not_change_the_baseline() {
    let (scene, ran) = run(r#""app.py:cached""#, &[[", stale: 0..1", ""], ["iterations: 2", "iterations: 99"]]);
    assert_says(&ran, 1, "does a cache answer");
    assert_eq!(
        ["reward", "policy.grad_norm", "failed", "app/unasked"].map(|name| curve(&scene, name)[0]),
        [1.0, 0.0, 0.75, 0.75]
    );
}

#[test]
fn preload_option_shares_only_the_named_modules() {
    let (scene, ran) = run(r#""app.py:lazy", preload: ["plain"]"#, &[[", stale: 0..1", ""]]);
    assert_says(&ran, 0, "");
    assert_eq!(["reward", "app/plain", "app/keyed"].map(|name| curve(&scene, name)[1]), [1.0, 1.0, 0.0]);
}

#[test]
fn episodes_that_exceed_the_memory_are_refused() {
    let (_, ran) = run(r#""app.py:lazy""#, &[["range(8)", "range(4000)"], ["B: 1", "B: 4000"], ["G: 4", "G: 200"]]);
    assert_says(&ran, 1, "of host memory");
}
