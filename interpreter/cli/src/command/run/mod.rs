//! `rlhf run`

mod again;
mod begun;
mod follow;
mod help;
mod keep;
mod models;

use std::collections::BTreeSet;
use std::fs::File;
use std::path::{Path, PathBuf};

use rlhf_lang::diag::{Diagnostic, Level};
use rlhf_lang::graph::{Dtype, Graph};
use rlhf_lang::source::Sources;
use rlhf_plan::forecast::{Basis, Held};
use rlhf_plan::launch::{Device, JOB, Job, RESUME};
use rlhf_plan::placement::Placement;
use rlhf_plan::program::Program as Instructions;
use rlhf_plan::rehearse::rehearse;
use rlhf_plan::shape::ModelShape;
use serde::Serialize;

use crate::args::{Plan, Run};
use crate::cluster;
use crate::datacheck::{self, Extent};
use crate::dtypes;
use crate::earlier::{self, Earlier};
use crate::inbox::Inbox;
use crate::launch::{Launcher, Seat, Share};
use crate::machine;
use crate::outcome::{Outcome, Stop};
use crate::output;
use crate::placement;
use crate::planning;
use crate::program::{self, Program};
use crate::python;
use crate::report::{self, Format};
use crate::rundir::{self, Facts, Manifest};
use crate::shipped_data;
use crate::terminal::{Mode, Terminal, number};
use crate::track;
use crate::watch;
use follow::Start;

/// Compiles, finds the models, makes the run directory, starts the rank and follows it to its end.
pub fn run(args: &Run) -> Outcome<u8> {
    if args.help {
        return help::print(&args.words);
    }
    if args.iterations == Some(0) {
        return Err(Stop::usage(
            "`--iterations 0` runs nothing",
            "`rlhf check` checks a program without running it",
        ));
    }
    let seat = Seat::read(&|name| std::env::var(name).ok()).map_err(unseated)?;
    let seat = seat.as_ref();
    if args.watch {
        return match seat {
            None => again::again(args),
            Some(_) => Err(Stop::usage(
                "a run that a cluster started cannot start anew",
                "leave `--watch` away, or run the program on one machine",
            )),
        };
    }
    let asked = args;
    let Some(args) = &begun::settled(asked)? else {
        let out = asked.out.as_deref().unwrap_or(Path::new("."));
        output::err(&format!(
            "`{}` has done all its iterations\n",
            out.display()
        ));
        return Ok(0);
    };
    let Some(checked) = Examined::new(args, seat)?.checked(args, seat)? else {
        return Ok(1);
    };
    let mut inbox = inbox()?;
    let ended =
        start(args, seat, &checked).and_then(|run| run.follow(&mut inbox, &mut follow::to_the_end));
    match ended {
        Ok(ended) => Ok(ended.code),
        // What has a place in the program is drawn over it.
        Err(Stop::Failed(d)) => {
            show(args, seat, &checked.sources, &[*d]);
            Ok(1)
        }
        Err(stop) => Err(stop),
    }
}

/// The environment says half of what a process of several must know.
fn unseated(what: String) -> Stop {
    Stop::usage(
        what,
        "each process of a run is told RLHF_TASK, its number from 0, RLHF_TASKS, how many there are, and \
         RLHF_MEET=HOST:PORT, where the first one can listen; without such variables `rlhf run` starts all \
         ranks itself",
    )
}

/// A program with what is wrong with it.
struct Examined {
    program: Program,
    graph: Option<Graph>,
    placement: Option<Placement>,
    sources: Sources,
    diagnostics: Vec<Diagnostic>,
    device: Device,
    dtype: Dtype,
    earlier: Option<Earlier>,
    lock: Option<File>,
    /// What was read for it.
    reads: BTreeSet<PathBuf>,
}

/// A program that can run.
struct Checked {
    program: Program,
    graph: Graph,
    placement: Placement,
    sources: Sources,
    device: Device,
    dtype: Dtype,
    /// The run that it goes on with.
    earlier: Option<Earlier>,
    /// Keeps others from going on with that run, too.
    _lock: Option<File>,
}

