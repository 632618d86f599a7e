//! The one decision behind `run`, `plan`, `check`, `sweep` and `launch`: where a program's calls go, or why they do not fit.

use rlhf_check::RowLengths;
use rlhf_lang::diag::{Diagnostic, Level};
use rlhf_lang::graph::Graph;
use rlhf_plan::estimate::advice;
use rlhf_plan::estimate::cluster::Cluster;
use rlhf_plan::estimate::forecast::{Activity, Forecast, PeakMemory, RunnerUp};
use rlhf_plan::estimate::search::{MARGIN, SearchBudget, SearchResult, search};
use rlhf_plan::estimate::simulate::Calls;
use rlhf_plan::placement::Placement;
use rlhf_plan::shape::ModelShape;

use super::data_profile::DataProfile;
use super::devices::Devices;
use super::{remedies, workload};
use crate::error::as_warning;
use crate::{Error, Program, Result};

/// The part of an iteration that twice the GPUs must save. Forecasts err by about as much.
const SAVING_PER_DOUBLING: f64 = 0.25;
/// Further GPUs must also save this many seconds, in each iteration or else in the whole run.
const SECONDS_PER_ITERATION: f64 = 1.0;
const SECONDS_PER_RUN: f64 = 300.0;

/// The part of a placement that is settled before the planner looks at it.
#[derive(Clone, Debug)]
pub enum Constraint {
    /// All of it.
    Fixed(Placement),
    /// This placement if it fits, and otherwise the result of a search.
    Preferred(Placement),
    /// Nothing. The search starts from these placements, among others.
    Free(Vec<Placement>),
}

/// The aim of a search.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Goal {
    /// The plan to run.
    Fastest { seed: u64 },
    /// Any plan that fits, which is quicker to find.
    AnyFit,
}

/// A program with all that its plan depends on, except for the devices.
#[derive(Clone, Copy)]
pub struct Planner<'a> {
    pub graph: &'a Graph,
    pub shapes: &'a [ModelShape],
    pub data: &'a DataProfile,
    /// The source of `graph`, to try other settings on.
    pub program: Option<&'a Program>,
    /// The iterations that are sure to run, if those are fewer than the program's.
    pub iterations: Option<usize>,
    pub goal: Goal,
}

/// A placement on a cluster.
#[derive(Clone, Debug)]
pub struct Verdict {
    pub placement: Placement,
    pub cluster: Cluster,
    pub forecast: Forecast,
    /// Obvious alternatives that lost the search.
    pub runners_up: Vec<RunnerUp>,
    /// See [`SearchResult::left`]; `None` without a search.
    pub optimality_gap: Option<f64>,
    /// The ways in which memory may not suffice after all.
    pub warnings: Vec<Diagnostic>,
    /// Tokens of the longest prompt that the plan holds, if the data has longer ones.
    pub prompt_limit: Option<usize>,
    /// Whether a slower plan on the same devices would keep the margin of memory that this one takes.
    spends_margin: bool,
}

/// The memory of a plan against that of its devices, from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Fit {
    WithMargin,
    Barely,
    HostFull,
    DeviceFull,
}

impl Fit {
    fn of(forecast: &Forecast) -> Fit {
        let peak = forecast.peak().map_or(0, PeakMemory::total);
        if peak > forecast.device_memory {
            Fit::DeviceFull
        } else if forecast.host.is_some_and(|host| host.offloaded > host.memory) {
            Fit::HostFull
        } else if peak as f64 > (1.0 - MARGIN) * forecast.device_memory as f64 {
            Fit::Barely
        } else {
            Fit::WithMargin
        }
    }
}

impl Verdict {
    fn new(placement: Placement, cluster: &Cluster, forecast: Forecast) -> Verdict {
        let cluster = cluster.clone();
        Verdict {
            placement,
            cluster,
            forecast,
            runners_up: vec![],
            optimality_gap: None,
            warnings: vec![],
            prompt_limit: None,
            spends_margin: false,
        }
    }

    /// Whether the devices and their hosts have enough memory.
    pub fn fits(&self) -> bool {
        self.fit() <= Fit::Barely
    }

    fn fit(&self) -> Fit {
        match Fit::of(&self.forecast) {
            Fit::Barely if self.spends_margin => Fit::WithMargin,
            fit => fit,
        }
    }

    /// Counts the devices on which a model computes.
    fn used_devices(&self) -> usize {
        let spans = self.forecast.spans.iter().filter(|span| !matches!(span.kind, Activity::Reward | Activity::Move));
        let is_used = |rank: &usize| spans.clone().any(|span| (span.first..span.first + span.count).contains(rank));
        (0..self.placement.ranks).filter(is_used).count()
    }
}

