//! `--plan auto` for a resumed run: a search with the lengths that the run has recorded.
//!
//! On the same nodes, the search reuses the run's `--ranks` and `--on`. The run changes its plan only if the nodes or
//! devices have changed, if the new plan saves at least [`MIN_GAIN`] of an iteration, or if only the new plan fits into
//! memory.
//!
//! Each machine searches by itself, from the `lengths.json` in its run directory. If separate copies of that file lead
//! to different plans, the run refuses to start.

use rlhf_hub::progress::Observer;
use rlhf_lang::display::number::{count, percent};
use rlhf_plan::estimate::cost::Costs;
use rlhf_plan::estimate::forecast::Forecast;
use rlhf_plan::estimate::lengths::RunLengths;
use rlhf_plan::estimate::search::{SearchBudget, search};
use rlhf_plan::estimate::simulate::Calls;
use rlhf_plan::estimate::work::{PassLimits, Workload};
use rlhf_plan::job::{LENGTHS, METRICS, RESUME};
use rlhf_plan::placement::Placement;

use super::allocation::Allocation;
use super::data_profile::reward_times_for_search;
use super::devices::Devices;
use super::like;
use super::verdict::{Constraint, Planner};
use crate::error::has_errors;
use crate::run_dir::forecast_inputs::{self, ForecastInputs};
use crate::run_dir::resume::StoredRun;
use crate::{RunDir, shell};

/// Minimum speed-up for which a run changes its plan. A new plan changes the rounding of sums.
const MIN_GAIN: f64 = 0.05;

/// The result of a search, compared with a run's plan.
enum Comparison {
    Keep,
    /// A plan, and the fraction of an iteration that it saves.
    Faster(Placement, f64),
    /// A plan that fits into memory, which the run's does not.
    Smaller(Placement),
    /// No plan of the search fits into memory.
    NoneFits,
}

/// Chooses the placement of a run that resumes on all of `devices`. Also returns the sentence that explains the choice.
pub(crate) fn choose(
    earlier: &StoredRun,
    planner: &Planner,
    allocation: &Allocation,
    devices: &Devices,
    observer: &dyn Observer,
) -> (Placement, String) {
    let job = &earlier.job;
    let Planner { graph, shapes, .. } = *planner;
    let cluster = devices.largest();
    let ranks = cluster.ranks();

    // A run whose lengths are unreadable still resumes. The returned sentence says which lengths were assumed.
    let recorded = like::read(&earlier.dir, observer).unwrap_or_default();
    let lengths = match recorded.response {
        Some(tokens) => format!("the run's responses of {tokens:.0} tokens on average"),
        None => format!("responses at their limit, since neither {LENGTHS} nor {METRICS} has readable lengths"),
    };
    let data = &planner.data.with_recorded(recorded);
    let planner = Planner { data, ..*planner };

    let is_valid = job.placement.is_for(graph) && !has_errors(&job.placement.check(graph, shapes));
    if !allocation.matches_stored(job, ranks) || !is_valid {
        let size = format!("{} on {}", count(ranks, "rank"), count(cluster.nodes, "node"));
        let placement = planner.best(devices, &Constraint::Free(vec![])).placement;
        return (placement, format!("the run takes a new plan for {size}, and for {lengths}"));
    }

    match compare(&planner.calls(cluster), &job.placement) {
        Comparison::Keep => (
            job.placement.clone(),
            format!("the run keeps its plan: none was found to save {} with {lengths}", percent(MIN_GAIN)),
        ),
        Comparison::Faster(placement, gain) => (
            placement,
            format!("the run takes a new plan, forecast to save {} of an iteration with {lengths}", percent(gain)),
        ),
        Comparison::Smaller(placement) => {
            (placement, format!("the run takes a new plan, since its own does not fit into the memory of {cluster}"))
        }
        Comparison::NoneFits => (
            job.placement.clone(),
            format!("the search found no plan that fits into the memory of {cluster}, so the run tries its own"),
        ),
    }
}

/// Returns the report's sentence on a faster plan for a run of several ranks, with the command that takes it.
pub fn advice(run: &RunDir) -> Option<String> {
    let lengths = RunLengths { rollouts: like::read(run.path(), &()).ok()?.rollouts };
    let inputs = ForecastInputs::read(run)?;
    let tasks = inputs.tasks;
    let comparison = forecast_inputs::with_costs(run, inputs, &lengths, |Costs { workload, cluster }, placement| {
        // As in `choose`, the search may choose new pass sizes.
        let rewards = &reward_times_for_search(workload.graph, tasks, || workload.rewards.to_vec());
        let workload = Workload { limits: PassLimits::of(workload.graph), rewards, ..workload };
        (placement.ranks > 1).then(|| compare(&Calls::new(Costs { workload, cluster }), placement))
    });
    let Comparison::Faster(_, gain) = comparison.flatten()? else { return None };

    let dir = shell::quoted(&run.path().display().to_string());
    let command = if run.path().join(RESUME).exists() {
        format!("`rlhf run --resume {dir} --plan auto` on the same machines takes it")
    } else {
        format!("`rlhf plan --like {dir}` with the same program and cluster finds it")
    };
    Some(format!(
        "At this run's lengths, another plan is forecast to save {} of an iteration; {command}.",
        percent(gain)
    ))
}

/// Searches for a plan, starting from the run's `stored` one, and decides whether the result is worth a change.
fn compare(calls: &Calls, stored: &Placement) -> Comparison {
    let Ok(result) = search(calls, std::slice::from_ref(stored), &SearchBudget::default()) else {
        return Comparison::NoneFits;
    };
    let forecast = Forecast::new(calls, stored);
    if forecast.peak().is_some_and(|peak| peak.total() > forecast.device_memory) {
        return Comparison::Smaller(result.placement);
    }

    let gain = 1.0 - result.best.seconds / forecast.seconds;
    if gain >= MIN_GAIN { Comparison::Faster(result.placement, gain) } else { Comparison::Keep }
}
