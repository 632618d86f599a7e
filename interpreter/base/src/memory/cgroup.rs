//! The memory limits of this process's cgroup and of its ancestors, under cgroup v1 and v2.

use std::fs::read_to_string;
use std::path::{Path, PathBuf};

/// The limit of one cgroup, and the part of it that its processes can still allocate.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Limit {
    pub total: u64,
    pub available: u64,
}

/// The names by which the versions differ.
struct Version {
    file_system: &'static str,
    /// The hierarchy's controller in `/proc/self/cgroup` and in its mount options. The single one of v2 names none.
    controller: &'static str,
    limit_file: &'static str,
    usage_file: &'static str,
    /// The page cache of a cgroup and its descendants in `memory.stat`, without shared memory.
    cache_keys: [&'static str; 2],
}

const VERSIONS: [Version; 2] = [
    Version {
        file_system: "cgroup",
        controller: "memory",
        limit_file: "memory.limit_in_bytes",
        usage_file: "memory.usage_in_bytes",
        cache_keys: ["total_inactive_file", "total_active_file"],
    },
    Version {
        file_system: "cgroup2",
        controller: "",
        limit_file: "memory.max",
        usage_file: "memory.current",
        cache_keys: ["inactive_file", "active_file"],
    },
];

/// All limits that bind this process. SLURM and systemd set them on an ancestor of its cgroup.
pub(super) fn limits() -> Vec<Limit> {
    let read = |path| read_to_string(path).unwrap_or_default();
    limits_of(&read("/proc/self/cgroup"), &read("/proc/self/mountinfo"))
}

fn limits_of(memberships: &str, mounts: &str) -> Vec<Limit> {
    let mut limits = vec![];
    for version in &VERSIONS {
        let Some(cgroup) = memberships.lines().find_map(|line| version.cgroup(line)) else { continue };
        let folders = mounts.lines().filter_map(|mount| version.folders(cgroup, mount)).flatten();
        limits.extend(folders.filter_map(|folder| version.limit(&folder)));
    }
    limits
}

impl Version {
    /// The path in a line `ID:CONTROLLERS:PATH`, if that is this version's hierarchy for memory.
    fn cgroup<'l>(&self, line: &'l str) -> Option<&'l Path> {
        let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
        controllers.split(',').any(|name| name == self.controller).then(|| Path::new(path))
    }

    /// The folders of a cgroup and its ancestors, if a line of `mountinfo` shows them. A container may mount only its own subtree.
    fn folders(&self, cgroup: &Path, mount: &str) -> Option<Vec<PathBuf>> {
        let (place, source) = mount.split_once(" - ")?;
        let mut source = source.split([' ', ',']);
        let is_this_version = source.next()? == self.file_system;
        let has_controller = self.controller.is_empty() || source.any(|option| option == self.controller);
        if !is_this_version || !has_controller {
            return None;
        }

        let mut paths = place.split(' ').skip(3).map(|path| path.replace("\\040", " ").replace("\\134", "\\"));
        let subtree = paths.next()?;
        let mount_point = PathBuf::from(paths.next()?);
        Some(cgroup.strip_prefix(subtree).ok()?.ancestors().map(|path| mount_point.join(path)).collect())
    }

    fn limit(&self, folder: &Path) -> Option<Limit> {
        let number = |file| read_to_string(folder.join(file)).ok()?.trim().parse::<u64>().ok();
        let own_limit = number(self.limit_file)?;
        let stat = read_to_string(folder.join("memory.stat")).unwrap_or_default();
        let field = |key: &str| stat.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix(' ')?.parse().ok());

        // v1 also reports the limits of ancestors outside the mount.
        let total = own_limit.min(field("hierarchical_memory_limit").unwrap_or(u64::MAX));
        // The page cache counts as used but is reclaimed on demand, as `MemAvailable` assumes too.
        let cache: u64 = self.cache_keys.into_iter().filter_map(field).sum();
        let used = number(self.usage_file).unwrap_or(0).saturating_sub(cache);
        Some(Limit { total, available: total.saturating_sub(used) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The total and available bytes of each limit, where `POINT` in `mounts` is a folder with these files.
    fn limits_with(files: &[(&str, &str)], memberships: &str, mounts: &str) -> Vec<(u64, u64)> {
        let point = tempfile::tempdir().unwrap();
        for (path, text) in files {
            let path = point.path().join(path);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
        }
        let limits = limits_of(memberships, &mounts.replace("POINT", point.path().to_str().unwrap()));
        limits.iter().map(|limit| (limit.total, limit.available)).collect()
    }

    #[test]
    fn cgroup_v2_limits_come_from_all_ancestors() {
        let files = [
            ("job/step/task/memory.max", "max\n"),
            ("job/step/memory.max", "600\n"),
            ("job/step/memory.current", "100\n"),
            ("job/memory.max", "1000\n"),
            ("job/memory.current", "900\n"),
            ("job/memory.stat", "file 400\ninactive_file 50\nactive_file 20\n"),
            ("other/memory.max", "5\n"),
        ];
        let mounts = "30 24 0:26 / POINT rw shared:4 - cgroup2 cgroup2 rw,nsdelegate\n";
        assert_eq!(limits_with(&files, "0::/job/step/task\n", mounts), [(600, 500), (1000, 170)]);
        assert_eq!(limits_with(&files, "0::/\n", mounts), []);
    }

    #[test]
    fn cgroup_v1_limit_is_found_in_a_mounted_subtree() {
        let files = [
            ("memory/memory.limit_in_bytes", "9223372036854771712\n"),
            ("memory/memory.usage_in_bytes", "300\n"),
            ("memory/memory.stat", "inactive_file 1\nhierarchical_memory_limit 800\ntotal_inactive_file 100\n"),
        ];
        let mounts = "31 24 0:27 / POINT/cpu rw - cgroup cgroup rw,cpu\n\
                      32 24 0:28 /pod/a:b POINT/memory ro - cgroup cgroup rw,blkio,memory\n";
        assert_eq!(limits_with(&files, "5:cpu:/\n4:blkio,memory:/pod/a:b\n0::/\n", mounts), [(800, 600)]);
    }
}
