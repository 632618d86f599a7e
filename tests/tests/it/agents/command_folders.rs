//! The folder in which the commands of a task find their files.

use rlhf_test_support::{Scene, root};

use super::{APP, curve};

const TASK: &str = r#"data rows = range(2)
env app() = agent(command: "python3 play.py", turns: 2, timeout: 600)
reward bonus(text: text) -> float = command("sh bonus.sh", timeout: 600)
fn sampling() = { with: app() }
fn score(roll: rollout) = roll.reward + bonus(roll.text)"#;

/// Writes the scripts of the task's commands, whose results add up to 11 times `scale`.
fn write_scripts(scene: &Scene, folder: &str, scale: u32) {
    scene.write(&format!("{folder}/app.py"), APP);
    scene.write(&format!("{folder}/play.py"), &format!("import app\nprint({scale} * app.crowded(99))"));
    scene.write(&format!("{folder}/bonus.sh"), &format!("while read -r line; do echo {scale}0; done"));
}

fn arguments(program: &str) -> Vec<&str> {
    let sizes = ["batch=1", "group=2", "limit=16", "steps=1"];
    [&[program, "task=my task/task.rlhf", "base=./model", "--out", "out"][..], &sizes].concat()
}

#[test]
fn command_folder_is_that_of_the_task_for_a_shipped_program() {
    let scene = Scene::with(&[("my task/task.rlhf", TASK)]);
    write_scripts(&scene, "my task", 1);
    scene.train(&arguments("grpo"));
    assert_eq!(curve(&scene, "reward"), [11.0]);

    write_scripts(&scene, "my task", 2);
    let resumed = scene.rlhf(&["run", "--resume", "out", "steps=2"]);
    assert!(resumed.err.contains("play.py") && resumed.err.contains("bonus.sh"), "{}", resumed.err);
}

#[test]
fn command_folder_is_that_of_the_task_though_the_program_has_such_files() {
    let program = std::fs::read_to_string(root().join("algorithms/grpo.rlhf")).expect("grpo is shipped");
    let scene = Scene::with(&[("my task/task.rlhf", TASK), ("own/mine.rlhf", &program)]);
    write_scripts(&scene, "my task", 1);
    write_scripts(&scene, "own", 2);
    scene.train(&arguments("own/mine.rlhf"));
    assert_eq!(curve(&scene, "reward"), [11.0]);
}