impl Examined {
    fn new(args: &Run, seat: Option<&Seat>) -> Outcome<Examined> {
        let first = seat.is_none_or(|seat| seat.task == 0);
        let resumed = args.resume.as_deref().filter(|_| first);
        let lock = resumed.map(earlier::alone).transpose()?;
        let earlier = Earlier::of(args)?;
        if let Some(Earlier { program, .. }) = &earlier {
            shipped_data::restore(&program.text, &program.folder);
        }
        let device = match (args.device, &earlier) {
            (None, Some(earlier)) => earlier.job.device,
            (device, _) => device.map_or(Device::Cpu, Device::from),
        };
        let dtype = match &earlier {
            Some(earlier) => earlier.job.dtype,
            None if args.plan.plan.as_deref().is_some_and(dtypes::is_f32_plan) => Dtype::F32,
            None => dtypes::on(device),
        };
        let (program, overrides) = match &earlier {
            Some(earlier) => (earlier.program.clone(), earlier.overrides()),
            None => program::one(&args.words)?,
        };
        let compiled = program.compile(&overrides);
        let mut reads = watch::reads(&program, &compiled);
        let plan = args.plan.plan.clone();
        reads.extend(plan.filter(|file| *file != Path::new(placement::AUTO)));
        let (mut sources, mut diagnostics) = (compiled.sources, compiled.diagnostics);
        let (mut graph, mut placement) = (compiled.graph, None);
        if let Some(graph) = &mut graph {
            if matches!(
                (device, dtype),
                (Device::Cuda, Dtype::F32) | (Device::Cpu, Dtype::Bf16)
            ) {
                dtypes::declare(graph, dtype);
            }
            let head = datacheck::check(graph, &program.folder, Extent::Head, &mut sources);
            diagnostics.extend(head);
            placement = match &earlier {
                Some(earlier) if args.plan == Plan::default() => Some(earlier.placement(graph)?),
                _ => {
                    let chosen =
                        placement::choose(&args.plan, device, seat, &program, graph, &mut sources)?;
                    diagnostics.extend(chosen.diagnostics);
                    chosen.placement
                }
            };
        }
        // A checkpoint that is not there is looked for again, and then it is an error.
        let later = |d: &Diagnostic| d.code == datacheck::CHECKPOINT && d.level == Level::Warning;
        diagnostics.retain(|d| d.level != Level::Hint && !later(d));
        Ok(Examined {
            program,
            graph,
            placement,
            sources,
            diagnostics,
            device,
            dtype,
            earlier,
            lock,
            reads,
        })
    }

    /// Shows what is wrong; the program, if nothing keeps it from running.
    fn checked(self, args: &Run, seat: Option<&Seat>) -> Outcome<Option<Checked>> {
        show(args, seat, &self.sources, &self.diagnostics);
        if self.diagnostics.iter().any(|d| d.level == Level::Error) {
            return Ok(None);
        }
        let (Some(graph), Some(placement)) = (self.graph, self.placement) else {
            return Err(Stop::failed(
                format!(
                    "`{}` has no `step`, so there is nothing to run",
                    self.program.name
                ),
                "a library is imported by a program: `use \"mine.rlhf\" { f }`",
            ));
        };
        Ok(Some(Checked {
            program: self.program,
            graph,
            placement,
            sources: self.sources,
            device: self.device,
            dtype: self.dtype,
            earlier: self.earlier,
            _lock: self.lock,
        }))
    }
}

fn inbox() -> Outcome<Inbox> {
    Inbox::new()
        .map_err(|e| Stop::failed(format!("interrupts cannot be received: {e}"), "start again"))
}

/// Problems for people, and with `--json` for scripts too. Of several processes the first shows them; what
/// keeps another one from running, such as a file that its machine lacks, is a line.
fn show(args: &Run, seat: Option<&Seat>, sources: &Sources, diagnostics: &[Diagnostic]) {
    if let Some(seat) = seat.filter(|seat| seat.task > 0) {
        for d in diagnostics.iter().filter(|d| d.level == Level::Error) {
            let line = report::concise(sources, d);
            output::err(&format!("process {} of {}: {line}", seat.task, seat.tasks));
        }
        return;
    }
    report::print(Format::Human, sources, diagnostics);
    if args.json {
        for d in diagnostics {
            let event = report::event(sources, d);
            output::object(&event);
        }
    }
}

