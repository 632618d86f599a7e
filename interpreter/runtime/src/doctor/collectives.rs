//! Checks the collectives between GPUs: with their times for `rlhf doctor`, and in short for the trial before a run.

use std::env;
use std::time::{Duration, Instant};

use rlhf_comm::Combine;
use rlhf_formats::doctor::{DoctorJob, Finding, Verdict};
use rlhf_kernels::FastPath;
use rlhf_plan::job::{DeviceType, Event, RankArgs};
use serde::{Deserialize, Serialize};
use tch::{Device, Kind, Tensor};

use super::cache::TrialCache;
use super::subject::{bytes, is_emulated};
use super::{symmetric, trial};
use crate::device;
use crate::events::emit;
use crate::fault::{Fault, Result, guarded};
use crate::model::vote;
use crate::ranks::rendezvous::{Meeting, Waits, meet};

/// Variable that chooses the all-reduce of tensor-parallel decoding: `nccl` or `symmetric`.
pub(super) const ALL_REDUCE: &str = "RLHF_ALL_REDUCE";

/// The size of a check.
#[derive(Clone, Copy)]
struct CheckEffort {
    /// Elements of all ranks' shards together.
    elements: i64,
    /// Repetitions that are timed.
    repetitions: u32,
}

const FULL: CheckEffort = CheckEffort { elements: 1 << 26, repetitions: 5 };
const SHORT: CheckEffort = CheckEffort { elements: 1 << 24, repetitions: 0 };

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum CheckedCollective {
    AllReduce,
    CapturedAllReduce,
    AllGather,
    OverlappedAllGather,
    ReduceScatter,
    OverlappedReduceScatter,
    AllToAll,
    Broadcast,
    Ring,
    SymmetricAllReduce,
}

const COLLECTIVES: [(&str, CheckedCollective); 10] = [
    ("all_reduce", CheckedCollective::AllReduce),
    ("all_reduce, in a CUDA graph", CheckedCollective::CapturedAllReduce),
    ("all_gather", CheckedCollective::AllGather),
    ("all_gather, second stream", CheckedCollective::OverlappedAllGather),
    ("reduce_scatter", CheckedCollective::ReduceScatter),
    ("reduce_scatter, second stream", CheckedCollective::OverlappedReduceScatter),
    ("all_to_all", CheckedCollective::AllToAll),
    ("broadcast", CheckedCollective::Broadcast),
    ("send and receive", CheckedCollective::Ring),
    ("symmetric_all_reduce", CheckedCollective::SymmetricAllReduce),
];

impl CheckedCollective {
    /// The fast path that uses this collective, and is disabled if the check fails. None if there is no fallback.
    pub fn fast_path(self) -> Option<FastPath> {
        match self {
            CheckedCollective::CapturedAllReduce => Some(FastPath::CudaGraph),
            CheckedCollective::SymmetricAllReduce => Some(FastPath::SymmetricAllReduce),
            _ => None,
        }
    }

    /// The finding that stands if the check crashes before it reports a result.
    pub fn provisional(self, gpus: usize) -> Finding {
        let (name, _) = COLLECTIVES.iter().find(|(_, listed)| *listed == self).expect("all are listed");
        Finding {
            check: name.to_string(),
            fast_path: self.fast_path().map(|path| path.name().into()),
            subject: format!("{gpus} GPUs"),
            verdict: Verdict::Failed,
            ..Finding::default()
        }
    }
}

/// The collectives to check, in their order.
#[derive(Serialize, Deserialize)]
pub(super) struct CollectiveChecks {
    pub collectives: Vec<CheckedCollective>,
    /// The members of each group that tries the symmetric all-reduce.
    pub symmetric_groups: Vec<Vec<usize>>,
    /// The timeout of the ranks that check. It is longer than that of their supervisor, which tells a hang from a failure.
    timeout: Duration,
}

impl CollectiveChecks {
    /// All of NCCL's collectives, and the symmetric all-reduce if it has groups. Their supervisor waits for `limit` at most.
    pub fn new(symmetric_groups: Vec<Vec<usize>>, limit: Duration) -> CollectiveChecks {
        let mut collectives = COLLECTIVES.map(|(_, collective)| collective).to_vec();
        if symmetric_groups.is_empty() {
            collectives.retain(|collective| *collective != CheckedCollective::SymmetricAllReduce);
        }
        CollectiveChecks { collectives, symmetric_groups, timeout: 2 * limit }
    }

