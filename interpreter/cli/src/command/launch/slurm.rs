//! `rlhf launch slurm`: a batch job.

use std::io::{ErrorKind, Write};
use std::process::{Command, Stdio};

use super::environment::Environment;
use super::{Order, checked, executable, fill};
use crate::args::Slurm;
use crate::outcome::{Outcome, Stop};
use crate::output;
use crate::shell::quoted;

const SCRIPT: &str = include_str!("slurm.sh");

/// Prints the batch script or submits it.
pub fn launch(args: &Slurm, order: &Order) -> Outcome<u8> {
    if !checked(&args.run)? {
        return Ok(1);
    }
    let script = script(args, order)?;
    if args.print {
        output::exact(&script);
        return Ok(0);
    }
    let job = submit(&script)?;
    output::out(&format!(
        "submitted as job {job}; `scancel {job}` ends it\n"
    ));
    Ok(0)
}

fn script(args: &Slurm, order: &Order) -> Outcome<String> {
    // An #SBATCH line is a comment to the shell, and no quote holds its end back.
    let mut in_comments = std::iter::once(&order.name).chain(&args.options);
    if let Some(word) = in_comments.find(|word| word.contains(char::is_control)) {
        return Err(Stop::usage(
            format!("{word:?} has a control character, which cannot appear in a batch script"),
            "rename the program, or write the option on one line",
        ));
    }
    let folder = std::env::current_dir()
        .map_err(|e| Stop::failed(format!("no working directory: {e}"), "change to another"))?;
    let words = std::iter::once(executable()?).chain(order.words.iter().cloned());
    let words: Vec<String> = words.map(|word| quoted(&word)).collect();
    // Secrets reach the job with the rest of the environment that sbatch passes on.
    let environment = Environment::of(&args.run).settings;
    let exports = environment
        .iter()
        .map(|(name, value)| format!("export {name}={}", quoted(value)));
    let options = args.options.iter();
    let options = options.map(|option| format!("#SBATCH {}", quoted(option)));
    // Without an amount of its own a job gets one core and a part of the memory.
    let sized = |option: &String| option.starts_with("--cpus") || option.starts_with("-c");
    let machine = if args.options.iter().any(sized) {
        ""
    } else {
        "#SBATCH --exclusive\n#SBATCH --mem=0"
    };
    let gpus = args.machines.gpus;
    let gpus = gpus.map(|gpus| format!("#SBATCH --gpus-per-node={gpus}"));
    let values = [
        ("name", quoted(&order.name)),
        ("nodes", args.machines.nodes.to_string()),
        ("machine", machine.into()),
        ("gpus", gpus.unwrap_or_default()),
        ("options", options.collect::<Vec<_>>().join("\n")),
        ("folder", quoted(&folder.display().to_string())),
        ("environment", exports.collect::<Vec<_>>().join("\n")),
        ("command", words.join(" ")),
    ];
    Ok(fill(SCRIPT, &values))
}

/// Gives the script to sbatch; the job's number.
fn submit(script: &str) -> Outcome<String> {
    let lost = |e: std::io::Error| match e.kind() {
        ErrorKind::NotFound => Stop::failed(
            "`sbatch` is not here",
            "run this on a machine from which SLURM jobs are submitted, or write the script with `--print` \
             and submit it there",
        ),
        _ => Stop::failed(
            format!("`sbatch` cannot be run: {e}"),
            "try `sbatch --version`",
        ),
    };
    let mut child = Command::new("sbatch")
        .arg("--parsable")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .map_err(lost)?;
    if let Some(mut input) = child.stdin.take() {
        // If it does not read on, it says why itself.
        let _ = input.write_all(script.as_bytes());
    }
    let ended = child.wait_with_output().map_err(lost)?;
    if !ended.status.success() {
        return Err(Stop::failed(
            "SLURM does not take the job",
            "options for sbatch go after `--`: `-- --partition=gpu --time=2:00:00`",
        ));
    }
    // `4711`, or `4711;cluster`
    let said = String::from_utf8_lossy(&ended.stdout);
    let job = said.trim().split(';').next().unwrap_or_default();
    Ok(job.into())
}
