//! The server's address and its keys.

use std::path::Path;

use rlhf_test_support::{Ran, Scene, ran};

use super::{APP, MESSAGES, assert_says, curve};

const PROGRAM: &str = r#"data rows = range(8)
env app() = agent(AGENT, turns: 2, timeout: 600, otherwise: -1)
model policy = causal("./model", optim: adamw(1e-3))
step over rows[B: 1], iterations: 2 {
  play = generate(policy, with: app(), stale: 0..1)[G: 2, T: ..16]
  r = play.reward
  train policy { minimize -mean(exp(logp(policy, play) - play.logp) * (r - mean(r, G))) }
  log reward: mean(r)
}"#;

/// Runs the program with an agent and some environment variables.
fn run(agent: &str, variables: &[(&str, &str)]) -> (Scene, Ran) {
    let scene = Scene::with(&[
        ("p.rlhf", &PROGRAM.replace("AGENT", agent)),
        ("app.py", APP),
        ("messages.py", MESSAGES),
        ("exposure.py", include_str!("exposure.py")),
    ]);
    let mut command = scene.command(&["run", "p.rlhf", "--threads", "1", "--out", "out"]);
    let output = command.env_remove("ANTHROPIC_BASE_URL").envs(variables.iter().copied()).output().unwrap();
    (scene, ran(output))
}

/// The contents of all files below a folder.
fn saved_text(path: &Path) -> String {
    match path.read_dir() {
        Ok(entries) => entries.map(|entry| saved_text(&entry.unwrap().path())).collect(),
        Err(_) => String::from_utf8_lossy(&std::fs::read(path).unwrap()).into(),
    }
}

#[test]
#[cfg(target_os = "linux")]
fn agent_address_is_given_to_the_clients_without_the_users_credentials() {
    for (address, host) in [("", "127.0.0.1"), ("127.0.0.2", "127.0.0.2"), ("lo", "127.0.0.1")] {
        let variables = [
            ("RLHF_AGENT_ADDRESS", address),
            ("no_proxy", "internal"),
            ("ANTHROPIC_API_KEY", "own-key-1234"),
            ("ANTHROPIC_AUTH_TOKEN", "own-token-1234"),
            ("ANTHROPIC_CUSTOM_HEADERS", "Authorization: Bearer own-token-1234"),
        ];
        let (scene, ran) = run(&format!(r#""exposure.py:located", args: {{ host: "{host}" }}"#), &variables);
        assert_says(&ran, 0, "");
        assert_eq!(curve(&scene, "reward"), [1.0; 2], "{}", ran.err);
    }
}

#[test]
fn agent_address_that_is_wrong_stops_the_run_at_its_start() {
    for (agent, address, why) in [
        (r#""app.py:cached""#, "0.0.0.0", "is no address that an agent could connect to"),
        (r#""app.py:cached""#, "::1", "is an IPv6 address"),
        (r#""app.py:cached""#, "240.0.0.1", "is not a working address of this machine"),
        // The empty label makes this name fail without a query to a name server.
        (r#"command: "echo 1""#, "eth..9", "is neither a network interface nor a known host name"),
    ] {
        let (scene, ran) = run(agent, &[("RLHF_AGENT_ADDRESS", address)]);
        assert_says(&ran, 1, &format!("RLHF_AGENT_ADDRESS is '{address}', which {why}"));
        assert!(!scene.path("answered").exists());
    }
}

#[test]
fn anthropic_key_that_the_program_passes_is_left_alone() {
    let agent = r#""exposure.py:with_own_account", env: ["ANTHROPIC_API_KEY"]"#;
    let (scene, ran) = run(agent, &[("ANTHROPIC_API_KEY", "own-key-1234")]);
    assert_eq!(curve(&scene, "reward"), [1.0; 2], "{}", ran.err);
}

#[test]
fn episode_key_that_is_missing_wrong_or_expired_is_refused() {
    let (scene, ran) = run(r#""exposure.py:other_keys", workers: 1"#, &[]);
    assert_says(&ran, 0, "Incorrect API key");
    assert_eq!(curve(&scene, "reward"), [1.0; 2], "{}", ran.err);
    // With one worker, each episode has ended before the next begins.
    assert_eq!(scene.read("keys").lines().count(), 4);
}

#[test]
fn episode_key_is_in_no_log_sample_or_saved_file() {
    let (scene, ran) = run(r#""exposure.py:careless""#, &[]);
    assert_says(&ran, 0, "raised ***");
    assert!(scene.read("out/rewards.log").contains("printed ***"));
    assert!(scene.read("out/samples.jsonl").contains("sent ***"));

    let everything = saved_text(&scene.path("out")) + &ran.out + &ran.err;
    let keys = scene.read("keys");
    assert!(keys.lines().count() >= 4 && keys.lines().all(|key| !everything.contains(&key[key.len() - 16..])));
}
