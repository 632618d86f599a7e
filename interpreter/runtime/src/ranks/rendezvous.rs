//! The rendezvous: ranks connect, find out which of them share a machine, and take a device each.
//!
//! They ask each other, not the launcher, so it does not matter how they were laid out: in blocks, cyclically or unevenly.

use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{env, fs};

pub use rlhf_base::Hosts;
use rlhf_base::fault_policy::FaultPolicy;
use rlhf_base::host_name;
use rlhf_comm::World;
use rlhf_comm::alone::Alone;
use rlhf_comm::fake::Fake;
use rlhf_comm::gloo::{self, Gloo};
use rlhf_comm::nccl::Nccl;
use rlhf_comm::recorded::Recorded;
use rlhf_graph::diag::Code;
use rlhf_kernels::{cuda, philox};
use rlhf_plan::job::{self, Event, RankArgs};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tch::Device;

use crate::fault::{Fault, Result};
use crate::{counts, device, events};

/// Time without an answer from the rendezvous address after which the user is warned.
const SILENCE: Duration = Duration::from_secs(20);
/// Pause between two attempts to reach a silent address.
const RETRY: Duration = Duration::from_secs(1);

/// The result of the rendezvous.
pub struct Meeting {
    /// The communication backend: gloo, with NCCL on GPUs.
    pub world: Rc<dyn World>,
    /// This rank's device.
    pub device: Device,
    /// The machine of every rank.
    pub machines: Machines,
    /// The host name of every rank.
    pub hosts: Hosts,
    /// The arguments of the rendezvous; none without real peers.
    pub rank_args: Option<RankArgs>,
}

/// For each rank the first rank of its machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Machines(Vec<usize>);

impl Machines {
    /// Machines that have `size` consecutive ranks each.
    pub fn blocks(ranks: usize, size: usize) -> Machines {
        Machines((0..ranks).map(|rank| rank - rank % size.max(1)).collect())
    }

    fn named<T: PartialEq>(names: &[T]) -> Machines {
        Machines(names.iter().filter_map(|machine| names.iter().position(|name| name == machine)).collect())
    }

    /// The id of a rank's machine.
    pub fn of(&self, rank: usize) -> usize {
        self.0[rank]
    }

    /// The ranks of a rank's machine, ascending.
    pub fn local_ranks(&self, rank: usize) -> Vec<usize> {
        (0..self.0.len()).filter(|other| self.of(*other) == self.of(rank)).collect()
    }

    /// The number of ranks per machine, if all machines have consecutive blocks of that size.
    pub fn block(&self) -> Option<usize> {
        let size = self.0.iter().take_while(|first| **first == 0).count();
        (*self == Machines::blocks(self.0.len(), size)).then_some(size)
    }
}

/// The timeout of collectives after the rendezvous.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Waits {
    /// The timeout of the rendezvous itself.
    Limited,
    /// No timeout: a watchdog aborts them.
    Watched,
}

/// Waits for the other ranks, and connects to them.
pub fn meet(
    rank_args: Option<&RankArgs>,
    kind: job::DeviceType,
    (patience, waits): (Duration, Waits),
) -> Result<Meeting> {
    // Raise the limit on open files. Every group connects all its members with each other, so some 300 ranks use up the
    // usual 1,024 files, as do the requests to four inference servers.
    let maximum = getrlimit(Resource::Nofile).maximum;
    // If the limit stays, a run that needs more reports that.
    let _ = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum });

    // A machine without GPUs says so before it waits for others.
    let first_device = device::first(kind)?;
    let Some(&RankArgs { rank, ranks, ref meet }) = rank_args else {
        return Ok(Meeting {
            world: Rc::new(Alone::default()),
            device: first_device,
            machines: Machines::blocks(1, 1),
            hosts: Hosts::local(1),
            rank_args: None,
        });
    };

    if rank > 0 {
        check_reachable(rank, meet, patience)?;
    }
    let gloo = Gloo::rendezvous(&gloo::Rendezvous { rank, ranks, meet, timeout: patience }).inspect_err(|error| {
        if error.timed_out {
            events::emit(Event::ClusterFault { silent_rank: error.missing });
        }
    })?;
    gloo.watch(|detail| events::abort(Fault::mismatch(&detail)));

    let machine = machine_name();
    let identities = gloo.gather("machine", &format!("{} {}", digest(&machine), host_name()))?;
    let (ids, names): (Vec<_>, Vec<_>) =
        identities.iter().map(|identity| identity.split_once(' ').unwrap_or_default()).unzip();
    let machines = Machines::named(&ids);
    check_same_device(&gloo, kind, &names)?;
    check_same_libtorch(&gloo, &names)?;
    let hosts = Hosts::new(names);

    let with_timeout = |gloo: Gloo| match waits {
        Waits::Limited => gloo,
        Waits::Watched => gloo.without_time_limit(),
    };
    if kind == job::DeviceType::Cpu {
        return Ok(Meeting {
            world: counted(with_timeout(gloo)),
            device: first_device,
            machines,
            hosts,
            rank_args: rank_args.cloned(),
        });
    }

    let visible = cuda::uuids()?;
    // A rank's view identifies its machine and its visible GPUs. The n-th rank with a given view takes the n-th GPU.
    let views = gloo.gather("view", &digest(&format!("{machine} {visible:?}")))?;
    let local_index = views[..rank].iter().filter(|view| **view == views[rank]).count();
    let ordinal = device::ordinal(local_index, visible.len())?;
    device::distinct(&gloo.gather("gpu", &visible[ordinal])?)?;
    if rank == 0 && (0..ranks).any(|other| views[other] != views[machines.of(other)]) {
        warn(
            "ranks of one machine do not see each other's GPUs, so NCCL may copy through the host, several times slower",
            "start one task per machine with `--gpus-per-node`, as `rlhf launch slurm` does, rather than with \
             `--gpus-per-task` or `--gpu-bind`",
        );
    }

    Ok(Meeting {
        world: counted(Nccl::new(with_timeout(gloo), ordinal)?),
        device: Device::Cuda(ordinal),
        machines,
        hosts,
        rank_args: rank_args.cloned(),
    })
}

