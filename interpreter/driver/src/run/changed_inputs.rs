//! Warnings about code and configuration files that have changed since the run last read them.
//!
//! Data and weights are compared by the ranks instead, since only they know which rows and weights they read.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};

use rlhf_lang::diag::{Diagnostic, NO_CODE};
use rlhf_plan::job::Job;
use rlhf_reports::{Input, InputKind};

use super::reporter::Reporter;
use super::validate::Validated;
use crate::error::as_warning;
use crate::run_dir::inputs;
use crate::run_dir::manifest::Manifest;

/// Warns of changed code and configurations. Returns the current inputs, to be recorded once the ranks have loaded them.
pub fn compare(
    run: &Validated,
    job: &Job,
    manifest: &mut Manifest,
    reporter: &mut Reporter,
) -> io::Result<BTreeSet<Input>> {
    // If the previous launch was killed, the files that its workers imported are not yet in the manifest.
    manifest.record_inputs(job, &BTreeSet::new())?;
    inputs::forget_imports(Path::new(&job.out));

    let checkpoints = Vec::from_iter(job.checkpoints.iter().map(PathBuf::from));
    let current = inputs::current(&run.graph, &run.program.folder, &checkpoints, &manifest.inputs);
    for input in Input::changed(current.iter().chain(&manifest.inputs)) {
        let help = match input.kind {
            InputKind::Code => {
                "the run resumes with the code as it is now, so its rewards may mean something else from here on"
            }
            InputKind::Config => {
                "the run resumes with these files as they are now, so its prompts may differ from here on"
            }
            InputKind::Data | InputKind::Weights | InputKind::Template => continue,
        };
        let warning = Diagnostic::bare(NO_CODE, format!("{input} has changed since the run read it")).help(help);
        reporter.diagnostic(as_warning(warning));
    }
    Ok(current)
}
