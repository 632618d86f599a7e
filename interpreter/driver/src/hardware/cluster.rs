//! Cluster descriptions for `--on`: a known device kind, a TOML file, a profile, or this machine.
//!
//! A profile of one machine or of one NVLink rack has not measured the network, so the default network speed is
//! assumed. A cluster with more machines than its profile gives each the bandwidth of a measured one.

use std::path::{Path, PathBuf};

use rlhf_base::disk;
use rlhf_lang::graph;
use rlhf_plan::estimate::cluster::{Cluster, DeviceSpec};
use rlhf_plan::estimate::machine::{Capacity, Machine, estimate};
use rlhf_plan::job::DeviceType;
use serde::Deserialize;

use crate::hardware::gpus::{self, Gpu};
use crate::hardware::{gpu_spec, machine, profiles};
use crate::{Error, Result};

/// Contents of a cluster file.
///
/// The device's figures come from three layers, each of which overrides the one before: the built-in specification of
/// `kind`, the measurements in `profile`, and the other fields. `devices` counts the devices of one node. The fields
/// `inside_*` describe the links within a node, and `between_*` the network between nodes.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct Description {
    /// A file of `rlhf profile`, relative to the cluster file.
    profile: Option<PathBuf>,
    nodes: Option<usize>,
    devices: Option<usize>,
    kind: Option<String>,
    name: Option<String>,
    tflops: Option<f64>,
    memory_gb: Option<f64>,
    bandwidth_gb_s: Option<f64>,
    inside_gb_s: Option<f64>,
    between_gb_s: Option<f64>,
    inside_latency_us: Option<f64>,
    between_latency_us: Option<f64>,
    host_gb_s: Option<f64>,
    host_memory_gb: Option<f64>,
    disk_gb_s: Option<f64>,
    efficiency: Option<f64>,
}

/// Parses `2x8:h100-80g`, `cluster.toml`, a profile such as `cluster.json`, `local` (this machine's cores) or `gpus` (its GPUs).
/// The last two get `ranks` ranks.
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

    let cluster = match Path::new(on).extension().and_then(|extension| extension.to_str()) {
        Some("toml") => Description::read(Path::new(on)).and_then(Description::cluster),
        Some("json") => Description { profile: Some(on.into()), ..Description::default() }.cluster(),
        _ => Cluster::read(on),
    };
    cluster.map_err(|reason| {
        Error::usage(
            format!("`--on {on}`: {reason}"),
            "`--on 2x8:h100-80g` is two machines with eight devices each; `--on local` is this machine, `--on gpus` its \
             GPUs, and a file such as cluster.toml sets `nodes`, `devices`, `kind` (the closest known device) and any \
             values that differ from that kind; `rlhf profile -o cluster.json` measures a cluster",
        )
    })
}

/// Returns the cluster that a `place` item names. It is `None` if the item names the host's CPU, which has no fixed
/// specification. The error is the name of an unknown device kind.
pub fn named(plan: &graph::Cluster) -> Result<Option<Cluster>, &str> {
    if plan.device == DeviceSpec::HOST {
        return Ok(None);
    }
    let device = DeviceSpec::named(&plan.device).ok_or(plan.device.as_str())?;
    Ok(Some(Cluster { nodes: plan.nodes, devices: plan.gpus, device }))
}

/// Describes this machine as a cluster of `ranks` devices. CPU ranks share its cores and memory; CUDA ranks have a GPU
/// each. The speeds come from the machine's cached profile, and are estimated if there is none.
pub fn local(ranks: usize, device: DeviceType) -> Result<Cluster> {
    match device {
        DeviceType::Cpu => of_cores(1, ranks),
        DeviceType::Cuda => of_gpus(1, ranks, &gpus::by_preference()),
    }
}

/// Describes `nodes` machines with this one's CPU, with `ranks` ranks each.
pub fn of_cores(nodes: usize, ranks: usize) -> Result<Cluster> {
    let memory = machine::all_memory().unwrap_or(ASSUMED_MEMORY);
    let single = match cached_profile(profiles::of_cores(), nodes)? {
        Some(profile) => profile.cluster(ranks, memory),
        None => estimate(ranks, machine::all_cores(), memory),
    };
    Ok(Cluster { nodes, ..single })
}

