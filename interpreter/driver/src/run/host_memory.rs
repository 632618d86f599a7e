//! The check that a machine's ranks fit into its own memory, and into its limits on processes and address space.

use std::ops::Range;

use rlhf_lang::diag::{Code, Diagnostic};
use rlhf_lang::display::number;
use rlhf_lang::graph::{Dtype, Graph};
use rlhf_lang::source::Span;
use rlhf_plan::estimate::advice;
use rlhf_plan::estimate::cluster::DeviceSpec;
use rlhf_plan::estimate::forecast::Forecast;
use rlhf_plan::estimate::memory::Memory;
use rlhf_plan::job::DeviceType;

use super::address_space;
use super::host_needs::{HostNeeds, process_limit};
use super::validate::Validated;
use crate::Result;
use crate::hardware::machine;

/// Refuses a run whose local ranks exceed the host. Offloaded state is the planner's concern.
pub fn check(
    run: &Validated,
    forecast: &Forecast,
    spec: &DeviceSpec,
    local_ranks: Range<usize>,
    threads: usize,
) -> Result<()> {
    let graph = &run.graph;
    let available = machine::available_memory();
    let tensors_of = |ranks: &Range<usize>| match run.choice.device() {
        DeviceType::Cpu => needed_memory(forecast, ranks),
        DeviceType::Cuda => Memory::default(),
    };

    // CPU ranks share the machine's memory, so their needs add up.
    let tensors = tensors_of(&local_ranks);
    if let Some(available) = available.filter(|available| tensors.total() > *available) {
        return Err(too_large(graph, run.dtype, spec, &tensors, available).into());
    }

    // Responses and episodes must fit into what the tensors leave.
    let left = available.map(|bytes| bytes.saturating_sub(tensors.total()));
    if let Some(refusal) = HostNeeds::new(graph, &run.placement, &local_ranks).refusal(left, process_limit()) {
        return Err(refusal.into());
    }

    // The limit on address space applies to each rank separately.
    for rank in local_ranks.map(|rank| rank..rank + 1) {
        let rank_needs = HostNeeds::new(graph, &run.placement, &rank);
        if let Some(refusal) = address_space::refusal(tensors_of(&rank).total(), &rank_needs, threads) {
            return Err(refusal.into());
        }
    }
    Ok(())
}

/// Returns the free bytes per rank when `ranks` share this machine, if known.
pub fn free_per_rank(ranks: usize) -> Option<u64> {
    let share = machine::available_memory().map(|all| all / ranks as u64);
    share.into_iter().chain(address_space::per_rank()).min()
}

/// Sums the forecast memory of a range of ranks.
pub fn needed_memory(forecast: &Forecast, ranks: &Range<usize>) -> Memory {
    let mut need = Memory::default();
    for peak in &forecast.memory {
        // One entry stands for consecutive ranks with the same peak. Count those of them that are in `ranks`.
        let end = ranks.end.min(peak.first + peak.count);
        let count = end.saturating_sub(ranks.start.max(peak.first)) as u64;
        need.weights += count * peak.weights;
        need.gradients += count * peak.gradients;
        need.optimizer += count * peak.optimizer;
        need.activations += count * peak.activations;
        need.adapters += count * peak.adapters;
    }
    need
}

/// Makes the out-of-memory error P201, reported before anything is loaded.
fn too_large(graph: &Graph, dtype: Dtype, device: &DeviceSpec, need: &Memory, available: u64) -> Diagnostic {
    let message = format!(
        "this run needs about {} of memory, but only {} is available",
        number::bytes(need.total()),
        number::bytes(available)
    );
    let span = graph.models.first().map_or(Span::default(), |m| m.span);
    let parts = [
        ("weights", need.weights),
        ("gradients", need.gradients),
        ("master weights and optimizer state", need.optimizer),
        ("activations", need.activations),
    ]
    .map(|(part, bytes)| format!("{part} {}", number::bytes(bytes)));

    let mut remedies = advice::model_remedies(graph, dtype, device);
    if 2 * need.activations > need.total() {
        remedies.insert(0, "`--plan auto` (it chooses `recompute` and `micro`)");
    }
    remedies.extend(["a smaller checkpoint", "shorter responses"]);
    let adapters = advice::adapter_clause(need.adapters, need.total());
    let help = format!("{}{adapters}; {}", parts.join(" · "), advice::to_need_less(&remedies));
    Diagnostic::error(Code::OutOfMemory, span, message).help(help)
}
