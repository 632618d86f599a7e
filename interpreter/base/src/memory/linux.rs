//! Memory as `/proc` and the cgroup report it.

use super::cgroup;

/// The available memory, capped by what the limits of this process's cgroups leave.
pub fn available() -> Option<u64> {
    Some(cgroup::limits().iter().map(|limit| limit.available).fold(available_on_machine()?, u64::min))
}

/// The memory that the machine can provide without swapping, whatever the limits of this process.
pub fn available_on_machine() -> Option<u64> {
    field_bytes(&read("/proc/meminfo")?, "MemAvailable:")
}

/// The total memory, capped by the limits of this process's cgroups.
pub fn total() -> Option<u64> {
    let total = field_bytes(&read("/proc/meminfo")?, "MemTotal:")?;
    Some(cgroup::limits().iter().map(|limit| limit.total).fold(total, u64::min))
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

#[cfg(test)]
mod tests {
    #[test]
    fn field_bytes_converts_kilobytes() {
        assert_eq!(super::field_bytes("MemTotal: 9 kB\nMemAvailable:   2048 kB\n", "MemAvailable:"), Some(2 << 20));
    }
}
