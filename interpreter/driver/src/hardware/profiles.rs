//! Profile files, which store the measurements of `rlhf profile`.

use std::path::{Path, PathBuf};

use rlhf_base::disk;
use rlhf_plan::estimate::machine::{FORMAT_VERSION, Machine};

use crate::hardware::gpus::Gpu;
use crate::hardware::machine;
use crate::{Error, Result};

/// Returns the path of this CPU's profile; `None` without a cache directory. It is named after the CPU, as machines may share a
/// home.
pub fn of_cores() -> Option<PathBuf> {
    file(&format!("{} {}", machine::cpu_name(), machine::all_cores()))
}

/// Returns the path of this GPU model's profile.
pub fn of_gpus(first: &Gpu) -> Option<PathBuf> {
    file(&first.name)
}

/// Returns the path of the profile of several machines, given that of one of them.
pub fn of_cluster(single: &Path) -> PathBuf {
    single.with_extension("cluster.json")
}

fn file(name: &str) -> Option<PathBuf> {
    let name = name.replace(|c: char| !c.is_ascii_alphanumeric(), "-");
    Some(disk::cache("profile")?.join(name.to_ascii_lowercase() + ".json"))
}

/// Whether a text is a profile of any format version.
pub fn is_one(text: &str) -> bool {
    let read: Result<serde_json::Value, _> = serde_json::from_str(text);
    read.is_ok_and(|profile| profile["processor"].is_string())
}

/// Reads a profile.
pub fn read(path: &Path) -> Result<Machine> {
    parse(path).map_err(|why| Error::failed(why, "`rlhf profile` writes a new one"))
}

/// Reads a profile. The error names the file and its fault.
pub(super) fn parse(path: &Path) -> Result<Machine, String> {
    let invalid = |why: String| format!("`{}` is not a profile for this version: {why}", path.display());
    let text = std::fs::read_to_string(path).map_err(|e| format!("cannot read `{}`: {e}", path.display()))?;
    let profile: Machine = serde_json::from_str(&text).map_err(|e| invalid(e.to_string()))?;

    match profile.format_version {
        FORMAT_VERSION if profile.is_sound() => Ok(profile),
        FORMAT_VERSION => Err(invalid("it contains impossible measurements".into())),
        other => Err(invalid(format!("its format is {other}"))),
    }
}

/// Writes a profile atomically.
pub fn write(path: &Path, profile: &Machine) -> Result<()> {
    let written = || -> std::io::Result<()> {
        std::fs::create_dir_all(disk::parent(path))?;
        disk::put(path, &serde_json::to_vec(profile)?)
    };
    written().map_err(|e| Error::unwritable(path, e, "name another file: `--output profile.json`"))
}
