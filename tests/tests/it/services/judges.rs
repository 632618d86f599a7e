//! `grade(…)` and `http(…, headers: …)`

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, Mutex};

use rlhf_test_support::Scene;
use rlhf_test_support::http::Reply;
use serde_json::json;

use super::{SECRET, assert_says, curve, rlhf, run, serve};

const PROGRAM: &str = r#"
data sums = jsonl("sums.jsonl") { question: text, answer: text }
model policy = causal("./model", optim: adamw(1e-3))
reward judged(asked: text, said: text) -> float = SOURCE
step over sums[B: 2], iterations: 4 {
  roll = generate(policy, question)[G: 4, T: ..4]
  r    = judged(question, roll.text)
  train policy { minimize -mean(logp(policy, roll) * (r - mean(r, G))) }
  log reward: mean(r)
}
"#;

fn grade(url: &str, options: &str) -> String {
    format!(r#"grade("wise", "Is {{said}} right for {{asked}}? {{\"score\": N}}", "{url}/v1", token: "KEY"{options})"#)
}

fn completion(text: &str) -> Reply {
    Reply::Json(
        json!({ "choices": [{ "message": { "role": "assistant", "content": text }, "finish_reason": "stop" }] }),
    )
}

/// Runs two iterations, then all as if the run were killed before its next save, then the last two again.
fn assert_resume_uses_cached_answers(source: &str, asked: &Mutex<Vec<String>>) {
    let scene = Scene::new();
    scene.write("p.rlhf", &PROGRAM.replace("SOURCE", source));
    assert_says(&run(&scene, &["p.rlhf", "--out", "run", "--iterations", "2"]), 0, &[]);
    let copied =
        std::process::Command::new("cp").arg("-R").args(["run", "killed"].map(|name| scene.path(name))).status();
    assert!(copied.unwrap().success());

    assert_says(&run(&scene, &["--resume", "run"]), 0, &[]);
    let first = asked.lock().unwrap().clone();
    assert_eq!(BTreeSet::from_iter(&first).len(), first.len());

    scene.write("killed/answers/judged.0.jsonl", &(scene.read("run/answers/judged.0.jsonl") + "{\"key\": \"ha"));
    assert_says(&run(&scene, &["--resume", "killed", "--ranks", "2"]), 0, &[]);
    assert_eq!(*asked.lock().unwrap(), first);

    let rewards = curve(&scene, "run", "reward");
    assert!(rewards.windows(2).all(|pair| pair[0] < pair[1]), "later answers are higher: {rewards:?}");
    assert_eq!(curve(&scene, "killed", "reward"), rewards);
    assert_says(&rlhf(&scene, &["report", "run"], &[]), 0, &[]);
}

#[test]
fn judge_requests_are_cached_and_limited_in_concurrency() {
    let asked = Arc::new(Mutex::new(vec![]));
    let in_flight = AtomicUsize::new(0);
    let max_in_flight = Arc::new(AtomicUsize::new(0));
    let seen = asked.clone();
    let peak = max_in_flight.clone();
    let url = serve(move |request| {
        peak.fetch_max(in_flight.fetch_add(1, SeqCst) + 1, SeqCst);
        std::thread::sleep(std::time::Duration::from_millis(20));
        in_flight.fetch_sub(1, SeqCst);

        let body = request.json();
        let prompt = body["messages"][0]["content"].as_str().unwrap();
        assert!(
            request.path == "/v1/chat/completions" && body["model"] == "wise" && prompt.ends_with("=? {\"score\": N}")
        );
        assert_eq!(request.headers["authorization"], format!("Bearer {SECRET}"));

        let mut seen = seen.lock().unwrap();
        seen.push(prompt.to_string());
        completion(&format!("With {SECRET} I count 2 faults. Score: {}", seen.len()))
    });

    assert_resume_uses_cached_answers(&grade(&url, ", workers: 3"), &asked);
    assert!((1..=3).contains(&max_in_flight.load(SeqCst)));
}

#[test]
fn http_reward_sends_its_headers_and_caches_batches() {
    let asked = Arc::new(Mutex::new(vec![]));
    let seen = asked.clone();
    let url = serve(move |request| {
        assert_eq!((&request.headers["x-api-key"], &*request.headers["x-team"]), (&format!("v1 {SECRET}"), "rl"));
        let mut seen = seen.lock().unwrap();
        seen.push(request.json().to_string());
        Reply::Json((0..8).map(|i| 8 * seen.len() + i).collect())
    });
    assert_resume_uses_cached_answers(
        &format!(r#"http("{url}", headers: ["X-Api-Key: v1 $KEY", "X-Team: rl"])"#),
        &asked,
    );
}

#[test]
fn judge_failure_stops_the_run_after_bounded_retries() {
    let refusal = |status, header| {
        Reply::Raw(status, header, json!({ "error": { "message": format!("no {SECRET}") } }).to_string())
    };
    let truncated = json!({ "choices": [{ "message": { "content": "Score: 1" }, "finish_reason": "length" }] });
    let quota = json!({ "error": { "type": "insufficient_quota" } }).to_string();
    // Without a number of requests the run waits for `timeout:`.
    let cases = [
        (refusal(401, ""), "status 401: no …", Some(1)),
        (Reply::Raw(429, "", quota), "no credit left", Some(1)),
        (refusal(429, "retry-after: 0\r\n"), "(no answer for 0.2 s)", None),
        (refusal(429, "retry-after: 3600\r\n"), "it asks to wait 3600 s", Some(1)),
        (refusal(500, ""), "(no answer for 0.2 s)", None),
        (Reply::Raw(200, "", "<html>".into()), "invalid JSON", Some(1)),
        (Reply::Json(json!({ "id": 1 })), "no chat completion", Some(1)),
        (Reply::Json(truncated), "was truncated", Some(8)),
        (completion("6 or 7"), "contains no clear float: `6 or 7`", Some(8)),
        (Reply::Silence, "did not answer in time (no answer for 0.2 s)", None),
    ];

    std::thread::scope(|scope| {
        for (reply, message, requests) in cases {
            scope.spawn(move || {
                let scene = Scene::new();
                let count = Arc::new(AtomicUsize::new(0));
                let counted = count.clone();
                let timeout = if requests.is_none() { 0.2 } else { 300.0 };
                let url = serve(move |_| {
                    counted.fetch_add(1, SeqCst);
                    reply.clone()
                });

                scene.write(
                    "p.rlhf",
                    &PROGRAM.replace("SOURCE", &grade(&url, &format!(", workers: 1, timeout: {timeout}"))),
                );
                assert_says(&run(&scene, &["p.rlhf"]), 1, &["R403", message]);
                assert!(requests.is_none_or(|limit| count.load(SeqCst) <= limit), "{message}");
            });
        }
    });
}

#[test]
fn judge_retries_rate_limits_and_uses_the_fallback_value_for_a_failing_prompt() {
    let scene = Scene::new();
    let count = AtomicUsize::new(0);
    let poison = Mutex::new(None);
    let url = serve(move |request| {
        let prompt = request.json()["messages"].to_string();
        let is_poison = *poison.lock().unwrap().get_or_insert(prompt.clone()) == prompt;
        match count.fetch_add(1, SeqCst) {
            3..=4 => Reply::Raw(429, "", String::new()),
            _ if is_poison => Reply::Raw(500, "", String::new()),
            _ => completion("Score: 8"),
        }
    });

    let source = grade(&url, ", workers: 1, timeout: 5, otherwise: 0");
    scene.write("p.rlhf", &PROGRAM.replace("SOURCE", &source));
    let ran = run(&scene, &["p.rlhf", "--out", "run", "--iterations", "2"]);
    assert_says(&ran, 0, &["`judged` is unavailable", "failed on 1 of 8"]);
    assert_eq!(curve(&scene, "run", "reward"), [7.0, 8.0]);
    assert_eq!(curve(&scene, "run", "judged/failed"), [0.125, 0.0]);
}

#[test]
fn error_within_status_200_counts_as_the_status_that_it_names() {
    let troubles = [
        json!({ "error": { "code": 429, "message": "slow down" } }),
        json!({ "error": { "type": "overloaded_error" }, "choices": [] }),
        json!({ "choices": [{ "error": { "code": "502" }, "message": { "content": "" }, "finish_reason": "error" }] }),
    ];
    for trouble in troubles {
        for is_judge in [true, false] {
            let count = AtomicUsize::new(0);
            let trouble = trouble.clone();
            let url = serve(move |request| match count.fetch_add(1, SeqCst) {
                // A plain server error is tried only five times, so the status must have been read.
                0..=6 => Reply::Json(trouble.clone()),
                _ if is_judge => completion("Score: 8"),
                _ => Reply::Json(
                    json!({ "error": "", "scores": vec![8; request.json().as_array().map_or(0, Vec::len)] }),
                ),
            });
            let options = ", workers: 1, timeout: 5, otherwise: 0";
            let source = if is_judge { grade(&url, options) } else { format!(r#"http("{url}"{options})"#) };
            assert_eq!(first_iteration(&source, &[("KEY", SECRET)]), [8.0, 0.0], "{source}");
        }
    }

    let scene = Scene::new();
    let url = serve(|_| Reply::Json(json!({ "error": { "code": "invalid_api_key" } })));
    scene.write("p.rlhf", &PROGRAM.replace("SOURCE", &grade(&url, ", otherwise: 0")));
    assert_says(&run(&scene, &["p.rlhf", "--out", "run"]), 1, &["cannot be called", "`token:` names"]);
}

#[test]
fn rejected_judge_key_stops_the_run_despite_a_fallback_value() {
    let scene = Scene::new();
    let url = serve(|_| Reply::Raw(401, "", String::new()));
    scene.write("p.rlhf", &PROGRAM.replace("SOURCE", &grade(&url, ", otherwise: 0")).replace("G: 4", "G: 2"));
    let ran = run(&scene, &["p.rlhf", "--out", "run"]);
    assert_says(&ran, 1, &["cannot be called", "`token:` names"]);
    assert!(!ran.err.contains("M122") && !scene.path("run/policy").exists(), "{}", ran.err);
}

/// Runs one iteration with a judge, and returns its reward and its share of failed calls.
fn first_iteration(source: &str, variables: &[(&str, &str)]) -> [f64; 2] {
    let scene = Scene::new();
    scene.write("p.rlhf", &PROGRAM.replace("SOURCE", source));
    let words = ["run", "p.rlhf", "--out", "run", "--iterations", "1", "--threads", "1"];
    assert_says(&rlhf(&scene, &words, variables), 0, &[]);
    ["reward", "judged/failed"].map(|name| curve(&scene, "run", name)[0])
}

#[test]
fn judge_request_has_the_system_message_token_limit_and_extra_fields() {
    for body in [
        "{ chat_template_kwargs: { enable_thinking: false } }",
        r#""{\"chat_template_kwargs\": {\"enable_thinking\": false}}""#,
    ] {
        let last = Arc::new(Mutex::new(json!(null)));
        let seen = last.clone();
        let url = serve(move |request| {
            *seen.lock().unwrap() = request.json();
            completion("7")
        });
        let options = format!(r#", system: "Grade {{asked}}", max_tokens: 9, body: {body}"#);
        assert_eq!(first_iteration(&grade(&url, &options), &[]), [7.0, 0.0]);

        let request = last.lock().unwrap();
        assert_eq!([0, 1].map(|at| &request["messages"][at]["role"]), ["system", "user"]);
        let [system, user] = [0, 1].map(|at| request["messages"][at]["content"].as_str().unwrap());
        assert!(user.contains(system.strip_prefix("Grade ").unwrap()), "{request}");
        assert_eq!(request["max_tokens"], 9);
        assert_eq!(request["chat_template_kwargs"], json!({ "enable_thinking": false }));
    }
}

#[test]
fn judge_scores_only_from_finished_answers() {
    let parts = json!([{ "type": "thinking", "text": "Score: 1" }, { "type": "text", "text": "Score: " }, { "type": "text", "text": "16" }]);
    // Seven prompts of eight get 8.
    for (reason, message, expected) in [
        ("stop", json!({ "content": parts }), [9.0, 0.0]),
        ("abort", json!({ "content": "16" }), [8.0, 0.0]),
        ("error", json!({ "content": "16" }), [8.0, 0.0]),
        ("content_filter", json!({ "content": "16" }), [7.0, 0.125]),
        ("tool_calls", json!({ "content": "16" }), [7.0, 0.125]),
        ("stop", json!({ "content": "16", "refusal": "No." }), [7.0, 0.125]),
    ] {
        let requests = AtomicUsize::new(0);
        let url = serve(move |_| match requests.fetch_add(1, SeqCst) {
            5 => Reply::Json(json!({ "choices": [{ "message": message, "finish_reason": reason }] })),
            _ => completion("8"),
        });
        assert_eq!(first_iteration(&grade(&url, ", otherwise: 0"), &[]), expected, "{reason}");
    }
}

#[test]
fn judge_outside_the_private_network_is_reached_through_the_proxy() {
    let direct = serve(|_| completion("1"));
    let proxy = serve(|_| completion("2"));
    let variables = [("http_proxy", &*proxy), ("no_proxy", "")];
    let reward = |url: &str, options: &str| first_iteration(&grade(url, options), &variables)[0];
    assert_eq!(reward("http://judge.invalid", ""), 2.0);
    assert_eq!(reward(&direct, ""), 1.0);
    assert_eq!(reward(&direct, &format!(", proxy: \"{proxy}\"")), 2.0);
}

#[test]
fn invalid_judge_options_are_reported() {
    let scene = Scene::new();
    for (option, message) in [
        ("body: { stream: true }", "`body` cannot set `stream`"),
        ("body: \"[1]\"", "a JSON object as text"),
        ("proxy: \"http://me:pass@127.0.0.1\"", "credentials would be stored"),
        ("proxy: \"ftp://127.0.0.1\"", "not a usable proxy URL"),
    ] {
        let source = grade(&serve(|_| completion("1")), &format!(", {option}"));
        scene.write("p.rlhf", &PROGRAM.replace("SOURCE", &source));
        assert_says(&run(&scene, &["p.rlhf"]), 1, &[message]);
    }
}
