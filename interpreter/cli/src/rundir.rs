//! The directory of a run and its manifest.

use std::fs::Permissions;
use std::io::{ErrorKind, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use rlhf_lang::graph::{Dtype, Param};
use rlhf_lang::source::Source;
use rlhf_plan::launch::Device;
use rlhf_text::untrusted;
use serde_json::{Map, Value, json};
use sha2::{Digest, Sha256};

use crate::launch::LIBTORCH;
use crate::outcome::{Outcome, Stop};
use crate::program::{self, Program};

/// The folder in a run directory for what belongs to ranks other than 0.
pub const RANKS: &str = "ranks";

/// What the plan of a run was expected to do.
pub const FORECAST: &str = "forecast.json";

/// Where the run directory is when several processes were started for the run and have to find it without
/// speaking to each other: `wanted`, or one named after the `job` that started them.
pub fn shared(wanted: Option<&Path>, program: &str, job: Option<&str>) -> Option<PathBuf> {
    let named = || Some(Path::new("runs").join(format!("{program}-job-{}", job?)));
    wanted.map(PathBuf::from).or_else(named)
}

/// Makes the directory: `wanted`, which must be absent or empty, or the next free
/// `runs/<program>-<n>` under the working directory. Other ranks may have begun to write their logs.
pub fn create(wanted: Option<&Path>, program: &str) -> Outcome<PathBuf> {
    let fail = |path: &Path, error: std::io::Error| {
        Stop::failed(
            format!(
                "the run directory `{}` cannot be made: {error}",
                path.display()
            ),
            "`--out DIR` names another place",
        )
    };
    if let Some(path) = wanted {
        let entries = match std::fs::read_dir(path) {
            Ok(entries) => entries,
            Err(e) if e.kind() == ErrorKind::NotFound => {
                std::fs::create_dir_all(path).map_err(|e| fail(path, e))?;
                return Ok(path.into());
            }
            Err(e) => return Err(fail(path, e)),
        };
        let full = entries.flatten().any(|entry| entry.file_name() != RANKS);
        return match full {
            false => Ok(path.into()),
            true => Err(Stop::usage(
                format!("the run directory `{}` is not empty", path.display()),
                "name another with `--out`, or leave `--out` away for the next free one in `runs/`; `--continue` goes on with the \
                 run that is there",
            )),
        };
    }
    let runs = Path::new("runs");
    std::fs::create_dir_all(runs).map_err(|e| fail(runs, e))?;
    for n in last_number(runs, program) + 1.. {
        let path = runs.join(format!("{program}-{n}"));
        match std::fs::create_dir(&path) {
            Ok(()) => return Ok(path),
            // Another run took the number in this moment.
            Err(e) if e.kind() == ErrorKind::AlreadyExists => {}
            Err(e) => return Err(fail(&path, e)),
        }
    }
    Err(Stop::failed(
        "every number is taken in `runs/`",
        "name a directory with `--out`",
    ))
}

/// The directory of a run that another process keeps, with a folder for the ranks of this one: where it is
/// `expected`, on this machine's own disk if the machines share none, or else a temporary one.
pub fn join(expected: Option<PathBuf>) -> Outcome<PathBuf> {
    let made = expected.filter(|path| untrusted::folder(&path.join(RANKS)).is_ok());
    if let Some(path) = made {
        return Ok(path);
    }
    let folder = tempfile::Builder::new().prefix("rlhf-").tempdir();
    // Its logs are read after the run, so it stays.
    let folder = folder.map(tempfile::TempDir::keep);
    folder
        .and_then(|path| std::fs::create_dir(path.join(RANKS)).map(|()| path))
        .map_err(|e| Stop::failed(format!("no temporary folder: {e}"), "set TMPDIR"))
}

fn last_number(runs: &Path, program: &str) -> u32 {
    let entries = std::fs::read_dir(runs).into_iter().flatten();
    let numbers = entries.filter_map(|e| {
        let name = e.ok()?.file_name().into_string().ok()?;
        name.strip_prefix(program)?.strip_prefix('-')?.parse().ok()
    });
    numbers.max().unwrap_or(0)
}

/// What a run was: enough to start it again.
#[derive(Debug)]
pub struct Manifest {
    object: Map<String, Value>,
    path: PathBuf,
}

/// What the manifest records beside the program.
#[derive(Debug)]
pub struct Facts<'a> {
    /// The libraries of the program's folder that it imports.
    pub libraries: Vec<&'a Source>,
    /// Params with their values.
    pub params: &'a [Param],
    /// The seed.
    pub seed: u64,
    /// Iterations asked for on the command line.
    pub iterations: Option<usize>,
    /// What models are on.
    pub device: Device,
    /// Parameter type of models that do not say.
    pub dtype: Dtype,
    /// Threads.
    pub threads: usize,
    /// Name and directory of each model.
    pub checkpoints: Vec<(String, PathBuf)>,
}

