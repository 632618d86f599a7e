//! Functions, TRL's and Gymnasium's classes, and OpenEnv servers.

use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};

use super::*;

#[test]
fn environment_interfaces_give_identical_samples() {
    let scene = scene();
    let expected = samples(&scene, "Dice", &program("Dice", ""));

    let threaded = "from concurrent.futures import ThreadPoolExecutor\nfrom games import Dice\n\
        pool = ThreadPoolExecutor(1)\npool.submit(int).result()\n\
        class Game(Dice):\n  def step(self, text): return pool.submit(super().step, text).result()\n";
    scene.write("guard.py", threaded);
    let threaded = program("Game", "timeout: 60, workers: 2").replace("games.py", "guard.py");

    for (out, program) in
        [("gym", program("Gymnasium", "")), ("objects", program("Objects", "")), ("threaded", threaded)]
    {
        assert_eq!(samples(&scene, out, &program), expected, "{out}");
    }
}

#[test]
fn tool_results_and_errors_reach_the_model() {
    let scene = scene();
    let episodes = samples(&scene, "class", &program("Adder", ""));
    for message in ["5", "{'error': 'Once is enough.'}", "does not parse"] {
        assert!(messages_of(&episodes, "tool").iter().any(|text| text.contains(message)), "{message}");
    }
    for sample in episodes.chunks(1) {
        let calls = messages_of(sample, "tool").iter().filter(|text| !text.contains("parse")).count();
        assert_eq!(sample[0]["reward"], calls as f64);
    }

    scene.write("games.py", "import os\ndef add(a: int, b: int): os._exit(3)\nTOOLS = [add]\n");
    let episodes = samples(&scene, "dying", &unscored(&program("TOOLS", "")));
    assert!(messages_of(&episodes, "tool").iter().any(|text| text.contains("exit status 3")));
    assert!(episodes.iter().all(|sample| sample["end"] != "failed"));
}

#[test]
fn range_data_drives_an_environment_that_generates_tasks() {
    let scene = scene();
    scene.write(
        "own.py",
        "class Own:\n  def reset(self, id): return f'Task {id}.'\n  def step(self, text): return '', 1, True\n",
    );
    let program = r#"
data tasks = range(3)
data held = range(1000, 1002) { id: int }
env own(id: int) = python("own.py:Own", turns: 1, timeout: 60, otherwise: 0)
model policy = causal("./model")
step over tasks[B: 2], iterations: 1 {
  play = generate(policy, chat(""), with: own(iteration))[G: 2, T: ..2]
  log reward: mean(play.reward)
}
eval every 1 over held {
  best = generate(policy, chat(""), temperature: 0, with: own(id))[T: ..2]
  log id: mean(id), reward: mean(best.reward)
}
"#;
    let episodes = samples(&scene, "own", program);
    assert!(episodes.iter().any(|sample| sample["prompt"][0]["content"] == "Task 1."));
    assert_eq!(scene.metrics("own", "eval")[0]["metrics"], json!({ "id": 1000.5, "reward": 1.0, "own/failed": 0.0 }));
}

#[test]
fn documented_method_beside_step_warns_unless_tools_are_listed() {
    let scene = scene();
    scene.write("maze.py", "class Maze:\n  reward = 1\n  def reset(self, answer): ...\n  def step(self, to: str): ...\n  def add(self, a: int, b: int):\n    'Adds.'\n    return a + b\n");
    let maze = |options| program("Maze", options).replace("games.py", "maze.py");
    assert!(run(&scene, "said", &maze("")).err.contains("so `add` is not a tool"));
    assert!(!run(&scene, "kept", &maze("tools: []")).err.contains("not a tool"));
    assert!(messages_of(&samples(&scene, "tools", &maze(r#"tools: ["step", "add"]"#)), "tool").contains(&"5"));
}

struct Server(Child);

impl Drop for Server {
    fn drop(&mut self) {
        self.0.kill().and_then(|()| self.0.wait()).unwrap();
    }
}

#[test]
fn slow_openenv_supports_text_field_and_tool_actions() {
    let python = std::env::var("RLHF_TOOLS_PYTHON").expect("./test sets it");
    let mut command = Command::new(&python);
    command.args(["-c", include_str!("openenv_server.py")]).stdout(Stdio::piped());
    let mut server = Server(command.spawn().unwrap());
    let port = BufReader::new(server.0.stdout.take().unwrap()).lines().next().unwrap().unwrap();

    let scene = scene();
    let play = |out: &str, path: &str, workers: usize| {
        let source = format!("openenv(\"http://127.0.0.1:{port}/{path}\", turns: 3, workers: {workers})");
        scene.write("talk.rlhf", &PROGRAM.replace("SOURCE", &source));
        let mut command = scene.command(&["run", "talk.rlhf", "--threads", "1", "--out", out]);
        let output = command.env("RLHF_PYTHON", &python).output().unwrap();
        let errors = String::from_utf8_lossy(&output.stderr).into_owned();
        assert_eq!(errors.contains("ignores its seed"), path == "unseeded", "{errors}");
        output.status.success().then(|| scene.lines(&format!("{out}/samples.jsonl"))).ok_or(errors)
    };

    play("unseeded", "unseeded", 1).unwrap();
    let episodes = play("text", "text", 4).unwrap();
    let finished = episodes.chunks(1).find(|sample| sample[0]["end"] == "done").unwrap();
    assert_eq!((messages_of(finished, "user"), &finished[0]["reward"]), (vec!["step 1", "step 2"], &json!(1.0)));
    assert!(messages_of(&play("mcp", "mcp", 2).unwrap(), "tool").contains(&"5"));
    assert!(messages_of(&play("resources", "resources", 2).unwrap(), "tool").contains(&"five\nsum:5"));

    // This model has no vision tower.
    for (path, expected) in [("image", "D328"), ("audio", "audio/wav")] {
        let refused = play(path, path, 2).unwrap_err();
        assert!(refused.contains(expected), "{refused}");
    }

    scene.write("model/tokenizer.json", &scene.read("model/tokenizer.json").replace("\\\"add", "\\\"act"));
    assert!(messages_of(&play("fields", "fields", 2).unwrap(), "tool").contains(&"step 2"));

    let full = play("full", "text", 8).unwrap_err();
    assert!(full.contains("R406") && full.contains("`workers:` to 4"), "{full}");

    drop(server);
    let gone = play("gone", "text", 1).unwrap_err();
    assert!(gone.contains("no OpenEnv server answers"), "{gone}");
}
