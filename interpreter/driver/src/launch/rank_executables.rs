//! The executables of the ranks. Each runs only with the release of libtorch that it was built against.

use std::fs::File;
use std::path::{Path, PathBuf};

use object::{Object, ObjectSection, ReadCache};

use super::releases::{Release, Releases};
use crate::{Error, Result};

const NAME: &str = "rlhf-rank";
/// The second executable of a released wheel. It links an older release, which has builds for CUDA 12.
const CUDA_12_NAME: &str = "rlhf-rank-cu12";

/// The section in which `kernels/src/libtorch.cpp` records the release of libtorch.
const RELEASE_SECTION: &str = "rlhf_libtorch";

/// One or more executables that can start a rank.
#[derive(Clone, Debug)]
pub(super) struct RankExecutables(Vec<RankExecutable>);

#[derive(Clone, Debug)]
struct RankExecutable {
    path: PathBuf,
    /// `None` for a file without that record, such as a script that starts the rank. It is given any release.
    release: Option<String>,
}

impl RankExecutables {
    /// Takes `named`, else `RLHF_RANK`, else the executables beside the current one.
    pub fn find(named: Option<&Path>) -> Result<RankExecutables> {
        let paths = named.map_or_else(find_paths, |path| Ok(vec![path.into()]))?;
        let read = |path: PathBuf| RankExecutable { release: linked_release(&path), path };
        Ok(RankExecutables(paths.into_iter().map(read).collect()))
    }

    /// The releases for which there is an executable.
    pub fn releases(&self) -> Result<Releases> {
        Releases::matching(|release| self.0.iter().any(|executable| executable.accepts(release))).ok_or_else(|| {
            Error::failed(format!("`{}` is of another version", self.0[0].path.display()), "build or install it again")
        })
    }

    /// The executable for a release. A libtorch that states none gets the first.
    pub fn path_for(&self, release: Option<&Release>) -> &Path {
        let matching = self.0.iter().find(|executable| release.is_none_or(|release| executable.accepts(release)));
        &matching.unwrap_or(&self.0[0]).path
    }
}

impl RankExecutable {
    fn accepts(&self, release: &Release) -> bool {
        self.release.as_deref().is_none_or(|linked| linked == release.name())
    }
}

/// The releases of libtorch that this installation's ranks can use. Without a rank executable, none is ruled out.
pub fn supported_releases() -> Releases {
    RankExecutables::find(None).and_then(|executables| executables.releases()).unwrap_or_else(|_| Releases::all())
}

fn find_paths() -> Result<Vec<PathBuf>> {
    if let Some(path) = std::env::var_os("RLHF_RANK").map(PathBuf::from) {
        let message = format!("RLHF_RANK is not a file: {}", path.display());
        let missing = || Error::failed(message, "unset it to use the `rlhf-rank` next to `rlhf`");
        return path.is_file().then(|| vec![path]).ok_or_else(missing);
    }

    let current = std::env::current_exe().and_then(|exe| exe.canonicalize());
    let siblings = current.iter().flat_map(|exe| [NAME, CUDA_12_NAME].map(|name| exe.with_file_name(name)));
    let paths = Vec::from_iter(siblings.filter(|path| path.is_file()));
    if paths.is_empty() {
        return Err(Error::failed(
            "`rlhf-rank`, the training executable, was not found next to `rlhf`",
            "`pip install PATH-TO-CHECKOUT` installs both, with libtorch; so does `./rlhf` in a checkout. `cargo install` \
             needs `--features rank`, and LIBTORCH set to the folder of torch. Set RLHF_RANK to use one elsewhere",
        ));
    }
    Ok(paths)
}

fn linked_release(executable: &Path) -> Option<String> {
    let contents = ReadCache::new(File::open(executable).ok()?);
    let file = object::File::parse(&contents).ok()?;
    let bytes = file.section_by_name(RELEASE_SECTION)?.data().ok()?;
    Some(String::from_utf8_lossy(bytes).trim_end_matches('\0').into())
}
