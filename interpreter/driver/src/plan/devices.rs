//! The devices that a plan may use: a described cluster, or this machine's GPUs with the memory that is free on them.

use std::ops::Range;

use rlhf_lang::diag::Diagnostic;
use rlhf_lang::display::number;
use rlhf_plan::estimate::cluster::Cluster;

use crate::Result;
use crate::hardware::gpus::{self, Gpu};
use crate::hardware::{cluster, machine};

/// Host memory that a rank on a GPU takes beside its offloaded state.
const RANK_HOST_BYTES: u64 = 1 << 30;

/// Devices, and the numbers of them that a plan may take.
#[derive(Clone, Debug)]
pub struct Devices {
    /// A cluster for each allowed number of devices, the smallest first; at least one.
    sizes: Vec<Cluster>,
    /// The number of `sizes` that a search compares. The others include busy GPUs or those of another kind, and are a last resort.
    searchable: usize,
    /// This machine's GPUs, where their free memory counts.
    gpus: Vec<Gpu>,
    /// Whether the plan may take any of this machine's GPUs.
    is_open_choice: bool,
    /// Whether the host's memory is that of this machine, and not a description's.
    pub is_host_measured: bool,
    /// The ranks whose memory counts, if not all.
    pub local_ranks: Option<Range<usize>>,
}

impl Devices {
    /// All devices of a cluster, as it describes them.
    pub fn described(cluster: Cluster) -> Devices {
        Devices {
            sizes: vec![cluster],
            searchable: 1,
            gpus: vec![],
            is_host_measured: false,
            is_open_choice: false,
            local_ranks: None,
        }
    }

    /// The devices of `--on`. `ranks` counts those of this machine; by default a plan has one CPU rank, or chooses its GPUs.
    pub fn read(on: &str, ranks: Option<usize>) -> Result<Devices> {
        let cluster = cluster::read(on, ranks.unwrap_or(1))?;
        match (on, ranks) {
            ("gpus", None) => Devices::any_gpus(),
            ("gpus", Some(ranks)) => {
                let gpus = Vec::from_iter(gpus::by_preference().into_iter().take(ranks));
                Ok(Devices::described(cluster).with_free_memory(gpus).with_free_host())
            }
            _ => Ok(Devices::described(cluster)),
        }
    }

    /// Any number of this machine's GPUs. A search prefers those that are like the freest: of its kind, and idle if it is.
    pub fn any_gpus() -> Result<Devices> {
        Ok(Devices { is_open_choice: true, ..Devices::any_of(gpus::by_preference())? })
    }

    /// These devices, or only the GPUs with bf16 if the program `fits` on those. An older card may have more room, but it
    /// computes in f32, which is several times slower. The choice is recorded for the rest of the launch.
    pub fn preferring_bf16(self, fits: impl Fn(&Devices) -> bool) -> Result<Devices> {
        if !self.is_open_choice || self.gpus.first().is_none_or(Gpu::has_bf16) {
            return Ok(self);
        }
        let newer = Vec::from_iter(gpus::by_preference().into_iter().filter(|gpu| gpu.has_bf16() && gpu.is_usable()));
        if newer.is_empty() {
            return Ok(self);
        }

        let newer = Devices::any_of(newer)?;
        if !fits(&newer) {
            return Ok(self);
        }
        gpus::prefer_bf16();
        Ok(newer)
    }

    /// The first GPU of a list, the first two, and so on.
    fn any_of(mut gpus: Vec<Gpu>) -> Result<Devices> {
        // The ranks of a machine load one libtorch.
        while gpus.len() > 1 && !gpus::have_common_build(&gpus) {
            gpus.pop();
        }
        let sizes = (1..=gpus.len().max(1)).map(|count| cluster::of_gpus(1, count, &gpus));
        let is_like_first = |gpu: &&Gpu| gpu.name == gpus[0].name && gpu.is_idle() == gpus[0].is_idle();

        let devices = Devices {
            sizes: sizes.collect::<Result<_>>()?,
            searchable: gpus.iter().take_while(is_like_first).count().max(1),
            gpus: vec![],
            is_host_measured: false,
            is_open_choice: false,
            local_ranks: None,
        };
        Ok(devices.with_free_memory(gpus).with_free_host())
    }

    /// Gives each device the memory that is free on the fullest of the `gpus` that its cluster takes.
    pub fn with_free_memory(mut self, gpus: Vec<Gpu>) -> Devices {
        for cluster in &mut self.sizes {
            let free = gpus.iter().take(cluster.ranks()).map(|gpu| gpu.free).min();
            cluster.device.memory = free.unwrap_or(cluster.device.memory);
        }
        Devices { gpus, ..self }
    }