/// Everything the ranks need, in the run's directory.
fn start(args: &Run, seat: Option<&Seat>, checked: &Checked) -> Outcome<Start> {
    let Checked {
        program,
        graph,
        placement,
        sources,
        device,
        earlier,
        ..
    } = checked;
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
    let first = seat.is_none_or(|seat| seat.task == 0);
    let mode = match (args.json, args.quiet) {
        _ if !first => Mode::Apart,
        (false, false) => Mode::Table,
        (false, true) => Mode::Quiet,
        (true, false) => Mode::Json,
        (true, true) => Mode::QuietJson,
    };
    let mut terminal = Terminal::new(mode, sources.clone());
    let launcher = Launcher::find().map_err(Stop::Failed)?;
    terminal.history.ranks = placement.ranks;
    let say = |line: &str| terminal.say(line);
    let job = earlier.as_ref().map(|earlier| &earlier.job);
    let keep = keep::asked(args, graph, job)?;
    let checkpoints = models::checkpoints(graph, &program.folder, job, &say)?;
    let mut resolved = graph.clone();
    models::datasets(&mut resolved, &program.folder, &say)?;
    let share = Share::new(seat, Some(placement.ranks))?;
    let each = machine::threads(share.count, share.beside);
    bearable(&share)?;
    // Sums of other numbers of threads differ in their last bits.
    let same = earlier.as_ref().filter(|_| args.plan == Plan::default());
    let threads = match args.threads {
        Some(threads) => threads.into(),
        None => same.map_or(each, |earlier| earlier.job.threads),
    };
    let dtype = checked.dtype;
    let shapes = placement::shapes(graph, &checkpoints)?;
    fits(args, seat, checked, &shapes)?;
    let ranks = share.ranks;
    let cluster = cluster::like_local(seat.map_or(1, |seat| seat.machines), ranks, *device)?;
    let forecast = planning::forecast(graph, &shapes, &program.folder, placement, &cluster);
    let here = share.first..share.first + share.count;
    let on = models::On {
        device: *device,
        threads,
        dtype,
    };
    let plan = models::plan(graph, &shapes, &forecast, here, on)?;
    let shared = seat.and_then(|seat| {
        let job = seat.job.as_deref();
        rundir::shared(args.out.as_deref(), &program.stem, job)
    });
    let out = match (earlier, first) {
        (Some(earlier), true) => earlier.dir.clone(),
        (Some(earlier), false) => rundir::join(Some(earlier.dir.clone()))?,
        (None, true) => match args.out.as_deref().filter(|_| args.go_on) {
            Some(out) if begun::make_room(out)? => out.into(),
            _ => rundir::create(shared.as_deref().or(args.out.as_deref()), &program.stem)?,
        },
        (None, false) => rundir::join(shared)?,
    };
    let seed = earlier.as_ref().map_or(args.seed, |e| e.job.seed);
    let names = graph.models.iter().map(|m| m.name.clone());
    // The first text is the program; the standard library's belong to the version.
    let texts = sources.iter().skip(1).map(|(_, source)| source);
    let plan_file = args
        .plan
        .plan
        .as_ref()
        .map(|path| path.display().to_string());
    let facts = Facts {
        libraries: texts
            .filter(|source| rlhf_stdlib::module(&source.name).is_none())
            .filter(|source| Some(&source.name) != plan_file.as_ref())
            .collect(),
        params: &graph.params,
        seed,
        iterations: args.iterations,
        device: *device,
        dtype,
        threads,
        checkpoints: names.zip(checkpoints.iter().cloned()).collect(),
    };
    let manifest = match (earlier, first) {
        (_, false) => None,
        (Some(earlier), true) => Some(Manifest::go_on(&out, earlier.iteration)),
        (None, true) => Some(Manifest::write(&out, program, &facts)),
    };
    let manifest = manifest.transpose().map_err(|e| unwritable(&out, &e))?;
    let is_new = first && earlier.is_none();
    let lock = is_new.then(|| earlier::alone(&out)).transpose()?;
    if let Some(earlier) = earlier.as_ref().filter(|_| first) {
        let (steps, evals) = earlier.go_back().map_err(|e| unwritable(&out, &e))?;
        terminal.history.earlier = steps.len();
        (terminal.history.steps, terminal.history.evals) = (steps, evals);
    }
    if first {
        write(&out, rundir::FORECAST, &forecast)?;
    }
    terminal.say(&plan);
    if args.plan.plan.as_deref() == Some(Path::new(placement::AUTO))
        && forecast.basis == Basis::Estimated
    {
        terminal.say(
            "      chosen by estimates; `rlhf profile` with the same program measures its models for a better choice",
        );
    }
    if ranks > 1 && first {
        let written = placement.source(graph);
        terminal.say(written.trim_end());
        rundir::put(
            &out.join("plan.rlhf"),
            (written + &dtypes::plan_line(dtype)).as_bytes(),
        )
        .map_err(|e| unwritable(&out, &e))?;
    }
    terminal.say(&format!("run   {}", out.display()));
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
    let python = python::for_rewards(graph, &program.folder);
    if let Some(job) = job.filter(|job| job.python != python && !graph.rewards.is_empty()) {
        terminal.notice(&format!(
            "rewards ran in {} and now run in {python}; RLHF_PYTHON names another\n",
            job.python
        ));
    } else if python != python::of_user() {
        terminal.say(&format!("      rewards run in {python}, which has the packages they import; RLHF_PYTHON names another"));
    }
    let absolute = |path: &Path| std::path::absolute(path).unwrap_or_else(|_| path.into());
    let text = |path: PathBuf| path.display().to_string();
    let job = Job {
        placement: placement.clone(),
        graph: resolved,
        checkpoints: checkpoints
            .iter()
            .map(|path| text(absolute(path)))
            .collect(),
        adapters: models::adapters(graph, &program.folder)
            .into_iter()
            .map(|path| Some(text(absolute(&path?))))
            .collect(),
        base: text(absolute(&program.folder)),
        out: text(out.clone()),
        seed,
        resume: earlier
            .as_ref()
            .map(|earlier| text(absolute(&earlier.dir.join(RESUME)))),
        iterations: args.iterations,
        device: *device,
        counted: (0..ranks)
            .map(|rank| forecast.of(rank).map_or(0, Held::total))
            .collect(),
        threads,
        dtype,
        python,
        patience: f64::from(args.patience),
        exact: false,
        keep,
        trackers: track::chosen(&args.track, job),
    };
    let name = match first {
        true => JOB,
        false => &format!("{}/{}.json", rundir::RANKS, share.first),
    };
    write(&out, name, &job)?;
    Ok(Start {
        launcher,
        share,
        job,
        path: out.join(name),
        terminal,
        manifest,
        lock,
    })
}

fn write(out: &Path, name: &str, value: &impl Serialize) -> Outcome<()> {
    let bytes = serde_json::to_vec(value).map_err(std::io::Error::from);
    let written = bytes.and_then(|bytes| rundir::put(&out.join(name), &bytes));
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
fn fits(args: &Run, seat: Option<&Seat>, checked: &Checked, shapes: &[ModelShape]) -> Outcome<()> {
    let found = checked.placement.check(&checked.graph, shapes);
    let mut found = datacheck::silence(found, &checked.sources);
    let error = found.iter().rposition(|d| d.level == Level::Error);
    let error = error.map(|at| found.remove(at));
    show(args, seat, &checked.sources, &found);
    if let Some(d) = error {
        return Err(d.into());
    }
    let (graph, placement) = (&checked.graph, &checked.placement);
    match rehearse(graph, placement, &Instructions::all(graph, placement)) {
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
