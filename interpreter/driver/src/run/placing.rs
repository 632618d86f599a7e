//! The placement of a launch: what its flags, its earlier launches and its machine leave to the planner, and the GPUs that it takes.

use std::path::Path;

use rlhf_check::Scripts;
use rlhf_hub::progress::{Observer, Task};
use rlhf_lang::diag::{Code, Diagnostic};
use rlhf_lang::display::number;
use rlhf_plan::estimate::cluster::Cluster;
use rlhf_plan::estimate::forecast::PeakMemory;
use rlhf_plan::job::{DeviceType, Job, PlanOrigin};
use rlhf_plan::placement::Placement;
use rlhf_plan::shape::ModelShape;

use super::Request;
use super::validate::Validated;
use crate::error::as_warning;
use crate::hardware::claims::{Claims, Turn};
use crate::hardware::cluster::gpus_alike;
use crate::hardware::gpus::{self, Gpu};
use crate::hardware::machine;
use crate::plan::allocation::Allocation;
use crate::plan::data_profile::DataProfile;
use crate::plan::devices::Devices;
use crate::plan::verdict::{Constraint, Goal, Planner, Verdict};
use crate::plan::{remedies, replan};
use crate::run_dir::failed_plan::{self, FailedPlan};
use crate::{Error, PlacementOptions, Result};

/// The part of an iteration that a search must save to be advised to a run that has not searched.
const NOTABLE_SAVING: f64 = 0.2;
/// The shortest iteration for which a search is advised.
const NOTABLE_SECONDS: f64 = 1.0;

/// The parts of a GPU and of a host that count as free where a plan cannot go by what is free.
const FREE_ON_GPU: f64 = 0.98;
const FREE_ON_HOST: f64 = 0.9;

/// A placement, and what the rest of a launch needs to know about it.
pub(super) struct Placed {
    pub placement: Placement,
    pub data: DataProfile,
    /// `None` on the CPU.
    pub origin: Option<PlanOrigin>,
    /// The GPUs of this machine's ranks.
    pub gpus: Vec<Gpu>,
    /// The run's claims on those GPUs.
    pub claims: Claims,
    /// Bytes that a rank may take of its GPU, if known.
    pub gpu_memory: Option<u64>,
    /// Whether the planner has chosen several GPUs, though one has enough memory.
    pub one_gpu_suffices: bool,
    pub warnings: Vec<Diagnostic>,
    /// Lines that say why the plan differs from an earlier or a better one.
    pub notices: Vec<String>,
}

/// A launch that needs a placement. `run.placement` is the given, the stored or the data-parallel one.
pub(super) struct Placing<'a> {
    pub request: &'a Request,
    pub run: &'a Validated,
    pub shapes: &'a [ModelShape],
    pub observer: &'a dyn Observer,
}

