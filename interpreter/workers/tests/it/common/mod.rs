//! Rewards and environments as a program declares them, in a folder with the user's files.

use std::time::Duration;

use rlhf_data::{Column, Table, load};
use rlhf_lang::compile::{self, compile};
use rlhf_lang::graph::Graph;
use rlhf_workers::episodes::{Environment, Request, RewardUse, StepResult};
use rlhf_workers::reward::{IMPORT_TIMEOUT, Python, RewardWorkers, RunContext};
use serde_json::{Value, json};

pub struct Folder {
    pub dir: tempfile::TempDir,
    pub python: Python,
}

impl Folder {
    /// `variable` names the Python.
    pub fn new(variable: &str, files: &[(&str, &str)]) -> Folder {
        let executable = std::env::var(variable).expect("./test sets it").into();
        let dir = tempfile::tempdir().unwrap();
        for (name, text) in files {
            let path = dir.path().join(name);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
        }
        Folder { dir, python: Python { executable, log: None, start: IMPORT_TIMEOUT } }
    }

    /// Runs Python code in the folder.
    pub fn run(&self, code: &str) {
        let mut command = std::process::Command::new(&self.python.executable);
        assert!(command.args(["-c", code]).current_dir(&self.dir).status().unwrap().success());
    }

    pub fn read(&self, name: &str) -> String {
        std::fs::read_to_string(self.dir.path().join(name)).unwrap_or_default()
    }

    /// The first dataset of a program that also has a reward in Python.
    pub fn table(&self, data: &str) -> rlhf_base::Result<Table> {
        let graph = graph(&format!("{data}\nreward any() -> float = python(\"a.py:f\")"));
        load(&graph.data[0], self.dir.path(), self.dir.path())
    }

    /// The results of calls, or the message of the failure.
    pub fn score(&self, reward: &str, calls: Value, context: &RunContext) -> Result<Vec<f64>, String> {
        let calls: Vec<Vec<Value>> = serde_json::from_value(calls).unwrap();
        let workers = RewardWorkers::start(&graph(reward).rewards[0], self.dir.path(), &self.python);
        let scored = workers.and_then(|workers| workers.score(&calls, context, &|i| format!("row {i}")));
        scored.map(|scored| scored.values).map_err(|d| d.message)
    }

    pub fn start_workers(&self, reward: &str) -> RewardWorkers {
        RewardWorkers::start(&graph(reward).rewards[0], self.dir.path(), &self.python).unwrap()
    }

    pub fn start(&self, env: &str, rewards: RewardUse) -> Result<Environment, String> {
        Environment::start(&graph(env).rewards[0], rewards, self.dir.path(), &self.python).map_err(|d| d.message)
    }
}

fn graph(items: &str) -> Graph {
    let text =
        format!("{items}\ndata n = range(9) {{ i: int }}\nstep over n[B: 1], iterations: 1 {{\n  log i: mean(i)\n}}\n");
    let compiled = compile(&compile::Request { name: "p.rlhf", text: &text, overrides: &[], load: &|_| None });
    compiled.graph.unwrap_or_else(|| panic!("{:?}", compiled.diagnostics))
}

/// The values of a column of lists or `json`.
pub fn values(table: &Table, column: usize) -> Vec<Value> {
    match table.take(&[column], &Vec::from_iter(0..table.rows())).unwrap().pop() {
        Some(Column::Json(values)) => values.iter().map(|value| Value::clone(value)).collect(),
        other => panic!("{other:?}"),
    }
}

/// One request of episode 0.
pub fn ask(env: &mut Environment, request: Request) -> Result<StepResult, String> {
    env.submit(0, &request);
    let (_, outcome) = env.poll(Duration::from_secs(120)).unwrap().pop().unwrap();
    outcome.map_err(|failed| failed.what().into())
}

pub fn reset(env: &mut Environment, seed: u32) -> String {
    ask(env, Request::Reset { arguments: json!({}), seed }).unwrap().observations.concat()
}

pub fn say(env: &mut Environment, text: &str) -> Result<StepResult, String> {
    ask(env, Request::Turn { text: text.into(), calls: vec![] })
}
