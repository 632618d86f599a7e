//! [`plan()`]: searches for the fastest placement of a program's calls, or estimates a given one.

pub mod allocation;
pub(crate) mod data_profile;
pub(crate) mod devices;
pub mod dtypes;
pub(crate) mod fingerprint;
mod like;
mod partial_rollouts;
pub mod placement;
pub(crate) mod remedies;
pub mod replan;
pub(crate) mod review;
pub(crate) mod verdict;
pub(crate) mod workload;

use std::path::PathBuf;

use rlhf_hub::progress::{Observer, SharedObserver, Task};
use rlhf_lang::diag::{Diagnostic, Level};
use rlhf_lang::graph::{Dtype, EVALUATION_BATCH, Graph};
use rlhf_lang::source::Sources;
use rlhf_plan::estimate::counts::{self, ExpectedCounts};
use rlhf_plan::estimate::forecast::{Forecast, RunnerUp};
use rlhf_plan::estimate::search::{SearchBudget, search};
use rlhf_plan::job::DeviceType;
use rlhf_plan::placement::Placement;
use rlhf_reports::headline;

use crate::error::has_errors;
use crate::hardware::{cluster, gpus};
use crate::run::requested_device;
use crate::{Error, Program, Result, Trust};
use data_profile::DataProfile;
use devices::Devices;
pub use placement::PlacementOptions;
use verdict::{Constraint, Goal, Planner, Verdict};

/// Options of [`plan()`]. The defaults are those of `rlhf plan`.
#[derive(Clone, Debug, Default)]
pub struct PlanOptions {
    /// The cluster: `2x8:h100-80g`, a file such as `cluster.toml`, `local` or `gpus`. By default the one that the plan or the
    /// program names, else this machine: its GPUs if a new run would take them.
    pub on: Option<String>,
    /// A placement to estimate instead of searching; with `ranks` alone, the number of ranks on this machine.
    pub placement: PlacementOptions,
    /// Tokens per prompt; by default the data's mean, and for the memory of GPUs its longest row.
    pub prompt_tokens: Option<u32>,
    /// Mean tokens per response, around which lengths vary up to the program's limit; by default all reach the limit.
    pub response_tokens: Option<u32>,
    /// The reward code that may run, to be timed. Other rewards cost nothing, unless they were timed before.
    pub trust: Trust,
    /// Seed of the search.
    pub seed: u64,
    /// Receiver of status messages and progress.
    pub observer: SharedObserver,
    /// A run directory whose prompt and response lengths are assumed, unless the two options above give others.
    pub like: Option<PathBuf>,
    /// Dtype of the models that declare none; by default that of the given plan, else that which a run would choose.
    pub dtype: Option<Dtype>,
}

/// Result of [`plan()`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Plan {
    /// Text of a plan file, for [`PlacementOptions::plan`].
    pub text: String,
    /// Warnings and hints about the placement.
    pub diagnostics: Vec<Diagnostic>,
    /// Texts that the diagnostics' spans refer to.
    pub sources: Sources,
    /// Upper bound on the fraction of an iteration that another plan of the searched layouts could save; `None` without a search.
    pub optimality_gap: Option<f64>,
    #[doc(hidden)]
    pub forecast: Forecast,
    #[doc(hidden)]
    pub runners_up: Vec<RunnerUp>,
    #[doc(hidden)]
    pub graph: Graph,
    #[doc(hidden)]
    pub counts: Vec<ExpectedCounts>,
}

impl Plan {
    /// Returns the forecast time of one iteration, in seconds.
    pub fn seconds_per_iteration(&self) -> f64 {
        self.forecast.seconds
    }

    /// Returns the likely range of that time on GPUs; `None` on CPUs.
    pub fn seconds_range(&self) -> Option<std::ops::RangeInclusive<f64>> {
        self.forecast.range.map(|range| range.low..=range.high)
    }
}

