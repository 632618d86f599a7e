//! What this machine has: memory and cores.

/// Bytes that can still be taken, where the system says: the smaller of what is free and of what the
/// control group allows.
pub fn available_memory() -> Option<u64> {
    let free = kilobytes(&read("/proc/meminfo")?, "MemAvailable:")?;
    Some(match group_memory() {
        Some(limit) => free.min(limit),
        None => free,
    })
}

/// All memory that this machine lets its processes take, in bytes, where the system says.
pub fn all_memory() -> Option<u64> {
    let all = kilobytes(&read("/proc/meminfo")?, "MemTotal:")?;
    let limit = read("/sys/fs/cgroup/memory.max").and_then(|text| text.trim().parse().ok());
    Some(limit.map_or(all, |limit: u64| all.min(limit)))
}

/// Cores that this process may use, as [`threads`] counts them.
pub fn all_cores() -> usize {
    threads(1, 1)
}

/// What the system calls the processor.
pub fn processor() -> String {
    let info = read("/proc/cpuinfo").unwrap_or_default();
    let line = info.lines().find(|line| line.starts_with("model name"));
    let name = line.and_then(|line| Some(line.split_once(':')?.1.trim()));
    name.unwrap_or(std::env::consts::ARCH).into()
}

/// The vector instructions that products use here, which the kernels choose in the same way.
#[cfg(target_arch = "x86_64")]
pub fn instructions() -> Option<&'static str> {
    if is_x86_feature_detected!("avx512bf16") {
        Some("AVX-512 and bf16")
    } else if is_x86_feature_detected!("avx512f") {
        Some("AVX-512")
    } else {
        (is_x86_feature_detected!("avx2") && is_x86_feature_detected!("fma")).then_some("AVX2")
    }
}

/// Products are libtorch's here.
#[cfg(not(target_arch = "x86_64"))]
pub fn instructions() -> Option<&'static str> {
    None
}

/// Threads of each rank: one per core. What this process may use is shared by the ranks that it starts, the cores
/// by all ranks `beside` them on this machine: a launcher may or may not have bound each process to its own.
pub fn threads(ranks: usize, beside: usize) -> usize {
    let allowed = std::thread::available_parallelism().map_or(1, usize::from);
    let local = match read("/proc/cpuinfo").map(|text| cores(&text)) {
        Some(cores) if cores > 0 => (allowed / ranks).min(cores / beside),
        _ => allowed / beside,
    };
    local.max(1)
}

fn read(path: &str) -> Option<String> {
    std::fs::read_to_string(path).ok()
}

/// An entry of the system's account of memory, in bytes.
fn kilobytes(text: &str, entry: &str) -> Option<u64> {
    let line = text.lines().find_map(|l| l.strip_prefix(entry))?;
    let kilobytes: u64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
    Some(kilobytes * 1024)
}

fn group_memory() -> Option<u64> {
    let limit: u64 = read("/sys/fs/cgroup/memory.max")?.trim().parse().ok()?;
    let used: u64 = read("/sys/fs/cgroup/memory.current")?.trim().parse().ok()?;
    // The page cache of files counts as used but is given back on demand.
    let stat = read("/sys/fs/cgroup/memory.stat").unwrap_or_default();
    let cache = stat.lines().find_map(|l| l.strip_prefix("inactive_file "));
    let cache: u64 = cache.and_then(|c| c.trim().parse().ok()).unwrap_or(0);
    Some(limit.saturating_sub(used.saturating_sub(cache)))
}

fn cores(cpuinfo: &str) -> usize {
    let mut cores = std::collections::BTreeSet::new();
    let mut package = "";
    for line in cpuinfo.lines() {
        let Some((key, value)) = line.split_once(':') else {
            continue;
        };
        match key.trim() {
            "physical id" => package = value.trim(),
            "core id" => {
                cores.insert((package, value.trim()));
            }
            _ => {}
        }
    }
    cores.len()
}

#[cfg(test)]
mod tests {
    use super::*;

    const TWO_THREADS_OF_ONE_CORE: &str = "processor\t: 0\nphysical id\t: 0\ncore id\t\t: 0\n\
        flags\t\t: fpu avx2 avx512_bf16\n\nprocessor\t: 1\nphysical id\t: 0\ncore id\t\t: 0\n";

    #[test]
    fn threads_of_one_core_count_once() {
        assert_eq!(cores(TWO_THREADS_OF_ONE_CORE), 1);
        assert_eq!(cores("Features\t: fp asimd bf16\n"), 0);
    }

    #[test]
    fn available_memory_is_in_bytes() {
        assert_eq!(
            kilobytes("MemTotal: 9 kB\nMemAvailable:   2048 kB\n", "MemAvailable:"),
            Some(2 << 20)
        );
    }
}
