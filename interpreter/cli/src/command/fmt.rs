//! `rlhf fmt`

use std::io::Read;
use std::path::Path;

use rlhf_base::disk::replace;
use rlhf_driver::{Error, Program, Result};
use rlhf_lang::diag::Level;
use rlhf_lang::source::{Source, Sources};

use crate::args::Fmt;
use crate::output;
use crate::report::{self, Format};

/// Formats files in place, or lists those that are not formatted.
pub fn fmt(args: &Fmt) -> Result<u8> {
    let mut failed = false;
    for file in &args.files {
        if file == "-" {
            failed |= !format_stdin(args.check)?;
            continue;
        }

        let path = Path::new(file);
        let program = Program::open(file)?;
        if !path.is_file() {
            return Err(Error::usage(
                format!("`{file}` is a shipped program and has no file to rewrite"),
                "formatting needs a file",
            ));
        }

        let Some(text) = formatted(file, &program.text) else {
            failed = true;
            continue;
        };
        if text == program.text {
            continue;
        }

        if args.check {
            output::out(&format!("{file} is not formatted\n"));
            failed = true;
        } else {
            replace(path, &text).map_err(|e| Error::unwritable(path, e, "it is unchanged"))?;
        }
    }
    Ok(u8::from(failed))
}

/// Formats standard input to standard output, or only checks it. Returns whether that has succeeded.
fn format_stdin(check: bool) -> Result<bool> {
    let mut text = String::new();
    std::io::stdin()
        .read_to_string(&mut text)
        .map_err(|e| Error::failed(format!("standard input: {e}"), "text in UTF-8 is expected"))?;

    let Some(formatted) = formatted("<stdin>", &text) else {
        return Ok(false);
    };
    if check {
        return Ok(formatted == text);
    }
    output::raw(&formatted);
    Ok(true)
}

/// Formats a text; `None` after printing its syntax errors.
fn formatted(name: &str, text: &str) -> Option<String> {
    let result = rlhf_lang::fmt::format(text);
    let mut errors = result.diagnostics;
    errors.retain(|d| d.level == Level::Error);
    if errors.is_empty() {
        return Some(result.text);
    }

    let mut sources = Sources::default();
    sources.add(Source::new(name, text));
    report::print(Format::Human, &sources, &errors);
    None
}
