//! Memory as `/proc` and the cgroup report it.

/// The smaller of the available memory and the cgroup's remaining limit.
pub fn available() -> Option<u64> {
    let free = field_bytes(&read("/proc/meminfo")?, "MemAvailable:")?;
    Some(free.min(cgroup_available().unwrap_or(u64::MAX)))
}

/// The total memory, capped by the cgroup's limit.
pub fn total() -> Option<u64> {
    let total = field_bytes(&read("/proc/meminfo")?, "MemTotal:")?;
    Some(total.min(cgroup_limit().unwrap_or(u64::MAX)))
}

/// The resident memory of this process.
pub fn resident() -> Option<u64> {
    field_bytes(&read("/proc/self/status")?, "VmRSS:")
}

/// The peak resident memory of this process.
pub fn peak_resident() -> Option<u64> {
    field_bytes(&read("/proc/self/status")?, "VmHWM:")
}

/// The address space that this process uses.
pub fn mapped() -> Option<u64> {
    field_bytes(&read("/proc/self/status")?, "VmSize:")
}

fn read(path: &str) -> Option<String> {
    std::fs::read_to_string(path).ok()
}

/// Reads a line such as `MemTotal: 2048 kB`, in bytes.
fn field_bytes(text: &str, name: &str) -> Option<u64> {
    let line = text.lines().find_map(|line| line.strip_prefix(name))?;
    let kilobytes: u64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
    Some(kilobytes * 1024)
}

fn cgroup_limit() -> Option<u64> {
    read("/sys/fs/cgroup/memory.max")?.trim().parse().ok()
}

fn cgroup_available() -> Option<u64> {
    let used: u64 = read("/sys/fs/cgroup/memory.current")?.trim().parse().ok()?;

    // The page cache counts as used but is reclaimed on demand.
    let stat = read("/sys/fs/cgroup/memory.stat").unwrap_or_default();
    let cache = stat.lines().find_map(|line| line.strip_prefix("inactive_file "));
    let cache: u64 = cache.and_then(|bytes| bytes.trim().parse().ok()).unwrap_or(0);

    Some(cgroup_limit()?.saturating_sub(used.saturating_sub(cache)))
}

#[cfg(test)]
mod tests {
    #[test]
    fn field_bytes_converts_kilobytes() {
        assert_eq!(super::field_bytes("MemTotal: 9 kB\nMemAvailable:   2048 kB\n", "MemAvailable:"), Some(2 << 20));
    }
}