    fn examine(&self, collective: CheckedCollective, meeting: &Meeting, effort: CheckEffort) -> Result<Finding> {
        let world = &*meeting.world;
        let provisional = collective.provisional(world.size());
        match (collective, meeting.device) {
            (CheckedCollective::SymmetricAllReduce, Device::Cuda(gpu)) => {
                symmetric::examine(world, &self.symmetric_groups, gpu, self.timeout, provisional)
            }
            _ => examine_nccl(collective, meeting, effort, provisional),
        }
    }
}

/// Whether the user has opted in to the all-reduce in symmetric memory.
pub(super) fn asks_for_symmetric() -> Result<bool> {
    match &*env::var_os(ALL_REDUCE).unwrap_or_default().to_string_lossy() {
        "" | "nccl" => Ok(false),
        "symmetric" => Ok(true),
        other => Err(Fault::new(format!("{ALL_REDUCE} is `{other}`, which is no all-reduce"))
            .help("it takes `nccl`, the default, or `symmetric`")),
    }
}

/// Runs the checks of `rlhf doctor` that the job has not done yet, on all ranks. Rank 0 reports them.
pub fn collectives(job: &DoctorJob, rank_args: Option<&RankArgs>) -> Result<()> {
    let ranks = rank_args.map_or(1, |rank_args| rank_args.ranks);
    let symmetric_group = asks_for_symmetric()?.then(|| Vec::from_iter(0..ranks));
    let checks = CollectiveChecks::new(Vec::from_iter(symmetric_group), trial::time_limit(ranks));

    let meeting = connect(rank_args, job.device, checks.timeout)?;
    let world = &meeting.world;
    let report = |event| {
        if world.rank() == 0 {
            emit(event);
        }
    };
    if world.rank() == 0 {
        TrialCache::clear()?;
    }

    for &collective in checks.collectives.iter().skip(job.done.len()) {
        report(Event::Checking(collective.provisional(world.size())));
        report(Event::Checked(checks.examine(collective, &meeting, FULL)?));
    }
    report(Event::AllChecked);
    Ok(())
}

/// Runs the checks on standard input as a child of the trial. Every rank reports them to its parent.
pub fn try_collectives(rank_args: Option<&RankArgs>) -> Result<()> {
    let checks: CollectiveChecks = serde_json::from_reader(std::io::stdin()).map_err(std::io::Error::from)?;
    device::set_threads(1)?;
    let meeting = connect(rank_args, DeviceType::Cuda, checks.timeout)?;
    // If libtorch cannot compute here at all, no collective is to blame.
    let _ = Tensor::f_ones([1], (Kind::Float, meeting.device))?.f_double_value(&[0])?;

    for &collective in &checks.collectives {
        let mut provisional = collective.provisional(meeting.world.size());
        emit(Event::Checking(provisional.clone()));
        match guarded(|| checks.examine(collective, &meeting, SHORT)) {
            Ok(finding) => emit(Event::Checked(finding)),
            Err(fault) => {
                let why = fault.lost.as_ref().map_or_else(|| fault.to_string(), ToString::to_string);
                if fault.is_out_of_memory() {
                    provisional.verdict = Verdict::Unchecked;
                }
                emit(Event::Checked(provisional.because(format!("rank {}: {why}", meeting.world.rank()))));
                // The parent kills this process after the vote. An earlier exit would make the peers report failures too.
                std::thread::sleep(checks.timeout);
                return Err(fault);
            }
        }
    }
    emit(Event::AllChecked);
    Ok(())
}

fn connect(rank_args: Option<&RankArgs>, device: DeviceType, timeout: Duration) -> Result<Meeting> {
    let meeting = meet(rank_args, device, (timeout, Waits::Limited))?;
    meeting.world.group(&Vec::from_iter(0..meeting.world.size()))?;
    Ok(meeting)
}

