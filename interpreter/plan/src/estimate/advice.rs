//! Diagnostics of a plan on its cluster: out of memory, idle devices, slow resharding, offloading and rewards.

use std::cell::OnceCell;

use rlhf_graph::diag::{Code, Diagnostic};
use rlhf_graph::display::number::{self, duration};
use rlhf_graph::source::Span;
use rlhf_graph::{Base, Dtype, Graph, Model, Node, NodeKind};

use crate::estimate::cluster::DeviceSpec;
use crate::estimate::decoding::Decoding;
use crate::estimate::forecast::{Activity, Forecast, PeakMemory};
use crate::estimate::search::{SearchBudget, SearchResult, search};
use crate::estimate::simulate::{Call, Calls, Times};
use crate::estimate::work::Work;
use crate::layout::{Layout, Mesh, Offload};
use crate::logits::LogitsExchange;
use crate::placement::Placement;

/// Plans that [`quick_search`] tries.
const QUICK_SEARCH_PLANS: usize = 2_000;

/// Thresholds, as fractions of an iteration: idle devices, a reward, one resharding, and reloading offloaded state.
const IDLE: f64 = 0.5;
const SCORING: f64 = 0.1;
const MOVING: f64 = 0.1;
const RELOADING: f64 = 0.05;

/// The fraction of a device's need from which smaller adapters are worth proposing.
const LARGE_ADAPTERS: f64 = 0.1;

/// P201 or P211 if a device has too little memory, or else P213 if a host has. `forecast` is the placement's.
pub fn lack_of_memory(calls: &Calls, placement: &Placement, forecast: &Forecast) -> Option<Diagnostic> {
    let advice = Advice::new(calls, placement, forecast);
    advice.out_of_memory().or_else(|| advice.host_memory())
}

/// P208, P209 and P213: the time that a given plan loses.
pub fn lost_time(calls: &Calls, placement: &Placement, forecast: &Forecast) -> Vec<Diagnostic> {
    let advice = Advice::new(calls, placement, forecast);
    [advice.idle_devices(), advice.slow_reshardings(), advice.slow_reloads()].concat()
}

/// P216: the rewards that devices wait for, which no plan can fix.
pub fn slow_rewards(calls: &Calls, placement: &Placement, forecast: &Forecast) -> Vec<Diagnostic> {
    Advice::new(calls, placement, forecast).slow_rewards()
}

/// A [`search`] of some hundredths of a second, to learn whether any plan fits.
pub fn quick_search(calls: &Calls) -> Result<SearchResult, Box<Forecast>> {
    let budget = SearchBudget { plans: QUICK_SEARCH_PLANS, ..SearchBudget::default() };
    search(calls, &[], &budget)
}

/// P201 for a search in which no plan fits; `closest` comes closest.
pub fn too_small(calls: &Calls, closest: &Forecast) -> Diagnostic {
    let graph = calls.costs.workload.graph;
    let Some(usage) = closest.peak() else {
        return Diagnostic::bare(Code::OutOfMemory, format!("{} has no devices", closest.cluster));
    };

    let resident = usage.total() - usage.activations;
    let trains = |node: &&Node| matches!(node.kind, NodeKind::Train(_));
    let mut nodes = graph.dag.order().map(|id| graph.dag.node(id));
    // Gradients and optimizer state are blamed on training, whichever call has the largest activations.
    let trained = if resident > usage.activations { nodes.find(trains) } else { None };
    let place = trained.map(|n| n.span).or(span(graph, &usage.largest));

    let message = format!(
        "`{}` does not fit on {}: the smallest plan needs {} on a device with {}",
        graph.name,
        calls.costs.cluster.title(),
        number::bytes(usage.total()),
        number::bytes(closest.device_memory)
    );
    let mut remedies = model_remedies(graph, calls.costs.workload.dtype, &calls.costs.cluster.device);
    remedies.extend(["more devices", "a smaller checkpoint"]);
    if trained.is_none() {
        remedies.push("shorter responses");
    }
    let help = to_need_less(&remedies);
    Diagnostic::error(Code::OutOfMemory, place.unwrap_or_default(), message)
        .help(format!("{}; {help}", memory_breakdown(usage)))
}