/// Finds the fastest placement of a program on a cluster, or estimates the given one, as `rlhf plan` does.
///
/// It needs only the models' `config.json`, which it downloads, and none of the devices. It runs the reward code that
/// [`PlanOptions::trust`] allows, to time it.
///
/// # Errors
///
/// The program or the given placement has errors, or no placement fits into the devices' memory.
pub fn plan(program: &Program, options: &PlanOptions) -> Result<Plan> {
    let (graph, mut sources) = program.compile_graph("there is nothing to plan")?;
    let mut diagnostics = vec![];
    search_or_estimate(program, options, graph, &mut sources, &mut diagnostics).map_err(|mut error| {
        error.diagnostics.splice(..0, diagnostics);
        error.with_sources(&sources)
    })
}

/// Does the work of [`plan()`]. Warnings accumulate in `diagnostics`, so that they are reported with a later error too.
fn search_or_estimate(
    program: &Program,
    options: &PlanOptions,
    mut graph: Graph,
    sources: &mut Sources,
    diagnostics: &mut Vec<Diagnostic>,
) -> Result<Plan> {
    let PlanOptions { placement: requested, observer, .. } = options;
    requested.validate()?;

    let program_place = graph.place.clone();
    let mut given = None;
    if requested.layout.is_some() || requested.file().is_some() {
        let (placement, findings) = placement::given(requested, None, program, &mut graph, sources)?;
        if placement.is_none() {
            return Err(findings.into());
        }
        diagnostics.extend(findings);
        given = placement;
    }
    if graph.only_evaluates() {
        observer.message(&format!(
            "an iteration of this plan is one batch of each evaluation, of up to {EVALUATION_BATCH} rows"
        ));
    }
    let ranks = given.as_ref().map(|p| p.ranks).or(requested.ranks);
    let devices = target_devices(options, &graph, ranks)?;
    let cluster = devices.largest();

    // The fingerprint must describe the program as written, so it is taken before the default dtype enters the graph.
    let fingerprint = fingerprint::line(&graph);
    let device_dtype = cluster.device.default_dtype();
    let plan_dtype = dtypes::of_plan(requested.plan.as_deref());
    let is_this_cpu = cluster.device.is_host() && options.on.as_deref().is_none_or(|on| on == "local");
    let cpu_dtype = is_this_cpu.then(|| dtypes::on_this_cpu(&graph, &program.folder, observer));
    let given_dtype = options.dtype.or(plan_dtype).or(cpu_dtype);
    let dtype = given_dtype.unwrap_or(device_dtype);
    diagnostics.extend(options.dtype.and_then(|d| dtypes::check_effect(&graph, d)));
    if dtype != device_dtype || (given_dtype.is_some() && devices.have_several_dtypes()) {
        dtypes::declare(&mut graph, dtype);
    }

    let new_dtype = cpu_dtype.unwrap_or(device_dtype);
    if options.dtype.is_none() && dtype != new_dtype {
        let dtype = dtype.name();
        let new_dtype = new_dtype.name();
        observer.message(&format!(
            "this plan was written for {dtype}, so models without a `dtype:` stay in {dtype}; a new plan uses {new_dtype}"
        ));
    }

    let (shapes, configs) = workload::models(&graph, &program.folder, observer)?;
    let mut data = DataProfile::with_options(&graph, program, options)?;
    if options.prompt_tokens.is_none() {
        data = data.for_device(&cluster.device, &graph, &program.folder, observer);
    }
    let goal = Goal::Fastest { seed: options.seed };
    let planner =
        Planner { graph: &graph, shapes: &shapes, data: &data, program: Some(program), iterations: None, goal };
    let devices = devices.clone().preferring_bf16(|newer| planner.can_fit(newer, &Constraint::Free(vec![])))?;
    let cluster = devices.largest();
    diagnostics.extend(workload::check_context_length(&planner.calls(cluster)));

    let is_given = given.is_some();
    let verdict = if let Some(mut placement) = given {
        if requested.layout.is_some() {
            // A layout does not say how ranks map to nodes.
            placement.machine = cluster.devices;
        }
        diagnostics.extend(fail_on_errors(rlhf_check::silence(placement.check(&graph, &shapes), sources))?);
        planner.review(&devices, &Constraint::Fixed(placement))?
    } else {
        let own_plan = program_place.and_then(|place| Placement::of(&graph, &place).ok());
        let label = &format!("looking for the fastest plan on {}", cluster.title());
        let _searching = observer.begin(Task::Wait { label });
        planner.review(&devices, &Constraint::Free(Vec::from_iter(own_plan)))?
    };
    let Verdict { placement, cluster, forecast, runners_up, optimality_gap, warnings, .. } = verdict;
    diagnostics.extend(warnings);

    // The advice needs the time of the program with another `stale:`: on the given placement, or else after a new
    // search.
    diagnostics.extend(partial_rollouts::advice(&graph, sources, forecast.seconds, |changed| {
        let calls = workload::calls(changed, &shapes, &data, &cluster);
        if is_given {
            return Some(Forecast::new(&calls, &placement).seconds);
        }
        let budget = SearchBudget { seed: options.seed, ..SearchBudget::default() };
        Some(search(&calls, std::slice::from_ref(&placement), &budget).ok()?.best.seconds)
    }));

    let counts = counts::of(&planner.calls(&cluster), &placement, &configs);
    // The search may have added GPUs that have another default.
    let device_dtype = cluster.device.default_dtype();
    let text = plan_file_text(&forecast, &fingerprint, given_dtype.unwrap_or(device_dtype), device_dtype);
    Ok(Plan {
        text,
        diagnostics: std::mem::take(diagnostics),
        sources: std::mem::take(sources),
        optimality_gap,
        forecast,
        runners_up,
        graph,
        counts,
    })
}

