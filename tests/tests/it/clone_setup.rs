//! The set-up of `./rlhf` and `./test`, and the audit of what they install.

use std::process::Command;

use rlhf_test_support::gpu::probed_driver;
use rlhf_test_support::variable;

use crate::references::assert_succeeds;

#[test]
fn clone_setup_finds_libtorch_with_any_recent_python_and_under_constraints() {
    let mut python = Command::new(variable("RLHF_TOOLS_PYTHON"));
    assert_succeeds(python.arg("tests/tasks/clone_setup.py").env("PROBED_DRIVER", probed_driver()));
}

#[test]
fn slow_audit_passes_only_the_recorded_advisories() {
    assert_succeeds(Command::new(variable("RLHF_TOOLS_PYTHON")).arg("tests/tasks/audit_exceptions.py"));
}
