//! Finds a libtorch that suits a job, so that nobody has to set a library path.
//!
//! The order is `LIBTORCH`, an installed torch, rlhf's cache, and a download into that cache.
//!
//! The errors of the `check_*` methods continue a sentence that begins with the folder's path: "… has no lib/libtorch_cpu.so".

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::{Mutex, PoisonError};

use rlhf_base::{disk, secrets};
use rlhf_workers::process::environment::LIBRARY_PATH;
use rlhf_workers::python::isolate;

use super::releases::{Build, Release, Releases};
use super::{Target, library_path};
use crate::{Error, Result, script};

/// Prints torch's folder without importing it, which would take seconds. The working directory is left out of the search.
const LOCATE_TORCH_SCRIPT: &str = "import sys; sys.path = [p for p in sys.path if p]; import importlib.util as u; \
                   s = u.find_spec('torch'); print(s.submodule_search_locations[0] if s else '')";

/// Loads the CUDA library as a rank does, which needs no GPU and no driver.
const LOAD_CUDA_SCRIPT: &str = "import ctypes, os; ctypes.CDLL('libtorch_cuda.so'); os._exit(0)";

const INSTALL_SCRIPT: &str = include_str!("install_libtorch.py");

/// A copy of libtorch.
#[derive(Clone, Debug)]
pub struct Libtorch {
    /// The folder that holds `lib`.
    pub folder: PathBuf,
    /// Version with its build, such as `2.16.0+cu132`, if the folder states one.
    pub version: Option<String>,
}

impl Libtorch {
    /// Returns the first libtorch of one of `releases` that suits the target, and downloads one if there is none.
    pub fn find(target: &Target, releases: &Releases) -> Result<Libtorch> {
        let mut rejections = vec![];
        if let Some(torch) = Libtorch::search(target, releases, &mut rejections)? {
            return Ok(torch);
        }

        Libtorch::download(target.best_build(releases)?).map_err(|mut error| {
            for help in error.diagnostics.iter_mut().filter_map(|diagnostic| diagnostic.help.as_mut()) {
                help.push_str(
                    "\nyou can also run `rlhf setup` on another machine, with `--cuda VERSION` for GPUs, and share or copy \
                     its RLHF_CACHE",
                );
                help.extend(rejections.iter().map(|rejection| format!("\n{rejection}")));
            }
            error
        })
    }

    /// [`Libtorch::find`] without the download.
    pub fn installed(target: &Target, releases: &Releases) -> Result<Option<Libtorch>> {
        Libtorch::search(target, releases, &mut vec![])
    }

    /// The build of the libtorch that `LIBTORCH` names, such as `cu130`.
    pub fn named_build() -> Option<String> {
        let version = Libtorch::at(std::env::var_os("LIBTORCH").filter(|folder| !folder.is_empty())?.into()).version?;
        version.split_once('+').map(|(_, build)| build.to_owned())
    }

    /// Downloads a build into the cache, unless it is there, and tests it.
    pub fn download(build: Build) -> Result<Libtorch> {
        let arguments = [&build.release.version, build.name, build.release.default_build()];
        let output = script::run(INSTALL_SCRIPT, |command| command.args(arguments).stderr(Stdio::inherit()));
        let torch = script::answer(output).map(|folder| Libtorch::at(folder.into())).map_err(|_| {
            Error::failed(
                format!("{build} is not on this machine, and could not be downloaded"),
                format!("that needs Python and {}", describe_indexes(build)),
            )
        })?;

        let target = if build.is_small() { Target::Cpu } else { Target::RemoteGpus };
        torch.check_candidate(&target, &Releases::all()).map_err(|reason| {
            let help = format!("delete {} to download it again", disk::parent(&torch.folder).display());
            Error::failed(format!("{} {reason}", torch.folder.display()), help)
        })?;
        Ok(torch)
    }

