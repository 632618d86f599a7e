//! Rewards and environments whose sandbox is unavailable, or that a scheduler's signal reaches.

use rlhf_test_support::time_limit::growing;
use rlhf_workers::episodes::{Environment, Request, RewardUse};
use rlhf_workers::reward::{RewardWorkers, RunContext};
use serde_json::json;

use crate::common::{Folder, ask, reset, say};

/// `sandbox()` raises the expressions in the file `plan`, one per call; an empty line is a call that succeeds.
const USER: &str = r#"
import os, pathlib, random, signal, subprocess, sys, urllib.error
plan = pathlib.Path(__file__).with_name("plan")
def sandbox():
    first, _, rest = plan.read_text().partition("\n")
    if not first.startswith("always "):
        plan.write_text(rest)
    if error := first and eval(first.removeprefix("always ")):
        raise error
def status(code):
    return urllib.error.HTTPError("", code, "", None, None)
def signal_job():
    for pid in (os.getppid(), os.getpid()):
        os.kill(pid, signal.SIGTERM)
def each(t):
    if t == "no code":
        return 0
    sandbox()
    if t == "crash":
        raise status(500)
    if t == "connects":
        exec("raise ConnectionRefusedError", {})
    return float(t)
async def together(t):
    return each(t)
def batch(completions):
    return [each(t) - each(completions[0]) + 1 for t in completions]
def children(t):
    import multiprocessing, time
    fork = multiprocessing.get_context("fork").Process(target=time.sleep, args=[999])
    fork.start(), fork.terminate(), fork.join()
    return fork.exitcode + subprocess.run(["sh", "-c", "kill $$"]).returncode
class Game:
    def reset(self):
        self.total = random.randrange(1000)
    def step(self, text):
        self.total += int(text)
        sandbox()
        return str(self.total), 1, False
class Unseeded(Game):
    def reset(self):
        return os.urandom(8).hex()
    total = 0
def search(query: str):
    sandbox()
    return "found"
if __name__ == "__main__":
    import json
    for line in sys.stdin:
        print(each(json.loads(line)["t"]))
"#;

fn folder() -> Folder {
    Folder::new("RLHF_PYTHON", &[("user.py", USER), ("plan", "")])
}

fn plan(folder: &Folder, lines: &str) {
    std::fs::write(folder.dir.path().join("plan"), lines).unwrap();
}

/// `source` lacks its last arguments.
fn start_workers(folder: &Folder, source: &str) -> RewardWorkers {
    let name = if source.contains("batch") { "completion" } else { "t" };
    folder.start_workers(&format!("reward r({name}: text) -> float = {source}, workers: 1, otherwise: -1)"))
}

fn score(workers: &RewardWorkers, texts: &[&str]) -> Result<(Vec<f64>, f64), String> {
    let calls: Vec<_> = texts.iter().map(|text| vec![json!(text)]).collect();
    let scored = workers.score(&calls, &RunContext::default(), &|i| format!("row {i}"));
    scored.map(|scored| (scored.values, scored.failed)).map_err(|error| format!("{} {}", error.code, error.message))
}

#[test]
fn reward_scores_are_unchanged_by_outages_and_signals() {
    std::thread::scope(|scope| {
        for function in ["each", "together", "batch", "command"] {
            scope.spawn(move || {
                let folder = folder();
                let source = match function {
                    "command" => {
                        format!("command(\"{} user.py\"", folder.python.executable.display())
                    }
                    _ => format!("python(\"user.py:{function}\""),
                };
                let workers = start_workers(&folder, &source);
                for outage in [
                    // Before the first answer.
                    "ConnectionRefusedError()",
                    "\n\nstatus(503)",
                    "\n\nRuntimeError()\nRuntimeError()",
                    "\n\nsignal_job()",
                ] {
                    plan(&folder, outage);
                    let scored = score(&workers, &["1", "2", "3"]);
                    assert_eq!(scored, Ok((vec![1.0, 2.0, 3.0], 0.0)), "{function} {outage}");
                    assert_eq!(folder.read("plan"), "");
                }
            });
        }
    });
}

