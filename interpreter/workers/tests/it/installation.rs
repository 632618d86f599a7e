//! Missing packages, names and executables: those of the user's code stop the run, and those of a response's code do not.

use std::time::Duration;

use rlhf_workers::episodes::{Request, RewardUse};
use rlhf_workers::reward::RunContext;
use serde_json::json;

use crate::common::Folder;

const USER: &str = r#"
import concurrent.futures, importlib, json, pathlib, subprocess, sys

def package(): import absent_checker
def member(): from json import absent
def dynamic(): importlib.import_module("absent_plugin")
def name(): return undefined
def executable(): subprocess.run(["absent-prover"])
def shell(): subprocess.run("absent-prover --check", shell=True, check=True)
def thread(): concurrent.futures.ThreadPoolExecutor(1).submit(package).result()
def process(): concurrent.futures.ProcessPoolExecutor(1).submit(package).result()
def wrapped():
    try: package()
    except ImportError: raise RuntimeError("install the checker")

def executed(code): exec(code)
def compiled(code): exec(compile(code, "answer.py", "exec"), {})
def written(code):
    pathlib.Path(__file__).with_name("solution.py").write_text(code)
    importlib.invalidate_caches()
    from solution import solve
def imported(module): importlib.import_module(module)
def started(program): subprocess.run([program])
def unbuilt(): subprocess.run(["./a.out"])
def raised(): raise NameError("unknown variable")
def unbound():
    if not sys.argv: found = 1
    return found
def fallback():
    try: package()
    except ImportError: float("x")

def score(response):
    function, *arguments = response.split(" ", 1)
    return globals()[function](*arguments)
class Game:
    def reset(self, response): score(response)
    def step(self, text): return "", 0, True
if __name__ == "__main__":
    score(json.loads(input())["response"])
"#;

fn folder() -> Folder {
    Folder::new("RLHF_PYTHON", &[("user.py", USER), ("user.sh", "absent-prover\n")])
}

fn stops_the_run(source: &str, response: &str) -> bool {
    let reward = format!("reward r(response: text) -> float = {source}, timeout: 100, otherwise: 0, workers: 1)");
    let folder = folder();
    let scored =
        folder.start_workers(&reward).score(&[vec![json!(response)]], &RunContext::default(), &|_| "row 1".into());
    scored.is_err()
}

const FUNCTION: &str = "python(\"user.py:score\"";
const COMMAND: &str = "command(\"python3 user.py\"";

#[test]
fn installation_errors_stop_the_run_despite_a_fallback_value() {
    for response in ["package", "member", "dynamic", "name", "executable", "shell", "thread", "process", "wrapped"] {
        assert!(stops_the_run(FUNCTION, response), "{response}");
    }
    assert!(stops_the_run(COMMAND, "package"));
    assert!(stops_the_run("command(\"sh user.sh\"", ""));
}

#[test]
fn installation_errors_caused_by_a_response_do_not_stop_the_run() {
    let code = ["executed import other", "compiled other", "written import other", "written x = 1", "imported other"];
    for response in code.iter().chain(&["started other", "unbuilt", "raised", "unbound", "fallback"]) {
        assert!(!stops_the_run(FUNCTION, response), "{response}");
    }
    for response in code {
        assert!(!stops_the_run(COMMAND, response), "{response}");
    }
}

#[test]
fn installation_errors_stop_environments_and_agents() {
    let folder = folder();
    for source in ["python(\"user.py:Game\"", "agent(\"user.py:score\"", "agent(command: \"python3 user.py\""] {
        let declared = format!("env e(response: text) = {source}, turns: 1, timeout: 100, otherwise: 0)");
        let mut env = folder.start(&declared, RewardUse::Read).unwrap();
        for (episode, response) in ["executed import other", "package"].into_iter().enumerate() {
            env.submit(episode, &Request::Reset { arguments: json!({ "response": response }), seed: 0 });
            assert_eq!(env.poll(Duration::from_secs(120)).is_err(), response == "package", "{source}: {response}");
        }
    }
}
