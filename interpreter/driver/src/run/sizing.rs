//! The sizes of a launch that follow from this machine's cores and free memory.

use rlhf_plan::estimate::cluster::Cluster;
use rlhf_plan::estimate::forecast::{Forecast, PeakMemory};
use rlhf_plan::estimate::simulate::{Calls, Occupancy};
use rlhf_plan::job::DeviceType;
use rlhf_plan::layout::{Mesh, Offload};
use rlhf_plan::memory_sizes::ReducedSizes;
use rlhf_plan::micro_batch::Ceilings;
use rlhf_plan::placement::Placement;
use rlhf_plan::shape::ModelShape;

use super::placing::Placed;
use super::validate::Validated;
use super::{RunOptions, host_memory};
use crate::hardware::machine;
use crate::launch::LocalRanks;
use crate::plan::workload;
use crate::run_dir::forecast_inputs::ForecastInputs;

/// The chosen sizes. They are copied to the fields of the same names in [`Job`](rlhf_plan::job::Job).
pub(super) struct Sizing {
    pub threads: usize,
    /// Tokens of a micro-batch in training.
    pub pass_tokens: usize,
    /// Tokens of a forward pass without gradients.
    pub scoring_tokens: usize,
    pub recompute_above: Option<usize>,
    pub ceilings: Ceilings,
    /// Whether a resumed run had higher ceilings before.
    pub has_lowered_ceilings: bool,
    pub reduced_sizes: Option<ReducedSizes>,
    /// Bytes of host memory into which a rank may copy its tensors, so that training continues while a save is written.
    pub snapshot_memory: u64,
    /// Forecast peak memory of each rank, in bytes.
    pub counted: Vec<u64>,
    /// The memory estimate, from which the job takes the sizes of KV caches and of the logits exchange.
    pub occupancy: Occupancy,
}

/// Chooses the sizes, and forecasts an iteration with them.
pub(super) fn choose(
    options: &RunOptions,
    validated: &Validated,
    placed: &Placed,
    shapes: &[ModelShape],
    cluster: &Cluster,
    local: &LocalRanks,
) -> (Sizing, Forecast, ForecastInputs) {
    let Validated { graph, placement, choice, earlier, .. } = validated;
    let device = choice.device();
    let free = match device {
        DeviceType::Cpu => host_memory::free_per_rank(local.on_node),
        DeviceType::Cuda => placed.gpu_memory,
    };
    let mut available = cluster.clone();
    available.device.memory = free.unwrap_or(cluster.device.memory);
    let calls = workload::calls(graph, shapes, &placed.data, &available);

    // A resumed run keeps its thread count and micro-batch size, since they change the rounding of sums.
    let has_same_meshes = |stored: &Placement| stored.ranks == placement.ranks && stored.calls == placement.calls;
    let resumed_on_same_meshes = earlier.as_ref().filter(|earlier| has_same_meshes(&earlier.job.placement));
    let threads = match options.threads {
        Some(threads) => threads.into(),
        None => resumed_on_same_meshes
            .map_or_else(|| machine::threads(local.count, local.on_node), |earlier| earlier.job.threads),
    };
    let free_bytes = free.unwrap_or(0);
    let pass_tokens = match resumed_on_same_meshes {
        Some(earlier) if device == DeviceType::Cpu => earlier.job.pass_tokens,
        _ => calls.pass_tokens(placement, free_bytes),
    };
    let stored_ceilings = resumed_on_same_meshes.map(|earlier| earlier.job.ceilings);
    let ceilings = match stored_ceilings {
        Some(stored) if device == DeviceType::Cpu => stored,
        Some(stored) => calls.resumed_ceilings(placement, free_bytes, stored),
        None => calls.ceilings(placement, free_bytes),
    };
    let scoring_tokens = calls.scoring_tokens(placement, free_bytes);

    // Build the cost model again with the chosen sizes, for the forecast.
    let mut costs = calls.costs;
    costs.workload.limits.scoring = scoring_tokens as f64;
    costs.workload.limits.training = pass_tokens as f64;
    costs.workload.limits.ceilings = ceilings;
    let calls = Calls::new(costs);
    let occupancy = calls.memory_of(placement);
    let forecast =
        Forecast { device_memory: cluster.device.memory, ..Forecast::with_occupancy(&calls, placement, &occupancy) };

    let counted: Vec<u64> = (0..local.ranks).map(|rank| forecast.of(rank).map_or(0, PeakMemory::total)).collect();
    let keeps_optimizer_on_host = |mesh: &Mesh| mesh.layout.offload == Some(Offload::Optimizer);
    let may_shrink = device == DeviceType::Cuda && free.is_some();
    let sizing = Sizing {
        threads,
        pass_tokens,
        scoring_tokens,
        ceilings,
        has_lowered_ceilings: stored_ceilings.is_some_and(|stored| stored != ceilings),
        recompute_above: free.map(|free| calls.recompute_above(placement, free)),
        reduced_sizes: may_shrink.then(|| ReducedSizes::new(&calls, placement, &occupancy)),
        snapshot_memory: match options.only_rank {
            // `--only-rank` imitates a rank of other machines, so this machine's free memory does not limit its
            // snapshots. The exception is an offloaded optimizer, whose state would then be in host memory twice.
            Some(_) if !placement.calls.values().any(keeps_optimizer_on_host) => u64::MAX,
            _ => snapshot_memory(device, &counted, &forecast, local.on_node),
        },
        counted,
        occupancy,
    };

    let inputs = ForecastInputs::of(&calls.costs, &forecast, validated.allocation.tasks);
    (sizing, forecast, inputs)
}

/// Returns the budget for save snapshots: half of the host memory that each of the `on_node` ranks leaves free. The rest is for
/// the file being assembled and for rewards.
fn snapshot_memory(device: DeviceType, counted: &[u64], forecast: &Forecast, on_node: usize) -> u64 {
    let on_host = match device {
        DeviceType::Cpu => counted.iter().max().copied(),
        DeviceType::Cuda => forecast.host.map(|host| host.offloaded / on_node.max(1) as u64),
    };
    let free = host_memory::free_per_rank(on_node).unwrap_or(0);
    free.saturating_sub(on_host.unwrap_or(0)) / 2
}