/// Fails on all ranks if only some have GPUs. Each process of a launcher chooses the device by its own machine.
fn check_same_device(gloo: &Gloo, kind: job::DeviceType, hosts: &[&str]) -> Result<()> {
    let devices = gloo.gather("device", if kind == job::DeviceType::Cpu { "cpu" } else { "cuda" })?;
    let first_on = |name: &str| devices.iter().position(|device| device == name);
    let Some((on_cpu, on_gpu)) = first_on("cpu").zip(first_on("cuda")) else { return Ok(()) };

    let message =
        format!("rank {on_gpu} on {} uses a GPU, but rank {on_cpu} on {} uses the CPU", hosts[on_gpu], hosts[on_cpu]);
    Err(Fault::new(message).help("give every process a GPU, or give all of them `--device cpu`"))
}

/// Fails on all ranks if they have different releases of libtorch. Each process of a launcher chooses one by its own driver.
fn check_same_libtorch(gloo: &Gloo, hosts: &[&str]) -> Result<()> {
    let releases = gloo.gather("libtorch", &rlhf_kernels::libtorch_release())?;
    let Some(other) = releases.iter().position(|release| *release != releases[0]) else { return Ok(()) };

    let message = format!(
        "rank 0 on {} uses libtorch {}, but rank {other} on {} uses {}",
        hosts[0], releases[0], hosts[other], releases[other]
    );
    Err(Fault::new(message).help("set LIBTORCH to the same release on all machines; the oldest driver must support it"))
}

/// The rendezvous of a rank with fake peers. All peers count as ranks of its machine, which rehearses the routes of the plan's machines.
pub fn with_fake_peers(rank: usize, ranks: usize, kind: job::DeviceType) -> Result<Meeting> {
    Ok(Meeting {
        world: counted(Fake::new(rank, ranks)?),
        device: device::first(kind)?,
        machines: Machines::blocks(ranks, ranks),
        hosts: Hosts::local(ranks),
        rank_args: None,
    })
}

/// Warns if rank 0's machine does not answer at all. If the launcher can replace lost machines, this also fails after
/// the heartbeat timeout. A machine on which rank 0 has not started yet refuses the connection, which counts as an
/// answer.
fn check_reachable(rank: usize, meet: &str, patience: Duration) -> Result<()> {
    const HELP: &str =
        "open that port between the machines, or name another address of the first one with RLHF_MEET=HOST:PORT";

    let policy = FaultPolicy::from_env()?;
    let limit = if policy.abandons_lost_machines() { policy.heartbeat_timeout.min(patience) } else { patience };
    let start = Instant::now();
    let is_silent = || gloo::is_silent(meet, limit.saturating_sub(start.elapsed()).clamp(RETRY, SILENCE));
    if !is_silent() {
        return Ok(());
    }

    let who = format!("rank {rank} on {}", host_name());
    warn(&format!("{meet} does not answer; {who} keeps trying for {} s", limit.as_secs()), HELP);
    while policy.abandons_lost_machines() && is_silent() {
        if start.elapsed() >= limit {
            events::emit(Event::ClusterFault { silent_rank: Some(0) });
            return Err(Fault::code(Code::RankLost, format!("{who} cannot reach rank 0 at {meet}")).help(HELP));
        }
        std::thread::sleep(RETRY);
    }
    Ok(())
}

/// A world that adds the bytes that it sends to the rank's counts.
fn counted(world: impl World + 'static) -> Rc<dyn World> {
    Rc::new(Recorded::counting(Arc::new(world), counts::sent))
}

/// Identifies a machine as NCCL does: by `NCCL_HOSTID`, else by host name and boot id. Containers with networks of their own count
/// as machines too.
fn machine_name() -> String {
    env::var("NCCL_HOSTID").unwrap_or_else(|_| {
        let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
        let network = fs::read_link("/proc/self/ns/net").unwrap_or_default();
        format!("{} {boot} {}", host_name(), network.display())
    })
}

fn digest(text: &str) -> String {
    philox::hash(text).to_string()
}

fn warn(message: &str, help: &str) {
    events::emit(Fault::new(message).help(help).warning());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranks_are_grouped_by_machine_in_any_order() {
        let layout = |names: &str| Machines::named(names.as_bytes());
        assert_eq!(layout("abab"), Machines(vec![0, 1, 0, 1]));
        let blocks = ["aaaa", "aabb", "aab", "abab", "abb"].map(|names| layout(names).block());
        assert_eq!(blocks, [Some(4), Some(2), Some(2), None, None]);
    }
}