    /// Limits offloaded state to the memory that this process has available.
    pub fn with_free_host(self) -> Devices {
        // Offloading frees nothing where the GPU's memory is the host's.
        let is_unified = self.gpus.iter().any(|gpu| gpu.shares_host_memory);
        self.with_host(if is_unified { Some(0) } else { machine::available_memory() })
    }

    /// Limits offloaded state to what the ranks leave of a host with so many bytes, if that is known.
    pub fn with_host(mut self, bytes: Option<u64>) -> Devices {
        let Some(bytes) = bytes else { return self };
        for cluster in &mut self.sizes {
            cluster.device.host_memory = (bytes / cluster.devices as u64).saturating_sub(RANK_HOST_BYTES);
        }
        Devices { is_host_measured: true, ..self }
    }

    /// Limits the memory of each device.
    pub fn limited_to(mut self, bytes: u64) -> Devices {
        for cluster in &mut self.sizes {
            cluster.device.memory = cluster.device.memory.min(bytes);
        }
        self
    }

    /// These GPUs with the memory that is free once other processes have ended; `None` if all are idle.
    pub fn when_idle(&self) -> Option<Devices> {
        self.gpus.iter().find(|gpu| !gpu.is_idle())?;
        let emptied = self.gpus.iter().map(|gpu| Gpu { free: gpu.memory, is_claimed: false, ..gpu.clone() });
        let alike = self.gpus.iter().take_while(|gpu| gpu.name == self.gpus[0].name).count();
        let devices = Devices { searchable: alike.min(self.sizes.len()), ..self.clone() };
        Some(devices.with_free_memory(emptied.collect()).with_host(machine::all_memory()))
    }

    /// Fixes the number of devices, if that number is allowed.
    pub fn exactly(&self, ranks: usize) -> Option<Devices> {
        let gpus = self.gpus.iter().take(ranks).cloned().collect();
        Some(Devices { sizes: vec![self.of_size(ranks)?.clone()], searchable: 1, gpus, ..self.clone() })
    }

    /// The cluster with this many devices, if that number is allowed.
    pub fn of_size(&self, ranks: usize) -> Option<&Cluster> {
        self.sizes.iter().find(|cluster| cluster.ranks() == ranks)
    }

    /// The largest cluster that a search compares.
    pub fn largest(&self) -> &Cluster {
        &self.sizes[self.searchable - 1]
    }

    /// The clusters that a search compares: 1, 2, 4 and so on, and the largest.
    pub fn to_compare(&self) -> impl Iterator<Item = &Cluster> {
        let smaller = self.sizes[..self.searchable - 1].iter();
        smaller.filter(|cluster| cluster.ranks().is_power_of_two()).chain([self.largest()])
    }

    /// The clusters that a search tries if none of the compared ones fits, the smallest first. A cluster is left out if the next
    /// one adds a GPU and loses nothing.
    pub fn last_resorts(&self) -> impl Iterator<Item = &Cluster> {
        let is_dominated = |cluster: &Cluster| {
            self.of_size(cluster.ranks() + 1).is_some_and(|next| {
                next.device.memory >= cluster.device.memory && next.device.lacks_bf16() == cluster.device.lacks_bf16()
            })
        };
        self.sizes
            .iter()
            .filter(move |cluster| !is_dominated(cluster) && self.to_compare().all(|tried| tried != *cluster))
    }

    /// Whether the default dtype depends on the GPUs that a plan takes.
    pub fn have_several_dtypes(&self) -> bool {
        self.is_open_choice && gpus::differ_in_dtype()
    }

    /// Whether a plan has to share its GPUs with other processes, and should therefore take as few as fit.
    pub fn are_busy(&self) -> bool {
        self.gpus.first().is_some_and(|gpu| !gpu.is_idle())
    }

    /// Adds the memory that other processes hold to an out-of-memory error.
    pub fn mention_other_processes(&self, refusal: &mut Diagnostic) {
        let busy = Vec::from_iter(self.gpus.iter().filter(|gpu| !gpu.is_idle()));
        let Some(fullest) = busy.iter().max_by_key(|gpu| gpu.held()) else { return };

        let held = number::bytes_of(fullest.held(), fullest.memory);
        refusal.message += &match busy.len() {
            1 => format!("; other processes hold {held} on GPU {}", gpus::id(fullest.ordinal)),
            count => format!("; other processes hold up to {held} on {count} GPUs"),
        };

        if busy.iter().any(|gpu| gpu.is_claimed) {
            refusal.message += ", including what another run of rlhf has claimed";
        }
        *refusal.help.get_or_insert_default() += "\n`nvidia-smi` lists the other processes";
    }
}