impl<'a> Planner<'a> {
    /// Places the program's calls on some of the devices.
    ///
    /// # Errors
    ///
    /// Memory does not suffice. The diagnostic names settings with which it would.
    pub fn decide(&self, devices: &Devices, constraint: &Constraint) -> Result<Verdict> {
        let best = self.best(devices, constraint);
        if best.fits() {
            return Ok(best);
        }
        let mut shortage = self.explain_shortage(&best, devices, constraint);

        // The real host may be larger than a description says, and a user who asks for offloading may know of more memory.
        let is_host_binding = devices.is_host_measured && !matches!(constraint, Constraint::Fixed(_));
        if best.fit() == Fit::HostFull && !is_host_binding {
            return Ok(Verdict { warnings: vec![shortage], ..best });
        }

        shortage.level = Level::Error;
        let fits_with = |data: DataProfile| Planner { data: &data, ..*self }.can_fit(devices, constraint);
        if !fits_with(self.data.without_long_prompts()) {
            let longest_answer = self.data.longest_row(|rows| rows.longest_answer.is_some());
            blame_row(&mut shortage, longest_answer.filter(|_| fits_with(self.data.without_long_rows())));
            return Err(Error::from(shortage).blame_device());
        }

        let Some((tokens, verdict)) = self.best_for_shorter_prompts(devices, constraint) else {
            blame_row(&mut shortage, self.data.longest_row(|rows| !rows.is_in_step));
            *shortage.help.get_or_insert_default() += "\nevaluations skip no rows, so remove that one from its file";
            return Err(shortage.into());
        };
        blame_row(&mut shortage, self.data.longest_row(|rows| rows.is_in_step));
        if self.data.reads_all_rows(self.graph, self.iterations) {
            return Err(shortage.into());
        }

        // The run may end before it meets the rows that are too long.
        shortage.message += &format!("; the run may end if it draws a prompt of over {tokens} tokens");
        Ok(Verdict { warnings: vec![as_warning(shortage)], prompt_limit: Some(tokens), ..verdict })
    }

    /// Limits the step's prompts to ever smaller powers of two, until a plan fits. Returns that limit with the plan.
    fn best_for_shorter_prompts(&self, devices: &Devices, constraint: &Constraint) -> Option<(usize, Verdict)> {
        let mean = self.data.lengths.prompt as usize;
        let mut tokens = self.data.upper_half_of_prompts()?.end;
        let mut data = self.data.clone();
        while tokens > mean {
            tokens = mean.max(tokens.next_power_of_two() / 2);
            data.limit_prompts(tokens);
            let planner = Planner { data: &data, ..*self };
            if planner.can_fit(devices, constraint) {
                return Some((tokens, planner.best(devices, constraint)));
            }
        }
        None
    }

    /// Whether any plan fits.
    pub fn can_fit(&self, devices: &Devices, constraint: &Constraint) -> bool {
        Planner { goal: Goal::AnyFit, ..*self }.best(devices, constraint).fits()
    }

    /// [`Planner::decide`] for a run that starts later, with advice on its speed. It is only a warning that other processes
    /// hold the memory now.
    pub fn review(&self, devices: &Devices, constraint: &Constraint) -> Result<Verdict> {
        let mut verdict = self.decide(devices, constraint).or_else(|refusal| {
            let Some(idle) = devices.when_idle() else { return Err(refusal) };
            let mut verdict = self.decide(&idle, constraint)?;
            let for_now = refusal.diagnostics.into_iter();
            verdict.warnings.extend(for_now.map(as_warning));
            Ok(verdict)
        })?;

        let Verdict { placement, cluster, forecast, warnings, .. } = &mut verdict;
        let calls = self.calls(cluster);
        if matches!(constraint, Constraint::Fixed(_)) {
            warnings.extend(advice::lost_time(&calls, placement, forecast));
        }
        warnings.extend(advice::slow_rewards(&calls, placement, forecast));
        drop(calls);
        Ok(verdict)
    }

    /// Returns the best placement. If a search finds none that fits the devices, the placement is data parallel, for a
    /// caller that tries anyway, and the forecast is that of the plan which lacks least.
    pub fn best(&self, devices: &Devices, constraint: &Constraint) -> Verdict {
        match constraint {
            Constraint::Fixed(placement) => {
                let mut verdict = self.estimate(devices.largest(), placement);
                if let Some(local) = &devices.local_ranks {
                    verdict
                        .forecast
                        .memory
                        .retain(|peak| peak.first < local.end && local.start < peak.first + peak.count);
                }
                verdict
            }
            Constraint::Preferred(placement) => {
                let kept = devices.of_size(placement.ranks).map(|cluster| self.estimate(cluster, placement));
                kept.filter(Verdict::fits).unwrap_or_else(|| self.search_sizes(devices, &[]))
            }
            Constraint::Free(starts) => self.search_sizes(devices, starts),
        }
    }

