//! The nodes and devices of a job. `rlhf launch` reserves them, and the search, the forecast and `plan.rlhf` are for them.

use std::path::Path;

use rlhf_lang::diag::{Code, Diagnostic};
use rlhf_lang::display::number::count;
use rlhf_plan::estimate::cluster::Cluster;
use rlhf_plan::job::{DeviceType, Job};
use rlhf_plan::placement::Placement;

use crate::error::as_warning;
use crate::hardware::cluster;
use crate::hardware::gpus::{self, Gpu};
use crate::launch::LauncherEnv;
use crate::{Error, Result};

/// The resources of a job. All of its processes have the same value.
#[derive(Clone, Debug)]
pub struct Allocation {
    pub nodes: usize,
    /// Devices per node, if the job states them.
    pub devices: Option<usize>,
    /// Processes that start ranks.
    pub tasks: usize,
    pub device: DeviceType,
    /// The description of the nodes. Without one, they are taken to be like this machine.
    pub on: Option<NamedCluster>,
}

/// The cluster that `--on` names.
#[derive(Clone, Debug)]
pub struct NamedCluster {
    /// The flag's value, with an absolute path for a file.
    pub name: String,
    pub cluster: Cluster,
}

impl NamedCluster {
    /// Reads the `--on` of a run or a job.
    pub fn read(on: &str) -> Result<NamedCluster> {
        if matches!(on, "local" | "gpus") {
            return Err(Error::usage(
                format!("`--on {on}` is for `rlhf plan` and `rlhf check`"),
                "leave it out: by default a run is planned for the machines that it is on",
            ));
        }

        let file = std::path::absolute(on).ok().filter(|path| path.is_file());
        let name = file.map_or(on.into(), |path| path.display().to_string());
        Ok(NamedCluster { name, cluster: cluster::read(on, 1)? })
    }

    /// Reads the `--on` of a stored run, if it had one that is still valid.
    fn of_job(job: &Job) -> Option<NamedCluster> {
        // An untrusted run could name a pipe.
        let is_readable = |on: &&str| !Path::new(on).exists() || Path::new(on).is_file();
        NamedCluster::read(job.on.as_deref().filter(is_readable)?).ok()
    }

    /// Whether a file describes the machines. A device's name only assumes a typical host.
    pub fn is_file(&self) -> bool {
        Path::new(&self.name).is_file()
    }

    pub fn device(&self) -> DeviceType {
        if self.cluster.device.is_host() { DeviceType::Cpu } else { DeviceType::Cuda }
    }
}

impl Allocation {
    /// The allocation of a job with one process per node. `--on` supplies the sizes that are not given, and must agree with the others.
    pub fn new(
        nodes: Option<usize>,
        devices: Option<usize>,
        device: DeviceType,
        on: Option<NamedCluster>,
    ) -> Result<Allocation> {
        let described = on.as_ref().map(|on| &on.cluster);
        let nodes = nodes.or(described.map(|cluster| cluster.nodes)).unwrap_or(1);
        let devices = devices.or(described.map(|cluster| cluster.devices));

        if let Some((on, devices)) = on.as_ref().zip(devices)
            && (on.cluster.nodes, on.cluster.devices, on.device()) != (nodes, devices, device)
        {
            let size =
                |nodes, devices, device| format!("{} with {}", count(nodes, "node"), count(devices, unit(device)));
            return Err(Error::usage(
                format!(
                    "`--on {}` describes {}, and the job has {}",
                    on.name,
                    size(on.cluster.nodes, on.cluster.devices, on.device()),
                    size(nodes, devices, device)
                ),
                "`--on` describes the whole job: `--on 2x8:h100-80g` is two nodes with eight GPUs each",
            ));
        }
        Ok(Allocation { nodes, devices, tasks: nodes, device, on })
    }

    /// The allocation that this process runs in.
    pub fn of_run(launched: Option<&LauncherEnv>, device: DeviceType, on: Option<NamedCluster>) -> Result<Allocation> {
        // `machines` is also 1 if the launcher does not report it, so 1 counts as unknown.
        let nodes = launched.map(|launched| launched.machines).filter(|nodes| *nodes > 1);
        let tasks = launched.map_or(1, |launched| launched.tasks);
        Ok(Allocation { tasks, ..Allocation::new(nodes, None, device, on)? })
    }

    /// Restores the `--on` of a run that resumes with `ranks` ranks, unless the allocation has changed.
    pub fn restore_cluster(&mut self, stored: &Job, ranks: usize) {
        if self.on.is_none() && self.matches_stored(stored, ranks) {
            self.on = NamedCluster::of_job(stored).filter(|on| on.cluster.nodes == self.nodes);
        }
    }

    /// Whether a stored run had these nodes, this kind of device, and `ranks` ranks.
    pub fn matches_stored(&self, stored: &Job, ranks: usize) -> bool {
        let placement = &stored.placement;
        let ranks_per_node = ranks / self.nodes_of(ranks);
        stored.device == self.device && placement.ranks == ranks && placement.machine == ranks_per_node
    }

