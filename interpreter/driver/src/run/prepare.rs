//! Second stage of a launch: places the calls, downloads weights, sizes memory, creates the run directory and writes the ranks' job.
//!
//! Throughout, `earlier` is the run that is being resumed, and `stored` is its job. Under an external launcher every
//! process runs this stage, and the *first* process is the one with rank 0.

use std::path::{Path, PathBuf};

use rlhf_base::{disk, secrets};
use rlhf_check::{Extent, Scripts, Session};
use rlhf_formats::shown_row::{FIRST_ROW, FirstRow};
use rlhf_lang::display::number;
use rlhf_lang::graph::{Graph, NO_DATA, NodeKind, Rounding};
use rlhf_plan::estimate::forecast::{Basis, Forecast};
use rlhf_plan::estimate::search::{is_rule_of_thumb, searched_source};
use rlhf_plan::flops::PeakFlops;
use rlhf_plan::inheritance::Inheritance;
use rlhf_plan::job::{self, DeviceType, FORECAST, JOB, Job, Keep, PLAN, PROGRAM, PlanOrigin, RANKS, RESUME};
use rlhf_plan::placement::Placement;
use rlhf_plan::program::RankProgram;
use rlhf_plan::rehearse::rehearse;
use rlhf_plan::shape::ModelShape;
use rlhf_workers::python;
use serde::Serialize;

use super::changed_inputs::LaunchInputs;
use super::device::{self, DeviceChoice};
use super::placing::{self, Placed, Placing};
use super::progress_warnings::ProgressWarnings;
use super::publish::Publisher;
use super::reporter::Reporter;
use super::save_size::SaveSettings;
use super::sizing::{self, Sizing};
use super::supervise::Launch;
use super::validate::Validated;
use super::{
    Request, RunOptions, RunSummary, disk_space, host_memory, keep, machine_inputs, models, parent, plan_line, trackers,
};
use crate::error::has_errors;
use crate::hardware::gpus;
use crate::launch::{Launcher, LocalRanks, Target, nccl};
use crate::plan::{dtypes, placement};
use crate::run_dir::failed_plan::FailedPlan;
use crate::run_dir::lock::DirectoryLock;
use crate::run_dir::manifest::Manifest;
use crate::run_dir::prompting::{self, Prompting};
use crate::run_dir::resume::StoredRun;
use crate::run_dir::{create, earlier_models};
use crate::{Diagnostic, Error, Result, python_objects};

/// The parts of a job that depend on downloads or on an earlier launch.
struct Resolved<'a> {
    /// The program, with the local paths of its datasets.
    graph: Graph,
    checkpoints: &'a [PathBuf],
    keep: Keep,
    plan_origin: Option<PlanOrigin>,
    peak_flops: Option<PeakFlops>,
}

