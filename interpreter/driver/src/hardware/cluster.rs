//! Cluster descriptions for `--on`: a known device kind, a TOML file, or this machine.

use std::path::{Path, PathBuf};

use rlhf_lang::graph;
use rlhf_plan::estimate::cluster::{Cluster, DeviceSpec};
use rlhf_plan::estimate::machine::{Machine, estimate};
use rlhf_plan::job::DeviceType;
use serde::Deserialize;

use crate::hardware::gpus::{self, Gpu};
use crate::hardware::{machine, profiles};
use crate::{Error, Result};

/// Contents of a cluster file. The fields after `kind` override that kind's specification.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Description {
    #[serde(default = "one")]
    nodes: usize,
    #[serde(default = "one")]
    devices: usize,
    kind: String,
    name: Option<String>,
    tflops: Option<f64>,
    memory_gb: Option<f64>,
    bandwidth_gb_s: Option<f64>,
    inside_gb_s: Option<f64>,
    between_gb_s: Option<f64>,
    host_gb_s: Option<f64>,
    host_memory_gb: Option<f64>,
    disk_gb_s: Option<f64>,
    efficiency: Option<f64>,
}

fn one() -> usize {
    1
}

/// Parses `2x8:h100-80g`, `cluster.toml`, `local` (this machine's cores) or `gpus` (its GPUs). The last two get `ranks` ranks.
pub fn read(on: &str, ranks: usize) -> Result<Cluster> {
    match on {
        "local" => return local(ranks, DeviceType::Cpu),
        "gpus" if gpus::all().is_empty() => {
            return Err(Error::usage(
                format!("`--on gpus`: {}", gpus::why_none()),
                "`--on 8:h100-80g` plans for devices that this machine does not have",
            ));
        }
        "gpus" => return local(ranks, DeviceType::Cuda),
        _ => {}
    }
    let cluster =
        if Path::new(on).extension().is_some_and(|e| e == "toml") { described(on) } else { Cluster::read(on) };
    cluster.map_err(|why| {
        Error::usage(
            format!("`--on {on}`: {why}"),
            "`--on 2x8:h100-80g` is two machines with eight devices each; `--on local` is this machine, `--on gpus` its \
             GPUs, and a file such as cluster.toml sets `nodes`, `devices`, `kind` (the closest known device) and any \
             values that differ from that kind",
        )
    })
}

/// Returns the cluster that a `place` item names; `None` for the host, which differs between machines. The error is the name of
/// an unknown device kind.
pub fn named(plan: &graph::Cluster) -> Result<Option<Cluster>, &str> {
    if plan.device == DeviceSpec::HOST {
        return Ok(None);
    }
    let device = DeviceSpec::named(&plan.device).ok_or(plan.device.as_str())?;
    Ok(Some(Cluster { nodes: plan.nodes, devices: plan.gpus, device }))
}

/// Describes this machine, whose ranks share its cores and memory or have a GPU each: from its profile, or else estimated from
/// its size. A forecast's basis records which.
pub fn local(ranks: usize, device: DeviceType) -> Result<Cluster> {
    Ok(match device {
        DeviceType::Cpu => {
            let memory = machine::all_memory().unwrap_or(UNKNOWN);
            match measured(profiles::of_cores())? {
                Some(profile) => profile.cluster(ranks, memory),
                None => estimate(ranks, machine::all_cores(), memory),
            }
        }
        DeviceType::Cuda => {
            let gpus = gpus::all();
            let cluster = gpus_alike(ranks, &gpus);
            match measured(gpus.first().and_then(profiles::of_gpus))? {
                Some(profile) => profile.measured(cluster),
                None => cluster,
            }
        }
    })
}

/// Describes a cluster of `machines` copies of this machine, with `ranks` ranks in total. The cost model needs an even split;
/// otherwise it assumes one node.
pub fn like_local(machines: Option<usize>, ranks: usize, device: DeviceType) -> Result<Cluster> {
    let nodes = machines.filter(|n| ranks.is_multiple_of(*n)).unwrap_or(1);
    Ok(Cluster { nodes, ..local(ranks / nodes, device)? })
}

