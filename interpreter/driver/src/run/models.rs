//! Resolution of a run's checkpoints and datasets, and the check that it fits in memory.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::{Path, PathBuf};

use rlhf_hub::progress::Observer;
use rlhf_hub::{self as hub, Parts};
use rlhf_lang::diag::{Code, Diagnostic};
use rlhf_lang::display::number;
use rlhf_lang::graph::{AxisSize, DataFormat, Dtype, Graph, Model, ModelKind, NodeKind};
use rlhf_lang::source::Span;
use rlhf_plan::estimate::advice;
use rlhf_plan::estimate::cluster::DeviceSpec;
use rlhf_plan::estimate::forecast::Forecast;
use rlhf_plan::estimate::memory::{self, Memory};
use rlhf_plan::job::{DeviceType, Job};
use rlhf_plan::shape::ModelShape;

use super::address_space;
use super::host_needs::{HostNeeds, process_limit};
use super::validate::Validated;
use crate::hardware::{gpus, machine};
use crate::plan::workload;
use crate::{Error, Program, Result, SharedObserver};

/// Downloads the hub's models and datasets that a program names, so that it can run offline.
pub fn download_inputs(program: &Program, observer: &SharedObserver) -> Result<()> {
    crate::model_settings::fetch_config(program, observer);
    let (mut graph, sources) = program.compile_graph("there is nothing to download")?;
    checkpoints(&graph, &program.folder, None, observer)
        .and_then(|_| datasets(&mut graph, &program.folder, observer))
        .map_err(|error| error.with_sources(&sources))
}

/// Resolves each model's checkpoint directory, in the graph's order; for an adapter, that of its base. A resumed run keeps its
/// original directories, whatever the names resolve to now.
pub fn checkpoints(
    graph: &Graph,
    folder: &Path,
    earlier: Option<&Job>,
    observer: &dyn Observer,
) -> Result<Vec<PathBuf>> {
    workload::per_model(graph, |preceding, model, checkpoint, span| {
        let parts = Parts::of(model);
        let model_index = preceding.len();
        let original = earlier.and_then(|job| job.checkpoints.get(model_index));
        if let Some(kept) = original.filter(|dir| hub::has_parts(Path::new(dir), parts)) {
            return Ok(kept.into());
        }

        let resolved = hub::resolve(checkpoint, span, folder, parts, observer)?;
        if let Some(original) = original {
            let name = &model.name;
            let resolved = resolved.display();
            observer.message(&format!(
                "`{name}` began with {original}, which no longer exists; it resumes with {resolved}"
            ));
        }
        Ok(resolved)
    })
}

/// Resolves each model's PEFT adapter directory, in the graph's order. A resumed run keeps its original ones: if one is gone,
/// the ranks fail instead of loading the bare base.
pub fn adapters(graph: &Graph, folder: &Path, earlier: Option<&Job>) -> Vec<Option<PathBuf>> {
    let adapter = |(index, model): (usize, &Model)| {
        let original = earlier.and_then(|job| job.adapters.get(index)?.as_ref().map(PathBuf::from));
        let named = || hub::adapter(model.kind.checkpoint()?, folder);
        let kept = original.clone().filter(|dir| dir.is_dir());
        kept.or_else(named).or(original)
    };
    graph.models.iter().enumerate().map(adapter).collect()
}

/// The texts of the models' `template:` files, by path.
pub fn templates(graph: &Graph, folder: &Path) -> Result<BTreeMap<String, String>> {
    let mut texts = BTreeMap::new();
    for model in &graph.models {
        texts.extend(model.template.clone().zip(rlhf_check::read_template(model, folder)?));
    }
    Ok(texts)
}

/// Gives the models of a resumed run the templates that it began with.
pub fn restore_templates(graph: &mut Graph, folder: &Path, job: &Job, observer: &dyn Observer) {
    for model in &mut graph.models {
        if let Some((path, text)) = model.template.as_ref().and_then(|path| job.templates.get_key_value(path)) {
            if rlhf_check::read_template(model, folder).ok().flatten().as_ref() != Some(text) {
                observer.message(&format!("`{path}` has changed; the run keeps the chat template that it began with"));
            }
            model.stored_template = Some(text.clone());
        }
    }
}

/// Finds or downloads the hub datasets, and replaces their ids in the graph with directories.
pub fn datasets(graph: &mut Graph, folder: &Path, observer: &dyn Observer) -> Result<()> {
    for data in graph.data.iter_mut().filter(|d| d.format == DataFormat::Hf) {
        let directory = hub::dataset(data, folder, observer)?;
        let directory = std::path::absolute(&directory).unwrap_or(directory);
        data.path = directory.display().to_string();
    }
    Ok(())
}