/// Resolves the models and the data, checks that they fit, and writes everything that the ranks need.
pub(super) fn prepare(request: &Request, mut validated: Validated, reporter: &mut Reporter) -> Result<Launch> {
    let mut lock = validated.lock.take();
    let options = &request.options;
    let is_first = request.is_first();
    check_iterations_left(options, validated.earlier.as_ref())?;
    let keep = keep::requested(options, &validated.graph, validated.earlier.as_ref().map(|earlier| &earlier.job))?;
    if validated.choice == DeviceChoice::TryGpus {
        // Check `LIBTORCH` for the CPU first: if it is unusable there too, fail now rather than fall back to the CPU.
        Launcher::check_named_libtorch(options.rank_executable.as_deref())?;
    }

    // The plan depends on the rows.
    let mut local_graph = validated.graph.clone();
    models::datasets(&mut local_graph, &validated.program.folder, reporter)?;
    let (placed, checkpoints) = place(request, &validated, reporter)?;
    validated.placement.clone_from(&placed.placement);
    validated.follow_gpus(&placed.gpus, &mut local_graph);
    let Validated { program, graph, placement, earlier, .. } = &validated;
    let stored = earlier.as_ref().map(|earlier| &earlier.job);
    reporter.summary.ranks = placement.ranks;
    reporter.summary.only_rank = options.only_rank;

    let (launcher, gpu_line) = reporter.blame_gpus(find_launcher(request, &validated, &placed))?;
    let checkpoints = checkpoints.map_or_else(|| models::checkpoints(graph, &program.folder, stored, reporter), Ok)?;
    let cluster = placing::cluster(request, &validated)?;
    let peak_flops = cluster.device.peak_flops().filter(|_| !placed.gpus.is_empty());
    let mut resolved =
        Resolved { graph: local_graph, checkpoints: &checkpoints, keep, plan_origin: placed.origin, peak_flops };

    let local = local_ranks(request, &validated)?;
    let shapes = placement::shapes(graph, &checkpoints, &program.folder)?;
    let mut warnings = check_placement(&validated, &shapes)?;
    warnings.retain(|warning| !(is_planners_choice(options, placed.origin) && is_rule_of_thumb(warning)));
    reporter.warn_once(warnings);
    reporter.warn_once(idle_devices(&validated, &local));

    let (sizing, forecast, forecast_inputs) = sizing::choose(options, &validated, &placed, &shapes, &cluster, &local);
    host_memory::check(&validated, &forecast, &cluster.device, local.here(), sizing.threads)?;
    if sizing.has_lowered_ceilings {
        reporter.note("size  passes over long prompts have less room than before, so their sums may round differently");
    }
    reporter.warn_of_fallback(Some(forecast.seconds));

    let publisher = if is_first { Publisher::requested(options, graph)? } else { None };
    let out = directory(request, &validated)?;
    reporter.summary.dir.clone_from(&out);
    if is_first && lock.is_none() {
        lock = Some(DirectoryLock::acquire(&out)?);
    }
    if is_first {
        python_objects::store(&mut resolved.graph, &out).map_err(|e| unwritable(&out, &e))?;
    }
    let mut job = assemble_job(request, &validated, resolved, sizing, &out, lock.as_ref())?;

    // The first process writes the run's shared files. Every other process writes only its own job.
    let mut manifest = None;
    let mut inputs = LaunchInputs::default();
    let mut job_file = format!("{RANKS}/{}.json", local.first);
    if is_first {
        lock.iter().try_for_each(DirectoryLock::check)?;
        make_room(&out, &job, validated.resumed(), &shapes, reporter)?;
        reporter.notices(validated.notices.iter().chain(&placed.notices).cloned());
        reporter.notices(options.without_effect(&job));

        reporter.progress = ProgressWarnings::of(program, &job);
        let summary = &mut reporter.summary;
        let opened = open_records(options, &validated, &job, &checkpoints, &launcher, summary);
        let opened = manifest.insert(opened.map_err(|e| unwritable(&out, &e))?);
        if let Some(branch) = &validated.branch {
            reporter.notices(branch.write(&job, opened)?);
        }
        inputs = LaunchInputs::compare(&validated, &mut job, opened, reporter).map_err(|e| unwritable(&out, &e))?;
        if validated.resumed().is_none() {
            parent::compare(&validated, &job, &inputs.current, reporter);
        }
        write_plan(options, &job, &shapes, &placed).map_err(|e| unwritable(&out, &e))?;
        write_json(&out, FORECAST, &forecast)?;
        forecast_inputs.write(&out).map_err(|e| unwritable(&out, &e))?;
        write_first_row(&out, &validated)?;
        write_json(&out, prompting::FILE, &Prompting::by_model(&validated.graph, &validated.program.folder))?;
        job_file = JOB.into();
    }

    reporter.log.open(&out, if is_first { 0 } else { local.first });
    if let Some(line) = gpu_line {
        reporter.note(line);
    }
    reporter.note(plan_line::plan(&job, &placed, &shapes, &forecast, local.here()));
    if job.device == DeviceType::Cuda {
        reporter.note(plan_line::time(graph, &placed, &forecast));
        forecast.assumptions.iter().for_each(|assumptions| reporter.note(format!("      assuming {assumptions}")));
    }
    announce(options, reporter, &job, stored, &forecast, &local);

    write_json(&out, &job_file, &job)?;
    if secrets::is_key_temporary() {
        reporter.notice_once(
            "the key for this run's secrets cannot be stored, so only `--continue` resumes it; set RLHF_CACHE",
        );
    }

    if placed.one_gpu_suffices {
        reporter.gpu_attempt.get_or_insert_default().one_gpu_suffices = true;
    }
    let memory_record = placed.origin.and_then(|_| FailedPlan::new(graph, placement, &forecast));
    let job_path = out.join(job_file);
    let claims = placed.claims;
    Ok(Launch { launcher, local, job, job_path, manifest, inputs, lock, claims, publisher, memory_record })
}

