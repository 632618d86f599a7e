//! `rlhf check`

use std::time::{Duration, Instant};

use rlhf_base::disk;
use rlhf_driver::{CheckOptions, CheckReport, Checker, Error, Level, Program, Result, Trust};
use rlhf_lang::display::number;

use crate::args::{Check, Deny};
use crate::report::{self, Format};
use crate::watch::{Wake, Watch};
use crate::{output, progress, terminal, words};

/// Checks every file. The exit code is 2 if one is missing, else 1 if one has an error or a denied warning.
pub fn check(args: &Check) -> Result<u8> {
    let (files, params) = words::split(&args.words)?;
    if files.is_empty() {
        return Err(Error::usage("no program was given", "as in `rlhf check grpo.rlhf`"));
    }

    let mut checker = Checker::new(&CheckOptions {
        on: args.on.clone(),
        all_rows: args.all_rows,
        // In a pull request, even the shipped rewards and the models to download may be a stranger's choice.
        trust: if args.format == Format::Github && !args.scripts.scripts {
            Trust::Nothing
        } else {
            args.scripts.trust()
        },
        observer: progress::verbose(),
        dtype: args.dtype.map(Into::into),
    })?;
    let open_programs = || files.iter().map(|file| words::open(file, &params, &args.params));
    if args.fix {
        open_programs().flatten().try_for_each(|program| fix(&mut checker, &program))?;
    }
    if !args.watch {
        return Ok(show(args, &check_all(args, &mut checker, open_programs()), None));
    }

    // Only a program that has a file can be watched.
    for program in open_programs() {
        words::file(&program?, "watch")?;
    }
    let mut watch = Watch::new()?;
    loop {
        let results = check_all(args, &mut checker, watch.open(&files, &params, &args.params, None)?);
        if args.format == Format::Human {
            terminal::clear();
        }
        show(args, &results, Some(watch.count()));
        if let Wake::Interrupted = watch.wait()? {
            return Ok(0);
        }
    }
}

/// Result of checking one program.
struct Checked {
    name: String,
    report: CheckReport,
    duration: Duration,
}

fn check_all(
    args: &Check,
    checker: &mut Checker,
    programs: impl IntoIterator<Item = Result<Program>>,
) -> Vec<Result<Checked>> {
    let check = |program: Result<Program>| {
        let start = Instant::now();
        let program = program?.for_iterations(args.iterations);
        Ok(Checked {
            report: checker.check_with_rows(&program, args.show_rows.map_or(0, usize::from)),
            name: program.name,
            duration: start.elapsed(),
        })
    };
    programs.into_iter().map(check).collect()
}

/// Prints the results and returns the exit code. `watched` is the number of watched files.
fn show(args: &Check, results: &[Result<Checked>], watched: Option<usize>) -> u8 {
    let mut exit_code = 0;
    for (i, result) in results.iter().enumerate() {
        let checked = match result {
            Ok(checked) => checked,
            Err(error) => {
                report::print(args.format, &error.sources, &error.diagnostics);
                exit_code = 2;
                continue;
            }
        };

        let diagnostics = &checked.report.diagnostics;
        report::print(args.format, &checked.report.sources, diagnostics);
        let count = |level| diagnostics.iter().filter(|d| d.level == level).count();
        let errors = count(Level::Error);
        let warnings = count(Level::Warning);
        if errors > 0 || (args.deny == Some(Deny::Warnings) && warnings > 0) {
            exit_code = exit_code.max(1);
        }

        let preview = &checked.report.preview;
        match (args.show_rows, args.format) {
            (Some(_), Format::Json) => report::preview::print_events(preview),
            // GitHub would obey workflow commands in a row.
            (None | Some(0), _) | (_, Format::Github) => {}
            _ => report::preview::print_rows(preview),
        }

        if let Some(line) = checked.report.withheld.as_ref().filter(|_| !args.scripts.no_scripts) {
            output::err(&format!("{line}\n"));
        }
        if args.format == Format::Human {
            for line in preview.lines() {
                output::err(&format!("data  {line}\n"));
            }
            for line in &checked.report.unchecked {
                output::err(&format!("{line}\n"));
            }
            for command in &checked.report.servers {
                output::err(&format!("start a server with:\n  {command}\n"));
            }

            let is_last = i + 1 == results.len();
            let watching = match watched {
                Some(files) if is_last => format!(", watching {}", number::count(files, "file")),
                _ => String::new(),
            };
            output::err(&format!(
                "{}: {} ({}){watching}\n",
                checked.name,
                verdict(errors, warnings, count(Level::Hint)),
                format_duration(checked.duration),
            ));
        }
    }
    exit_code
}

/// Applies the safe fixes to a program's file.
fn fix(checker: &mut Checker, program: &Program) -> Result<()> {
    let path = words::file(program, "fix")?;
    let (text, count) = checker.fix(program);
    if count > 0 {
        disk::replace(path, &text).map_err(|e| Error::unwritable(path, e, "it is unchanged"))?;
        let problems = number::count(count, "problem");
        output::err(&format!("{}: {problems} fixed\n", program.name));
    }
    Ok(())
}

/// Formats a duration in milliseconds, or from 10 s on in larger units.
fn format_duration(time: Duration) -> String {
    match time.as_secs() {
        0..10 => format!("{} ms", time.as_millis()),
        _ => number::duration(time.as_secs_f64()),
    }
}

fn verdict(errors: usize, warnings: usize, hints: usize) -> String {
    let parts: Vec<String> = [(errors, "error"), (warnings, "warning"), (hints, "hint")]
        .into_iter()
        .filter(|(n, _)| *n > 0)
        .map(|(n, word)| number::count(n, word))
        .collect();
    if parts.is_empty() { "no problems".into() } else { parts.join(", ") }
}