impl Placing<'_> {
    /// Places the run, or refuses it if its GPUs lack memory. On the CPU, only `--plan auto` changes the placement.
    pub fn place(&self) -> Result<Placed> {
        let Validated { graph, placement, allocation, earlier, .. } = self.run;
        let is_auto = self.request.options.placement.is_auto();
        // Only a run that asks for a search waits for its rewards to be timed.
        let scripts = if is_auto && allocation.tasks == 1 { Scripts::Run } else { Scripts::LeaveOut };
        let mut placed = Placed {
            placement: placement.clone(),
            data: self.measure_data(scripts)?,
            origin: (allocation.device == DeviceType::Cuda).then(|| self.origin()),
            gpus: vec![],
            claims: Claims::default(),
            gpu_memory: None,
            one_gpu_suffices: false,
            warnings: vec![],
            notices: vec![],
        };
        if !self.has_gpus() && !is_auto {
            return Ok(placed);
        }

        let _searching = self.observer.begin(Task::Wait { label: "placing the calls" });
        let data = placed.data.for_tasks(graph, allocation.tasks);
        let planner = self.planner(&data, Goal::Fastest { seed: 0 });
        // A scheduler has reserved the GPUs of a launcher's processes, which would take each other's claims for another run's.
        let turn = (self.has_gpus() && allocation.tasks == 1).then(Turn::take);
        let mut constraint = self.constraint();
        let devices = self.devices()?.preferring_bf16(|newer| planner.can_fit(newer, &constraint))?;
        let mut replanned = None;
        if let (Some(earlier), true) = (earlier, is_auto) {
            let (chosen, reason) =
                replan::choose(earlier, &planner, allocation, &devices, &self.request.options.observer);
            replanned = Some((chosen.clone(), reason));
            constraint = if self.has_gpus() { Constraint::Preferred(chosen) } else { Constraint::Fixed(chosen) };
        }

        if self.has_gpus() {
            let planned_bytes = self.place_on_gpus(&planner, &devices, &constraint, &mut placed)?;
            placed.claims = turn.map(|turn| turn.claim(&placed.gpus, planned_bytes)).unwrap_or_default();
        } else {
            placed.placement = planner.best(&devices, &constraint).placement;
        }
        placed.notices.extend(replanned.filter(|(chosen, _)| *chosen == placed.placement).map(|(_, reason)| reason));
        allocation.assign_nodes(&mut placed.placement);
        Ok(placed)
    }

    /// Checks that a run which starts later will fit, and returns the warnings. It needs this machine's GPUs, or `--on`.
    pub fn review(&self) -> Result<Vec<Diagnostic>> {
        if self.shapes.is_empty() || (!self.has_gpus() && self.run.allocation.on.is_none()) {
            return Ok(vec![]);
        }
        let data = self.measure_data(Scripts::LeaveOut)?;
        let verdict = self.planner(&data, Goal::AnyFit).review(&self.devices()?, &self.constraint())?;
        Ok(rlhf_check::silence(verdict.warnings, &self.run.sources))
    }

    /// Fills in `placed`, and returns the bytes that the plan needs on its fullest GPU.
    fn place_on_gpus(
        &self,
        planner: &Planner,
        devices: &Devices,
        constraint: &Constraint,
        placed: &mut Placed,
    ) -> Result<u64> {
        let narrowed = self.avoid_failed_plan(planner, devices, constraint, placed)?;
        let limit = narrowed.as_ref().map(|verdict| verdict.cluster.device.memory);
        let mut verdict = narrowed.map_or_else(|| self.decide(planner, devices, constraint), Ok)?;
        if limit.is_none() {
            placed.notices.extend(self.compare_with_preferred(planner, devices, constraint, &verdict));
        }

        // A plan that was made without this machine's free memory must fit into that too.
        if self.plans_for_other_machines() {
            let own = self.own_devices(&verdict.placement)?;
            verdict = planner.decide(&own, &Constraint::Fixed(verdict.placement))?;
        }

        if let Some(tokens) = verdict.prompt_limit {
            placed.data.limit_prompts(tokens);
        }

        let ranks = verdict.placement.ranks;
        let one_gpu = devices.exactly(1).filter(|_| ranks > 1 && self.run.earlier.is_none());
        placed.one_gpu_suffices = one_gpu.is_some_and(|one| planner.can_fit(&one, constraint));
        placed.gpus = self.gpus(ranks);
        placed.gpu_memory = placed.gpus.iter().map(|gpu| gpu.free).chain(limit).min();
        placed.warnings.extend(rlhf_check::silence(verdict.warnings, &self.run.sources));
        placed.placement = verdict.placement;
        Ok(verdict.forecast.peak().map_or(0, PeakMemory::total))
    }

    fn decide(&self, planner: &Planner, devices: &Devices, constraint: &Constraint) -> Result<Verdict> {
        // Unlike a searched plan, a preferred one has no margin for the memory that a driver reserves.
        if self.plans_for_other_machines() && matches!(constraint, Constraint::Preferred(_)) {
            let free = FREE_ON_GPU * devices.largest().device.memory as f64;
            let cautious = planner.best(&devices.clone().limited_to(free as u64), constraint);
            if cautious.fits() {
                return Ok(cautious);
            }
        }
        planner.decide(devices, constraint)
    }

    /// Plans below the forecast of a launch that has run out of memory. `None` if there was none, or if no plan needs less.
    fn avoid_failed_plan(
        &self,
        planner: &Planner,
        devices: &Devices,
        constraint: &Constraint,
        placed: &mut Placed,
    ) -> Result<Option<Verdict>> {
        let device_memory = |ranks| Some(self.run.allocation.cluster(ranks).ok()?.device.memory);
        let read =
            |dir: &Path| Some((dir.join(failed_plan::FILE), FailedPlan::read(dir, planner.graph, device_memory)?));
        let Some((file, failed)) = self.earlier_directory().and_then(read) else {
            return Ok(None);
        };
        let constraint = match constraint {
            Constraint::Preferred(placement) if *placement == failed.placement => &Constraint::Free(vec![]),
            other => other,
        };

        let cause = format!("the run has run out of memory under a plan for {} per GPU", number::bytes(failed.peak));
        let limited = failed.limits().map(|limit| devices.clone().limited_to(limit));
        let mut smaller = limited.iter().map(|devices| planner.best(devices, constraint)).find(Verdict::fits);
        if smaller.is_none() && !planner.can_fit(devices, constraint) {
            // The run began with a warning about its longest rows, and gets that warning again.
            smaller = limited.iter().find_map(|devices| planner.decide(devices, constraint).ok());
        }
        if let Some(verdict) = smaller {
            let limit = number::bytes(verdict.cluster.device.memory);
            placed
                .notices
                .push(format!("{cause}, so it now stays within {limit}; deleting {} lifts that", file.display()));
            return Ok(Some(verdict));
        }

        let ways_out = "end other processes on the GPUs, or give more GPUs or another plan";
        let help = Vec::from_iter(
            remedies::describe_fitting_settings(planner, &limited[0], constraint).into_iter().chain([ways_out.into()]),
        );
        let refusal =
            Diagnostic::bare(Code::OutOfMemory, format!("{cause}, and cannot do with less")).help(help.join("\n"));
        // A plan that leaves half of a GPU free is not the cause.
        if self.request.follows_out_of_memory && failed.peak > devices.largest().device.memory / 2 {
            return Err(Error::from(refusal).blame_device());
        }
        // A user who starts it again may have removed the cause.
        placed.warnings.push(as_warning(refusal));
        Ok(None)
    }

    /// Says that the preferred placement does not fit, or that a new run would gain much from a search.
    fn compare_with_preferred(
        &self,
        planner: &Planner,
        devices: &Devices,
        constraint: &Constraint,
        verdict: &Verdict,
    ) -> Option<String> {
        let Constraint::Preferred(preferred) = constraint else { return None };
        if self.run.earlier.is_some() {
            let reason = "the run takes a new plan, since its own does not fit into the memory that is free";
            return (verdict.placement != *preferred).then(|| reason.into());
        }

        // A plan that replaced the preferred one was searched as `--plan auto` would, unless `decide` left a margin.
        let is_searched = verdict.placement != *preferred && !self.plans_for_other_machines();
        // Only the first process shows the advice.
        if is_searched || !self.request.is_first() || verdict.forecast.seconds < NOTABLE_SECONDS {
            return None;
        }

        let searched = Planner { goal: Goal::AnyFit, ..*planner }.best(devices, &Constraint::Free(vec![]));
        let saving = 1.0 - searched.forecast.seconds / verdict.forecast.seconds;
        (searched.fits() && saving >= NOTABLE_SAVING)
            .then(|| format!("`--plan auto` is forecast to save {} of an iteration", number::percent(saving)))
    }

    /// Whether the ranks will run on GPUs that this process can see.
    fn has_gpus(&self) -> bool {
        self.run.allocation.device == DeviceType::Cuda && self.request.submitted.is_none() && !gpus::all().is_empty()
    }

    /// Whether the plan is chosen without regard to what is free here: all processes of a run must reach the same one, and
    /// `--only-rank` tries that of the machines in `--on`.
    fn plans_for_other_machines(&self) -> bool {
        let Allocation { tasks, on, .. } = &self.run.allocation;
        let stands_in = self.request.options.only_rank.is_some() && on.is_some();
        (*tasks > 1 || stands_in) && self.origin() != PlanOrigin::Given
    }

    fn origin(&self) -> PlanOrigin {
        let Validated { graph, allocation, earlier, .. } = self.run;
        let flags = &self.request.options.placement;
        let origin = match earlier {
            Some(earlier) if *flags == PlacementOptions::default() => stored_origin(&earlier.job),
            _ if flags.layout.is_some() || graph.place.is_some() => PlanOrigin::Given,
            None if flags.ranks.is_none() => PlanOrigin::Automatic,
            _ => PlanOrigin::GivenRanks,
        };

        let job_sets_ranks = allocation.tasks > 1 || allocation.devices.is_some();
        if origin == PlanOrigin::Automatic && job_sets_ranks { PlanOrigin::GivenRanks } else { origin }
    }

    fn constraint(&self) -> Constraint {
        let Validated { graph, placement, allocation, earlier, .. } = self.run;
        let flags = &self.request.options.placement;
        if flags.is_auto() {
            return Constraint::Free(vec![]);
        }
        if self.origin() == PlanOrigin::Given || allocation.device == DeviceType::Cpu {
            return Constraint::Fixed(placement.clone());
        }

        // A restart repeats the `--ranks` of the first launch, and keeps the plan that was chosen for those ranks.
        let was_chosen = |job: &Job| {
            stored_origin(job) != PlanOrigin::Given
                && allocation.matches_stored(job, placement.ranks)
                && job.placement.is_for(graph)
        };
        let has_rank_count = flags.ranks.is_some() || (allocation.tasks > 1 && allocation.on.is_none());
        match earlier {
            Some(earlier) if was_chosen(&earlier.job) => Constraint::Preferred(earlier.job.placement.clone()),
            None if !has_rank_count => Constraint::Free(vec![]),
            _ => Constraint::Preferred(placement.clone()),
        }
    }

    /// The devices that the plan is for.
    fn devices(&self) -> Result<Devices> {
        let placement = &self.run.placement;
        let described = Devices::described(cluster(self.request, self.run)?);
        if !self.has_gpus() {
            return Ok(described);
        }

        Ok(match self.origin() {
            PlanOrigin::Automatic => Devices::any_gpus()?,
            PlanOrigin::Given => self.own_devices(placement)?,
            PlanOrigin::GivenRanks if self.plans_for_other_machines() => self.common_devices()?,
            PlanOrigin::GivenRanks => self.own_devices(placement)?.limited_to(described.largest().device.memory),
        })
    }

    /// The devices as every machine of the run describes them.
    fn common_devices(&self) -> Result<Devices> {
        let mut cluster = cluster(self.request, self.run)?;
        if self.run.allocation.on.is_none() && !self.request.options.placement.is_auto() {
            // Only some of the machines may have a cached profile.
            cluster.device = gpus_alike(cluster.devices, &gpus::all()).device;
        }

        // Machines of one kind differ by some megabytes, so only the first four bits of the size count.
        let coarse = |bytes: u64| {
            let free = (FREE_ON_HOST * bytes as f64) as u64;
            let dropped_bits = free.max(1).ilog2().saturating_sub(3);
            free >> dropped_bits << dropped_bits
        };
        let host = machine::all_memory().filter(|_| !self.has_described_host());
        Ok(Devices::described(cluster).with_host(host.map(coarse)))
    }

    /// The devices of this process's ranks, with the memory that is free now.
    fn own_devices(&self, placement: &Placement) -> Result<Devices> {
        let described = Devices::described(cluster(self.request, self.run)?);
        let mut devices = described.with_free_memory(self.gpus(placement.ranks));
        devices.local_ranks = Some(self.request.local_ranks(placement.ranks)?.here());
        Ok(if self.has_described_host() { devices } else { devices.with_free_host() })
    }

    /// Whether `--on` decides the host's memory. With `--only-rank`, this machine stands in for the described ones.
    fn has_described_host(&self) -> bool {
        self.run.allocation.on.as_ref().is_some_and(|on| on.is_file() || self.request.options.only_rank.is_some())
    }

    /// The GPUs of this machine in a run of so many ranks.
    fn gpus(&self, ranks: usize) -> Vec<Gpu> {
        let mut gpus = self.run.allocation.gpus();
        gpus.truncate(self.request.ranks_on_node(ranks));
        gpus
    }

    fn measure_data(&self, scripts: Scripts) -> Result<DataProfile> {
        let Validated { graph, program, .. } = self.run;
        let device = cluster(self.request, self.run)?.device;
        let data = DataProfile::of(graph, &program.folder, None, &scripts);
        Ok(data.for_device(&device, graph, &program.folder, self.observer))
    }

    fn planner<'p>(&'p self, data: &'p DataProfile, goal: Goal) -> Planner<'p> {
        let Validated { graph, program, earlier, .. } = self.run;
        // A resumed run may be past any given row.
        let iterations = if earlier.is_some() { Some(0) } else { self.request.options.iterations };
        Planner { graph, shapes: self.shapes, data, program: Some(program), iterations, goal }
    }

    /// The directory in which the run was launched before, with or without a save.
    fn earlier_directory(&self) -> Option<&Path> {
        let options = &self.request.options;
        let continued = options.out.as_deref().filter(|_| options.continues);
        self.run.earlier.as_ref().map(|earlier| &*earlier.dir).or(continued)
    }
}

/// Describes the machines of a run's placement. With `--only-rank`, their number comes from the plan.
pub(super) fn cluster(request: &Request, run: &Validated) -> Result<Cluster> {
    let Validated { placement, allocation, .. } = run;
    let ranks = placement.ranks;
    match request.options.only_rank {
        Some(_) => Allocation { nodes: ranks / placement.machine.clamp(1, ranks), ..allocation.clone() }.cluster(ranks),
        None => allocation.cluster(ranks),
    }
}

/// The origin of a stored run's plan. A run that has not recorded it counts as given, unless it is the default.
fn stored_origin(job: &Job) -> PlanOrigin {
    job.plan_origin.unwrap_or_else(|| {
        let Placement { ranks, calls, .. } = &job.placement;
        let is_default = job.graph.place.is_none()
            && job.placement.is_for(&job.graph)
            && *calls == Placement::widest(&job.graph, *ranks).calls;
        if is_default { PlanOrigin::GivenRanks } else { PlanOrigin::Given }
    })
}
