//! Rewards that are called as TRL and verl call them, programs, and web services.

use std::io::Write;
use std::path::Path;

use rlhf_lang::diag::Diagnostic;
use rlhf_lang::graph::{Elem, Reward, RewardSource};
use rlhf_lang::source::Span;
use rlhf_test_support::http::{Request, head, listen};
use rlhf_workers::reward::{IMPORT_TIMEOUT, Python, RewardWorkers, RunContext};
use serde_json::{Value as Json, json};

fn reward(params: &[(&str, Elem)], source: RewardSource) -> Reward {
    let params = params.iter().map(|(name, elem)| ((*name).into(), *elem));
    Reward {
        name: "exact".into(),
        params: params.collect(),
        result: Elem::Float,
        source,
        timeout: Some(20.0),
        otherwise: None,
        workers: Some(2),
        options: Default::default(),
        secrets: vec![],
        span: Span::default(),
        turns: None,
    }
}

const TEXTS: [(&str, Elem); 2] = [("response", Elem::Text), ("answer", Elem::Text)];

fn python(params: &[(&str, Elem)]) -> Reward {
    let source = RewardSource::Python { file: "rules.py".into(), function: "score".into(), span: Span::default() };
    reward(params, source)
}

fn command(words: &str) -> Reward {
    let command = words.into();
    let span = Span::default();
    reward(&TEXTS, RewardSource::Command { command, span })
}

fn http(url: String) -> Reward {
    let span = Span::default();
    reward(&TEXTS, RewardSource::Http { url, span, headers: vec![], judge: None })
}

fn start(reward: &Reward, folder: &Path) -> rlhf_base::Result<RewardWorkers> {
    let python = Python {
        executable: rlhf_test_support::variable("RLHF_PYTHON").into(),
        log: Some(folder.join("log")),
        start: IMPORT_TIMEOUT,
    };
    RewardWorkers::start(reward, folder, &python)
}

/// A folder with this script.
fn script(name: &str, text: &str) -> tempfile::TempDir {
    use std::os::unix::fs::PermissionsExt;
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join(name);
    std::fs::write(&path, text).unwrap();
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o755)).unwrap();
    dir
}

fn place(call: usize) -> String {
    format!("row {}", call + 1)
}

fn calls(rows: &[(&str, &str)]) -> Vec<Vec<Json>> {
    rows.iter().map(|(r, a)| vec![json!(r), json!(a)]).collect()
}

fn scores(reward: &Reward, folder: &Path, rows: &[(&str, &str)]) -> Vec<f64> {
    let workers = start(reward, folder).unwrap();
    workers.score(&calls(rows), &RunContext::default(), &place).unwrap().values
}

fn score_error(reward: &Reward, folder: &Path, rows: &[(&str, &str)]) -> Diagnostic {
    let scored = start(reward, folder).and_then(|workers| workers.score(&calls(rows), &RunContext::default(), &place));
    *scored.unwrap_err()
}

const ROWS: [(&str, &str); 3] = [("4", "4"), ("5", "6"), ("7", "7")];

#[test]
fn trl_function_is_called_once_per_batch_with_lists() {
    let folder = script(
        "rules.py",
        "batches = 0\n\
         def score(prompts, completions, **kwargs):\n\
         \x20   global batches\n\
         \x20   batches += 1\n\
         \x20   assert len(prompts) == len(completions) == 2 and batches == 1\n\
         \x20   texts = [c[0]['content'] for c in completions]\n\
         \x20   assert completions[0][0]['role'] == 'assistant'\n\
         \x20   return [len(p) + 10.0 * (t == a) for p, t, a in zip(prompts, texts, kwargs['answer'])]\n",
    );
    let params = [("completion", Elem::Chat), ("prompt", Elem::Text), ("answer", Elem::Text)];
    let assistant_turn = |text: &str| json!([{"role": "assistant", "content": text}]);
    let workers = start(&python(&params), folder.path()).unwrap();
    let calls =
        [vec![assistant_turn("4"), json!("2 + 2"), json!("4")], vec![assistant_turn("5"), json!("1"), json!("6")]];
    assert_eq!(workers.score(&calls, &RunContext::default(), &place).unwrap().values, [15.0, 1.0]);
}

#[test]
fn trl_reward_returning_none_fails_without_a_fallback_value() {
    let folder = script(
        "rules.py",
        "def score(completions, answer, **kwargs):\n\
         \x20   return [None if c == '5' else 1.0 for c in completions]\n",
    );
    let mut reward = python(&TEXTS);
    let error = score_error(&reward, folder.path(), &ROWS);
    assert_eq!(
        (error.code.as_str(), error.message.as_str()),
        ("R403", "`exact` failed on row 2: returned none, not float")
    );
    assert!(error.help.unwrap().contains("`otherwise: 0`"));

    reward.otherwise = Some(rlhf_lang::graph::Const::Float(0.0));
    assert_eq!(scores(&reward, folder.path(), &ROWS), [1.0, 0.0, 1.0]);
}

