//! Checks and times the all-reduce in symmetric memory against NCCL's, as a decode step uses it: after a product, in a CUDA graph.

use std::time::{Duration, Instant};

use rlhf_comm::nccl::SYMMETRIC_BYTES;
use rlhf_comm::{Combine, Group, World};
use rlhf_formats::doctor::{Finding, Verdict};
use rlhf_kernels::cuda::{self, CudaGraph};
use tch::{Device, Kind, Tensor};

use super::subject::is_emulated;
use super::worker::MARGIN;
use crate::fault::{Fault, Result};

/// The inputs are integers below this, and advance by one in each replay. Their sums over 64 ranks are exact in bf16.
const PERIOD: i64 = 5;
/// The inner dimension of the product.
const DEPTH: i64 = 64;
/// Size of the timed all-reduce: 256 rows of an 8B model.
const TIMED_BYTES: usize = 2 << 20;
/// All-reduces in the timed graph, as many as in a decode step of Qwen3-8B.
const TIMED_CALLS: u32 = 72;
/// Replays of the timed graph, of which the fastest counts.
const TIMED_REPLAYS: usize = 10;

/// Judges the all-reduce in each of `groups`. All ranks take part, and get the same finding.
pub(super) fn examine(
    world: &dyn World,
    groups: &[Vec<usize>],
    gpu: usize,
    timeout: Duration,
    provisional: Finding,
) -> Result<Finding> {
    let has_bf16 = cuda::card(gpu)?.capability >= (8, 0);
    let kinds = if has_bf16 { &[Kind::BFloat16, Kind::Float][..] } else { &[Kind::Float] };
    let is_timed = !is_emulated(Device::Cuda(gpu));

    let mut is_wrong = false;
    let mut seconds = 0f64;
    let mut nccl_seconds = 0f64;
    for members in groups.iter().filter(|members| members.contains(&world.rank())) {
        let group = &*world.group(members)?;
        group.open_symmetric_buffer(timeout)?;
        for &kind in kinds {
            is_wrong |= !agrees_at_all_sizes(group, gpu, kind)?;
        }
        if is_timed {
            let zeros = view(group, &[(TIMED_BYTES / kinds[0].elt_size_in_bytes()) as i64], kinds[0])?.zero_();
            seconds = seconds.max(time(group, gpu, &zeros)?);
            nccl_seconds = nccl_seconds.max(time(group, gpu, &zeros.copy())?);
        }
    }

    let worst = Tensor::from_slice(&[f64::from(is_wrong), seconds, nccl_seconds]);
    world.group(&Vec::from_iter(0..world.size()))?.all_reduce(&worst, Combine::Max)?;
    let [wrong, seconds, nccl_seconds] = [0, 1, 2].map(|index| worst.double_value(&[index]));
    let verdict = if wrong > 0.0 {
        Verdict::Disagrees
    } else if nccl_seconds * MARGIN < seconds {
        Verdict::Slower
    } else {
        Verdict::Agrees
    };
    Ok(Finding {
        verdict,
        seconds: is_timed.then_some(seconds),
        fallback_seconds: is_timed.then_some(nccl_seconds),
        ..provisional
    })
}

/// Compares the sums from one row up to the whole buffer.
fn agrees_at_all_sizes(group: &dyn Group, gpu: usize, kind: Kind) -> Result<bool> {
    let (bytes, width, replays) =
        if is_emulated(Device::Cuda(gpu)) { (1 << 10, 32, 8) } else { (SYMMETRIC_BYTES, 4096, 300) };
    let max_rows = (bytes / kind.elt_size_in_bytes()) as i64 / width;

    // A rank that has seen a wrong sum continues, since its peers may have seen none.
    let mut all_agree = true;
    for rows in [1, 3, 16, 100, 256].into_iter().filter(|rows| *rows < max_rows).chain([max_rows]) {
        all_agree &= agrees(group, gpu, &view(group, &[rows, width], kind)?, replays)?;
    }
    Ok(all_agree)
}

/// Whether the symmetric all-reduce of `partial`, a matrix in symmetric memory, always gives exactly NCCL's sum.
///
/// A step advances the inputs, writes a matrix product and all-reduces it. The inputs repeat after [`PERIOD`] steps.
/// That many steps on ordinary tensors, which go through NCCL, give the expected sums for all `replays`.
fn agrees(group: &dyn Group, gpu: usize, partial: &Tensor, replays: usize) -> Result<bool> {
    let (rows, width) = partial.size2()?;
    let ramp = |len| Tensor::arange(len, (Kind::Int64, partial.device()));
    let first = (ramp(rows * DEPTH) * (group.group_rank() as i64 + 1)).remainder(PERIOD);
    let input = first.view([rows, DEPTH]).to_kind(partial.kind());
    // Each column selects one input, so that the products stay small.
    let weight = ramp(width).remainder(DEPTH).eq_tensor(&ramp(DEPTH).unsqueeze(1)).to_kind(partial.kind());
    let step = |sum: &Tensor| {
        let _ = input.shallow_clone().g_add_scalar_(1).remainder_(PERIOD).mm_out(sum, &weight);
        group.all_reduce(sum, Combine::Sum)
    };

    // NCCL's sums come first: between the replays they would keep the ranks in step, and hide races.
    let expected = Vec::from_iter((0..PERIOD).map(|_| partial.empty_like()));
    expected.iter().try_for_each(step)?;

    // As in decoding, the first step is eager and the host does not wait between the others.
    step(partial)?;
    let mut is_wrong = partial.ne_tensor(&expected[0]);
    let graph = capture(gpu, || step(partial))?;
    for sum in expected.iter().cycle().skip(1).take(replays) {
        graph.launch()?;
        let _ = is_wrong.logical_or_(&partial.ne_tensor(sum));
    }
    group.synchronize()?;
    Ok(is_wrong.any().int64_value(&[]) == 0)
}

/// Seconds of one all-reduce of `tensor` in a CUDA graph.
fn time(group: &dyn Group, gpu: usize, tensor: &Tensor) -> Result<f64> {
    // NCCL connects an algorithm at its first use, which a capture cannot hold.
    group.all_reduce(tensor, Combine::Sum)?;
    let graph = capture(gpu, || (0..TIMED_CALLS).try_for_each(|_| group.all_reduce(tensor, Combine::Sum)))?;

    let mut fastest = Duration::MAX;
    for _ in 0..TIMED_REPLAYS {
        let start = Instant::now();
        graph.launch()?;
        group.synchronize()?;
        fastest = fastest.min(start.elapsed());
    }
    Ok((fastest / TIMED_CALLS).as_secs_f64())
}

/// Captures collectives, and the work around them, in a CUDA graph.
pub(super) fn capture(gpu: usize, work: impl FnOnce() -> rlhf_comm::Result<()>) -> Result<CudaGraph> {
    let captured = cuda::gpu(gpu)?.capture(|_| work().map_err(Fault::from));
    Ok(captured?.0)
}

fn view(group: &dyn Group, shape: &[i64], kind: Kind) -> Result<Tensor> {
    let view = group.symmetric_tensor(shape, kind);
    view.ok_or_else(|| Fault::new(format!("the symmetric buffer has no {kind:?} tensor of shape {shape:?}")))
}