/// The model options that would save memory and are not set yet. `dtype` is that of models which declare none.
pub fn model_remedies(graph: &Graph, dtype: Dtype, device: &DeviceSpec) -> Vec<&'static str> {
    let any_model = |holds: &dyn Fn(&Model) -> bool| graph.models.iter().any(holds);
    let is_f32 = |model: &Model| model.dtype.or(model.kind.checkpoint().map(|_| dtype)) == Some(Dtype::F32);
    let is_fully_trained = |model: &Model| model.optim.is_some() && model.lora.is_none() && !graph.only_evaluates();
    let has_full_base = |model: &Model| model.lora.iter().any(|lora| lora.base == Base::Full);

    [
        (any_model(&is_f32) && !device.lacks_bf16(), "`dtype: bf16`"),
        (any_model(&is_fully_trained), "`lora:`"),
        (any_model(&has_full_base), "`bits: 4` in `lora:`"),
        (any_model(&is_f32) && device.lacks_bf16(), "`dtype: bf16` (slow: this GPU has no tensor cores for it)"),
    ]
    .into_iter()
    .filter_map(|(applies, remedy)| applies.then_some(remedy))
    .collect()
}

/// A clause for the help of an out-of-memory error, with the bytes that LoRA `adapters` take of a `total`. Empty without adapters.
pub fn adapter_clause(adapters: u64, total: u64) -> String {
    if adapters == 0 {
        return String::new();
    }
    let is_large = adapters as f64 >= LARGE_ADAPTERS * total as f64;
    let remedy = if is_large { ", and less with a lower `rank:` or with only attention in `targets:`" } else { "" };
    format!("; adapters take {} of this{remedy}", number::bytes(adapters))
}

/// Formats remedies as the help of an out-of-memory error.
pub fn to_need_less(remedies: &[&str]) -> String {
    let list = match remedies {
        [others @ .., last] if !others.is_empty() => format!("{} or {last}", others.join(", ")),
        _ => remedies.concat(),
    };
    format!("to use less memory, try {list}")
}

struct Advice<'a> {
    calls: &'a Calls<'a>,
    placement: &'a Placement,
    graph: &'a Graph,
    forecast: &'a Forecast,
    /// The placement's exchange of logits, computed at first use.
    logits: OnceCell<LogitsExchange>,
}

