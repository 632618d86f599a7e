//! The Python package against the real executables: runs `python_interface.py` in a folder with a tiny model.

use std::path::Path;
use std::process::Command;

use rlhf_test_support::{Scene, executable};

#[test]
fn the_python_package_checks_plans_trains_stops_and_reads_runs() {
    let scene = Scene::new();
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let python = std::env::var("RLHF_TOOLS_PYTHON").expect("it has pandas; ./test sets it");
    let output = Command::new(python)
        .args(["-B", "-W", "error::ResourceWarning"])
        .arg(root.join("tests/tests/python_interface.py"))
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