    /// The number of ranks where neither a flag nor a plan sets it: one per device, or else one per process.
    pub fn ranks(&self) -> usize {
        self.devices.map_or(self.tasks, |devices| self.nodes * devices)
    }

    /// The default number of ranks of a resumed run. A job with one process per node and no stated devices does not
    /// tell how many ranks it has room for. If its nodes match the stored run's, it keeps that run's ranks; otherwise
    /// [`Allocation::ranks`] applies.
    pub fn resumed_ranks(&self, stored: &Job) -> usize {
        let ranks = stored.placement.ranks;
        let is_unchanged = self.devices.is_none() && self.tasks == self.nodes && self.matches_stored(stored, ranks);
        if is_unchanged { ranks } else { self.ranks() }
    }

    /// Describes the devices of `ranks` ranks for the cost model.
    pub fn cluster(&self, ranks: usize) -> Result<Cluster> {
        let nodes = self.nodes_of(ranks);
        match &self.on {
            Some(on) => Ok(Cluster { nodes, devices: ranks / nodes, device: on.cluster.device.clone() }),
            None if self.device == DeviceType::Cpu => cluster::of_cores(nodes, ranks / nodes),
            None => cluster::of_gpus(nodes, ranks / nodes, &self.gpus()),
        }
    }

    /// This machine's GPUs in the order in which ranks take them. A launcher's processes cannot agree on any but the driver's.
    pub fn gpus(&self) -> Vec<Gpu> {
        if self.tasks > 1 { gpus::all() } else { gpus::by_preference() }
    }

    /// Refuses more ranks than the job has devices.
    pub fn check_ranks(&self, ranks: usize) -> Result<()> {
        if self.devices.is_none() || ranks <= self.ranks() {
            return Ok(());
        }
        Err(Error::usage(
            format!("the plan has {ranks} ranks, and the job has {}", count(self.ranks(), unit(self.device))),
            "each rank needs its own device; reserve more, or give a smaller plan with `--ranks`, `--layout` or `--plan`",
        ))
    }

    /// Sets the placement's number of ranks per node from the job's nodes. A job on one node leaves that number alone,
    /// so that one machine can try out a plan that was made for several.
    pub fn assign_nodes(&self, placement: &mut Placement) {
        if self.nodes > 1 {
            placement.machine = placement.ranks / self.nodes_of(placement.ranks);
        }
    }

    /// Warns of the devices that get no rank.
    pub fn devices_without_rank(&self, ranks: usize) -> Option<Diagnostic> {
        let used = ranks.div_ceil(self.nodes);
        let devices = self.devices.filter(|devices| *devices > used)?;

        let unit = unit(self.device);
        let message = format!(
            "the plan uses {ranks} of the job's {}, and leaves {} idle{}",
            count(self.ranks(), unit),
            numbered(unit, &Vec::from_iter(used..devices)),
            if self.nodes > 1 { " on each node" } else { "" }
        );
        let help = format!("`--plan auto --ranks {}` plans for all of them; or reserve fewer", self.ranks());
        Some(idle_warning(message).help(help))
    }

    /// Warns of the devices whose ranks are in no call.
    pub fn ranks_without_call(&self, placement: &Placement) -> Option<Diagnostic> {
        let is_idle = |rank: &usize| placement.calls.values().all(|mesh| !mesh.ranks().contains(rank));
        let idle = Vec::from_iter((0..placement.ranks).filter(is_idle));

        (self.devices.is_some() && !idle.is_empty()).then(|| {
            let message = format!("the plan leaves {} of {} idle", numbered("rank", &idle), placement.ranks);
            idle_warning(message).help("no call is placed there; reserve fewer devices, or give a call a larger mesh")
        })
    }

    /// Returns the number of nodes for the cost model, which needs an even split of the ranks and otherwise assumes one node.
    fn nodes_of(&self, ranks: usize) -> usize {
        if ranks.is_multiple_of(self.nodes) { self.nodes } else { 1 }
    }
}

fn unit(device: DeviceType) -> &'static str {
    match device {
        DeviceType::Cpu => "CPU rank",
        DeviceType::Cuda => "GPU",
    }
}

/// Formats ascending numbers: `GPU 3`, `ranks 2 to 5, 7`.
fn numbered(noun: &str, numbers: &[usize]) -> String {
    let ranges = numbers.chunk_by(|a, b| a + 1 == *b).map(|range| match range {
        [first, .., last] => format!("{first} to {last}"),
        _ => range[0].to_string(),
    });
    format!("{noun}{} {}", if numbers.len() > 1 { "s" } else { "" }, Vec::from_iter(ranges).join(", "))
}

fn idle_warning(message: String) -> Diagnostic {
    as_warning(Diagnostic::bare(Code::IdleMesh, message))
}