/// Places the calls. A new run needs only its models' configurations for that, so a refusal precedes the download of weights.
/// Otherwise this resolves the checkpoints, and returns them too.
fn place(request: &Request, run: &Validated, reporter: &mut Reporter) -> Result<(Placed, Option<Vec<PathBuf>>)> {
    let folder = &run.program.folder;
    let stored = run.earlier.as_ref().map(|earlier| &earlier.job);
    let mut checkpoints = None;
    let mut shapes = if stored.is_none() { placement::local_shapes(&run.graph, folder) } else { vec![] };
    if shapes.is_empty() {
        let resolved = checkpoints.insert(models::checkpoints(&run.graph, folder, stored, reporter)?);
        shapes = placement::shapes(&run.graph, resolved, folder)?;
    }

    // The cost model trusts that the models can be sharded as placed.
    let findings = run.placement.check(&run.graph, &shapes);
    if has_errors(&findings) && !request.options.placement.is_auto() {
        return Err(rlhf_check::silence(findings, &run.sources).into());
    }

    let placed = Placing { request, run, shapes: &shapes, observer: reporter }.place();
    let placed = reporter.blame_gpus(placed)?;
    reporter.warn_once(placed.warnings.clone());
    Ok((placed, checkpoints))
}

/// Finds the executable and the libtorch of the ranks. Also returns the status line of a run that has chosen its GPUs.
fn find_launcher(request: &Request, validated: &Validated, placed: &Placed) -> Result<(Launcher, Option<String>)> {
    let choice = &validated.choice;
    if *choice == DeviceChoice::TryGpus {
        device::check_gpu_count(request.ranks_on_node(placed.placement.ranks))?;
    }

    let target = match choice.device() {
        DeviceType::Cpu => Target::Cpu,
        DeviceType::Cuda => Target::Gpus(placed.gpus.clone()),
    };
    let mut launcher = Launcher::find(request.options.rank_executable.as_deref(), &target)?;
    launcher.avoids_direct_copies = request.avoids_direct_copies;
    if choice.device() == DeviceType::Cuda {
        nccl::shared_with_vllm(&validated.graph, || Some(launcher.libraries.clone()))?;
    }
    Ok((launcher, device::gpu_line(choice, placed)))
}

/// Returns the ranks that this process starts.
fn local_ranks(request: &Request, validated: &Validated) -> Result<LocalRanks> {
    if request.options.only_rank.is_some() {
        check_peers_can_be_fake(&validated.graph)?;
    }
    let local = request.local_ranks(validated.placement.ranks)?;
    local.check_oversubscription()?;
    Ok(local)
}

