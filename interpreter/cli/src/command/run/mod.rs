//! `rlhf run`

mod continuation;
mod follow;
mod heartbeat;
mod help;
mod keep;
mod models;
mod prepare;
mod publish;
mod restarts;
mod watching;

use std::collections::BTreeSet;
use std::fs::File;
use std::path::{Path, PathBuf};

use rlhf_lang::diag::{Diagnostic, Level};
use rlhf_lang::graph::{Dtype, Graph};
use rlhf_lang::source::Sources;
use rlhf_plan::job::DeviceType;
use rlhf_plan::placement::Placement;

use crate::args::{Plan, Run};
use crate::dtypes;
use crate::events::Inbox;
use crate::launch::LauncherEnv;
use crate::outcome::{Outcome, Stop};
use crate::output;
use crate::placement;
use crate::program::{self, Program};
use crate::report::{self, Format};
use crate::resume::{self, StoredRun};
use crate::rundir;
use crate::shipped_data;
use crate::watch;
use follow::Ended;
use prepare::{is_first, start};
use rlhf_check::{self as datacheck, Extent};
use rlhf_hub::HubModel;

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
    let launched = LauncherEnv::read(&|name| std::env::var(name).ok()).map_err(incomplete_env)?;
    let launched = launched.as_ref();
    if args.watch {
        return match launched {
            None => watching::again(args),
            Some(_) => Err(Stop::usage(
                "a run that a cluster started cannot restart",
                "omit `--watch`, or run the program on one machine",
            )),
        };
    }
    restarts::run(args, launched)
}

/// One start of the ranks: how it ended, and its run directory if it got as far as having one.
fn attempt(
    asked: &Run,
    launched: Option<&LauncherEnv>,
    inbox: &mut Option<Inbox>,
) -> Outcome<(Ended, Option<PathBuf>)> {
    let unstarted = |code| {
        Ok((
            Ended {
                code,
                interrupts: 0,
                lost_a_rank: false,
            },
            None,
        ))
    };
    if let Some(out) = asked
        .out
        .as_ref()
        .filter(|_| asked.continues && is_first(launched))
    {
        rundir::wait_for_release(out);
    }
    let Some(args) = &continuation::settled(asked)? else {
        let out = asked.out.as_deref().unwrap_or(Path::new("."));
        output::err(&format!(
            "`{}` has done all its iterations\n",
            out.display()
        ));
        return unstarted(0);
    };
    let Some(checked) = Examined::new(args, launched)?.checked(args, launched)? else {
        return unstarted(1);
    };
    // Signals are handled from here on.
    let inbox = match inbox {
        Some(inbox) => inbox,
        None => inbox.insert(self::inbox()?),
    };
    let ended = start(args, launched, &checked).and_then(|run| {
        let out = PathBuf::from(&run.job.out);
        Ok((run.follow(inbox, &mut follow::to_the_end)?, Some(out)))
    });
    match ended {
        // What has a place in the program is drawn over it.
        Err(Stop::Failed(d)) => {
            show(args, launched, &checked.sources, &[*d]);
            unstarted(1)
        }
        ended => ended,
    }
}

/// The environment says half of what a process of several must know.
fn incomplete_env(what: String) -> Stop {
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
    device: DeviceType,
    dtype: Dtype,
    earlier: Option<StoredRun>,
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
    device: DeviceType,
    dtype: Dtype,
    /// The run that it goes on with.
    earlier: Option<StoredRun>,
    /// Keeps others from going on with that run, too.
    _lock: Option<File>,
}

impl Examined {
    fn new(args: &Run, launched: Option<&LauncherEnv>) -> Outcome<Examined> {
        let first = is_first(launched);
        let resumed = args.resume.as_deref().filter(|_| first);
        if let Some(dir) = &args.resume {
            resume::recover_state(dir);
        }
        let lock = resumed.map(rundir::lock).transpose()?;
        let earlier = StoredRun::of(args)?;
        if let Some(StoredRun { program, .. }) = &earlier {
            shipped_data::restore(&program.text, &program.folder);
        }
        let device = match (args.device, &earlier) {
            (None, Some(earlier)) => earlier.job.device,
            (device, _) => device.map_or(DeviceType::Cpu, DeviceType::from),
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
        let mut unavailable = None;
        if let Some(graph) = &mut graph {
            if matches!(
                (device, dtype),
                (DeviceType::Cuda, Dtype::F32) | (DeviceType::Cpu, Dtype::Bf16)
            ) {
                dtypes::declare(graph, dtype);
            }
            // A run that resumes keeps the models that it began with.
            if earlier.is_none() {
                let say = |line: &str| {
                    if first && !args.quiet {
                        output::err(&format!("{line}\n"));
                    }
                };
                let models = HubModel::all(graph, &program.folder);
                unavailable = models
                    .iter()
                    .find_map(|model| model.preview(&crate::progress::Bars(say)).err());
            }
            datacheck::settle_tokenizers(graph, &program.folder);
            let head = datacheck::Session::new(datacheck::Scripts::Run).check(
                graph,
                &program.folder,
                Extent::Head,
                &mut sources,
                &(),
            );
            diagnostics.extend(head);
            placement = match &earlier {
                Some(earlier) if args.plan == Plan::default() => Some(earlier.placement(graph)?),
                _ => {
                    let chosen = placement::choose(
                        &args.plan,
                        device,
                        launched,
                        &program,
                        graph,
                        &mut sources,
                    )?;
                    // `--plan auto` reads the checkpoints too.
                    let is_known = |d: &Diagnostic| {
                        d.code == datacheck::CHECKPOINT
                            && diagnostics.iter().any(|known| known.message == d.message)
                    };
                    let news: Vec<_> = chosen
                        .diagnostics
                        .into_iter()
                        .filter(|d| !is_known(d))
                        .collect();
                    diagnostics.extend(news);
                    chosen.placement
                }
            };
        }
        // A checkpoint that is not there is looked for again, and then it is an error.
        let later = |d: &Diagnostic| d.code == datacheck::CHECKPOINT && d.level == Level::Warning;
        diagnostics.retain(|d| d.level != Level::Hint && !later(d));
        if diagnostics.iter().all(|d| d.level != Level::Error) {
            diagnostics.extend(unavailable.map(|model| *model.diagnostic));
        }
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
    fn checked(self, args: &Run, launched: Option<&LauncherEnv>) -> Outcome<Option<Checked>> {
        show(args, launched, &self.sources, &self.diagnostics);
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
fn show(args: &Run, launched: Option<&LauncherEnv>, sources: &Sources, diagnostics: &[Diagnostic]) {
    if let Some(launched) = launched.filter(|launched| launched.task > 0) {
        for d in diagnostics.iter().filter(|d| d.level == Level::Error) {
            let line = report::concise(sources, d);
            output::err(&format!(
                "process {} of {}: {line}",
                launched.task, launched.tasks
            ));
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
