//! One response that makes a whole request fail.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use rlhf_test_support::http::{Reply, serve};
use rlhf_workers::reward::RunContext;
use serde_json::{Value, json};

use crate::common::Folder;

const USER: &str = r#"
import json, os, sys
def batch(completions):
    assert len(completions) % 4 == 0
    return list(map(float, completions))
async def dies(response):
    return os._exit(1) if response == "bad" else float(response)
if __name__ == "__main__":
    for text in [json.loads(line)["response"] for line in sys.stdin]:
        if text != "bad" or sys.argv[1] == "raises":
            print(float(text))
"#;

/// Scores the responses `0`, `1`, … in groups of four, after a batch without a `bad` one. Returns those that lost their score.
fn lost(source: &str, count: usize, bad: &[usize]) -> Result<Vec<usize>, String> {
    let folder = Folder::new("RLHF_PYTHON", &[("user.py", USER)]);
    let workers =
        folder.start_workers(&format!("reward r(response: text) -> float = {source}, timeout: 100, otherwise: -1)"));
    let context = RunContext { groups: (0..count).map(|at| at / 4).collect(), ..RunContext::default() };
    let score = |bad: &[usize]| {
        let calls = (0..count).map(|at| vec![if bad.contains(&at) { json!("bad") } else { json!(at.to_string()) }]);
        workers.score(&Vec::from_iter(calls), &context, &|at| at.to_string()).map_err(|error| error.message)
    };

    score(&[])?;
    let values = score(bad)?.values;
    Ok((0..count).filter(|at| values[*at] != *at as f64).collect())
}

/// The source of a service that answers a bad response with `status`, and its count of requests. The tenth meets an outage.
fn service(status: u16) -> (String, Arc<AtomicUsize>) {
    let requests = Arc::<AtomicUsize>::default();
    let counter = requests.clone();
    let url = serve(move |request| {
        if counter.fetch_add(1, Ordering::Relaxed) == 9 {
            return Reply::Raw(503, "", String::new());
        }
        let score = |call: &Value| call["response"].as_str()?.parse::<f64>().ok();
        let scores: Option<Vec<f64>> = request.json().as_array().unwrap().iter().map(score).collect();
        scores.map_or(Reply::Raw(status, "", "{}".into()), |scores| Reply::Json(json!(scores)))
    });
    (format!("http(\"{url}\""), requests)
}

#[test]
fn isolation_finds_one_of_512_responses_in_few_requests() {
    let (source, requests) = service(500);
    assert_eq!(lost(&source, 512, &[300]), Ok(vec![300]));
    assert!(requests.load(Ordering::Relaxed) <= 32, "{requests:?}");
}

#[test]
fn isolation_gives_up_at_its_limit_of_requests() {
    assert_eq!(lost(&service(422).0, 9, &[0, 1, 8]), Ok(vec![0, 1, 8]));

    // The search begins at the end, and does not reach the one good response.
    assert_eq!(lost(&service(422).0, 256, &Vec::from_iter(1..256)), Ok(Vec::from_iter(0..256)));
}

#[test]
fn isolation_keeps_the_groups_of_a_python_function_whole() {
    assert_eq!(lost("python(\"user.py:batch\"", 12, &[6]), Ok(vec![4, 5, 6, 7]));
}

#[test]
fn isolation_covers_commands_and_concurrent_calls() {
    for source in ["python(\"user.py:dies\"", "command(\"python3 user.py raises\"", "command(\"python3 user.py skips\""]
    {
        assert_eq!(lost(source, 4, &[1]), Ok(vec![1]), "{source}");
    }
}