/// Runs one collective, compares its result with the expected one, and then times it.
///
/// Every rank contributes the same ramp of integers, multiplied by a factor that depends on the rank. So each rank can
/// compute the expected result without communicating.
fn examine_nccl(
    collective: CheckedCollective,
    meeting: &Meeting,
    effort: CheckEffort,
    provisional: Finding,
) -> Result<Finding> {
    use CheckedCollective::*;
    let &Meeting { ref world, device, .. } = meeting;
    let everyone = world.group(&Vec::from_iter(0..world.size()))?;
    let group = match collective {
        // An all-to-all takes buffers for every peer, and decoding rarely spans machines.
        AllToAll | CapturedAllReduce => world.group(&meeting.machines.local_ranks(world.rank()))?,
        _ => everyone.clone(),
    };
    let ranks = group.members().len();
    let group_rank = group.group_rank();
    let previous = (group_rank + ranks - 1) % ranks;

    // Small whole numbers, whose sums are exact in any order, also over thousands of ranks.
    let len = if is_emulated(device) { 1 << 8 } else { effort.elements / ranks.next_power_of_two() as i64 };
    let ramp = Tensor::arange(len * ranks as i64, (Kind::Int, device)).remainder(251).to_kind(Kind::Float);
    let factor = |rank: usize| (rank % 8 + 1) as f64;
    let total: f64 = (0..ranks).map(factor).sum();
    let shard = |index: usize, factor: f64| ramp.narrow(0, index as i64 * len, len) * factor;
    let all_shards = &ramp * factor(group_rank);
    let local_shard = shard(group_rank, factor(group_rank));
    let received = local_shard.zeros_like();
    let exchanged = all_shards.zeros_like();
    let rows = vec![len; ranks];

    let graph = match (collective, device) {
        (CapturedAllReduce, Device::Cuda(gpu)) => {
            // A communicator connects at its first use, which a capture cannot hold.
            group.all_reduce(&exchanged, Combine::Sum)?;
            Some(symmetric::capture(gpu, || group.all_reduce(&all_shards, Combine::Sum))?)
        }
        _ => None,
    };

    let run = || -> Result<()> {
        match (collective, &graph) {
            (_, Some(graph)) => graph.launch()?,
            (AllReduce | CapturedAllReduce | SymmetricAllReduce, _) => group.all_reduce(&all_shards, Combine::Sum)?,
            (AllGather, _) => group.all_gather(&local_shard, &all_shards)?,
            (OverlappedAllGather, _) => group.begin_all_gather(&local_shard, &all_shards)?.wait()?,
            (ReduceScatter, _) => group.reduce_scatter(&all_shards, &local_shard)?,
            (OverlappedReduceScatter, _) => group.begin_reduce_scatter(&all_shards, &local_shard)?.wait()?,
            (AllToAll, _) => group.all_to_all(&all_shards, &rows, &exchanged, &rows)?,
            (Broadcast, _) => group.broadcast(&all_shards, 0)?,
            (Ring, _) => {
                group.exchange(&[(&local_shard, (group_rank + 1) % ranks)], &[(&received, previous)])?.wait()?;
            }
        }
        group.synchronize()?;
        device::settle(device)
    };
    run()?;

    // The bytes over each link, as in the bus bandwidth of nccl-tests.
    let peer_bytes = (ranks - 1) * bytes(&local_shard);
    let (result, expected, moved) = match collective {
        AllReduce | CapturedAllReduce | SymmetricAllReduce => (&all_shards, &ramp * total, 2 * peer_bytes),
        AllGather | OverlappedAllGather => {
            let shards: Vec<Tensor> = (0..ranks).map(|rank| shard(rank, factor(rank))).collect();
            (&all_shards, Tensor::cat(&shards, 0), peer_bytes)
        }
        ReduceScatter | OverlappedReduceScatter => (&local_shard, shard(group_rank, total), peer_bytes),
        AllToAll => {
            let shards: Vec<Tensor> = (0..ranks).map(|rank| shard(group_rank, factor(rank))).collect();
            (&exchanged, Tensor::cat(&shards, 0), peer_bytes)
        }
        Broadcast => (&all_shards, &ramp * factor(0), bytes(&all_shards)),
        Ring => (&received, shard(previous, factor(previous)), bytes(&local_shard)),
    };
    // The vote runs on the host, so that it does not depend on the collective under test. It is also a barrier.
    let is_wrong = vote::any(&*everyone, !result.equal(&expected))?;

    let start = Instant::now();
    (0..effort.repetitions).try_for_each(|_| run())?;
    Ok(Finding {
        verdict: if is_wrong { Verdict::Disagrees } else { Verdict::Agrees },
        seconds: start.elapsed().checked_div(effort.repetitions).map(|time| time.as_secs_f64()),
        bytes: Some(moved as u64),
        ..provisional
    })
}
