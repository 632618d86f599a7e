//! `--continue`: one command that begins a run, and resumes it when it is started again.

use std::io::ErrorKind;
use std::path::Path;

use rlhf_plan::job::JOB;

use crate::args::Run;
use crate::manifest::{self, Manifest};
use crate::outcome::{Outcome, Stop};
use crate::program;
use crate::resume::{self, StoredRun};
use crate::rundir;
use crate::shell;

/// The command line as it is without `--continue`: one that resumes the run in its directory, or that begins there
/// when nothing was saved. None when the run has done all that is asked for.
pub fn settled(args: &Run) -> Outcome<Option<Run>> {
    let Some(dir) = args.out.as_ref().filter(|_| args.continues) else {
        return Ok(Some(args.clone()));
    };
    let saved = resume::has_state(dir);
    let manifest = match Manifest::read(dir) {
        Ok(manifest) => Some(manifest),
        // Before the manifest is there, nothing has happened that a new run would not do again.
        Err(e) if e.kind() == ErrorKind::NotFound && !saved => None,
        Err(e) => {
            return Err(Stop::usage(
                format!(
                    "`{}` cannot be read: {e}",
                    dir.join(manifest::FILE).display()
                ),
                "restore it, or begin a new run with another `--out`",
            ));
        }
    };
    let over =
        |m: &Manifest| m.outcome.as_ref().is_some_and(|o| o.completed) && !saved_nothing(dir);
    let Some(manifest) = manifest.filter(|m| saved || over(m)) else {
        return Ok(Some(args.clone()));
    };
    let changes = changes(args, &manifest)?;
    if !changes.is_empty() {
        let shown = dir.display().to_string();
        let resume = format!(
            "`rlhf run --resume {}` resumes it as it was; ",
            shell::quoted(&shown)
        );
        let resume = if saved { resume.as_str() } else { "" };
        return Err(Stop::usage(
            format!(
                "`{shown}` was started with other settings: {}",
                changes.join("; ")
            ),
            format!("{resume}another `--out` begins a new run"),
        ));
    }
    let resumed = Run {
        words: vec![],
        resume: Some(dir.clone()),
        out: None,
        continues: false,
        ..args.clone()
    };
    if !saved || is_done(&resumed)? {
        return Ok(None);
    }
    Ok(Some(resumed))
}

/// Whether the run in a directory had `--no-save`. It left no model, however far it came.
fn saved_nothing(dir: &Path) -> bool {
    let job = resume::json::<serde_json::Value>(dir, JOB);
    job.is_ok_and(|job| job["no_save"] == true)
}

/// Whether `--iterations` asks for no more than the run has done.
fn is_done(args: &Run) -> Outcome<bool> {
    let Some(wanted) = args.iterations else {
        return Ok(false);
    };
    let earlier = StoredRun::of(args)?;
    Ok(earlier.is_some_and(|e| wanted < e.iteration + usize::from(e.evaluated)))
}

/// What the command line and its program say now and did not say then.
fn changes(args: &Run, manifest: &Manifest) -> Outcome<Vec<String>> {
    let (program, overrides) = program::one(&args.words)?;
    let mut changes = vec![];
    if manifest::sha256(&program.text) != manifest.program.sha256 {
        changes.push(format!("`{}` has changed", program.name));
    }
    let compiled = program.compile(&overrides);
    for library in &manifest.libraries {
        let mut sources = compiled.sources.iter().map(|(_, source)| source);
        let same = |text: &str| manifest::sha256(text) == library.sha256;
        if !sources.any(|s| s.name == library.file && same(&s.text)) {
            changes.push(format!("`{}` has changed", library.file));
        }
    }
    for param in compiled.graph.iter().flat_map(|graph| &graph.params) {
        match manifest.params.get(&param.name) {
            Some(before) if *before != param.value => changes.push(format!(
                "`{}` was {} and is {}",
                param.name,
                program::given(before),
                program::given(&param.value)
            )),
            _ => {}
        }
    }
    if args.seed != manifest.seed {
        let (before, now) = (manifest.seed, args.seed);
        changes.push(format!("`--seed` was {before} and is {now}"));
    }
    Ok(changes)
}

/// Makes room for a run that begins again where another one ended before it had saved anything. What that one saved of
/// its models all the same stays until there is something newer.
pub fn make_room(dir: &Path) -> Outcome<bool> {
    if !dir.join(manifest::PROGRAM).is_file() {
        return Ok(false);
    }
    // It may still be at it.
    rundir::lock(dir)?;
    for name in ["metrics.jsonl", "samples.jsonl"] {
        match std::fs::remove_file(dir.join(name)) {
            Err(e) if e.kind() != ErrorKind::NotFound => {
                return Err(Stop::failed(
                    format!("`{}` cannot be removed: {e}", dir.join(name).display()),
                    "`--out DIR` names another place",
                ));
            }
            _ => {}
        }
    }
    Ok(true)
}
