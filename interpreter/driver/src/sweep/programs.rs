//! The programs of a sweep, and which params each one gets: `lr` goes to all that have it, and `ppo:lr` to one.

use std::path::Path;

use indexmap::{IndexMap, IndexSet};
use rlhf_lang::diag::{Code, Diagnostic};

use crate::params::Params;
use crate::{Error, Program, Result, program};

/// Refuses programs that cannot be told apart, and a param for a program that is not among them.
pub fn validate(programs: &[Program], params: &Params) -> Result<()> {
    if programs.is_empty() {
        let help = format!("name a file, or one of the shipped algorithms: {}", program::algorithms());
        return Err(Error::usage("no program was given", help));
    }
    for (index, program) in programs.iter().enumerate() {
        let name = &program.stem;
        if programs[..index].iter().any(|earlier| earlier.stem == *name) {
            return Err(Error::usage(
                format!("two programs of the sweep are named `{name}`"),
                format!("rename one of the files; `{name}:lr=A,B` runs one program with several values"),
            ));
        }
    }

    let mut keys = IndexMap::new();
    for key in params.values.keys() {
        let Some((owner, name)) = key.rsplit_once(':') else { continue };
        let Some(program) = programs.iter().find(|program| is_named(program, owner)) else {
            return Err(Error::usage(
                format!("`{key}` is for the program `{owner}`, which is not in the sweep"),
                format!("its programs are {}", quoted(programs.iter().map(|program| &program.stem))),
            ));
        };
        if let Some(earlier) = keys.insert((&program.stem, name), key) {
            return Err(Error::usage(format!("`{earlier}` and `{key}` are the same param"), "keep one of the two"));
        }
    }
    Ok(())
}

/// Returns the params for one program, without their prefix, and the names of those that are meant for all programs.
pub fn params_of(program: &Program, params: &Params) -> (Params, Vec<String>) {
    let mut selected = params.clone();
    selected.values.retain(|key, _| !key.contains(':'));
    let mut shared = Vec::from_iter(selected.values.keys().cloned());

    for (key, values) in &params.values {
        if let Some((_, name)) = key.rsplit_once(':').filter(|(owner, _)| is_named(program, owner)) {
            selected.values.insert(name.into(), values.clone());
            shared.retain(|other| other != name);
        }
    }
    (selected, shared)
}

/// Removes those of the `shared` params that a program does not declare or does not read, and returns their names.
///
/// It finds them in the compiler's complaints about the overrides. A fixed list of names would not do, since one param
/// may choose a library that declares further ones.
pub fn remove_unknown(program: &mut Program, shared: &[String]) -> Vec<String> {
    let mut unknown: Vec<String> = vec![];
    // The error for one unknown name may hide others, so compile again until no more turn up.
    loop {
        let compiled = program.compile_as_written();
        let is_unknown = |name: &&String| {
            let is_declared = compiled.params.iter().any(|param| param.name == **name);
            let code = if is_declared { Code::UnusedParam } else { Code::UnknownParam };
            let mut spans =
                compiled.diagnostics.iter().filter(|diagnostic| diagnostic.code == code).filter_map(Diagnostic::span);
            spans.any(|span| compiled.overrides.iter().any(|given| given.name == **name && given.span.contains(span)))
        };
        let more = Vec::from_iter(shared.iter().filter(|name| !unknown.contains(*name)).filter(is_unknown).cloned());
        if more.is_empty() {
            return unknown;
        }

        program.params.retain(|(name, _)| !more.contains(name));
        program.origins.retain(|(name, _)| !more.contains(name));
        unknown.extend(more);
    }
}

/// For one param that is meant for all programs, the names of the programs that take it and of those that lack it. A
/// program with a value of its own, as from `ppo:lr`, is in neither set.
#[derive(Default)]
pub struct Recipients {
    pub taking: IndexSet<String>,
    pub lacking: IndexSet<String>,
}

impl Recipients {
    /// A sentence on the param `name`, if some program lacks it or none takes it.
    pub fn notice(&self, name: &str) -> Option<String> {
        if self.taking.is_empty() {
            return Some(format!(
                "`{name}` has no effect: each program either does not read it or is given its own value."
            ));
        }
        let described = |program: &String| {
            let part = if self.taking.contains(program) { "some variants of " } else { "" };
            format!("{part}`{program}`")
        };
        let lacking = Vec::from_iter(self.lacking.iter().map(described)).join(", ");
        (!lacking.is_empty())
            .then(|| format!("`{name}` goes to {}; it does not apply to {lacking}.", quoted(self.taking.iter())))
    }
}

/// Whether `word` is a program's name, or its file.
fn is_named(program: &Program, word: &str) -> bool {
    word == program.stem || Path::new(word).file_name() == Path::new(&program.name).file_name()
}

fn quoted<'a>(names: impl Iterator<Item = &'a String>) -> String {
    Vec::from_iter(names.map(|name| format!("`{name}`"))).join(", ")
}
