//! [`plan()`]: searches for the fastest placement of a program's calls, or estimates a given one.

pub mod allocation;
pub mod dtypes;
mod fingerprint;
mod like;
mod partial_rollouts;
pub mod placement;
pub mod replan;
pub(crate) mod workload;

use std::path::PathBuf;

use rlhf_hub::progress::{Observer, SharedObserver, Task};
use rlhf_lang::diag::{Diagnostic, Level};
use rlhf_lang::graph::{Dtype, Graph};
use rlhf_lang::source::Sources;
use rlhf_plan::estimate::advice;
use rlhf_plan::estimate::cluster::Cluster;
use rlhf_plan::estimate::counts::{self, ExpectedCounts};
use rlhf_plan::estimate::forecast::{Forecast, RunnerUp};
use rlhf_plan::estimate::search::{SearchBudget, search};
use rlhf_plan::job::DeviceType;
use rlhf_plan::placement::Placement;
use rlhf_reports::headline;

use crate::error::has_errors;
use crate::hardware::cluster;
use crate::{Error, Program, Result};
pub use placement::PlacementOptions;
use workload::DataProfile;

/// Options of [`plan()`]. The defaults are those of `rlhf plan`.
#[derive(Clone, Debug, Default)]
pub struct PlanOptions {
    /// The cluster: `2x8:h100-80g`, a file such as `cluster.toml`, `local` or `gpus`. By default the one that the plan or the
    /// program names, else this machine.
    pub on: Option<String>,
    /// A placement to estimate instead of searching; with `ranks` alone, the number of ranks on this machine.
    pub placement: PlacementOptions,
    /// Tokens per prompt; by default the mean over the first rows of the data.
    pub prompt_tokens: Option<u32>,
    /// Mean tokens per response, around which lengths vary up to the program's limit; by default all reach the limit.
    pub response_tokens: Option<u32>,
    /// Runs none of the program's reward code. Rewards that were not timed before then cost nothing.
    pub no_scripts: bool,
    /// Seed of the search.
    pub seed: u64,
    /// Receiver of status messages and progress.
    pub observer: SharedObserver,
    /// A run directory whose prompt and response lengths are assumed, unless the two options above give others.
    pub like: Option<PathBuf>,
    /// Dtype of the models that declare none; by default that of the given plan, else f32 on CPUs and bf16 on GPUs.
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

    /// Returns the likely range of that time on GPUs, where no run has confirmed the forecast; `None` on CPUs.
    pub fn seconds_range(&self) -> Option<std::ops::RangeInclusive<f64>> {
        self.forecast.range.map(|range| range.low..=range.high)
    }
}

/// Finds the fastest placement of a program on a cluster, or estimates the given one, as `rlhf plan` does.
///
/// It needs only the models' `config.json`, which it downloads, and none of the devices. Unless [`PlanOptions::no_scripts`] is
/// set, it **runs the program's reward code** to time it.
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
    let ranks = given.as_ref().map(|p| p.ranks).or(requested.ranks);
    let cluster = target_cluster(options, &graph, ranks)?;

    // The fingerprint must describe the program as written, so it is taken before the default dtype enters the graph.
    let fingerprint = fingerprint::line(&graph);
    let device_dtype = cluster.device.default_dtype();
    let plan_dtype = || dtypes::of_plan(requested.plan.as_deref());
    let dtype = options.dtype.or_else(plan_dtype).unwrap_or(device_dtype);
    diagnostics.extend(options.dtype.and_then(|d| dtypes::check_effect(&graph, d)));
    if dtype != device_dtype {
        dtypes::declare(&mut graph, dtype);
        if options.dtype.is_none() {
            let dtype = dtype.name();
            let device_dtype = device_dtype.name();
            observer.message(&format!(
                "this plan was written for {dtype}, so models without a `dtype:` stay in {dtype}; a new plan uses {device_dtype}"
            ));
        }
    }

    let (shapes, configs) = workload::models(&graph, &program.folder, observer)?;
    let data = DataProfile::with_options(&graph, &program.folder, options)?;
    let calls = workload::calls(&graph, &shapes, &data, &cluster);
    diagnostics.extend(workload::check_context_length(&calls));

    let is_given = given.is_some();
    let (placement, forecast, runners_up, optimality_gap) = if let Some(mut placement) = given {
        if requested.layout.is_some() {
            // A layout does not say how ranks map to nodes.
            placement.machine = cluster.devices;
        }
        diagnostics.extend(fail_on_errors(placement.check(&graph, &shapes))?);
        let forecast = Forecast::new(&calls, &placement);
        diagnostics.extend(fail_on_errors(advice::check(&calls, &placement, &forecast))?);
        (placement, forecast, vec![], None)
    } else {
        // The program's own plan is a starting point of the search, if it has the cluster's size.
        let program_place = program_place.filter(|place| place.cluster.devices() == cluster.ranks());
        let starting_points = Vec::from_iter(program_place.and_then(|place| Placement::of(&graph, &place).ok()));
        let budget = SearchBudget { seed: options.seed, ..SearchBudget::default() };
        let label = &format!("looking for the fastest plan on {cluster}");
        let _searching = observer.begin(Task::Wait { label });
        let result =
            search(&calls, &starting_points, &budget).map_err(|closest| advice::too_small(&calls, &closest))?;
        diagnostics.extend(advice::unavoidable(&calls, &result));
        let gap = Some(result.left).filter(|gap| gap.is_finite());
        (result.placement, result.best, result.runners_up, gap)
    };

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

    let counts = counts::of(&calls, &placement, &configs);
    let text = plan_file_text(&forecast, &fingerprint, dtype, device_dtype);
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
        "// Written by `rlhf plan` for {}: {}.\n{}// Edit freely: `rlhf plan --plan` says what a change does.\n{}{}{}",
        forecast.cluster,
        headline(forecast),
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

/// Returns the cluster of [`PlanOptions::on`], else the one that the plan names, else this machine.
fn target_cluster(options: &PlanOptions, graph: &Graph, ranks: Option<usize>) -> Result<Cluster> {
    let place = if options.placement.ranks.is_none() { graph.place.as_ref() } else { None };
    let cluster = match (&options.on, place) {
        (Some(on), _) => cluster::read(on, ranks.unwrap_or(1))?,
        (None, Some(place)) => match cluster::named(&place.cluster) {
            Ok(Some(cluster)) => cluster,
            Ok(None) => cluster::local(place.cluster.devices(), DeviceType::Cpu)?,
            Err(kind) => {
                let mut unknown = placement::unknown_device(kind, place.cluster.span);
                unknown.level = Level::Error;
                return Err(unknown.into());
            }
        },
        (None, None) => cluster::local(ranks.unwrap_or(1), DeviceType::Cpu)?,
    };

    match ranks.filter(|ranks| *ranks != cluster.ranks()) {
        Some(ranks) => Err(Error::usage(
            format!(
                "the plan is for {ranks} devices, and `{}` has {}",
                options.on.as_deref().unwrap_or("local"),
                cluster.ranks()
            ),
            "`--on` must name as many devices as the plan has",
        )),
        None => Ok(cluster),
    }
}
