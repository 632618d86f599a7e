//! Runs the embedded Python scripts that probe the GPUs, and install and test libtorch.

use std::process::{Command, Output};

use indexmap::IndexSet;
use rlhf_workers::python::{self, Script};

/// The Pythons to try: that of rlhf's own environment, the user's, and the one on the path.
pub fn pythons() -> IndexSet<String> {
    python::own().into_iter().chain([python::of_user(), "python3".into()]).collect()
}

/// Runs a script, isolated from the working directory, in the first Python that starts. `None` if none does.
pub fn run(script: &str, configure: impl Fn(&mut Command) -> &mut Command) -> Option<Output> {
    pythons().into_iter().find_map(|python| {
        let mut command = Command::new(python);
        let command = Script(script).pass_to(command.arg("-I")).ok()?;
        configure(command).output().ok()
    })
}

/// Returns the last line that a script has printed, or that of its error. Earlier lines may come from a site's start-up code.
pub fn answer(output: Option<Output>) -> Result<String, String> {
    let output = output.ok_or("no Python was found")?;
    let last_line = |bytes: &[u8]| String::from_utf8_lossy(bytes).lines().last().map(String::from);
    if output.status.success() {
        return Ok(last_line(&output.stdout).unwrap_or_default());
    }
    Err(last_line(&output.stderr).unwrap_or_else(|| format!("Python ended with {}", output.status)))
}