impl<'a> Advice<'a> {
    fn new(calls: &'a Calls<'a>, placement: &'a Placement, forecast: &'a Forecast) -> Advice<'a> {
        Advice { calls, placement, graph: calls.costs.workload.graph, forecast, logits: OnceCell::new() }
    }

    /// The span of a setting in a call's line, or of the call if the program has no plan.
    fn at(&self, name: &str, setting: &str) -> Span {
        let lines = self.graph.place.iter().flat_map(|p| &p.calls);
        let line = lines.into_iter().find(|line| line.name == name);
        line.map(|line| line.at(setting)).or_else(|| span(self.graph, name)).unwrap_or_default()
    }

    fn seconds(&self, call: usize, mesh: &Mesh) -> f64 {
        let logits = self.logits.get_or_init(|| self.calls.memory_of(self.placement).logits);
        self.calls.times(self.forecast.micro_batch_tokens, *logits).call(call, mesh)
    }

    /// `gpu 3`, `gpus 0 to 7`; on CPUs `rank 3`.
    fn devices(&self, usage: &PeakMemory) -> String {
        let is_host = self.calls.costs.cluster.device.is_host();
        let kind = if is_host { "rank" } else { "gpu" };
        match usage.count {
            1 => format!("{kind} {}", usage.first),
            count => format!("{kind}s {} to {}", usage.first, usage.first + count - 1),
        }
    }

    /// P201 and P211: the fullest device, if it is too full.
    fn out_of_memory(&self) -> Option<Diagnostic> {
        let memory = self.forecast.device_memory;
        let usage = self.forecast.peak().filter(|usage| usage.total() > memory)?;

        let name = &usage.largest;
        let mut calls = self.calls.all().iter();
        let diagnostic = calls.find_map(|call| self.cache_too_small(call, usage)).unwrap_or_else(|| {
            let message = format!(
                "`{name}` needs {} on {}, which {} {}",
                number::bytes(usage.total()),
                self.devices(usage),
                if usage.count == 1 { "has" } else { "have" },
                number::bytes(memory)
            );

            let mut help = memory_breakdown(usage);
            if let Some(name) = self.unplaced_call(usage) {
                help += &format!("; `{name}` has no line in `place`, so every device holds its whole model");
            }
            help += &match self.fitting_settings(name).or_else(|| self.fitting_plan_hint()) {
                Some(remedy) => format!("; {remedy}"),
                None => "; no plan that was tried fits on these devices".into(),
            };
            Diagnostic::error(Code::OutOfMemory, self.at(name, "on"), message).help(help)
        });
        Some(diagnostic)
    }

    /// P211: the KV cache cannot hold one response.
    fn cache_too_small(&self, call: &Call, usage: &PeakMemory) -> Option<Diagnostic> {
        let mesh = self.placement.mesh(call.node).filter(|mesh| mesh.ranks().contains(&usage.first))?;
        let Work::Generate(batch) = call.longest else {
            return None;
        };

        let name = &self.graph.dag.node(call.node).name;
        let tokens = batch.prompt + self.calls.costs.workload.prompt_excess(call.node) + batch.response;
        let response_bytes = Decoding::of(self.calls, call, &mesh.layout, LogitsExchange::default())?.least() as f64;
        let resident = usage.total() - usage.activations;
        // Weights that do not fit by themselves are reported as P201.
        let available = self.forecast.device_memory.checked_sub(resident)?;
        let freed = if self.calls.costs.cluster.device.is_host() { 0 } else { usage.gradients };
        let available = (available + freed) as f64;

        let shape = &self.calls.costs.workload.shapes[call.model?.0 as usize];
        let sharding = if shape.allows_pipeline() { "`tp` or `pp`" } else { "`tp`" };
        (available < response_bytes).then(|| {
            let message = format!(
                "the KV cache of `{name}` holds {:.1} responses of {tokens:.0} tokens",
                (10.0 * available / response_bytes).floor() / 10.0
            );
            Diagnostic::error(Code::KvTooSmall, self.at(name, "on"), message).help(format!(
                "one takes {} on each device, and {} are free beside the weights; {sharding} shards it",
                number::bytes(response_bytes as u64),
                number::bytes(available as u64)
            ))
        })
    }

    /// The name of a call that the user's `place` block omits, and whose model is therefore replicated on the devices
    /// of `usage`. `None` if the block places no call at all.
    fn unplaced_call(&self, usage: &PeakMemory) -> Option<&str> {
        let lines = &self.graph.place.as_ref()?.calls;
        let replicated = self.calls.all().iter().filter(|call| {
            let mesh = self.placement.mesh(call.node);
            call.model.is_some() && mesh.is_some_and(|m| m.ranks().contains(&usage.first) && m.layout.dp > 1)
        });
        let mut names = replicated.map(|call| self.graph.dag.node(call.node).name.as_str());
        let name = names.find(|name| lines.iter().all(|line| line.name != *name))?;
        (!lines.is_empty()).then_some(name)
    }

    /// Tries memory-saving settings on the `train` call `name`, and describes the first with which the plan fits.
    fn fitting_settings(&self, name: &str) -> Option<String> {
        let is_named = |call: &&Call| self.graph.dag.node(call.node).name == name;
        let call = self.calls.all().iter().find(is_named)?;
        if !call.trains() {
            return None;
        }
        let mesh = *self.placement.mesh(call.node)?;

        let current = mesh.layout;
        let recompute = Layout { recompute: true, ..current };
        let micro = Layout { micro: Some(1), ..current };
        let zero = Layout { zero: 1, ..current };
        let sharded = Layout { zero: 3, ..recompute };
        let offloaded = Layout { offload: Some(Offload::Optimizer), ..recompute };
        let candidates = [
            Some(("`recompute: true`", recompute)),
            Some(("`micro: 1`", micro)),
            (current.dp > 1 && current.zero < 1).then_some(("`zero: 1`", zero)),
            (current.dp > 1).then_some(("`zero: 3, recompute: true`", sharded)),
            Some(("`offload: optimizer, recompute: true`", offloaded)),
        ];

        candidates.into_iter().flatten().find_map(|(settings, layout)| {
            let mut changed = self.placement.clone();
            changed.calls.insert(call.node.0, Mesh { layout, ..mesh });
            let forecast = Forecast::new(self.calls, &changed);
            let peak = forecast.peak()?.total();
            let fits = peak <= forecast.device_memory;
            fits.then(|| format!("{settings} needs {}", number::bytes(peak)))
        })
    }

    /// A hint, if another plan fits.
    fn fitting_plan_hint(&self) -> Option<String> {
        let result = quick_search(self.calls).ok()?;
        let peak = result.best.peak()?.total();
        let peak = number::bytes(peak);
        Some(format!("`rlhf plan` finds a plan that needs {peak}"))
    }

    /// P208: devices that idle for most of an iteration.
    fn idle_devices(&self) -> Vec<Diagnostic> {
        let spans = &self.forecast.spans;
        let busy = |device: usize| -> f64 {
            let on_device = spans.iter().filter(|s| (s.first..s.first + s.count).contains(&device));
            on_device.map(|s| s.end - s.start).sum()
        };
        let is_idle = |usage: &&PeakMemory| 1.0 - busy(usage.first) / self.forecast.seconds > IDLE;
        let idle_ranges = self.forecast.memory.iter().filter(is_idle);
        let Some(usage) = idle_ranges.max_by_key(|usage| usage.count) else {
            return vec![];
        };

        let idle_percent = 100.0 * (1.0 - busy(usage.first) / self.forecast.seconds);
        let message = format!(
            "{} {} idle {idle_percent:.0} % of an iteration",
            self.devices(usage),
            if usage.count == 1 { "is" } else { "are" }
        );
        let span = self.graph.place.as_ref().map(|p| p.cluster.span);
        let hint = Diagnostic::hint(Code::IdleMesh, span.unwrap_or_default(), message);
        vec![hint.help("`rlhf plan` searches for a plan that uses them")]
    }

    /// P209: slow weight resharding.
    fn slow_reshardings(&self) -> Vec<Diagnostic> {
        let iteration_seconds = self.forecast.seconds;
        let spans = self.forecast.spans.iter();
        let (moves, calls): (Vec<_>, Vec<_>) = spans.partition(|s| s.kind == Activity::Move);
        let slow = moves.iter().filter(|s| s.end - s.start > MOVING * iteration_seconds);

        slow.map(|span| {
            let message = format!(
                "moving `{}` takes {} of {}",
                span.name,
                duration(span.end - span.start),
                duration(iteration_seconds)
            );

            // The call that needs the weights follows on the same devices.
            let mut calls = calls.iter().filter(|s| s.first == span.first);
            let first = calls.clone().next();
            // If no call follows, the weights are for the first call of the next iteration.
            let at = calls.find(|s| s.start >= span.end).or(first);
            let at = at.map(|s| self.at(&s.name, "on"));
            let hint = Diagnostic::hint(Code::ReallocHeavy, at.unwrap_or_default(), message);
            hint.help("calls of a model with the same layout share its weights")
        })
        .collect()
    }

    /// P213: slow reloading of offloaded state.
    fn slow_reloads(&self) -> Vec<Diagnostic> {
        let mut warnings = vec![];
        for (i, call) in self.calls.all().iter().enumerate() {
            let mesh = self.placement.mesh(call.node);
            let Some(mesh) = mesh.filter(|mesh| mesh.layout.offload.is_some()) else {
                continue;
            };

            let mut resident = *mesh;
            resident.layout.offload = None;
            let waiting = self.seconds(i, mesh) - self.seconds(i, &resident);
            if waiting > RELOADING * self.forecast.seconds {
                let name = &self.graph.dag.node(call.node).name;
                let message = format!(
                    "`{name}` waits {} of {} for offloaded tensors",
                    duration(waiting),
                    duration(self.forecast.seconds)
                );
                let warning = Diagnostic::warning(Code::OffloadOnPath, self.at(name, "offload"), message);
                warnings.push(warning.help("without `offload` it stays on the device, if it fits"));
            }
        }
        warnings
    }

    /// P213: more offloaded state than a machine has memory.
    fn host_memory(&self) -> Option<Diagnostic> {
        let host = self.forecast.host.filter(|host| host.offloaded > host.memory)?;
        let offloads = |call: &&Call| self.placement.mesh(call.node).is_some_and(|m| m.layout.offload.is_some());
        let name = &self.graph.dag.node(self.calls.all().iter().rfind(offloads)?.node).name;

        let message = format!(
            "offloaded tensors take {} on a machine with {} of host memory",
            number::bytes(host.offloaded),
            number::bytes(host.memory)
        );
        let warning = Diagnostic::warning(Code::OffloadOnPath, self.at(name, "offload"), message);
        Some(warning.help("use more machines, or set `host_memory_gb` in a cluster file if yours have more"))
    }

    /// P216: a reward that scores more slowly than its responses are sampled.
    fn slow_rewards(&self) -> Vec<Diagnostic> {
        let calls = self.calls.all();
        let name = |call: &Call| &self.graph.dag.node(call.node).name;

        let rewards = calls.iter().enumerate().filter(|(_, call)| call.model.is_none());
        let slow = rewards.filter_map(|(i, call)| {
            let scoring = self.seconds(i, self.placement.mesh(call.node)?);
            let (sampler, count) = call.needs.iter().find_map(|sampler| match calls[*sampler].work {
                Work::Generate(batch) => Some((*sampler, batch.prompts * batch.group)),
                _ => None,
            })?;
            let sampling = self.seconds(sampler, self.placement.mesh(calls[sampler].node)?);
            if scoring < sampling || scoring < SCORING * self.forecast.seconds {
                return None;
            }

            let message = format!(
                "`{}` scores {} responses per second, and `{}` generates {}",
                name(call),
                rate(count / scoring),
                name(&calls[sampler]),
                rate(count / sampling)
            );
            let span = self.graph.dag.node(call.node).span;
            let warning = Diagnostic::warning(Code::RewardBound, span, message);
            Some(warning.help("`workers: n` lets a reward score more responses at a time"))
        });
        slow.collect()
    }
}

/// The span of the call with this name.
fn span(graph: &Graph, name: &str) -> Option<Span> {
    let mut nodes = graph.dag.order().map(|id| graph.dag.node(id));
    nodes.find(|n| n.name == name).map(|n| n.span)
}

/// A device's memory by purpose, as text.
fn memory_breakdown(usage: &PeakMemory) -> String {
    let parts = [
        ("weights", usage.weights),
        ("gradients", usage.gradients),
        ("master weights and optimizer state", usage.optimizer),
        ("activations", usage.activations),
    ];
    parts.map(|(what, bytes)| format!("{what} {}", number::bytes(bytes))).join(" · ")
        + &adapter_clause(usage.adapters, usage.total())
}

fn rate(number: f64) -> String {
    let digits = if number < 10.0 { 1 } else { 0 };
    format!("{number:.digits$}")
}
