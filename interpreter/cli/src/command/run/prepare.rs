//! From a checked program to a run directory with the job that the ranks read.

use std::path::{Path, PathBuf};

use rlhf_lang::diag::Level;
use rlhf_lang::display::number;
use rlhf_plan::estimate::forecast::{Basis, Forecast, PeakMemory};
use rlhf_plan::estimate::simulate::Calls;
use rlhf_plan::job::{DeviceType, JOB, Job, RESUME};
use rlhf_plan::program::RankProgram;
use rlhf_plan::rehearse::rehearse;
use rlhf_plan::shape::ModelShape;
use serde::Serialize;

use super::follow::Start;
use super::publish::Pushing;
use super::{Checked, continuation, keep, models, show};
use crate::args::Run;
use crate::cluster;
use crate::dtypes;
use crate::launch::{Launcher, LauncherEnv, Share};
use crate::machine;
use crate::manifest::Manifest;
use crate::outcome::{Outcome, Stop};
use crate::placement;
use crate::planning;
use crate::resume::StoredRun;
use crate::rundir;
use crate::terminal::{Mode, Terminal};
use crate::track;
use rlhf_base::disk;
use rlhf_check as datacheck;
use rlhf_workers::python;

/// Finds the models and the data, checks that they fit, and writes everything that the ranks need.
pub(super) fn start(
    args: &Run,
    launched: Option<&LauncherEnv>,
    checked: &Checked,
) -> Outcome<Start> {
    let Checked {
        program,
        graph,
        placement,
        device,
        earlier,
        ..
    } = checked;
    has_iterations_left(args, earlier.as_ref())?;
    let first = is_first(launched);
    let mut terminal = Terminal::new(mode(args, launched), checked.sources.clone());
    let launcher = Launcher::find().map_err(Stop::Failed)?;
    terminal.history.ranks = placement.ranks;
    let say = |line: &str| terminal.say(line);
    let stored = earlier.as_ref().map(|earlier| &earlier.job);
    let keep = keep::asked(args, graph, stored)?;
    let checkpoints = models::checkpoints(graph, &program.folder, stored, &say)?;
    let mut resolved = graph.clone();
    models::datasets(&mut resolved, &program.folder, &say)?;

    let share = Share::new(launched, Some(placement.ranks))?;
    let each = machine::threads(share.count, share.beside);
    bearable(&share)?;
    // Sums of other numbers of threads or micro-batches differ in their last bits.
    let same = earlier
        .as_ref()
        .filter(|earlier| earlier.job.placement == *placement);
    let threads = match args.threads {
        Some(threads) => threads.into(),
        None => same.map_or(each, |earlier| earlier.job.threads),
    };
    let dtype = checked.dtype;
    let shapes = placement::shapes(graph, &checkpoints, &program.folder)?;
    fits(args, launched, checked, &shapes)?;
    let ranks = share.ranks;
    let cluster = cluster::like_local(
        launched.map_or(1, |launched| launched.machines),
        ranks,
        *device,
    )?;
    let free = models::free(*device, share.beside);
    let size = |calls: &Calls| match same.filter(|_| *device == DeviceType::Cpu) {
        Some(earlier) => earlier.job.pass_tokens,
        None => calls.pass_tokens(placement, free.unwrap_or(0)),
    };
    let planning::Sizing {
        forecast,
        pass_tokens,
        recompute_above,
        kv_caches,
    } = planning::sizing(
        graph,
        &shapes,
        &program.folder,
        placement,
        (&cluster, free),
        size,
    );
    let here = share.first..share.first + share.count;
    let on = models::On {
        device: *device,
        threads,
        dtype,
    };
    let plan = models::plan(graph, &shapes, &forecast, here, on)?;

    let pushing = if first {
        Pushing::asked(args, graph)?
    } else {
        None
    };
    let out = directory(args, launched, checked)?;
    let absolute = |path: &Path| std::path::absolute(path).unwrap_or_else(|_| path.into());
    let text = |path: PathBuf| path.display().to_string();
    let counted: Vec<u64> = (0..ranks)
        .map(|rank| forecast.of(rank).map_or(0, PeakMemory::total))
        .collect();
    let job = Job {
        snapshot_memory: snapshot_memory(*device, &counted, share.beside),
        skip_non_finite: args
            .skip_non_finite
            .or(stored.map(|job| job.skip_non_finite))
            .unwrap_or(0),
        allows_other_weights: args.allow_other_weights,
        placement: placement.clone(),
        graph: resolved,
        checkpoints: checkpoints
            .iter()
            .map(|path| text(absolute(path)))
            .collect(),
        adapters: models::adapters(graph, &program.folder, stored)
            .into_iter()
            .map(|path| Some(text(absolute(&path?))))
            .collect(),
        base: text(absolute(&program.folder)),
        out: text(out.clone()),
        seed: stored.map_or(args.seed, |job| job.seed),
        resume: earlier
            .as_ref()
            .map(|earlier| text(absolute(&earlier.dir.join(RESUME)))),
        iterations: args.iterations,
        device: *device,
        counted,
        pass_tokens,
        recompute_above,
        kv_caches,
        threads,
        dtype,
        python: python::for_rewards(graph, &program.folder),
        patience: f64::from(args.patience),
        exact: false,
        no_save: args.no_save,
        keep,
        trackers: track::chosen(&args.track, stored),
    };

    let (mut manifest, mut lock) = (None, None);
    let mut name = format!("{}/{}.json", rundir::RANKS, share.first);
    if first {
        let opened = open_records(args, checked, &job, &checkpoints, &mut terminal);
        manifest = Some(opened.map_err(|e| unwritable(&out, &e))?);
        // A resumed run was locked before it was read.
        lock = earlier.is_none().then(|| rundir::lock(&out)).transpose()?;
        write(&out, rundir::FORECAST, &forecast)?;
        name = JOB.into();
    }
    terminal.say(&plan);
    announce(args, &terminal, (&job, stored), &forecast, &share);
    write(&out, &name, &job)?;
    Ok(Start {
        launcher,
        share,
        job,
        path: out.join(name),
        terminal,
        manifest,
        lock,
        pushing,
    })
}

