//! `rlhf new`: a copy of a shipped algorithm or task, to edit.

use std::fs::File;
use std::io::{ErrorKind, Write};
use std::path::{Component, Path, PathBuf};

use rlhf_base::disk;
use rlhf_base::files::alike;
use rlhf_driver::program::{self, Program};
use rlhf_driver::{Error, Result};
use rlhf_lang::compile::Compiled;
use rlhf_lang::graph::{DataFormat, RewardSource};

use crate::args::New;
use crate::output;

/// Copies a program together with the files that it names, or lists the programs there are.
pub fn new(args: &New) -> Result<u8> {
    if let (Some(file), Some(task)) = (&args.file, &args.task) {
        let path = copy(&Program::shipped_task(task)?, file)?;
        output::out(&format!("`rlhf check ALGORITHM task={}` also checks its data and rewards\n", path.display()));
        return Ok(0);
    }

    let (file, from) = match (&args.file, &args.from) {
        (Some(file), Some(from)) => (file, from),
        (Some(file), None) => {
            return Err(Error::usage(
                format!("`rlhf new {file}` needs an algorithm to copy"),
                format!("`--from` names one of the shipped algorithms: {}", program::algorithms()),
            ));
        }
        (None, Some(from)) => {
            check_shipped(from)?;
            return Err(Error::usage("no output file was given", format!("as in `rlhf new mine.rlhf --from {from}`")));
        }
        (None, None) => {
            output::out(&list());
            return Ok(0);
        }
    };
    check_shipped(from)?;
    copy(&Program::open(from)?, file)?;
    Ok(0)
}

fn copy(source: &Program, file: &str) -> Result<PathBuf> {
    let path = with_default_extension(Path::new(file));
    write(&path, source.text.as_bytes()).map_err(|e| write_error(&path, e))?;
    output::out(&format!("{}  a copy of {}\n", path.display(), source.name));
    for line in copy_named_files(source, &source.compile(), &disk::parent(&path))? {
        output::out(&format!("{line}\n"));
    }
    output::out(&format!("`rlhf check {}` checks it\n", path.display()));
    Ok(path)
}

fn check_shipped(name: &str) -> Result<()> {
    if program::shipped(name).is_some() {
        return Ok(());
    }
    let algorithms = rlhf_shipped::algorithms().iter().map(|(n, _)| *n);
    let suggestion = alike(name, algorithms);
    let suggestion = suggestion.map_or(String::new(), |suggestion| format!("a similar name: `{suggestion}`; "));
    Err(Error::usage(
        format!("no shipped algorithm is called `{name}`"),
        format!("{suggestion}these are shipped: {}", program::algorithms()),
    ))
}

fn list() -> String {
    let algorithms = rlhf_shipped::algorithms();
    let width = algorithms.iter().map(|(name, _)| name.len()).max().unwrap_or(0);
    let mut text = String::new();
    for (name, program) in algorithms {
        text += &format!("  {name:width$}  {}\n", summary(program));
    }
    let example = algorithms.first().map_or("grpo", |(name, _)| name);
    text += &format!("\n`rlhf new mine.rlhf --from {example}` copies one.\n\nTasks:\n");

    for name in rlhf_stdlib::tasks() {
        let task = rlhf_stdlib::declarations(&format!("task.{name}")).unwrap_or_default();
        text += &format!("  {name:width$}  {}\n", summary(task));
    }
    text + "\n`rlhf new mine.rlhf --task sums` copies one.\n"
}

/// Returns the first sentence of a program's description, without the citations in parentheses.
fn summary(program: &str) -> String {
    let lines = program.lines().map_while(|l| l.strip_prefix("//!"));
    let description = lines.map(str::trim).collect::<Vec<_>>().join(" ");

    let mut text = String::new();
    let mut depth = 0;
    for c in description.chars() {
        match c {
            '(' => depth += 1,
            ')' => depth -= 1,
            _ if depth == 0 => text.push(c),
            _ => {}
        }
    }

    let first = text.split(". ").next().unwrap_or_default();
    let words: Vec<&str> = first.split_whitespace().collect();
    words.join(" ").replace(" ,", ",").replace(" .", ".").trim_end_matches('.').into()
}

/// Adds `.rlhf` to a path without an extension.
fn with_default_extension(path: &Path) -> PathBuf {
    match path.extension() {
        Some(_) => path.into(),
        None => path.with_extension("rlhf"),
    }
}

/// Creates a file; never overwrites one.
fn write(path: &Path, bytes: &[u8]) -> std::io::Result<()> {
    File::create_new(path)?.write_all(bytes)
}

fn write_error(path: &Path, error: std::io::Error) -> Error {
    let shown = path.display();
    match error.kind() {
        ErrorKind::AlreadyExists => {
            Error::usage(format!("`{shown}` already exists"), "name another file; this one is not overwritten")
        }
        ErrorKind::NotFound => Error::usage(
            format!("`{shown}` cannot be written: its folder does not exist"),
            "create the folder first, or name a file in another one",
        ),
        _ => Error::unwritable(path, error, "name a file in another folder"),
    }
}

/// Copies the data files and reward scripts that the program names into `folder`, where the program's copy will look
/// for them. Returns one line per file: that it was copied, that it exists already, or what the user must provide.
fn copy_named_files(source: &Program, compiled: &Compiled, folder: &Path) -> Result<Vec<String>> {
    let facts = &compiled.facts;
    let files = facts.data.iter().filter(|dataset| DataFormat::FILES.contains(&dataset.format));
    let data = files.map(|dataset| {
        let columns: Vec<&str> = dataset.columns.iter().map(|column| column.source.as_str()).collect();
        (dataset.path.as_str(), format!("with {}", columns.join(", ")))
    });
    let rewards = facts.rewards.iter().filter_map(|reward| match &reward.source {
        RewardSource::Python { file, function, .. } if file.contains('/') || file.ends_with(".py") => {
            Some((file.as_str(), format!("with the function {function}")))
        }
        _ => None,
    });

    let mut lines = vec![];
    for (path, content) in data.chain(rewards) {
        let to = rlhf_base::files::within(folder, path);
        if to.exists() {
            lines.push(format!("{}  already exists", to.display()));
            continue;
        }

        let from = if is_inside(path) { rlhf_base::files::find(&source.folder, path) } else { None };
        let original = from.and_then(|from| Some((std::fs::read(&from).ok()?, from)));
        match original {
            Some((bytes, from)) => {
                std::fs::create_dir_all(disk::parent(&to))
                    .and_then(|()| write(&to, &bytes))
                    .map_err(|e| write_error(&to, e))?;
                lines.push(format!("{}  a copy of {}", to.display(), from.display()));
            }
            None => lines.push(format!("{}  is expected, {content}", to.display())),
        }
    }
    Ok(lines)
}

/// Whether a relative path stays inside its folder.
fn is_inside(path: &str) -> bool {
    let mut parts = Path::new(path).components();
    parts.all(|part| matches!(part, Component::Normal(_) | Component::CurDir))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn with_default_extension_keeps_an_existing_extension() {
        let shown = |name: &str| with_default_extension(Path::new(name)).display().to_string();
        assert_eq!(shown("mine"), "mine.rlhf");
        assert_eq!(shown("a.b/mine"), "a.b/mine.rlhf");
        assert_eq!(shown("mine.txt"), "mine.txt");
    }

    #[test]
    fn is_inside_rejects_parent_and_absolute_paths() {
        assert!(is_inside("data/sums.jsonl") && is_inside("./sums.jsonl"));
        assert!(!is_inside("../sums.jsonl") && !is_inside("/sums.jsonl"));
    }
}
