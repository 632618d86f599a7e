//! The sizes of a run's passes and KV caches, from the memory that is free on all its ranks.
//!
//! Micro-batches that a plan fixes with `micro` are not shrunk. If a KV cache still cannot be allocated, it is halved.

use rlhf_comm::{Combine, Group};
use rlhf_graph::display::number;
use rlhf_kernels::FastPath;
use rlhf_plan::estimate::memory::SCORING_TOKENS;
use rlhf_plan::job::{Event, Job};
use rlhf_plan::kv_cache::CacheBudget;
use rlhf_plan::memory_sizes::MemorySizes;
use tch::{Device, Tensor};

use crate::device;
use crate::events::emit;
use crate::fault::Result;
use crate::sizes::SIZES;

/// The minimum of all ranks' sizes. Call it after NCCL has connected and the rewards have loaded, and before models load.
pub fn agree(job: &Job, device: Device, ranks: &dyn Group) -> Result<MemorySizes> {
    let reduced = reduced(job, device, ranks.group_rank());
    report_shortfall(reduced.map_or(0, |(bytes, _)| bytes), ranks)?;

    let mut sizes = reduced.map(|(_, sizes)| sizes.clone()).unwrap_or_else(|| MemorySizes {
        pass_tokens: job.pass_tokens,
        scoring_tokens: job.scoring_tokens.unwrap_or(SCORING_TOKENS as usize),
        recompute_above: job.recompute_above.unwrap_or(usize::MAX),
        ceilings: job.ceilings,
        kv_caches: job.kv_caches.clone(),
    });
    sizes.pass_tokens = sizes.pass_tokens.min(job.pass_tokens);
    sizes.recompute_above = sizes.recompute_above.min(SIZES.recompute_above);
    sizes.ceilings = sizes.ceilings.min(job.ceilings).min(SIZES.ceilings);

    let mut fields = vec![&mut sizes.pass_tokens, &mut sizes.scoring_tokens, &mut sizes.recompute_above];
    fields.extend([&mut sizes.ceilings.kept, &mut sizes.ceilings.recomputed, &mut sizes.ceilings.scoring]);
    for CacheBudget { capacity, .. } in sizes.kv_caches.values_mut() {
        fields.extend([&mut capacity.tokens, &mut capacity.sequences]);
    }

    // The minimum over ranks is the negated maximum of the negated sizes.
    let negated: Vec<i64> = fields.iter().map(|size| -i64::try_from(**size).unwrap_or(i64::MAX)).collect();
    let negated = Tensor::from_slice(&negated);
    ranks.all_reduce(&negated, Combine::Max)?;
    for (size, negated_minimum) in fields.into_iter().zip(Vec::<i64>::try_from(&negated)?) {
        *size = -negated_minimum as usize;
    }
    Ok(sizes)
}

/// If this rank's GPU has too little free memory for the planned sizes, returns the missing bytes and the smaller sizes
/// to use instead.
fn reduced(job: &Job, device: Device, rank: usize) -> Option<(u64, &MemorySizes)> {
    let Device::Cuda(ordinal) = device else {
        return None;
    };
    let (used, total) = device::memory(ordinal)?;
    let sizes = job.reduced_sizes.as_ref()?;
    // Without the fused DeltaNet kernel a pass needs more memory, and the job has separate sizes for that case.
    let unfused = if FastPath::ChunkedDelta.is_enabled() { None } else { sizes.unfused.as_deref() };
    unfused.unwrap_or(sizes).for_free(rank, total - used)
}

/// Names the largest shortfall of all ranks, if there is any.
fn report_shortfall(local_bytes: u64, ranks: &dyn Group) -> Result<()> {
    let largest = Tensor::from_slice(&[local_bytes as i64]);
    ranks.all_reduce(&largest, Combine::Max)?;
    if let bytes @ 1.. = largest.int64_value(&[0]) {
        let bytes = number::bytes(bytes as u64);
        emit(Event::Note { text: format!("size  passes and KV caches for {bytes} less GPU memory than planned") });
    }
    Ok(())
}