fn assemble_job(
    request: &Request,
    validated: &Validated,
    resolved: Resolved,
    sizing: Sizing,
    out: &Path,
    lock: Option<&DirectoryLock>,
) -> Result<Job> {
    let options = &request.options;
    let Validated { program, graph, placement, choice, earlier, .. } = validated;
    let stored = earlier.as_ref().map(|earlier| &earlier.job);
    let absolute = |path: &PathBuf| {
        let path = std::path::absolute(path).unwrap_or_else(|_| path.clone());
        path.display().to_string()
    };
    let adapters = models::adapters(graph, &program.folder, stored);

    Ok(Job {
        skip_non_finite: options.skip_non_finite.or(stored.map(|job| job.skip_non_finite)).unwrap_or(0),
        inspect: options.inspect.clone(),
        allows_other_weights: options.allow_other_weights,
        may_evaluate_trained: rlhf_check::allowed_overlaps(graph, &validated.sources),
        allowed_row_faults: rlhf_check::allowed_row_faults(&resolved.graph, &validated.sources),
        outdated: Inheritance::default(),
        reward_columns: rlhf_check::reward_columns(&resolved.graph, &program.folder),
        placement: placement.clone(),
        graph: resolved.graph,
        checkpoints: resolved.checkpoints.iter().map(absolute).collect(),
        adapters: adapters.iter().map(|a| a.as_ref().map(absolute)).collect(),
        base: absolute(&program.folder),
        out: out.display().to_string(),
        seed: stored.map_or(options.seed, |job| job.seed),
        resume: earlier.as_ref().map(|_| absolute(&validated.resumed().map_or(out, |run| &run.dir).join(RESUME))),
        // `--iterations 0` evaluates a resumed run where it stands.
        iterations: options.iterations.map(|last| earlier.as_ref().map_or(last, |run| last.max(run.iteration))),
        device: choice.device(),
        snapshot_memory: sizing.snapshot_memory,
        counted: sizing.counted,
        pass_tokens: sizing.pass_tokens,
        scoring_tokens: Some(sizing.scoring_tokens),
        ceilings: sizing.ceilings,
        recompute_above: sizing.recompute_above,
        kv_caches: sizing.occupancy.caches,
        logits_exchange: sizing.occupancy.logits,
        reduced_sizes: sizing.reduced_sizes,
        threads: sizing.threads,
        dtype: validated.dtype,
        rounding: stored.map_or(Rounding::Stochastic, |job| job.rounding),
        python: python::for_rewards(graph, &program.folder),
        patience: options.patience.map_or_else(job::patience, f64::from),
        exact: false,
        no_save: if earlier.is_some() { options.no_save } else { options.saves_nothing() },
        only_rank: options.only_rank,
        keep: resolved.keep,
        plan_origin: resolved.plan_origin,
        peak_flops: resolved.peak_flops,
        trackers: trackers::chosen(&options.track, stored),
        tracks_samples: trackers::tracks_samples(options, stored),
        template_time: Some(stored.and_then(|job| job.template_time).unwrap_or(request.template_time)),
        templates: models::templates(graph, &program.folder)?,
        renders_for_scores: stored.is_none_or(|job| job.renders_for_scores),
        owner: lock.map(|lock| lock.id.clone()),
        on: validated.allocation.on.as_ref().map(|on| on.name.clone()),
        machine_inputs: request
            .launched
            .as_ref()
            .map(|_| machine_inputs::collect(options, validated, resolved.checkpoints)),
    })
}

/// Readies the run directory for this launch's saves: sets earlier models aside, checks the disk, and reopens a complete run.
fn make_room(
    out: &Path,
    job: &Job,
    earlier: Option<&StoredRun>,
    shapes: &[ModelShape],
    reporter: &mut Reporter,
) -> Result<()> {
    if earlier.is_none() {
        earlier_models::refuse_as_base(job)?;
    }

    let notices = match earlier {
        Some(earlier) => earlier_models::keep_ahead(out, earlier.iteration),
        None => earlier_models::set_aside(out),
    };
    reporter.notices(notices.map_err(|e| unwritable(out, &e))?);

    if !job.no_save && job.only_rank.is_none() {
        reporter.warn_once(disk_space::check(out, &SaveSettings::of(job), shapes)?);
    }
    if let Some(complete) = earlier.filter(|earlier| earlier.is_complete) {
        reporter
            .notice(earlier_models::keep_end(out, &job.graph, complete.iteration).map_err(|e| unwritable(out, &e))?);
        complete.reopen()?;
    }
    Ok(())
}

/// Refuses `--only-rank` for calls with an environment or an engine, whose replies fake peers cannot supply.
fn check_peers_can_be_fake(graph: &Graph) -> Result<()> {
    for node in graph.dag.order().map(|id| graph.dag.node(id)) {
        if let NodeKind::Generate { with, engine, .. } = &node.kind
            && (with.is_some() || engine.is_some())
        {
            return Err(Error::usage(
                format!("`--only-rank` does not support the environment or engine of `{}`", node.name),
                "try the plan with a `generate` of the same lengths that has neither",
            ));
        }
    }
    Ok(())
}

pub(super) fn check_iterations_left(options: &RunOptions, earlier: Option<&StoredRun>) -> Result<()> {
    if let (Some(earlier), Some(iterations)) = (earlier, options.iterations)
        && earlier.has_reached(iterations)
        && (iterations > 0 || earlier.is_evaluated())
    {
        let help = match iterations {
            0 => "that iteration has been evaluated; `rlhf report` shows the result",
            _ => "`--iterations` counts from the beginning of the run; `--iterations 0` evaluates it where it stands",
        };
        return Err(Error::usage(
            format!(
                "`{}` has completed {}, and `--iterations {iterations}` adds none",
                earlier.dir.display(),
                number::count(earlier.iteration, "iteration")
            ),
            help,
        ));
    }
    Ok(())
}