/// Describes `nodes` machines whose ranks take the first `ranks` of `gpus`.
pub fn of_gpus(nodes: usize, ranks: usize, gpus: &[Gpu]) -> Result<Cluster> {
    let mut cluster = gpus_alike(ranks, gpus);
    // A profile holds the timings of one product.
    let first = gpus.first().filter(|first| gpus.iter().take(ranks).all(|gpu| gpu.name == first.name));
    if let Some(profile) = cached_profile(first.and_then(profiles::of_gpus), nodes)? {
        cluster = profile.measured(cluster);
        if let Some(reported) = &mut cluster.device.reported {
            reported.assumptions += "; the measurements of `rlhf profile` replace these where it has any";
        }
    }
    Ok(Cluster { nodes, ..cluster })
}

/// Reads the cached profile, if there is one. `single` is the path of the profile that was measured on one machine. For
/// several `nodes`, a profile that was measured across machines is preferred to it.
fn cached_profile(single: Option<PathBuf>, nodes: usize) -> Result<Option<Machine>> {
    let cluster = if nodes > 1 { single.as_deref().map(profiles::of_cluster) } else { None };
    let file = cluster.into_iter().chain(single).find(|path| path.is_file());
    file.map(|path| profiles::read(&path)).transpose()
}

/// Describes the first `ranks` of `gpus` by what their driver reports. Without an answer of the driver, they are A100s.
pub fn gpus_alike(ranks: usize, gpus: &[Gpu]) -> Cluster {
    let device = match gpu_spec::describe(&gpus[..ranks.min(gpus.len())], ranks) {
        Some(device) => {
            let host_memory = machine::all_memory().map_or(device.host_memory, |all| all / ranks as u64);
            DeviceSpec { host_memory, ..device }
        }
        None => DeviceSpec::named("a100-80g").expect("the table has this device"),
    };
    Cluster { nodes: 1, devices: ranks, device }
}

/// Memory assumed if the system does not report it.
const ASSUMED_MEMORY: u64 = 16_000_000_000;

impl Description {
    fn read(file: &Path) -> Result<Description, String> {
        let text = std::fs::read_to_string(file).map_err(|e| e.to_string())?;
        let mut description: Description = toml::from_str(&text).map_err(|e| e.to_string())?;
        description.profile = description.profile.map(|profile| disk::parent(file).join(profile));
        Ok(description)
    }

    fn cluster(self) -> Result<Cluster, String> {
        let mut cluster = match &self.profile {
            Some(file) => self.profiled(file)?,
            None => self.specified(self.kind.as_deref().ok_or("the file sets neither `kind` nor `profile`")?, 1, 1)?,
        };
        let devices = cluster.devices;

        // `in_units(1e9)` makes a function that converts a value of the file to base units, such as GB to bytes. Where
        // the file gives no value, that function keeps the `known` one.
        let in_units = |unit: f64| {
            move |name: &str, given: Option<f64>, known: f64| match given {
                Some(number) if number > 0.0 && number.is_finite() => Ok(number * unit),
                Some(number) => Err(format!("`{name} = {number}` is not a positive number")),
                None => Ok(known),
            }
        };
        let [tera, giga, micro] = [1e12, 1e9, 1e-6].map(in_units);

        let device = &mut cluster.device;
        device.flops = tera("tflops", self.tflops, device.flops)?;
        device.memory = giga("memory_gb", self.memory_gb, device.memory as f64)? as u64;
        device.bandwidth = giga("bandwidth_gb_s", self.bandwidth_gb_s, device.bandwidth)?;
        device.inside.bandwidth = giga("inside_gb_s", self.inside_gb_s, device.inside.bandwidth)?;
        device.between.bandwidth = giga("between_gb_s", self.between_gb_s, device.between.bandwidth)?;
        device.inside.latency = micro("inside_latency_us", self.inside_latency_us, device.inside.latency)?;
        device.between.latency = micro("between_latency_us", self.between_latency_us, device.between.latency)?;
        device.host = giga("host_gb_s", self.host_gb_s, device.host)?;
        // The file states the host memory of a node, whereas a `DeviceSpec` holds one device's share of it.
        let host_memory = device.host_memory as f64 * devices as f64;
        device.host_memory = giga("host_memory_gb", self.host_memory_gb, host_memory)? as u64 / devices as u64;
        device.disk = giga("disk_gb_s", self.disk_gb_s, device.disk)?;
        device.efficiency = in_units(1.0)("efficiency", self.efficiency, device.efficiency)?;
        if let Some(name) = self.name {
            device.name = name;
        }
        Ok(cluster)
    }

    /// Returns a cluster of a known kind, with these sizes unless the file sets others.
    fn specified(&self, kind: &str, nodes: usize, devices: usize) -> Result<Cluster, String> {
        Cluster::read(&format!("{}x{}:{kind}", self.nodes.unwrap_or(nodes), self.devices.unwrap_or(devices)))
    }

