//! Creation of run directories.

use std::ffi::OsStr;
use std::fs::create_dir_all;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use rlhf_base::owner::{LOCK, OWNER};
use rlhf_base::untrusted;
use rlhf_plan::job::RANKS;

use crate::{Error, Result};

/// Returns the directory that a run's processes agree on without communicating: `wanted`, or one named after their `job`.
pub fn shared(wanted: Option<&Path>, program: &str, job: Option<&str>) -> Option<PathBuf> {
    let named = || Some(Path::new("runs").join(format!("{program}-job-{}", job?)));
    wanted.map(PathBuf::from).or_else(named)
}

/// Creates the directory: `wanted`, which must be absent or empty, or the next free `runs/<program>-<n>` under the working
/// directory. Logs that other ranks have begun to write do not count.
pub fn create(wanted: Option<&Path>, program: &str) -> Result<PathBuf> {
    let fail = |path: &Path, error: std::io::Error| {
        Error::failed(
            format!("the run directory `{}` cannot be created: {error}", path.display()),
            "`--out DIR` chooses another directory",
        )
    };

    if let Some(path) = wanted {
        check_unused(path)?;
        create_dir_all(path).and_then(|()| std::fs::read_dir(path)).map_err(|e| fail(path, e))?;
        return Ok(path.into());
    }

    let runs = Path::new("runs");
    create_dir_all(runs).map_err(|e| fail(runs, e))?;
    for number in last_number(runs, program) + 1.. {
        let path = runs.join(format!("{program}-{number}"));
        match std::fs::create_dir(&path) {
            Ok(()) => return Ok(path),
            // Another run has just taken this number.
            Err(e) if e.kind() == ErrorKind::AlreadyExists => {}
            Err(e) => return Err(fail(&path, e)),
        }
    }
    Err(Error::failed("every number is taken in `runs/`", "name a directory with `--out`"))
}

/// Refuses a directory that has files of an earlier run, or of anything else.
pub fn check_unused(path: &Path) -> Result<()> {
    let mut names = std::fs::read_dir(path).into_iter().flatten().flatten().map(|entry| entry.file_name());
    if names.all(|name| name == RANKS || is_leftover(&name)) {
        return Ok(());
    }
    Err(Error::usage(
        format!("the run directory `{}` is not empty", path.display()),
        "name another with `--out`, or omit `--out` for the next free one in `runs/`; `--continue` resumes the \
         existing run",
    ))
}

/// Whether a directory with this entry still counts as empty. Such entries are the files of the lock, the folder of
/// stored Python objects, and the `.tmpXXXXXX` that [`rlhf_base::disk::put`] leaves if its process is killed.
pub fn is_leftover(name: &OsStr) -> bool {
    let random = name.to_str().and_then(|name| name.strip_prefix(".tmp"));
    random.is_some_and(|random| random.len() == 6)
        || name == LOCK
        || name == OWNER
        || name == crate::python_objects::FROM_PYTHON
}

/// Returns the directory in which a process without rank 0 keeps its ranks' logs. That is `expected`, which is created
/// locally if the nodes share no disk. If it is unknown or cannot be created, a temporary directory takes its place.
pub fn join(expected: Option<PathBuf>) -> Result<PathBuf> {
    let usable = expected.filter(|path| untrusted::folder(&path.join(RANKS)).is_ok());
    if let Some(path) = usable {
        return Ok(path);
    }

    let folder = tempfile::Builder::new().prefix("rlhf-").tempdir();
    // The directory is kept, since its logs are read after the run.
    let folder = folder.map(tempfile::TempDir::keep);
    folder.and_then(|path| std::fs::create_dir(path.join(RANKS)).map(|()| path)).map_err(Error::no_temp_dir)
}

fn last_number(runs: &Path, program: &str) -> u32 {
    let entries = std::fs::read_dir(runs).into_iter().flatten();
    let numbers = entries.filter_map(|e| {
        let name = e.ok()?.file_name().into_string().ok()?;
        name.strip_prefix(program)?.strip_prefix('-')?.parse().ok()
    });
    numbers.max().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_run_number_is_the_largest_among_runs_of_the_same_program() {
        let runs = tempfile::tempdir().expect("a temporary directory");
        for name in ["grpo-2", "grpo-10", "grpo-big-77", "ppo-30", "grpo-x"] {
            std::fs::create_dir(runs.path().join(name)).expect("a folder");
        }

        assert_eq!(last_number(runs.path(), "grpo"), 10);
        assert_eq!(last_number(runs.path(), "dpo"), 0);
    }
}