/// Returns the run directory: the resumed one, a new one, or the one that the first process creates.
fn directory(request: &Request, validated: &Validated) -> Result<PathBuf> {
    let options = &request.options;
    let program = &validated.program;
    let shared = request.launched.as_ref().and_then(|launched| {
        let job = launched.job.as_deref();
        create::shared(options.out.as_deref(), &program.stem, job)
    });

    Ok(match (validated.resumed(), request.is_first()) {
        (Some(earlier), true) => earlier.dir.clone(),
        (Some(earlier), false) => create::join(Some(earlier.dir.clone()))?,
        (None, true) => match options.out.as_deref() {
            // `--continue` starts over in the directory of a run that has no resume state.
            Some(out) if options.continues && out.join(PROGRAM).is_file() => out.into(),
            _ => create::create(shared.as_deref().or(options.out.as_deref()), &program.stem)?,
        },
        (None, false) => create::join(shared)?,
    })
}

/// Writes the manifest. A resumed run drops what it logged after its last save, and loads the rest into `summary`.
fn open_records(
    options: &RunOptions,
    validated: &Validated,
    job: &Job,
    checkpoints: &[PathBuf],
    launcher: &Launcher,
    summary: &mut RunSummary,
) -> std::io::Result<Manifest> {
    let out = Path::new(&job.out);
    let manifest = if let Some(earlier) = validated.resumed() {
        let manifest = Manifest::resume(out, earlier.iteration, earlier.extended_from.map(|_| &job.graph))?;
        (summary.steps, summary.evals) = earlier.rewind()?;
        summary.resumed_steps = summary.steps.len();
        manifest
    } else {
        // The first source is the program.
        let texts = validated.sources.iter().skip(1).map(|(_, source)| source);
        let libraries: Vec<_> = texts
            .filter(|source| source.name != rlhf_lang::overrides::COMMAND_LINE)
            .filter(|source| validated.program.origins.iter().all(|(_, origin)| origin.file.name != source.name))
            .filter(|source| Some(Path::new(&source.name)) != options.placement.plan.as_deref())
            .collect();
        Manifest::create(job, &validated.program, &libraries, checkpoints, launcher.release)?
    };
    Ok(manifest)
}

/// Whether the user has left the layouts to the planner.
fn is_planners_choice(options: &RunOptions, origin: Option<PlanOrigin>) -> bool {
    options.placement.is_auto() || origin.is_some_and(|origin| origin != PlanOrigin::Given)
}

/// Writes the plan as a file that `--plan` accepts, if it is notable or replaces that of an earlier launch.
fn write_plan(options: &RunOptions, job: &Job, shapes: &[ModelShape], placed: &Placed) -> std::io::Result<()> {
    let path = Path::new(&job.out).join(PLAN);
    if !has_notable_plan(job) && !path.exists() {
        return Ok(());
    }

    let place = if is_planners_choice(options, job.plan_origin) {
        searched_source(&job.placement, &job.graph, shapes, "")
    } else {
        job.placement.source(&job.graph)
    };
    let default = if job.device == DeviceType::Cuda { dtypes::on_gpus(&placed.gpus) } else { dtypes::on(job.device) };
    disk::put(&path, (place + &dtypes::plan_line(job.dtype, default)).as_bytes())
}

/// Whether the plan is worth printing and saving: it has several ranks, or settings for its one GPU.
fn has_notable_plan(job: &Job) -> bool {
    job.placement.ranks > 1 || (job.device == DeviceType::Cuda && job.placement != Placement::single(&job.graph))
}