    /// Returns the cluster of a profile. Nothing in it depends on the machine that reads the file.
    fn profiled(&self, file: &Path) -> Result<Cluster, String> {
        let speeds =
            [("tflops", self.tflops), ("efficiency", self.efficiency), ("bandwidth_gb_s", self.bandwidth_gb_s)];
        if let Some((key, _)) = speeds.iter().find(|(_, value)| value.is_some()) {
            return Err(format!("`{key}` and `profile` both give the device's speed; remove one"));
        }

        let name = file.display();
        let profile = profiles::parse(file)?;
        let measurement = profile.largest().ok_or_else(|| format!("`{name}` has no measurements"))?;
        let kind = match (&self.kind, &profile.kind) {
            (Some(given), Some(measured)) if given != measured => {
                return Err(format!("`kind` is `{given}`, but `{name}` was measured on `{measured}`; remove `kind`"));
            }
            (Some(kind), _) | (_, Some(kind)) => kind,
            (None, None) => {
                return Err(format!(
                    "`{name}` is too old to name its device; set `profile` and `kind` in a cluster.toml"
                ));
            }
        };

        let mut cluster = self.specified(kind, measurement.nodes(), measurement.ranks)?;
        let Capacity { host, gpu } = measurement.capacity.unwrap_or_default();
        let host_memory = host.unwrap_or(cluster.host_memory());
        if cluster.device.is_host() {
            cluster.device = profile.cluster(cluster.devices, host_memory).device;
        } else {
            cluster.device.memory = gpu.unwrap_or(cluster.device.memory);
            cluster = profile.measured(cluster);
        }
        cluster.device.host_memory = host_memory / cluster.devices as u64;
        Ok(cluster)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cluster_file_overrides_the_device_specification() {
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
        assert_eq!(cluster.device.memory, 81_559 << 20);

        assert!(read("kind = \"h100\"").is_err());
        assert!(read("kind = \"h200\"\nspeed = 3").is_err());
        for wrong in ["tflops = 0", "memory_gb = 0", "host_gb_s = inf", "between_latency_us = -1"] {
            assert!(read(&format!("kind = \"h200\"\n{wrong}")).is_err());
        }
    }

    /// A profile as the first release wrote it, without its timings.
    const OLD_PROFILE: &str = r#"{"format_version": 1, "processor": "NVIDIA H200", "cores": 64, "shared": [
        {"ranks": 8, "threads": 8, "link": {"bandwidth": 3e11, "latency": 1e-5}, "process": 7, "profile": {"points": []}}
    ]}"#;

    fn with_profile(profile: &str, keys: &str) -> Result<Cluster, String> {
        let folder = tempfile::tempdir().expect("a temporary directory");
        let file = folder.path().join("cluster.toml");
        std::fs::write(folder.path().join("p.json"), profile).expect("a small file");
        std::fs::write(&file, format!("profile = 'p.json'\n{keys}")).expect("a small file");
        Description::read(&file)?.cluster()
    }

    #[test]
    fn cluster_file_extends_an_old_profile_to_several_machines() {
        let cluster =
            with_profile(OLD_PROFILE, "kind = 'h200'\nnodes = 4\nbetween_latency_us = 1e6").expect("a cluster");
        assert_eq!(cluster.to_string(), "4x8:h200");
        assert_eq!((cluster.device.inside.bandwidth, cluster.device.between.latency), (3e11, 1.0));
        assert!(with_profile(OLD_PROFILE, "").expect_err("it has no kind").contains("`kind`"));
    }

    #[test]
    fn profile_gives_sizes_memory_and_network_and_refuses_contradictions() {
        let mut profile: serde_json::Value = serde_json::from_str(OLD_PROFILE).expect("JSON");
        profile["kind"] = "h200".into();
        profile["shared"][0]["network"] = serde_json::json!({"nodes": 3, "link": {"bandwidth": 1e9, "latency": 2e-5}});
        profile["shared"][0]["capacity"] = serde_json::json!({"host": 800, "gpu": 50});
        let profile = profile.to_string();

        let cluster = with_profile(&profile, "").expect("a cluster");
        assert_eq!(cluster.to_string(), "3x8:h200");
        assert_eq!((cluster.network_gbps(), cluster.host_memory(), cluster.device.memory), (64.0, 800, 50));

        for (keys, named) in
            [("kind = 'cpu'", "measured on `h200`"), ("tflops = 9", "`tflops`"), ("nodes = 0", "no devices")]
        {
            assert!(with_profile(&profile, keys).expect_err(keys).contains(named), "{keys}");
        }
    }
}
