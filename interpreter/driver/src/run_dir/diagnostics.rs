//! `diagnostics.jsonl`: the warnings and errors of a run. Each process but the first has its own file in `ranks/`.

use std::collections::BTreeMap;
use std::io::Write;
use std::path::{Path, PathBuf};

use rlhf_base::untrusted;
use rlhf_lang::diag::{Diagnostic, Level};
use rlhf_lang::source::Sources;
use rlhf_plan::job::{DIAGNOSTICS, RANKS};
use rlhf_reports::RunDiagnostic;

/// Maximum number of warnings that a launch stores per code. Warnings without a code are counted per message.
const MAX_PER_CODE: usize = 200;

/// The writer of a launch. Lines wait in memory until the run directory exists, and while its disk is full.
#[derive(Default)]
pub struct DiagnosticLog {
    path: Option<PathBuf>,
    unwritten: String,
    counts: BTreeMap<String, usize>,
}

impl DiagnosticLog {
    /// Begins to write, for the process with this first rank.
    pub fn open(&mut self, dir: &Path, rank: usize) {
        self.path =
            Some(dir.join(if rank == 0 { DIAGNOSTICS.into() } else { format!("{RANKS}/{rank}.{DIAGNOSTICS}") }));
        self.flush();
    }

    /// `task` is the task of a mixture whose progress the diagnostic is about.
    pub fn push(&mut self, diagnostic: &Diagnostic, task: Option<String>, sources: &Sources, iteration: usize) {
        let kind = if diagnostic.code.is_empty() { &diagnostic.message } else { &diagnostic.code };
        let count = self.counts.entry(kind.clone()).or_default();
        *count += 1;
        if *count > MAX_PER_CODE && diagnostic.level != Level::Error {
            return;
        }

        let location = diagnostic.span().and_then(|span| {
            let (_, source) = sources.iter().find(|(id, _)| *id == span.file)?;
            Some((source.name.clone(), source.line_column(span.lo).0))
        });
        let (file, line) = location.unzip();
        let Diagnostic { level, code, message, help, .. } = diagnostic.clone();
        self.unwritten += &format!(
            "{}\n",
            serde_json::json!(RunDiagnostic { iteration, level, code, message, help, file, line, task })
        );
        self.flush();
    }

    fn flush(&mut self) {
        if !self.unwritten.is_empty()
            && let Some(path) = &self.path
            && let Ok(mut file) = untrusted::append(path)
            && let Ok(before) = file.metadata()
        {
            match file.write_all(self.unwritten.as_bytes()) {
                Ok(()) => self.unwritten.clear(),
                // A partial line would merge with the next.
                Err(_) => drop(file.set_len(before.len())),
            }
        }
    }
}

impl Drop for DiagnosticLog {
    fn drop(&mut self) {
        self.flush();
    }
}

/// Reads the diagnostics of all processes, in the order of their iterations.
pub fn read(dir: &Path) -> Vec<RunDiagnostic> {
    let rank_files = std::fs::read_dir(dir.join(RANKS)).into_iter().flatten().flatten().map(|entry| entry.path());
    let mut paths = vec![dir.join(DIAGNOSTICS)];
    paths.extend(rank_files.filter(|path| path.to_string_lossy().ends_with(DIAGNOSTICS)));
    paths.sort();

    let mut diagnostics: Vec<RunDiagnostic> = vec![];
    for text in paths.iter().flat_map(|path| untrusted::read(path)) {
        diagnostics.extend(text.lines().flat_map(serde_json::from_str::<RunDiagnostic>));
    }
    diagnostics.sort_by_key(|diagnostic| diagnostic.iteration);
    diagnostics
}