#[test]
fn outage_beyond_the_timeout_stops_the_run_despite_a_fallback_value() {
    for error in ["ConnectionError('down')", "RuntimeError('down')"] {
        growing(std::time::Duration::from_secs(1), |limit| {
            let seconds = limit.as_secs();
            let folder = folder();
            let workers = start_workers(&folder, &format!("python(\"user.py:each\", timeout: {seconds}"));
            let healthy = score(&workers, &["1"]);
            if healthy != Ok((vec![1.0], 0.0)) {
                return Err(healthy);
            }

            plan(&folder, &format!("always {error}"));
            // The first is scored without the sandbox, which does not make the others its own failures.
            let message = score(&workers, &["no code", "1", "2"]).unwrap_err();
            assert!(
                message.starts_with("R403 `r` is unavailable")
                    && message.ends_with(&format!("(no answer for {seconds} s)")),
                "{message}"
            );
            Ok(())
        })
        .unwrap();
    }
}

#[test]
fn otherwise_option_applies_until_five_whole_batches_fail() {
    let folder = folder();
    let workers = start_workers(&folder, "python(\"user.py:each\", timeout: 5");
    assert_eq!(score(&workers, &["1", "crash", "connects", "x"]), Ok((vec![1.0, -1.0, -1.0, -1.0], 0.75)));

    for _ in 0..4 {
        assert_eq!(score(&workers, &["x"; 16]), Ok((vec![-1.0; 16], 1.0)));
    }
    let message = score(&workers, &["x"; 16]).unwrap_err();
    assert!(message.contains("every response of 5 batches in a row"), "{message}");
}

#[test]
fn reward_subprocesses_keep_the_default_sigterm_handler() {
    let folder = folder();
    let workers = start_workers(&folder, "python(\"user.py:children\", timeout: 60");
    assert_eq!(score(&workers, &[""]), Ok((vec![-30.0], 0.0)));
}

fn environment(folder: &Folder, name: &str, timeout: u32) -> Environment {
    let env = format!("env e() = python(\"user.py:{name}\", turns: 9, timeout: {timeout}, otherwise: 0)");
    folder.start(&env, RewardUse::Unread).unwrap()
}

#[test]
fn episode_is_replayed_after_an_outage_or_signal() {
    let folder = folder();
    let mut env = environment(&folder, "Game", 60);
    let mut play = |outage: &str| {
        reset(&mut env, 7);
        say(&mut env, "1").unwrap();
        plan(&folder, outage);
        let outcome = say(&mut env, "10");
        env.release(0);
        assert_eq!(folder.read("plan"), "");
        outcome
    };

    let unbroken = play("").unwrap();
    for outage in
        ["ConnectionRefusedError()\nConnectionRefusedError()", "RuntimeError()\nRuntimeError()", "signal_job()"]
    {
        assert_eq!(play(outage).as_ref(), Ok(&unbroken), "{outage}");
    }
    assert_eq!(play("KeyError(1)"), Err("KeyError: 1".into()));
}

#[test]
fn environment_outage_times_out_and_diverged_replay_restarts() {
    let play = |name, timeout, outage| {
        let folder = folder();
        let mut env = environment(&folder, name, timeout);
        reset(&mut env, 7);
        plan(&folder, outage);
        env.submit(0, &Request::Turn { text: "1".into(), calls: vec![] });
        (env.poll(std::time::Duration::from_secs(120)), env)
    };

    let error = play("Game", 1, "always ConnectionError()").0.unwrap_err();
    assert!(error.code == "R403" && error.help.unwrap().contains("`timeout:`"));

    let (results, mut env) = play("Unseeded", 60, "ConnectionError()");
    let failed = results.unwrap().remove(0).1.unwrap_err();
    assert!(env.try_restart("row 1", &failed, 7).unwrap());
    assert_eq!(env.try_restart("row 1", &failed, 8).unwrap_err().code, "R406");
}

#[test]
fn tool_connection_error_is_shown_only_if_the_model_chose_the_url() {
    let folder = folder();
    let mut env = environment(&folder, "search", 60);
    reset(&mut env, 7);

    for (query, expected) in [("cats", "found"), ("http://cats", "{'error': 'down'}")] {
        plan(&folder, "ConnectionError('down')");
        let call = rlhf_text::tool_calls::ToolCall {
            id: Default::default(),
            name: "search".into(),
            arguments: serde_json::from_value(json!({ "query": query })).unwrap(),
        };
        let text = String::new();
        let calls = vec![call];
        let outcome = ask(&mut env, Request::Turn { text, calls });
        assert_eq!(outcome.unwrap().observations, [expected]);
    }
}
