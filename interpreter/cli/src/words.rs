//! Positional arguments: programs, and `name=value` for their params.

use std::ffi::OsString;
use std::path::Path;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use rlhf_base::secrets;
use rlhf_driver::params::Params;
use rlhf_driver::program::{Overrides, algorithms, shipped};
use rlhf_driver::shell::quoted;
use rlhf_driver::{Error, Program, Result};

use crate::args::ParamsFiles;

/// A last argument that stands for a JSON list of further ones on standard input.
const FROM_STDIN: &str = "@stdin";

/// Returns the arguments of this process. Every user can read a command line, so the Python package sends params on
/// standard input, and `rlhf launch` seals the secrets among them.
pub fn of_process() -> std::result::Result<Vec<OsString>, clap::Error> {
    let unseal = |word: OsString| word.to_str().map(secrets::unseal_argument).map_or(word, OsString::from);
    let mut words = Vec::from_iter(std::env::args_os().map(unseal));
    if words.pop_if(|last| last == FROM_STDIN).is_some() {
        let further: Vec<String> = serde_json::from_reader(std::io::stdin().lock()).map_err(|error| {
            clap::Error::raw(ErrorKind::InvalidValue, format!("standard input has no JSON list of params: {error}\n"))
        })?;
        words.extend(further.into_iter().map(OsString::from));
    }
    Ok(words)
}

/// Separates `name=value` arguments from the others. Refuses a name that is given twice, which would be ambiguous.
pub fn split(words: &[String]) -> Result<(Vec<&str>, Overrides)> {
    let mut files = vec![];
    let mut overrides = Overrides::new();
    for word in words {
        let Some((name, value)) = word.split_once('=').filter(|(name, _)| is_param_name(name)) else {
            files.push(word.as_str());
            continue;
        };
        if let Some((_, before)) = overrides.iter().find(|(known, _)| known == name) {
            return Err(Error::usage(
                format!("`{name}` is given twice: `{name}={before}` and `{word}`"),
                "a param has one value; keep one of the two",
            ));
        }
        overrides.push((name.into(), value.into()));
    }
    Ok((files, overrides))
}

/// Opens the one program that the arguments name, with their params.
pub fn program(words: &[String], files: &ParamsFiles) -> Result<Program> {
    let (name, overrides) = program_name(words)?;
    open(name, &overrides, files)
}

/// Opens a program and sets its params.
pub fn open(name: &str, overrides: &Overrides, files: &ParamsFiles) -> Result<Program> {
    let program = Program::open(name)?;
    params(overrides, files)?.apply(program)
}

/// Reads the params files, and puts `overrides` over them.
pub fn params(overrides: &Overrides, files: &ParamsFiles) -> Result<Params> {
    let mut params = Params::read(&files.files)?;
    for (name, value) in overrides {
        params.set(name, [value.clone()]);
    }
    Ok(params)
}

/// Returns the name of the one program in the arguments, and their params.
pub fn program_name(words: &[String]) -> Result<(&str, Overrides)> {
    let (files, overrides) = split(words)?;
    match files.as_slice() {
        [file] => Ok((file, overrides)),
        [] => Err(Error::usage(
            "no program was given",
            format!("name a file, or one of the shipped algorithms: {}", algorithms()),
        )),
        [_, second, ..] => Err(Error::usage(
            format!("`{second}` is a second program; one is expected"),
            "params are set as `name=value`, without spaces",
        )),
    }
}

/// Returns the path of a program's file, or an error for a shipped program, which has none. `verb` tells the user what
/// the file was needed for: "watch" or "fix".
pub fn file<'p>(program: &'p Program, verb: &str) -> Result<&'p Path> {
    let name = &program.stem;
    program.file.as_deref().ok_or_else(|| {
        Error::usage(
            format!("`{name}` is a shipped program and has no file to {verb}"),
            format!("copy it first: `rlhf new mine.rlhf --from {name}`"),
        )
    })
}

/// Adds a tip to the error for an unknown argument, if that is a param written as a flag, or follows `rlhf eval PROGRAM`.
pub fn with_tip(mut error: clap::Error) -> clap::Error {
    let words = Vec::from_iter(std::env::args_os().skip(1).map(|word| word.to_string_lossy().into_owned()));
    if let Some(tip) = error.get(ContextKind::InvalidArg).and_then(|unknown| tip(&unknown.to_string(), &words)) {
        error.remove(ContextKind::SuggestedArg);
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
    }
    error
}

/// Suggests what the user meant by the `unknown` flag in the command line `words`, such as `lr=1e-5` for `--lr 1e-5`.
/// The program is compiled to learn the names of its params and sources.
fn tip(unknown: &str, words: &[String]) -> Option<String> {
    let word = words.iter().find(|word| word.ends_with(".rlhf") || shipped(word).is_some())?;
    if words[0] == "eval" {
        return Some(format!("`rlhf run {} --iterations 0` evaluates without training", quoted(word)));
    }

    let name = unknown.strip_prefix("--")?.replace('-', "_");
    let compiled = Program::open(word).ok()?.compile();
    let sources = compiled.replaceable.iter().map(|item| &item.name.text);
    let is_declared = compiled.params.iter().map(|param| &param.name).chain(sources).any(|known| *known == name);
    if !is_declared {
        return None;
    }

    let attached = words.iter().find_map(|word| word.strip_prefix(unknown)?.strip_prefix('='));
    let next = words.iter().skip_while(|word| *word != unknown).nth(1).filter(|next| !next.starts_with("--"));
    let value = attached.or(next.map(String::as_str)).unwrap_or("VALUE");
    secrets::learn_override(&compiled.params, &name, value);
    Some(format!("`{name}` belongs to the program: write `{name}={}`", quoted(&secrets::mask(value))))
}

/// Whether a word can name a param, or an option such as `policy.optim.eps`.
pub fn is_param_name(word: &str) -> bool {
    word.split('.').all(is_name)
}

/// Whether a word is an identifier.
pub fn is_name(word: &str) -> bool {
    let mut chars = word.chars();
    chars.next().is_some_and(|c| c.is_alphabetic() || c == '_') && chars.all(|c| c.is_alphanumeric() || c == '_')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn split_separates_overrides_from_files() {
        let words: Vec<String> = ["a=b.rlhf", "./x=1", "lr=1e-5", "grpo"].map(String::from).into();
        let (files, overrides) = split(&words).expect("each name is given once");
        assert_eq!(files, ["./x=1", "grpo"]);
        assert_eq!(overrides[0], ("a".into(), "b.rlhf".into()));
        assert_eq!(overrides[1], ("lr".into(), "1e-5".into()));
    }
}