    /// The release, if the folder states a version that rlhf knows.
    pub fn release(&self) -> Option<&'static Release> {
        Release::of(self.version.as_deref()?)
    }

    /// Returns the folders to prepend to the library path.
    pub fn libraries(&self) -> Vec<PathBuf> {
        // The wheel's CUDA libraries: libtorch_cpu needs libcudart even without a GPU. CUDA 13's share `nvidia/cu13`; CUDA 12's
        // have a folder each.
        let packages = entries(&self.folder.with_file_name("nvidia"));
        let folders = [self.folder.clone()].into_iter().chain(packages).map(|package| package.join("lib"));
        folders.filter(|folder| folder.is_dir()).collect()
    }

    /// Reads the version, which wheels state in `version.py`, archives in `build-version`, and other builds only in a header.
    fn at(folder: PathBuf) -> Libtorch {
        let read = |name: &str| std::fs::read_to_string(folder.join(name)).ok();
        let of_wheel = || {
            let text = read("version.py")?;
            let line = text.lines().find(|line| line.starts_with("__version__"))?;
            line.split(['\'', '"']).nth(1).map(String::from)
        };
        let of_archive = || Some(read("build-version")?.trim().into());
        let of_header = || read("include/torch/headeronly/version.h")?.split('"').nth(1).map(String::from);
        let version = of_wheel().or_else(of_archive).or_else(of_header);
        Libtorch { folder, version }
    }

    /// Looks on this machine, and adds a line to `rejections` for each libtorch that it passes over.
    fn search(target: &Target, releases: &Releases, rejections: &mut Vec<String>) -> Result<Option<Libtorch>> {
        if let Some(torch) = Libtorch::named(target, releases)? {
            return Ok(Some(torch));
        }

        let installed = script::pythons().into_iter().filter_map(|python| torch_of(&python));
        let cache = disk::cache("libtorch");
        let versions = cache.iter().flat_map(|cache| releases.iter().map(|release| cache.join(&release.version)));
        let mut builds = Vec::from_iter(versions.flat_map(|version| entries(&version)));
        // The best build for the target is tried first, since `false` sorts before `true`.
        builds.sort_by_cached_key(|build| {
            !target
                .best_build(releases)
                .is_ok_and(|best| build.ends_with(Path::new(&best.release.version).join(best.name)))
        });
        let cached = builds.iter().map(|build| build.join("torch"));

        let mut seen = BTreeSet::new();
        for folder in installed.chain(cached).filter(|folder| folder.is_dir()) {
            let is_new = seen.insert(folder.clone());
            if !is_new {
                continue;
            }

            let torch = Libtorch::at(folder);
            match torch.check_candidate(target, releases) {
                Ok(()) => return Ok(Some(torch)),
                Err(reason) => rejections.push(format!("{} {reason}", torch.folder.display())),
            }
        }
        Ok(None)
    }

    /// Returns the libtorch that the variable `LIBTORCH` names, if it is set. One that does not suit the target is an
    /// error: the search does not go on. A pre-release is accepted here, since rlhf may have been built against it.
    pub(crate) fn named(target: &Target, releases: &Releases) -> Result<Option<Libtorch>> {
        let Some(torch) = disk::path_from_env("LIBTORCH").map(Libtorch::at) else { return Ok(None) };
        let checked = torch.check_build(target, releases).and_then(|()| match target {
            Target::RemoteGpus => torch.check_cuda_loads(),
            // A rank of this machine loads it at once, and reports the same reason.
            Target::Cpu | Target::Gpus(_) => Ok(()),
        });
        let Err(reason) = checked else { return Ok(Some(torch)) };

        // If no build suits the GPUs, unsetting the variable would not help.
        target.best_build(releases)?;
        let help = format!("it must name the folder of a libtorch {releases} for this job; unset it to use rlhf's own");
        Err(Error::failed(format!("LIBTORCH={} {reason}", torch.folder.display()), help))
    }

    /// Checks a libtorch that was found or downloaded: it must be a release that suits the target, and load for GPUs.
    fn check_candidate(&self, target: &Target, releases: &Releases) -> Result<(), String> {
        self.check_build(target, releases)?;

        // Pre-releases, such as NGC's 2.13.0a0, have another C++ interface.
        let is_release =
            |version: &str| version.chars().take_while(|c| *c != '+').all(|c| c.is_ascii_digit() || c == '.');
        if let Some(version) = self.version.as_deref().filter(|version| !is_release(version)) {
            return Err(format!("is libtorch {version}, which is not a release"));
        }

        match target {
            Target::Cpu => Ok(()),
            Target::Gpus(_) | Target::RemoteGpus => self.check_cuda_loads(),
        }
    }

    /// Compares the stated version with `releases`, and the stated build with the target's GPUs and driver.
    fn check_build(&self, target: &Target, releases: &Releases) -> Result<(), String> {
        let library = format!("lib/libtorch_cpu{}", std::env::consts::DLL_SUFFIX);
        if !self.folder.join(&library).is_file() {
            return Err(format!("has no {library}"));
        }

        let Some(version) = &self.version else { return Ok(()) };
        if !releases.iter().any(|release| Some(release) == self.release()) {
            return Err(format!("is libtorch {version}, but rlhf was built against {releases}"));
        }

        if let (Target::Gpus(gpus), Some((_, build))) = (target, version.split_once('+'))
            && let Some(obstacle) = gpus.iter().find_map(|gpu| gpu.obstacles.get(build))
        {
            return Err(format!("is libtorch {version}, which {obstacle}"));
        }
        Ok(())
    }

    fn check_cuda_loads(&self) -> Result<(), String> {
        // Loading takes a second, and a sweep or the doctor starts many ranks.
        static LOADED: Mutex<BTreeSet<PathBuf>> = Mutex::new(BTreeSet::new());
        let mut loaded = LOADED.lock().unwrap_or_else(PoisonError::into_inner);
        if loaded.contains(&self.folder) {
            return Ok(());
        }

        // The loader might find the library of another torch on the user's path.
        if !self.folder.join("lib/libtorch_cuda.so").is_file() {
            return Err("cannot use GPUs: it has no lib/libtorch_cuda.so".into());
        }
        let output =
            script::run(LOAD_CUDA_SCRIPT, |command| command.env(LIBRARY_PATH, library_path(&self.libraries())));
        script::answer(output)
            .map_err(|reason| format!("cannot use GPUs: {}", reason.trim_start_matches("OSError: ")))?;

        loaded.insert(self.folder.clone());
        Ok(())
    }
}

/// Names the package indexes from which `install_libtorch.py` takes a build.
fn describe_indexes(build: Build) -> String {
    if build.is_on_default_index() {
        return "pip's package index".into();
    }

    let build = build.name;
    match std::env::var("RLHF_TORCH_INDEX").unwrap_or_default().trim_end_matches('/') {
        "" => format!("PyTorch's own package index for {build}; RLHF_TORCH_INDEX names a mirror of it"),
        index => secrets::mask(&format!("the package index {index}/{build}, from RLHF_TORCH_INDEX")),
    }
}

fn torch_of(python: &str) -> Option<PathBuf> {
    let output = isolate(&mut Command::new(python)).args(["-c", LOCATE_TORCH_SCRIPT]).stdin(Stdio::null()).output();
    script::answer(output.ok()).ok().map(PathBuf::from)
}

/// Lists a folder, which may be missing.
fn entries(folder: &Path) -> BTreeSet<PathBuf> {
    std::fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path()).collect()
}
