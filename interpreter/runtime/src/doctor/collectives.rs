//! Checks and times the collectives between all GPUs of a machine.

use std::time::{Duration, Instant};

use rlhf_comm::{Combine, Group};
use rlhf_kernels::cuda;
use rlhf_plan::doctor::{DoctorJob, Finding, HANG_SECONDS, Verdict};
use rlhf_plan::job::{Event, RankArgs};
use tch::{Device, Kind, Tensor};

use super::subject::{bytes, is_emulated};
use crate::device;
use crate::events::emit;
use crate::fault::{Fault, Result};
use crate::ranks::rendezvous::{Meeting, Waits, meet};

/// Repetitions that are timed.
const REPETITIONS: u32 = 5;

#[derive(Clone, Copy)]
enum CheckedCollective {
    AllReduce,
    CapturedAllReduce,
    AllGather,
    OverlappedAllGather,
    ReduceScatter,
    OverlappedReduceScatter,
    AllToAll,
    Broadcast,
    Ring,
}

const COLLECTIVES: [(&str, CheckedCollective); 9] = [
    ("all_reduce", CheckedCollective::AllReduce),
    ("all_reduce, in a CUDA graph", CheckedCollective::CapturedAllReduce),
    ("all_gather", CheckedCollective::AllGather),
    ("all_gather, second stream", CheckedCollective::OverlappedAllGather),
    ("reduce_scatter", CheckedCollective::ReduceScatter),
    ("reduce_scatter, second stream", CheckedCollective::OverlappedReduceScatter),
    ("all_to_all", CheckedCollective::AllToAll),
    ("broadcast", CheckedCollective::Broadcast),
    ("send and receive", CheckedCollective::Ring),
];

/// Runs the checks that the job has not done yet, on all ranks. Rank 0 reports them.
pub fn collectives(job: &DoctorJob, rank_args: Option<&RankArgs>) -> Result<()> {
    let patience = Duration::from_secs(2 * HANG_SECONDS);
    let Meeting { world, device, .. } = meet(rank_args, job.device, (patience, Waits::Limited))?;
    let group = world.group(&Vec::from_iter(0..world.size()))?;
    let report = |event| (world.rank() == 0).then(|| emit(event));
    for (name, collective) in COLLECTIVES.into_iter().skip(job.done.len()) {
        let provisional = Finding {
            check: name.into(),
            subject: format!("{} GPUs", world.size()),
            verdict: Verdict::Failed,
            ..Finding::default()
        };
        report(Event::Checking(provisional.clone()));
        report(Event::Checked(examine(collective, &*group, device, provisional)?));
    }
    report(Event::AllChecked);
    Ok(())
}

fn examine(collective: CheckedCollective, group: &dyn Group, device: Device, provisional: Finding) -> Result<Finding> {
    use CheckedCollective::*;
    let (ranks, place) = (group.members().len(), group.place());
    let len = if is_emulated(device) { 1 << 8 } else { 1 << 23 };
    // Small whole numbers, whose sums are exact in any order.
    let ramp = Tensor::arange(len * ranks as i64, (Kind::Int64, device)).remainder(251).to_kind(Kind::Float);
    let of = |rank: usize| &ramp * (rank + 1) as f64;
    let shard = |all: &Tensor, rank: usize| all.narrow(0, rank as i64 * len, len);
    let sum = &ramp * (ranks * (ranks + 1) / 2) as f64;
    let (whole, part) = (of(place), shard(&of(place), place).copy());
    let (received, before) = (part.zeros_like(), (place + ranks - 1) % ranks);
    let (exchanged, rows) = (whole.zeros_like(), vec![len; ranks]);
    let graph = match (collective, device) {
        (CapturedAllReduce, Device::Cuda(ordinal)) => {
            // A communicator connects at its first use, which a capture cannot hold.
            group.all_reduce(&received, Combine::Sum)?;
            let work = |_: &_| group.all_reduce(&whole, Combine::Sum).map_err(|e| e.to_string());
            Some(cuda::gpu(ordinal).and_then(|gpu| gpu.capture(work)).map_err(Fault::new)?.0)
        }
        _ => None,
    };
    let run = || -> Result<()> {
        match (collective, &graph) {
            (_, Some(graph)) => graph.launch().map_err(Fault::new)?,
            (AllReduce | CapturedAllReduce, _) => group.all_reduce(&whole, Combine::Sum)?,
            (AllGather, _) => group.all_gather(&part, &whole)?,
            (OverlappedAllGather, _) => group.begin_all_gather(&part, &whole)?.wait()?,
            (ReduceScatter, _) => group.reduce_scatter(&whole, &part)?,
            (OverlappedReduceScatter, _) => group.begin_reduce_scatter(&whole, &part)?.wait()?,
            (AllToAll, _) => group.all_to_all(&whole, &rows, &exchanged, &rows)?,
            (Broadcast, _) => group.broadcast(&whole, 0)?,
            (Ring, _) => {
                let sending = group.send(&part, (place + 1) % ranks)?;
                group.receive(&received, before)?;
                sending.wait()?;
            }
        }
        group.synchronize()?;
        device::settle(device)
    };
    run()?;
    // The bytes over each link, as in the bus bandwidth of nccl-tests.
    let others = (ranks - 1) * bytes(&part);
    let (result, expected, moved) = match collective {
        AllReduce | CapturedAllReduce => (&whole, sum, 2 * others),
        AllGather | OverlappedAllGather => {
            let shards: Vec<Tensor> = (0..ranks).map(|rank| shard(&of(rank), rank).copy()).collect();
            (&whole, Tensor::cat(&shards, 0), others)
        }
        ReduceScatter | OverlappedReduceScatter => (&part, shard(&sum, place), others),
        AllToAll => {
            let shards: Vec<Tensor> = (0..ranks).map(|rank| shard(&of(rank), place).copy()).collect();
            (&exchanged, Tensor::cat(&shards, 0), others)
        }
        Broadcast => (&whole, of(0), bytes(&whole)),
        Ring => (&received, shard(&of(before), before), bytes(&part)),
    };
    // On the host, so that the verdict does not travel by what it judges. It is a barrier too.
    let is_wrong = Tensor::from_slice(&[i64::from(!result.equal(&expected))]);
    group.all_reduce(&is_wrong, Combine::Max)?;
    let start = Instant::now();
    (0..REPETITIONS).try_for_each(|_| run())?;
    Ok(Finding {
        verdict: match is_wrong.int64_value(&[0]) {
            0 => Verdict::Agrees,
            _ => Verdict::Disagrees,
        },
        seconds: Some((start.elapsed() / REPETITIONS).as_secs_f64()),
        bytes: Some(moved as u64),
        ..provisional
    })
}
