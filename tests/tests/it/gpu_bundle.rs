//! The command that checks a real GPU in stages, without one: the tests of `tests/real_gpu/proof_test.py`.
#![cfg(target_os = "linux")]

use std::process::Command;

use rlhf_test_support::{executable, gpu, variable};

use crate::references::assert_succeeds;

fn python_tests(class: &str) -> Command {
    let mut command = Command::new(variable("RLHF_PYTHON"));
    command.args(["tests/real_gpu/proof_test.py", class]);
    command
}

#[test]
fn prove_reports_a_failure_a_crash_and_a_hang_and_continues() {
    assert_succeeds(&mut python_tests("Stages"));
}

#[test]
fn prove_judges_learning_kernel_tests_and_traces() {
    assert_succeeds(&mut python_tests("Verdicts"));
}

#[test]
fn prove_reports_a_spoiled_kernel_and_continues() {
    let mut command = python_tests("PlantedKernel");
    assert_succeeds(command.env("RLHF_EXECUTABLE", executable("rlhf")).env("RLHF_CUDA", gpu::libraries()));
}