/// Formats a plan file: comments that say what it was made for, then the `place` item.
fn plan_file_text(forecast: &Forecast, fingerprint: &str, dtype: Dtype, device_dtype: Dtype) -> String {
    format!(
        "// Written by `rlhf plan` for {}: {}.\n{}{}// Edit freely: `rlhf plan --plan` says what a change does.\n{}{}{}",
        forecast.cluster,
        headline(forecast),
        forecast.assumptions.as_ref().map_or(String::new(), |assumptions| format!(
            "// It assumes {assumptions}.\n// Estimate changes for the same GPUs with `--on gpus`.\n"
        )),
        forecast.network_gbps.map_or(String::new(), |gbps| format!(
            "// Network: {gbps:.0} Gb/s per machine; estimate changes with the same `--on`.\n"
        )),
        fingerprint,
        dtypes::plan_line(dtype, device_dtype),
        forecast.place
    )
}

/// Passes warnings through, and fails if there is an error among them.
fn fail_on_errors(diagnostics: Vec<Diagnostic>) -> Result<Vec<Diagnostic>> {
    if has_errors(&diagnostics) {
        return Err(diagnostics.into());
    }
    Ok(diagnostics)
}

/// Returns the devices of [`PlanOptions::on`], else those that the plan names, else this machine's.
fn target_devices(options: &PlanOptions, graph: &Graph, ranks: Option<usize>) -> Result<Devices> {
    let place = if options.placement.ranks.is_none() { graph.place.as_ref() } else { None };
    let devices = match (&options.on, place) {
        (Some(on), _) => Devices::read(on, ranks)?,
        (None, Some(place)) => Devices::described(match cluster::named(&place.cluster) {
            Ok(Some(cluster)) => cluster,
            Ok(None) => cluster::local(place.cluster.devices(), DeviceType::Cpu)?,
            Err(kind) => {
                let mut unknown = placement::unknown_device(kind, place.cluster.span);
                unknown.level = Level::Error;
                return Err(unknown.into());
            }
        }),
        (None, None) if takes_gpus(options, ranks.unwrap_or(1))? => Devices::read("gpus", ranks)?,
        (None, None) => Devices::read("local", ranks)?,
    };

    let available = devices.largest().ranks();
    match ranks.filter(|ranks| *ranks != available) {
        Some(ranks) => Err(Error::usage(
            format!(
                "the plan is for {ranks} devices, and `{}` has {available}",
                options.on.as_deref().unwrap_or("local")
            ),
            "`--on` must name as many devices as the plan has",
        )),
        None => Ok(devices),
    }
}

/// Whether a run of so many ranks would try this machine's GPUs.
fn takes_gpus(options: &PlanOptions, ranks: usize) -> Result<bool> {
    // Looking for a GPU starts a Python interpreter, possibly the project's own, which `Trust::Nothing` forbids.
    Ok(options.trust != Trust::Nothing
        && requested_device(None)? != Some(DeviceType::Cpu)
        && gpus::all().len() >= ranks)
}