/// Half of the host memory that each of the `beside` ranks of this machine leaves free. The rest is for the file that it assembles,
/// for offloaded tensors and for rewards.
fn snapshot_memory(device: DeviceType, counted: &[u64], beside: usize) -> u64 {
    let on_host = counted.iter().max().filter(|_| device == DeviceType::Cpu);
    let free = models::free(DeviceType::Cpu, beside).unwrap_or(0);
    free.saturating_sub(on_host.copied().unwrap_or(0)) / 2
}

/// Of several processes, the first has the terminal and the run's files.
pub(super) fn is_first(launched: Option<&LauncherEnv>) -> bool {
    launched.is_none_or(|launched| launched.task == 0)
}

fn has_iterations_left(args: &Run, earlier: Option<&StoredRun>) -> Outcome<()> {
    if let (Some(earlier), Some(iterations)) = (earlier, args.iterations)
        && iterations < earlier.iteration + usize::from(earlier.evaluated)
    {
        return Err(Stop::usage(
            format!(
                "`{}` has done {}, and `--iterations {iterations}` asks for no more",
                earlier.dir.display(),
                number::count(earlier.iteration, "iteration")
            ),
            "`--iterations` counts from the beginning of the run",
        ));
    }
    Ok(())
}

fn mode(args: &Run, launched: Option<&LauncherEnv>) -> Mode {
    match (args.json, args.quiet) {
        _ if !is_first(launched) => Mode::Apart,
        (false, false) => Mode::Table,
        (false, true) => Mode::Quiet,
        (true, false) => Mode::Json,
        (true, true) => Mode::QuietJson,
    }
}

/// The directory of the run: the resumed one, a new one, or the one that the first process makes.
fn directory(args: &Run, launched: Option<&LauncherEnv>, checked: &Checked) -> Outcome<PathBuf> {
    let Checked {
        program, earlier, ..
    } = checked;
    let shared = launched.and_then(|launched| {
        let job = launched.job.as_deref();
        rundir::shared(args.out.as_deref(), &program.stem, job)
    });
    Ok(match (earlier, is_first(launched)) {
        (Some(earlier), true) => earlier.dir.clone(),
        (Some(earlier), false) => rundir::join(Some(earlier.dir.clone()))?,
        (None, true) => match args.out.as_deref().filter(|_| args.continues) {
            Some(out) if continuation::make_room(out)? => out.into(),
            _ => rundir::create(shared.as_deref().or(args.out.as_deref()), &program.stem)?,
        },
        (None, false) => rundir::join(shared)?,
    })
}

