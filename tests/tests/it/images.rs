//! Runs on images: the classes of `tests/images/runs.py`, and the comparison with transformers.

use std::process::Command;

use rlhf_test_support::{Scene, executable, root, variable};

use crate::references::assert_succeeds;

fn assert_class_passes(python: &str, class: &str) {
    let scene = Scene::new();
    let path =
        std::env::join_paths(["tests/combinations", "setup/python"].map(|folder| root().join(folder))).expect("paths");
    let mut command = Command::new(variable(python));
    command.args(["tests/images/runs.py", class]).env("PYTHONPATH", path).env("RLHF_PYTHON", variable(python));
    assert_succeeds(
        command
            .env("RLHF_EXECUTABLE", executable("rlhf"))
            .env("RLHF_CACHE", scene.path("cache"))
            .env("HF_HUB_OFFLINE", "1"),
    );
}

fn assert_agrees_with_transformers(models: &[&str]) {
    assert_succeeds(
        Command::new(variable("RLHF_PYTHON")).arg("tests/reference/images.py").arg(executable("rlhf")).args(models),
    );
}

#[test]
fn images_are_encoded_once_reported_and_resumed() {
    assert_class_passes("RLHF_PYTHON", "Runs");
}

#[test]
fn slow_rewards_judges_and_tools_exchange_images() {
    assert_class_passes("RLHF_PYTHON", "UserCode");
}

#[test]
fn bad_images_are_named_with_their_rows() {
    assert_class_passes("RLHF_PYTHON", "BadInput");
}

#[test]
fn slow_images_work_with_third_party_packages() {
    assert_class_passes("RLHF_LONG_PYTHON", "Libraries");
}

#[test]
fn slow_every_vision_family_samples_and_trains_as_in_transformers() {
    assert_agrees_with_transformers(&[]);
}

#[test]
fn slow_smolvlm_has_the_tokens_and_log_probabilities_of_transformers() {
    assert_agrees_with_transformers(&["smolvlm"]);
}
