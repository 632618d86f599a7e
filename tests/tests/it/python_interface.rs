//! The Python package against the real executables: runs its tests in a folder with a tiny model.

use std::path::Path;
use std::process::Command;

use rlhf_test_support::{Checkpoint, Scene, executable};

#[test]
fn python_package_checks_plans_trains_stops_and_reads_runs() {
    run(&Scene::new(), "python_interface.py", &[]);
}

#[test]
fn objects_in_memory_are_stored_with_a_run() {
    own_task("Objects");
}

#[test]
fn replaced_reward_gets_the_columns_that_it_names() {
    own_task("Rewards");
}

#[test]
fn files_replace_the_data_of_a_program() {
    own_task("Files");
}

fn own_task(class: &str) {
    let scene = Scene::new();
    let mut model = Checkpoint::new(7);
    model.config["max_position_embeddings"] = 2048.into();
    model.write(&scene.path("model"));
    run(&scene, "own_task.py", &[class]);
}

fn run(scene: &Scene, script: &str, classes: &[&str]) {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let python = std::env::var("RLHF_TOOLS_PYTHON").expect("it has pandas; ./test sets it");
    let output = Command::new(python)
        .args(["-B", "-W", "error::ResourceWarning"])
        .arg(root.join("tests/tests").join(script))
        .args(classes)
        .current_dir(scene.path(""))
        .env("PYTHONPATH", root.join("setup/python"))
        .env("RLHF_EXECUTABLE", executable("rlhf"))
        .env("RLHF_CACHE", scene.path("cache"))
        .env("HF_HUB_OFFLINE", "1")
        .env_remove("RLHF_PYTHON")
        .env_remove("RLHF_RANK")
        .output()
        .expect("Python starts");
    let log = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && !log.contains("Exception ignored"), "{log}");
}
