//! Objects from Python. A param's value can be a table or a function, which the package writes to a file in
//! [`FROM_PYTHON`]: a *stored object*.

use std::io;
use std::path::{Path, PathBuf};

use rlhf_base::{disk, untrusted};
use rlhf_lang::graph::{Graph, Param, RewardSource};

/// The folder in which the Python package stores objects; a run directory has a copy of the same name.
///
/// Paths in params begin at this folder, and its files are named by digest, so a param's value is the same anywhere.
pub const FROM_PYTHON: &str = rlhf_data::FROM_PYTHON;

/// Splits the path of a stored object, `PARENT/FROM_PYTHON/NAME-DIGEST.EXT`, into `PARENT/` and the rest. Returns
/// `None` for any other path.
pub fn split_stored(path: &str) -> Option<(&str, &str)> {
    let (folder, name) = path.rsplit_once('/')?;
    let (_, digest) = name.split_once('.')?.0.rsplit_once('-')?;
    let is_digest = digest.len() == 12 && digest.bytes().all(|byte| byte.is_ascii_hexdigit());
    let parent =
        folder.strip_suffix(FROM_PYTHON).filter(|parent| is_digest && (parent.is_empty() || parent.ends_with('/')))?;
    Some(path.split_at(parent.len()))
}

/// A path in the form that does not depend on where [`FROM_PYTHON`] is.
pub fn portable(path: &str) -> &str {
    split_stored(path).map_or(path, |(_, rest)| rest)
}

/// Makes the graph read each stored object from the folder [`FROM_PYTHON`] in `dir`, if the object's file exists there.
pub fn locate(graph: &mut Graph, dir: &Path) {
    for path in stored_paths(graph) {
        if let Ok(file) = dir.join(portable(path)).canonicalize() {
            *path = file.display().to_string();
        }
    }
}

/// Copies the objects that a run reads into its directory, and makes `graph` read the copies.
pub fn store(graph: &mut Graph, out: &Path) -> io::Result<()> {
    for path in stored_paths(graph).into_iter().map(|path| PathBuf::from(&*path)) {
        untrusted::folder(&out.join(FROM_PYTHON))?;
        let library = path.with_file_name("cloudpickle.zip");
        for file in [library, path].iter().filter(|file| file.exists()) {
            let copy = out.join(FROM_PYTHON).join(file.file_name().unwrap_or_default());
            if copy.canonicalize().ok() != Some(file.canonicalize()?) {
                // A pickled function's globals may hold secrets. The copy keeps the temporary file's owner-only
                // permissions.
                let mut staged = tempfile::NamedTempFile::new_in(disk::parent(&copy))?;
                io::copy(&mut std::fs::File::open(file)?, staged.as_file_mut())?;
                staged.as_file().sync_all()?;
                staged.persist(copy)?;
            }
        }
    }
    locate(graph, out);
    Ok(())
}

/// Returns the graph's paths of data and of Python code that an override has set to a stored object.
fn stored_paths(graph: &mut Graph) -> Vec<&mut String> {
    let code = graph.rewards.iter_mut().filter_map(|reward| match &mut reward.source {
        RewardSource::Python { file, .. } => Some(file),
        _ => None,
    });
    let sources = Vec::from_iter(graph.params.iter().filter_map(Param::source));
    let is_given =
        |path: &str| split_stored(path).is_some_and(|(_, rest)| sources.iter().any(|given| given.contains(rest)));
    graph.data.iter_mut().map(|data| &mut data.path).chain(code).filter(|path| is_given(path)).collect()
}
