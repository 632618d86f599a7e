//! The GPUs of this machine, from `nvidia-smi`.

use std::process::{Command, Stdio};

/// A GPU.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Gpu {
    /// Product name: `NVIDIA H100 80GB HBM3`.
    pub name: String,
    /// Total memory in bytes.
    pub memory: u64,
    /// Free memory in bytes.
    pub free: u64,
}

/// Lists the GPUs visible to this process. Empty without `nvidia-smi`, even if there are GPUs.
pub fn all() -> Vec<Gpu> {
    ask("name,memory.total,memory.free").lines().filter_map(read).collect()
}

/// Whether any GPU is older than the A100, such as a T4 or a V100.
pub fn lack_bf16() -> bool {
    ask("compute_cap").lines().any(|line| line.trim().parse().is_ok_and(|capability: f64| capability < 8.0))
}

/// Queries these fields; the output has one line per GPU.
fn ask(fields: &str) -> String {
    let mut command = Command::new("nvidia-smi");
    if let Ok(shown) = std::env::var("CUDA_VISIBLE_DEVICES") {
        command.args(["-i", &shown]);
    }
    let asked = command
        .args([&format!("--query-gpu={fields}"), "--format=csv,noheader,nounits"])
        .stdin(Stdio::null())
        .stderr(Stdio::null())
        .output();
    let text = asked.ok().filter(|told| told.status.success());
    let text = text.map(|told| String::from_utf8_lossy(&told.stdout).into_owned());
    text.unwrap_or_default()
}

/// Parses a line of name, total MiB and free MiB.
fn read(line: &str) -> Option<Gpu> {
    let mut parts = line.rsplitn(3, ',').map(str::trim);
    let mut bytes = || Some(parts.next()?.parse::<u64>().ok()? << 20);
    let (free, memory) = (bytes()?, bytes()?);
    let name = parts.next()?.into();
    Some(Gpu { name, memory, free })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_is_a_gpu() {
        let gpu = read("NVIDIA H100 80GB HBM3, 81559, 81008").expect("a GPU");
        assert_eq!(gpu.name, "NVIDIA H100 80GB HBM3");
        assert_eq!((gpu.memory, gpu.free), (81_559 << 20, 81_008 << 20));
        assert_eq!(read("NVIDIA GB10, [N/A], [N/A]"), None);
        assert_eq!(read("No devices were found"), None);
    }
}
