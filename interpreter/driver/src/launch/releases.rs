//! The releases of libtorch that rlhf builds against, and the builds that PyTorch publishes of each.
//!
//! `releases.json` lists them, the newest first. `setup/find_libtorch.py` reads it too.

use std::sync::LazyLock;

use serde::Deserialize;

static RELEASES: LazyLock<Vec<Release>> =
    LazyLock::new(|| serde_json::from_str(include_str!("releases.json")).expect("the list of releases is valid"));

/// The build without the libraries that only GPUs need.
const SMALL_BUILD: &str = "small";

/// A release of libtorch, such as 2.14. Its patch versions share one C++ interface.
#[derive(Debug, PartialEq, Eq, Deserialize)]
pub struct Release {
    /// The version that is downloaded, such as `2.14.1`.
    pub(super) version: String,
    /// The builds for GPUs. pip's default index has the first, and PyTorch's own index the others.
    builds: Vec<String>,
}

impl Release {
    /// Finds the release of a version such as `2.14.0+cu130`.
    pub(super) fn of(version: &str) -> Option<&'static Release> {
        RELEASES.iter().find(|release| version.starts_with(&format!("{}.", release.name())))
    }

    /// The major and the minor number, such as `2.14`.
    pub fn name(&self) -> &str {
        self.version.rsplit_once('.').map_or(&self.version, |(name, _)| name)
    }

    pub(super) fn default_build(&self) -> &str {
        &self.builds[0]
    }
}

/// A variant of a release, such as `cu130` for CUDA 13.0.
#[derive(Clone, Copy, Debug)]
pub struct Build {
    pub release: &'static Release,
    pub name: &'static str,
}

impl Build {
    pub(super) fn is_small(self) -> bool {
        self.name == SMALL_BUILD
    }

    pub(super) fn is_on_default_index(self) -> bool {
        self.is_small() || self.name == self.release.default_build()
    }
}

impl std::fmt::Display for Build {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "libtorch {} ({})", self.release.name(), self.name)
    }
}

/// One or more releases, the newest first.
#[derive(Clone, Debug)]
pub struct Releases(Vec<&'static Release>);

impl Releases {
    /// All releases that rlhf builds against.
    pub fn all() -> Releases {
        Releases(RELEASES.iter().collect())
    }

    /// The releases that pass a test, unless none does.
    pub(super) fn matching(test: impl Fn(&Release) -> bool) -> Option<Releases> {
        let releases = Vec::from_iter(RELEASES.iter().filter(|release| test(release)));
        (!releases.is_empty()).then_some(Releases(releases))
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &'static Release> {
        self.0.iter().copied()
    }

    /// The newest release's build for CPUs.
    pub(super) fn small_build(&self) -> Build {
        Build { release: self.0[0], name: SMALL_BUILD }
    }

    /// The newest release's build for GPUs of which nothing is known.
    pub(super) fn default_build(&self) -> Build {
        Build { release: self.0[0], name: self.0[0].default_build() }
    }

    /// Takes the newest release that has one of the `usable` builds, and the first of those that it has.
    pub(super) fn best_build(&self, usable: &[String]) -> Option<Build> {
        self.iter().find_map(|release| {
            let name = usable.iter().find_map(|name| release.builds.iter().find(|build| *build == name))?;
            Some(Build { release, name })
        })
    }
}

impl std::fmt::Display for Releases {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&Vec::from_iter(self.iter().map(Release::name)).join(" or "))
    }
}