#[test]
fn trl_result_of_the_wrong_length_is_an_error() {
    let folder = script("rules.py", "def score(completions, **kwargs):\n    return [1.0]\n");
    assert_eq!(
        score_error(&python(&TEXTS), folder.path(), &ROWS).message,
        "`exact` failed on row 1: returned 1 values for 3 completions"
    );
}

#[test]
fn verl_function_gets_arguments_by_name() {
    let folder = script(
        "rules.py",
        "def score(data_source, solution_str, ground_truth, extra_info=None):\n\
         \x20   assert data_source == 'sums' and extra_info['num_turns'] == 2\n\
         \x20   return {'score': float(solution_str == ground_truth), 'format': 1}\n",
    );
    let params = [("response", Elem::Text), ("answer", Elem::Text), ("data_source", Elem::Text)];
    let workers = start(&python(&params), folder.path()).unwrap();
    let calls = [vec![json!("4"), json!("4"), json!("sums")], vec![json!("4"), json!("5"), json!("sums")]];
    assert_eq!(workers.score(&calls, &RunContext::default(), &place).unwrap().values, [1.0, 0.0]);

    let alone = [("response", Elem::Text), ("level", Elem::Text)];
    let error = start(&python(&alone), folder.path()).err().unwrap();
    assert_eq!(error.code, "D312");
    assert_eq!(error.message, "`score` of `rules.py` takes `ground_truth`, which the reward does not declare");
    assert!(error.help.unwrap().contains("(response, level)"));
}

#[test]
fn command_reads_json_lines_and_writes_numbers() {
    // The script answers at the end of its input, like a program with buffered output.
    let folder = script(
        "score.py",
        "import json, sys\n\
         rows = [json.loads(line) for line in sys.stdin]\n\
         print(*[1.5 if r['response'] == r['answer'] else -1 for r in rows], sep='\\n')\n",
    );
    let mut reward = command("python3 score.py");
    assert_eq!(scores(&reward, folder.path(), &ROWS), [1.5, -1.0, 1.5]);
    reward.workers = None;
    assert_eq!(scores(&reward, folder.path(), &ROWS), [1.5, -1.0, 1.5]);
}

#[test]
fn command_runs_a_local_script_with_arguments() {
    let folder = script("run tests.sh", "#!/bin/sh\nwhile read -r line; do echo \"$1\"; done\n");
    let reward = command("'./run tests.sh' 0.25");
    assert_eq!(scores(&reward, folder.path(), &ROWS), [0.25; 3]);
}

#[test]
fn command_failure_reports_row_and_stderr() {
    let folder =
        script("fails.sh", "#!/bin/sh\nread -r line; echo 1\nread -r line; echo 'no memory left' >&2; exit 3\n");
    let mut reward = command("./fails.sh");
    reward.workers = None;
    let error = score_error(&reward, folder.path(), &ROWS);
    assert_eq!(error.message, "`exact` failed on row 2: the program ended with exit status 3 after 1 line for 3 calls");
    assert!(error.help.unwrap().contains("no memory left"));

    for (line, message) in [
        ("high", "wrote \"high\", not a number"),
        ("NaN", "returned none, not float"),
        ("\"1\"", "returned \"1\", not float"),
    ] {
        let text = format!("#!/bin/sh\nwhile read -r l; do echo '{line}'; done\n");
        let folder = script("odd.sh", &text);
        assert_eq!(
            score_error(&command("./odd.sh"), folder.path(), &ROWS).message,
            format!("`exact` failed on row 1: {message}")
        );
    }

    let error = score_error(&command("./missing.sh"), folder.path(), &ROWS);
    assert_eq!((error.code.as_str(), error.message.as_str()), ("D312", "there is no program `./missing.sh`"));
    let error = score_error(&command("sh 'open"), folder.path(), &ROWS);
    assert_eq!(error.message, "`sh 'open` is not a command");
    let error = score_error(&command("no-such-program-here"), folder.path(), &ROWS);
    // Found before the first response is sampled, though `otherwise` could stand for every call.
    assert_eq!((error.code.as_str(), error.message.as_str()), ("D312", "there is no program `no-such-program-here`"));
}

#[test]
fn command_is_killed_at_the_timeout() {
    let folder = script("hangs.sh", "#!/bin/sh\nexec sleep 1000\n");
    let mut reward = command("./hangs.sh");
    reward.timeout = Some(0.2);
    let error = score_error(&reward, folder.path(), &ROWS);
    assert_eq!(error.message, "`exact` failed on row 1: no answer within 0.2 s");
}