/// Refuses a run whose local ranks exceed the device's memory, the host's memory, or the limit on processes or address
/// space. Otherwise returns the status line that describes the run: `plan  one rank on cpu, 8 threads · …`.
pub fn check_memory(
    run: &Validated,
    shapes: &[ModelShape],
    forecast: &Forecast,
    spec: &DeviceSpec,
    local_ranks: Range<usize>,
    threads: usize,
) -> Result<String> {
    let graph = &run.graph;
    let device = run.choice.device();
    let host = HostNeeds::new(graph, &run.placement, &local_ranks);

    // CPU ranks share the machine's memory, so their needs add up. On GPUs, the largest rank must fit on the fullest
    // GPU.
    let (need, available) = match device {
        DeviceType::Cpu => (needed_memory(forecast, &local_ranks), machine::available_memory()),
        DeviceType::Cuda => {
            let per_rank = local_ranks.clone().map(|rank| needed_memory(forecast, &(rank..rank + 1)));
            let count = per_rank.len();
            let largest = per_rank.max_by_key(Memory::total).unwrap_or_default();
            (largest, free_bytes_per_rank(device, count))
        }
    };
    if let Some(available) = available.filter(|available| need.total() > *available) {
        let mut refusal = too_large(graph, run.dtype, spec, &need, available);
        if device == DeviceType::Cuda {
            refusal.message += " on the GPU";
            mention_other_processes(&mut refusal, local_ranks.len());
            return Err(Error::from(refusal).blame_device());
        }
        return Err(refusal.into());
    }

    // Responses and episodes must fit into the host memory that the tensors leave.
    let on_host = match device {
        DeviceType::Cpu => need.total(),
        DeviceType::Cuda => 0,
    };
    if let Some(refusal) =
        host.refusal(machine::available_memory().map(|bytes| bytes.saturating_sub(on_host)), process_limit())
    {
        return Err(refusal.into());
    }

    // The limit on address space applies to each rank separately.
    for rank in local_ranks.map(|rank| rank..rank + 1) {
        let tensor_bytes = if device == DeviceType::Cpu { needed_memory(forecast, &rank).total() } else { 0 };
        let rank_needs = HostNeeds::new(graph, &run.placement, &rank);
        if let Some(refusal) = address_space::refusal(tensor_bytes, &rank_needs, threads) {
            return Err(refusal.into());
        }
    }

    let threads = number::count(threads, "thread");
    let mut line = match (device, forecast.nodes * forecast.devices) {
        (DeviceType::Cpu, 1) => format!("plan  one rank on cpu, {threads}"),
        (DeviceType::Cpu, n) => format!("plan  {n} ranks on cpu, {threads} each"),
        (DeviceType::Cuda, 1) => "plan  one rank on a GPU".to_string(),
        (DeviceType::Cuda, n) => format!("plan  {n} ranks, a GPU each"),
    };
    if let (DeviceType::Cpu, Some(instructions)) = (device, machine::instructions()) {
        line += &format!(", {instructions}");
    }
    line += &format!(" · {}", describe_models(graph, shapes, run.dtype));
    if let Some(rollout) = describe_rollout(graph) {
        line += &format!(" · {rollout}");
    }
    if host.processes() > 1 {
        line += &format!(" · {} processes for episodes", host.processes());
    }
    if device == DeviceType::Cuda {
        line += &format!(" · {} on the host", number::bytes(host.bytes()));
    }

    let total = if device == DeviceType::Cpu { on_host + host.bytes() } else { need.total() };
    line += &format!(" · needs about {}", number::bytes(total));
    if let Some(available) = available {
        line += &format!(" of {}", number::bytes(available));
    }
    // A save copies its tensors if memory allows, so that training continues during the write.
    let save_bytes = forecast.host.map_or(0, |host| host.save_bytes);
    if device == DeviceType::Cpu && save_bytes > need.total() / 10 {
        line += &format!(", and up to {} more during a save", number::bytes(save_bytes));
    }
    Ok(line)
}

/// Returns the free bytes per rank when `ranks` share this machine, if known.
pub fn free_bytes_per_rank(device: DeviceType, ranks: usize) -> Option<u64> {
    match device {
        DeviceType::Cpu => {
            let share = machine::available_memory().map(|all| all / ranks as u64);
            share.into_iter().chain(address_space::per_rank()).min()
        }
        DeviceType::Cuda => gpus::all().iter().take(ranks).map(|gpu| gpu.free).min(),
    }
}

/// Sums the forecast memory of a range of ranks.
fn needed_memory(forecast: &Forecast, ranks: &Range<usize>) -> Memory {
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
    let message =
        format!("this run needs about {} and {} is available", number::bytes(need.total()), number::bytes(available));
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

/// Adds to an out-of-memory error the memory that other processes hold on the fullest of the first `ranks` GPUs.
fn mention_other_processes(refusal: &mut Diagnostic, ranks: usize) {
    /// Bytes of an idle GPU that its driver may reserve.
    const RESERVED: u64 = 3 << 29;

    let Some(gpu) = gpus::all().into_iter().take(ranks).min_by_key(|gpu| gpu.free) else { return };
    let held = gpu.memory.saturating_sub(gpu.free);
    if held > RESERVED.min(gpu.memory / 2) {
        refusal.message +=
            &format!(": other processes hold {} of its {}", number::bytes(held), number::bytes(gpu.memory));
        let advice = "`nvidia-smi` lists them; end them, or choose free GPUs with CUDA_VISIBLE_DEVICES\n";
        refusal.help.get_or_insert_default().insert_str(0, advice);
    }
}

/// Describes the models: `policy 135M f32 + anchor (frozen)`.
fn describe_models(graph: &Graph, shapes: &[ModelShape], dtype: Dtype) -> String {
    let parts = graph.models.iter().zip(shapes);
    let parts = parts.map(|(model, shape)| match model.kind {
        ModelKind::Frozen(_) => format!("{} (frozen)", model.name),
        ModelKind::Causal { .. } | ModelKind::Scalar { .. } => {
            let dtype = match model.dtype.unwrap_or(dtype) {
                Dtype::Bf16 if model.optim.is_some() => "bf16 with f32 masters",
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