/// Reads a profile, if its file exists.
fn measured(file: Option<PathBuf>) -> Result<Option<Machine>> {
    let file = file.filter(|path| path.is_file());
    file.map(|path| profiles::read(&path)).transpose()
}

/// Describes `ranks` GPUs like this machine's first. An unknown model gets the speeds of an A100, or of a T4 if it is older.
fn gpus_alike(ranks: usize, gpus: &[Gpu]) -> Cluster {
    let kind = gpus.first().and_then(|gpu| DeviceSpec::like(&gpu.name));
    let nearest = || if gpus::lack_bf16() { "t4" } else { "a100-80g" };
    // Both are in the table of devices.
    let mut device = kind.unwrap_or_else(|| DeviceSpec::named(nearest()).expect("a kind"));
    if let Some(gpu) = gpus.first() {
        device.memory = gpu.memory;
        device.host_memory = machine::all_memory().map_or(device.host_memory, |all| all / ranks as u64);
    }
    Cluster { nodes: 1, devices: ranks, device }
}

/// Memory assumed if the system does not report it.
const UNKNOWN: u64 = 16_000_000_000;

fn described(file: &str) -> Result<Cluster, String> {
    let text = std::fs::read_to_string(file).map_err(|e| e.to_string())?;
    let own: Description = toml::from_str(&text).map_err(|e| e.to_string())?;
    let Description { nodes, devices, .. } = own;
    let mut cluster = Cluster::read(&format!("{nodes}x{devices}:{}", own.kind))?;
    let in_units = |unit: f64| {
        move |name: &str, given: Option<f64>, known: f64| match given {
            Some(number) if number > 0.0 && number.is_finite() => Ok(number * unit),
            Some(number) => Err(format!("`{name} = {number}` is not a valid size")),
            None => Ok(known),
        }
    };
    let (tera, giga, device) = (in_units(1e12), in_units(1e9), &mut cluster.device);
    device.flops = tera("tflops", own.tflops, device.flops)?;
    device.memory = giga("memory_gb", own.memory_gb, device.memory as f64)? as u64;
    device.bandwidth = giga("bandwidth_gb_s", own.bandwidth_gb_s, device.bandwidth)?;
    device.inside.bandwidth = giga("inside_gb_s", own.inside_gb_s, device.inside.bandwidth)?;
    device.between.bandwidth = giga("between_gb_s", own.between_gb_s, device.between.bandwidth)?;
    device.host = giga("host_gb_s", own.host_gb_s, device.host)?;
    let host_memory = device.host_memory as f64 * devices as f64;
    device.host_memory = giga("host_memory_gb", own.host_memory_gb, host_memory)? as u64 / devices as u64;
    device.disk = giga("disk_gb_s", own.disk_gb_s, device.disk)?;
    device.efficiency = in_units(1.0)("efficiency", own.efficiency, device.efficiency)?;
    device.name = own.name.unwrap_or(own.kind);
    Ok(cluster)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_changes_what_is_known_of_a_kind() {
        let folder = tempfile::tempdir().expect("a temporary directory");
        let file = folder.path().join("cluster.toml");
        let read = |text: &str| {
            std::fs::write(&file, text).expect("a small file");
            read(&file.display().to_string(), 1)
        };
        let cluster = read("nodes = 4\ndevices = 8\nkind = \"h100-80g\"\nbetween_gb_s = 12.5\n");
        let cluster = cluster.expect("a cluster");
        assert_eq!(cluster.to_string(), "4x8:h100-80g");
        assert_eq!(cluster.device.between.bandwidth, 12.5e9);
        assert_eq!(cluster.device.memory, 80_000_000_000);
        assert!(read("kind = \"h100\"").is_err());
        assert!(read("kind = \"h200\"\nspeed = 3").is_err());
        for wrong in ["tflops = 0", "memory_gb = 0", "host_gb_s = inf"] {
            assert!(read(&format!("kind = \"h200\"\n{wrong}")).is_err());
        }
    }
}