/// A service that gives these answers, one a connection, and its requests' bodies. An answer breaks off at `✂`.
fn service(answers: &'static [(u16, &'static str)]) -> (String, std::thread::JoinHandle<Vec<Json>>) {
    let (listener, url) = listen();
    let thread = std::thread::spawn(move || {
        let mut bodies = vec![];
        for (status, answer) in answers {
            let (mut stream, _) = listener.accept().unwrap();
            bodies.push(serde_json::from_slice(&Request::read(&stream).unwrap().body).unwrap());
            let (sent, cut) = answer.split_once('✂').unwrap_or((answer, ""));
            let head = head(*status, "content-type: application/json\r\n", sent.len() + cut.len());
            stream.write_all((head + sent).as_bytes()).unwrap();
        }
        bodies
    });
    (url + "/score", thread)
}

#[test]
fn http_reward_sends_one_request_per_batch_and_retries_503() {
    let (url, requests) = service(&[(503, "busy"), (200, "[1, 0.5, true]")]);
    let folder = tempfile::tempdir().unwrap();
    assert_eq!(scores(&http(url), folder.path(), &ROWS), [1.0, 0.5, 1.0]);

    let bodies = requests.join().unwrap();
    assert_eq!(bodies[0], bodies[1]);
    assert_eq!(
        bodies[0],
        json!([
            {"response": "4", "answer": "4"},
            {"response": "5", "answer": "6"},
            {"response": "7", "answer": "7"},
        ])
    );

    let (url, _requests) = service(&[(200, "{\"scores\": [3, 2, 1]}")]);
    assert_eq!(scores(&http(url), folder.path(), &ROWS), [3.0, 2.0, 1.0]);
}

#[test]
fn http_reward_bisects_a_refused_first_batch() {
    let folder = tempfile::tempdir().unwrap();
    // The batch, its first call, that call as the control, and both once more; then the two halves.
    const GOOD: (u16, &str) = (200, "[1]");
    let (url, _requests) = service(&[(400, "no"), GOOD, GOOD, (400, "no"), GOOD, GOOD, (200, "[2, 3]")]);
    let reward = Reward { otherwise: Some(rlhf_lang::graph::Const::Float(-1.0)), ..http(url) };
    assert_eq!(scores(&reward, folder.path(), &ROWS), [1.0, 2.0, 3.0]);
}

#[test]
fn http_reward_retries_a_truncated_reply() {
    let folder = tempfile::tempdir().unwrap();
    // In the middle of the text, and in a text that claims to be whole.
    let (url, _requests) = service(&[(200, "[1, ✂0.5, 1]"), (200, "[1, 0."), (200, "[1, 0.5, 1]")]);
    assert_eq!(scores(&http(url), folder.path(), &ROWS), [1.0, 0.5, 1.0]);
}

#[test]
fn http_reward_reports_malformed_replies() {
    let folder = tempfile::tempdir().unwrap();
    for (answers, message) in [
        (&[(200, "[1, null, 1]")][..], "row 2: returned none, not float"),
        (&[(200, "[1]")], "row 1: URL gave 1 numbers for 3 calls"),
        (
            &[(200, "{\"value\": 1}")],
            "row 1: URL answered with neither a list of numbers nor an object with one in `scores`",
        ),
        (&[(200, "<html>Welcome</html>")], "row 1: URL answered with invalid JSON: `<html>Welcome</html>`"),
        (&[(404, "no such path")], "row 1: URL answered with status 404: no such path"),
    ] {
        let (url, _requests) = service(answers);
        let error = score_error(&http(url.clone()), folder.path(), &ROWS);
        let expected = format!("`exact` failed on {}", message.replace("URL", &url));
        assert_eq!((error.code.as_str(), error.message), ("R403", expected));
    }
}

#[test]
fn http_outage_or_total_refusal_stops_the_run_despite_a_fallback_value() {
    let folder = tempfile::tempdir().unwrap();
    let mut reward = http(String::new());
    reward.otherwise = Some(rlhf_lang::graph::Const::Float(-1.0));
    let reward_at = |url| Reward { source: http(url).source, ..reward.clone() };

    let (url, requests) = service(&[(404, "no such path")]);
    assert_eq!(
        score_error(&reward_at(url.clone()), folder.path(), &ROWS).message,
        format!("`exact` cannot be called: {url} answered with status 404: no such path")
    );

    // The server's port is closed now.
    requests.join().unwrap();
    let unreachable = Reward { timeout: Some(0.1), ..reward_at(url) };
    let message = score_error(&unreachable, folder.path(), &ROWS).message;
    assert!(message.starts_with("`exact` is unavailable") && message.ends_with("(no answer for 0.1 s)"), "{message}");

    // The second batch is refused and the first is answered again, twice; then the first is refused too.
    const GOOD: (u16, &str) = (200, "[1]");
    const BAD: (u16, &str) = (400, "too long");
    let (url, _requests) = service(&[GOOD, BAD, GOOD, BAD, GOOD, BAD, BAD]);
    let workers = start(&reward_at(url), folder.path()).unwrap();
    let score = || workers.score(&calls(&ROWS[..1]), &RunContext::default(), &place);
    assert_eq!(score().unwrap().failed, 0.0);
    assert_eq!(score().unwrap().values, [-1.0]);
    assert!(score().unwrap_err().message.contains("cannot be called"));
}
