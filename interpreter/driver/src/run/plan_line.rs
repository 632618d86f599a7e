//! The status lines that describe a run's plan: `plan  one rank on cpu, 8 threads · …`.

use std::ops::Range;

use rlhf_lang::display::number;
use rlhf_lang::graph::{AxisSize, Dtype, EVALUATION_BATCH, Graph, ModelKind, NodeKind};
use rlhf_plan::estimate::forecast::Forecast;
use rlhf_plan::estimate::memory;
use rlhf_plan::job::{DeviceType, Job};
use rlhf_plan::shape::ModelShape;

use super::host_memory::needed_memory;
use super::host_needs::HostNeeds;
use super::placing::Placed;
use crate::hardware::machine;

/// Describes the ranks, the models, the batch and the memory of `local_ranks`.
pub(super) fn plan(
    job: &Job,
    placed: &Placed,
    shapes: &[ModelShape],
    forecast: &Forecast,
    local_ranks: Range<usize>,
) -> String {
    let Job { graph, placement, device, .. } = job;
    let host = HostNeeds::new(graph, placement, &local_ranks);
    let host_costs = forecast.host.unwrap_or_default();

    let threads = number::count(job.threads, "thread");
    let mut line = match (device, placement.ranks) {
        (DeviceType::Cpu, 1) => format!("plan  one rank on cpu, {threads}"),
        (DeviceType::Cpu, n) => format!("plan  {n} ranks on cpu, {threads} each"),
        (DeviceType::Cuda, 1) => "plan  one rank on a GPU".to_string(),
        (DeviceType::Cuda, n) => format!("plan  {n} ranks, a GPU each"),
    };
    if let (DeviceType::Cpu, Some(instructions)) = (device, machine::instructions()) {
        line += &format!(", {instructions}");
    }
    line += &format!(" · {}", describe_models(graph, shapes, job.dtype));
    if let Some(rollout) = describe_rollout(graph) {
        line += &format!(" · {rollout}");
    }
    if host.processes() > 1 {
        line += &format!(" · {} processes for episodes", host.processes());
    }

    let needs = |bytes: u64, available: Option<u64>| {
        let of_available = available.map_or(String::new(), |bytes| format!(" of {}", number::bytes(bytes)));
        format!("needs about {}{of_available}", number::bytes(bytes))
    };
    if *device == DeviceType::Cuda {
        let on_host = number::bytes(host.bytes() + host_costs.offloaded);
        let fullest = local_ranks.filter_map(|rank| job.counted.get(rank).copied()).max().unwrap_or(0);
        return format!("{line} · {on_host} on the host · {}", needs(fullest, placed.gpu_memory));
    }

    let tensors = needed_memory(forecast, &local_ranks).total();
    line += &format!(" · {}", needs(tensors + host.bytes(), machine::available_memory()));
    // A save copies its tensors if memory allows, so that training continues during the write.
    if host_costs.save_bytes > tensors / 10 {
        line += &format!(", and up to {} more during a save", number::bytes(host_costs.save_bytes));
    }
    line
}

/// States the forecast time of an iteration, and the lengths that it assumes.
pub(super) fn time(graph: &Graph, placed: &Placed, forecast: &Forecast) -> String {
    let lengths = match placed.data.lengths.response {
        Some(_) => "at the data's mean length",
        None => "if responses reach their limit",
    };
    let unit =
        if graph.only_evaluates() { format!("batch of up to {EVALUATION_BATCH} rows") } else { "iteration".into() };
    format!("time  an estimated {} per {unit}, {lengths}", rlhf_reports::iteration_time(forecast))
}

/// Describes the models: `policy 135M f32 + anchor (frozen)`.
fn describe_models(graph: &Graph, shapes: &[ModelShape], dtype: Dtype) -> String {
    let parts = graph.models.iter().zip(shapes);
    let parts = parts.map(|(model, shape)| match model.kind {
        ModelKind::Frozen(_) => format!("{} (frozen)", model.name),
        ModelKind::Causal { .. } | ModelKind::Scalar { .. } => {
            let dtype = match model.dtype.unwrap_or(dtype) {
                Dtype::Bf16 if model.optim.is_some() && !graph.only_evaluates() => "bf16 with f32 masters",
                dtype => dtype.name(),
            };
            let size = number::parameters(memory::parameters(&model.kind, shape));
            format!("{} {size} {dtype}", model.name)
        }
    });
    parts.collect::<Vec<_>>().join(" + ")
}

/// Describes the step's first rollout: `64 responses ≤ 24 tokens per iteration`.
fn describe_rollout(graph: &Graph) -> Option<String> {
    let nodes = graph.order(rlhf_lang::graph::Scope::Step);
    let rollout = nodes.into_iter().find_map(|id| match &graph.dag.node(id).kind {
        NodeKind::Generate { rollout, .. } | NodeKind::Answer { rollout, .. } => Some(*rollout),
        _ => None,
    })?;
    let rollout = graph.rollout(rollout);

    let fixed = |axis| match graph.axis(axis).size {
        AxisSize::Fixed(n) => Some(n),
        _ => None,
    };
    let group = rollout.group.map_or(Some(1), fixed)?;
    let rows = fixed(rollout.rows)?.saturating_mul(group);
    let AxisSize::Ragged(longest) = graph.axis(rollout.tokens).size else {
        return None;
    };

    let responses = number::count(rows, "response");
    let tokens = number::count(longest, "token");
    Some(format!("{responses} ≤ {tokens} per iteration"))
}