/// Writes the manifest and the plan. A resumed run drops what it logged after its last save, and shows the rest.
fn open_records(
    args: &Run,
    checked: &Checked,
    job: &Job,
    checkpoints: &[PathBuf],
    terminal: &mut Terminal,
) -> std::io::Result<Manifest> {
    let out = Path::new(&job.out);
    let manifest = if let Some(earlier) = &checked.earlier {
        let manifest = Manifest::resume(out, earlier.iteration)?;
        let history = &mut terminal.history;
        (history.steps, history.evals) = earlier.rewind()?;
        history.earlier = history.steps.len();
        manifest
    } else {
        // The first text is the program; the standard library's belong to the version.
        let texts = checked.sources.iter().skip(1).map(|(_, source)| source);
        let libraries: Vec<_> = texts
            .filter(|source| rlhf_stdlib::module(&source.name).is_none())
            .filter(|source| Some(Path::new(&source.name)) != args.plan.plan.as_deref())
            .collect();
        Manifest::create(job, &checked.program, &libraries, checkpoints)?
    };
    if job.placement.ranks > 1 {
        let plan = job.placement.source(&job.graph) + &dtypes::plan_line(job.dtype);
        disk::put(&out.join("plan.rlhf"), plan.as_bytes())?;
    }
    Ok(manifest)
}

/// The lines between the plan and the first iteration. `stored` is the job of a run that resumes.
fn announce(
    args: &Run,
    terminal: &Terminal,
    (job, stored): (&Job, Option<&Job>),
    forecast: &Forecast,
    share: &Share,
) {
    let Job {
        graph,
        keep,
        python,
        ..
    } = job;
    let ranks = share.ranks;
    if args.plan.plan.as_deref() == Some(Path::new(placement::AUTO))
        && forecast.basis == Basis::Estimated
    {
        terminal.say(
            "      chosen by estimates; `rlhf profile` with the same program measures its models for a better choice",
        );
    }
    if ranks > 1 {
        terminal.say(job.placement.source(graph).trim_end());
    }
    terminal.say(&format!("run   {}", job.out));
    if let Some(criterion) = &keep.best {
        terminal.say(&keep::line(criterion));
    }
    if share.count < share.ranks {
        terminal.say(&format!(
            "meet  {} of {ranks} ranks are here; the others come to {}",
            share.count,
            share.meet()
        ));
    }
    if let Some(job) = stored.filter(|job| job.python != *python && !graph.rewards.is_empty()) {
        terminal.notice(&format!(
            "rewards ran in {} and now run in {python}; RLHF_PYTHON names another\n",
            job.python
        ));
    } else if *python != python::of_user() {
        terminal.say(&format!("      rewards run in {python}, which has the packages they import; RLHF_PYTHON names another"));
    }
}

fn write(out: &Path, name: &str, value: &impl Serialize) -> Outcome<()> {
    let bytes = serde_json::to_vec(value).map_err(std::io::Error::from);
    let written = bytes.and_then(|bytes| disk::put(&out.join(name), &bytes));
    written.map_err(|e| unwritable(out, &e))
}

/// Ranks for each core of a machine that are still of some use, if only for a try.
const CROWD: usize = 32;

fn bearable(share: &Share) -> Outcome<()> {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    if share.count <= CROWD * cores {
        return Ok(());
    }
    Err(Stop::usage(
        format!(
            "{} would start on this machine, which has {}",
            number::count(share.count, "rank"),
            number::count(cores, "core")
        ),
        "`rlhf launch` starts a run on the machines of a cluster; `rlhf plan --on` says what a plan does without \
         starting anything",
    ))
}

/// Whether the models can be laid out as the plan says, and whether its ranks' lists fit together: warnings
/// are shown, an error ends the run.
fn fits(
    args: &Run,
    launched: Option<&LauncherEnv>,
    checked: &Checked,
    shapes: &[ModelShape],
) -> Outcome<()> {
    let found = checked.placement.check(&checked.graph, shapes);
    let mut found = datacheck::silence(found, &checked.sources);
    let error = found.iter().rposition(|d| d.level == Level::Error);
    let error = error.map(|at| found.remove(at));
    show(args, launched, &checked.sources, &found);
    if let Some(d) = error {
        return Err(d.into());
    }
    let (graph, placement) = (&checked.graph, &checked.placement);
    match rehearse(graph, placement, &RankProgram::all(graph, placement)) {
        Ok(_) => Ok(()),
        Err(fault) => Err(Stop::Failed(fault.diagnostic)),
    }
}

fn unwritable(out: &Path, error: &std::io::Error) -> Stop {
    Stop::failed(
        format!(
            "the run directory `{}` cannot be written: {error}",
            out.display()
        ),
        "it needs space and the right to write; a new run writes elsewhere with `--out`",
    )
}