impl Manifest {
    /// Writes `manifest.json` and, beside it, the texts of the program and of its libraries.
    pub fn write(dir: &Path, program: &Program, facts: &Facts) -> std::io::Result<Manifest> {
        put(&dir.join("program.rlhf"), program.text.as_bytes())?;
        let mut libraries = vec![];
        for (i, library) in facts.libraries.iter().enumerate() {
            // Numbered, since two folders may each have a library of the same name.
            let stem = Path::new(&library.name).file_name().unwrap_or_default();
            let copy = format!("{}-{}", i + 1, stem.to_string_lossy());
            untrusted::folder(&dir.join("libraries"))?;
            put(&dir.join("libraries").join(&copy), library.text.as_bytes())?;
            libraries.push(json!({
                "file": library.name,
                "copy": format!("libraries/{copy}"),
                "sha256": sha256(&library.text),
            }));
        }
        let mut params = Map::new();
        let mut overridden = vec![];
        for param in facts.params {
            params.insert(param.name.clone(), json!(param.value));
            if param.overridden {
                overridden.push(param.name.clone());
            }
        }
        let checkpoints: Map<String, Value> = facts
            .checkpoints
            .iter()
            .map(|(name, path)| (name.clone(), path.display().to_string().into()))
            .collect();
        let object = json!({
            "format_version": 1,
            "program": { "name": program.stem, "file": program.name, "sha256": sha256(&program.text) },
            "libraries": libraries,
            "params": params,
            "overridden": overridden,
            "seed": facts.seed,
            "iterations": facts.iterations,
            "device": facts.device,
            "dtype": facts.dtype,
            "threads": facts.threads,
            "checkpoints": checkpoints,
            "versions": { "rlhf": env!("CARGO_PKG_VERSION"), "libtorch": LIBTORCH },
            "started": now(),
        });
        let manifest = Manifest {
            object: match object {
                Value::Object(object) => object,
                _ => Map::new(),
            },
            path: dir.join("manifest.json"),
        };
        manifest.save()?;
        Ok(manifest)
    }

    /// That of a run that goes on after an iteration.
    pub fn go_on(dir: &Path, iteration: usize) -> std::io::Result<Manifest> {
        let path = dir.join("manifest.json");
        let mut object: Map<String, Value> =
            serde_json::from_str(&std::fs::read_to_string(&path)?)?;
        object.remove("ended");
        object.remove("outcome");
        let again = json!({ "after_iteration": iteration, "at": now() });
        match object.get_mut("resumed").and_then(Value::as_array_mut) {
            Some(list) => list.push(again),
            None => drop(object.insert("resumed".into(), json!([again]))),
        }
        let manifest = Manifest { object, path };
        manifest.save()?;
        Ok(manifest)
    }

    /// Adds how the run ended.
    pub fn finish(&mut self, outcome: Value) -> std::io::Result<()> {
        self.object.insert("ended".into(), now().into());
        self.object.insert("outcome".into(), outcome);
        self.save()
    }

    fn save(&self) -> std::io::Result<()> {
        let text = serde_json::to_string_pretty(&self.object)?;
        put(&self.path, (text + "\n").as_bytes())
    }
}

/// Writes a file as a whole, or leaves what was there. Several processes may do so at once, and a link is replaced, not
/// followed.
pub fn put(path: &Path, bytes: &[u8]) -> std::io::Result<()> {
    // The user's umask decides, as for any other file.
    let mut fresh = tempfile::Builder::new()
        .permissions(Permissions::from_mode(0o666))
        .tempfile_in(program::parent(path))?;
    fresh.as_file_mut().write_all(bytes)?;
    fresh.as_file().sync_all()?;
    fresh.persist(path)?;
    Ok(())
}

/// The SHA-256 digest of a text, in hexadecimal digits.
pub fn sha256(text: &str) -> String {
    let digest = Sha256::digest(text);
    digest.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// The time in UTC; a clock that was never set may be before all that can be written.
fn now() -> String {
    let time = SystemTime::now().max(SystemTime::UNIX_EPOCH);
    humantime::format_rfc3339_seconds(time).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_next_number_follows_the_largest() {
        let runs = tempfile::tempdir().expect("a temporary directory");
        for name in ["grpo-2", "grpo-10", "grpo-big-77", "ppo-30", "grpo-x"] {
            std::fs::create_dir(runs.path().join(name)).expect("a folder");
        }
        assert_eq!(last_number(runs.path(), "grpo"), 10);
        assert_eq!(last_number(runs.path(), "dpo"), 0);
    }
}