/// Reports the status lines between the plan and the first iteration. `stored` is the job of a resumed run.
fn announce(
    options: &RunOptions,
    reporter: &Reporter,
    job: &Job,
    stored: Option<&Job>,
    forecast: &Forecast,
    local: &LocalRanks,
) {
    let Job { graph, python, .. } = job;
    let ranks = local.ranks;

    if options.placement.is_auto() && forecast.basis == Basis::Estimated {
        let flag = if job.device == DeviceType::Cuda { " --device cuda" } else { "" };
        reporter.note(format!(
            "      chosen by estimates; `rlhf profile{flag}` with the same program measures its models for a better choice"
        ));
    }
    if (options.placement.is_auto() || job.device == DeviceType::Cuda)
        && let Some(network) = rlhf_reports::network_note(forecast)
    {
        reporter.note(network);
    }
    if has_notable_plan(job) {
        reporter.note(job.placement.source(graph).trim_end());
    }

    reporter.note(format!("run   {}", job.out));
    let disabled_data = graph.params.iter().find(|param| param.source() == Some(NO_DATA));
    if graph.evals.is_empty()
        && let Some(param) = disabled_data
    {
        reporter.note(format!("eval  none; `{}=FILE` evaluates on held-out rows", param.name));
    }
    if let Some(line) = keep::line(job) {
        reporter.note(line);
    }

    if let Some(rank) = job.only_rank {
        reporter.notice(format!(
            "only rank {rank} of {ranks} runs, against fake peers: its metrics are meaningless, and its saves are discarded"
        ));
    } else if local.count < local.ranks {
        reporter.note(format!(
            "meet  {} of {ranks} ranks are on this machine; the others connect to {}",
            local.count, local.meet
        ));
    }

    if let Some(job) = stored.filter(|job| job.python != *python && !graph.rewards.is_empty()) {
        reporter.notice_once(format!(
            "rewards ran in {} and now run in {python}; set RLHF_PYTHON to use another",
            job.python
        ));
    } else if *python != python::of_user() {
        reporter.note(format!(
            "      rewards run in {python}, which has the packages they import; set RLHF_PYTHON to use another"
        ));
    }
}

/// Stores the first row for the report.
fn write_first_row(out: &Path, validated: &Validated) -> Result<()> {
    let mut preview = validated.preview.clone();
    // The check could not preview training data that was not downloaded yet, so read its first row now.
    if !preview.datasets.iter().any(|data| data.trained || validated.graph.only_evaluates()) {
        preview = Session::new(Scripts::LeaveOut).preview(&validated.graph, &validated.program.folder, Extent::Head, 1);
    }

    let mut row = FirstRow { datasets: preview.lines(), calls: preview.rows };
    // Secrets are masked in the row's text, but could still be decoded from its token ids.
    row.calls.iter_mut().for_each(|call| call.ids.clear());
    write_json(out, FIRST_ROW, &secrets::in_strings(serde_json::json!(row), &secrets::mask))
}

fn write_json(out: &Path, name: &str, value: &impl Serialize) -> Result<()> {
    let json = secrets::sealed_json(value).map_err(std::io::Error::from);
    let written = json.and_then(|json| disk::put(&out.join(name), json.to_string().as_bytes()));
    written.map_err(|e| unwritable(out, &e))
}

/// Checks that the models can be sharded as placed, and that the ranks' instruction lists match. Returns the warnings.
pub(super) fn check_placement(validated: &Validated, shapes: &[ModelShape]) -> Result<Vec<Diagnostic>> {
    let diagnostics = validated.placement.check(&validated.graph, shapes);
    let diagnostics = rlhf_check::silence(diagnostics, &validated.sources);
    if has_errors(&diagnostics) {
        return Err(diagnostics.into());
    }

    let Validated { graph, placement, .. } = validated;
    match rehearse(graph, placement, &RankProgram::all(graph, placement)) {
        Ok(_) => Ok(diagnostics),
        Err(fault) => Err(fault.diagnostic.into()),
    }
}

/// Warns of the devices of a job that the plan does not use.
fn idle_devices(validated: &Validated, local: &LocalRanks) -> Vec<Diagnostic> {
    let mut allocation = validated.allocation.clone();
    // Under a launcher, the visible GPUs are those reserved for the job. Inference servers would use some of them.
    let has_servers = validated.graph.engines().next().is_some() || validated.graph.served_calls().next().is_some();
    if allocation.devices.is_none() && allocation.tasks > 1 && allocation.device == DeviceType::Cuda && !has_servers {
        allocation.devices = Some(gpus::all().len().max(local.on_node));
    }

    let without_rank = allocation.devices_without_rank(local.ranks);
    without_rank.into_iter().chain(allocation.ranks_without_call(&validated.placement)).collect()
}

fn unwritable(out: &Path, error: &std::io::Error) -> Error {
    Error::failed(
        format!("the run directory `{}` cannot be written: {error}", out.display()),
        "it needs free space and write permission; a new run writes elsewhere with `--out`",
    )
}
