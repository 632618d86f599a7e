//! Subprocesses of a reward are killed with it, even if they daemonize.

#![cfg(target_os = "linux")]

use std::path::Path;
use std::time::Duration;

use rlhf_lang::graph::{Elem, Reward, RewardSource};
use rlhf_lang::source::Span;
use rlhf_test_support::time_limit::growing;
use rlhf_workers::reward::{IMPORT_TIMEOUT, Python, RewardWorkers, RunContext};
use serde_json::json;

/// A folder with a script; its path identifies the processes of a test.
struct Scene(tempfile::TempDir);

impl Scene {
    fn new(name: &str, text: &str) -> Scene {
        use std::os::unix::fs::PermissionsExt;
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join(name);
        std::fs::write(&path, text).unwrap();
        std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o755)).unwrap();
        Scene(folder)
    }

    fn start_workers(&self, source: RewardSource, timeout: f64) -> RewardWorkers {
        let reward = Reward {
            name: "exact".into(),
            params: vec![("response".into(), Elem::Text)],
            result: Elem::Float,
            source,
            timeout: Some(timeout),
            otherwise: Some(rlhf_lang::graph::Const::Float(-1.0)),
            workers: Some(2),
            options: Default::default(),
            secrets: vec![],
            span: Span::default(),
            turns: None,
        };
        let python =
            Python { executable: rlhf_test_support::variable("RLHF_PYTHON").into(), log: None, start: IMPORT_TIMEOUT };
        RewardWorkers::start(&reward, self.0.path(), &python).unwrap()
    }

    fn python(&self, timeout: f64) -> RewardWorkers {
        let source = RewardSource::Python { file: "rules.py".into(), function: "score".into(), span: Span::default() };
        self.start_workers(source, timeout)
    }

    fn command(&self, command: &str, timeout: f64) -> RewardWorkers {
        let command = command.into();
        let span = Span::default();
        self.start_workers(RewardSource::Command { command, span }, timeout)
    }

    /// The processes that run in this scene.
    fn processes(&self) -> Vec<String> {
        let mark = self.0.path().to_string_lossy().into_owned();
        let command_line_in_scene = |path: &Path| {
            let read = |name: &str| std::fs::read(path.join(name)).unwrap_or_default();
            let text = |bytes: Vec<u8>| String::from_utf8_lossy(&bytes).replace('\0', " ");
            let command_line = text(read("cmdline"));
            let folder = std::fs::read_link(path.join("cwd"));
            let is_here = folder.is_ok_and(|folder| folder.starts_with(self.0.path()));
            (command_line.contains(&mark) || is_here).then_some(command_line)
        };

        let entries = std::fs::read_dir("/proc").unwrap().flatten();
        entries.filter_map(|entry| command_line_in_scene(&entry.path())).collect()
    }
}

fn scores(workers: &RewardWorkers, responses: &[&str]) -> Vec<f64> {
    let calls: Vec<_> = responses.iter().map(|r| vec![json!(r)]).collect();
    let place = |call: usize| format!("row {}", call + 1);
    workers.score(&calls, &RunContext::default(), &place).unwrap().values
}

/// Starts three endless processes: a child, one in a new session, and an orphan.
const HELPERS: &str = "import os, subprocess, sys\n\
    here = os.path.dirname(os.path.abspath(__file__))\n\
    endless = [sys.executable, '-c', 'import time\\nwhile True: time.sleep(9)', here]\n\
    def helpers():\n\
    \x20   subprocess.Popen(endless)\n\
    \x20   subprocess.Popen(endless, start_new_session=True)\n\
    \x20   if os.fork() == 0:\n\
    \x20       os.setsid()\n\
    \x20       subprocess.Popen(endless)\n\
    \x20       os._exit(0)\n";

#[test]
fn dropped_workers_leave_no_process() {
    let scene = Scene::new("rules.py", &format!("{HELPERS}def score(x):\n    helpers()\n    return 1\n"));
    let workers = scene.python(20.0);
    assert_eq!(scores(&workers, &["a", "b", "c"]), [1.0; 3]);
    assert!(scene.processes().len() >= 9, "{:?}", scene.processes());

    drop(workers);
    assert_eq!(scene.processes(), [""; 0]);
}

#[test]
fn timeout_kills_the_subprocesses_of_a_call() {
    let scene =
        Scene::new("rules.py", &format!("{HELPERS}def score(x):\n    helpers()\n    subprocess.run(endless)\n"));
    let workers = scene.python(0.5);
    assert_eq!(scores(&workers, &["a", "b"]), [-1.0; 2]);

    // A worker that waits for the next call may be there.
    let mut survivors = scene.processes();
    survivors.retain(|command_line| command_line.contains("time.sleep(9)"));
    assert_eq!(survivors, [""; 0]);
}

#[test]
fn forked_child_cannot_answer_a_call() {
    for end in ["return 7", "sys.exit()", "raise ValueError(7)"] {
        let scene = Scene::new(
            "rules.py",
            &format!(
                "import os, sys\ndef score(x):\n    if os.fork() == 0:\n        {end}\n    os.wait()\n    return float(x)\n"
            ),
        );
        let workers = scene.python(20.0);
        assert_eq!(scores(&workers, &["1", "2", "3", "4", "5"]), [1.0, 2.0, 3.0, 4.0, 5.0]);
    }
}

#[test]
fn killed_process_group_fails_only_its_own_call() {
    let scene = Scene::new(
        "rules.py",
        &format!(
            "{HELPERS}def score(x):\n    if x == 'end':\n        helpers()\n        os.kill(0, 9)\n    return 1\n"
        ),
    );
    let workers = scene.python(20.0);
    assert_eq!(scores(&workers, &["a", "end", "b"]), [1.0, -1.0, 1.0]);
    drop(workers);
    assert_eq!(scene.processes(), [""; 0]);
}

#[test]
fn command_and_its_children_end_within_the_timeout() {
    let answer = "while read -r line; do echo 1; done";
    for (rest, expected) in [
        // It has answered, and left something that holds its output or its standard error.
        (format!("sleep 100000 &\n{answer}"), 1.0),
        (format!("sleep 100000 >/dev/null &\n{answer}"), 1.0),
        (format!("setsid sleep 100000 >/dev/null &\n{answer}"), 1.0),
        // It has answered and does not end.
        (format!("{answer}\nexec >&-\nsleep 100000"), 1.0),
        // It never answers.
        ("sleep 100000".to_string(), -1.0),
        ("setsid sleep 100000 &\nwait".to_string(), -1.0),
    ] {
        let scene = Scene::new("score.sh", &format!("#!/bin/sh\ncd \"$(dirname \"$0\")\"\n{rest}\n"));
        growing(Duration::from_secs(2), |limit| {
            let workers = scene.command("./score.sh", limit.as_secs_f64());
            let values = scores(&workers, &["a", "b"]);
            assert_eq!(scene.processes(), [""; 0], "{rest}");
            if values == [expected; 2] { Ok(()) } else { Err(values) }
        })
        .expect(&rest);
    }
}