    /// Builds the cost model on a cluster.
    pub fn calls(&self, cluster: &'a Cluster) -> Calls<'a> {
        workload::calls(self.graph, self.shapes, self.data, cluster)
    }

    /// Forecasts a placement. On GPUs it has smaller micro-batches than the default if it needs them, as a run would.
    fn estimate(&self, cluster: &Cluster, placement: &Placement) -> Verdict {
        let calls = self.calls(cluster);
        let mut forecast = Forecast::new(&calls, placement);
        if Fit::of(&forecast) == Fit::DeviceFull && !cluster.device.is_host() {
            let mut costs = calls.costs;
            costs.workload.limits.training = costs.workload.limits.training.min(forecast.micro_batch_tokens as f64);
            forecast = Forecast::new(&Calls::new(costs), placement);
        }
        Verdict::new(placement.clone(), cluster, forecast)
    }

    /// Searches on ever more devices, and keeps those that earn their place.
    fn search_sizes(&self, devices: &Devices, starts: &[Placement]) -> Verdict {
        let iterations = self.data.iterations(self.graph).unwrap_or(1.0);
        let min_saving = SECONDS_PER_ITERATION.min(SECONDS_PER_RUN / iterations);
        let takes_fewest = self.goal == Goal::AnyFit || devices.are_busy();

        let mut sizes = devices.to_compare();
        let mut best = self.search(sizes.next().unwrap_or(devices.largest()), starts);
        for cluster in sizes {
            if best.fit() == Fit::WithMargin && (takes_fewest || best.forecast.seconds < min_saving) {
                break;
            }

            let larger = self.search(cluster, starts);
            let doublings = (cluster.ranks() as f64 / best.cluster.ranks() as f64).log2();
            let seconds = best.forecast.seconds;
            let seconds_to_beat = (seconds * (1.0 - SAVING_PER_DOUBLING).powf(doublings)).min(seconds - min_saving);
            let is_better = !best.fits() || larger.forecast.seconds <= seconds_to_beat;
            if larger.fit() < best.fit() || (larger.fit() == best.fit() && is_better) {
                best = larger;
            }
        }

        // Mixed or busy GPUs are slower, but far faster than the CPU.
        if !best.fits() {
            let mut fitting = devices.last_resorts().map(|cluster| self.search(cluster, starts)).filter(Verdict::fits);
            best = fitting.next().unwrap_or(best);
        }

        // A device without a call gets no rank.
        let fewer = devices.of_size(best.used_devices()).filter(|fewer| best.fits() && **fewer != best.cluster);
        fewer.map(|cluster| self.search(cluster, starts)).filter(|fewer| fewer.fit() <= best.fit()).unwrap_or(best)
    }

    fn search(&self, cluster: &Cluster, starts: &[Placement]) -> Verdict {
        let calls = self.calls(cluster);
        let starts = Vec::from_iter(starts.iter().filter(|start| start.ranks == cluster.ranks()).cloned());
        let full_search = |seed| search(&calls, &starts, &SearchBudget { seed, ..SearchBudget::default() });
        let result = match self.goal {
            Goal::Fastest { seed } => full_search(seed),
            Goal::AnyFit => {
                let quick = advice::quick_search(&calls).ok().filter(|found| Fit::of(&found.best) <= Fit::Barely);
                quick.map_or_else(|| full_search(0), Ok)
            }
        };

        let data_parallel = Placement { machine: cluster.devices, ..Placement::widest(self.graph, cluster.ranks()) };
        let found = match result {
            Ok(SearchResult { placement, best, runners_up, left, spends_margin }) => Verdict {
                runners_up,
                spends_margin,
                optimality_gap: Some(left).filter(|gap| gap.is_finite()),
                ..Verdict::new(placement, cluster, best)
            },
            Err(closest) => Verdict::new(data_parallel.clone(), cluster, *closest),
        };
        if found.fits() {
            return found;
        }
        // The search assumes the default micro-batches, and smaller ones may fit.
        Some(self.estimate(cluster, &data_parallel)).filter(Verdict::fits).unwrap_or(found)
    }

    /// Says what `closest` lacks, and with which settings the program would fit.
    fn explain_shortage(&self, closest: &Verdict, devices: &Devices, constraint: &Constraint) -> Diagnostic {
        let calls = self.calls(&closest.cluster);
        let has_plan = matches!(constraint, Constraint::Fixed(_)) || closest.fit() == Fit::HostFull;
        let of_plan = has_plan.then(|| advice::lack_of_memory(&calls, &closest.placement, &closest.forecast));
        let mut shortage = of_plan.flatten().unwrap_or_else(|| advice::too_small(&calls, &closest.forecast));
        if closest.fit() == Fit::HostFull && devices.is_host_measured {
            shortage.help =
                Some("that much is left beside the ranks' processes; free some, request more, or use more GPUs".into());
        }

        if let Some(sentence) = remedies::describe_fitting_settings(self, devices, constraint) {
            shortage.help.get_or_insert_default().insert_str(0, &format!("{sentence}\n"));
        }
        devices.mention_other_processes(&mut shortage);
        shortage
    }
}

/// Names a row as the cause of a shortage.
fn blame_row(shortage: &mut Diagnostic, rows: Option<&RowLengths>) {
    if let Some(RowLengths { longest_row, longest_row_tokens, .. }) = rows {
        shortage.message += &format!(
            "; the cause is the longest row, {longest_row}, which takes {longest_row_tokens} tokens with its response"
        );
    }
}
