//! Follows the ranks until they have ended, and says how.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rlhf_lang::diag::{Diagnostic, Level};
use rlhf_lang::display::number;
use rlhf_lang::source::Span;
use rlhf_plan::job::{Event, Job};
use rlhf_reports::{Run, curves_svg};

use super::heartbeat::{HEARTBEAT, Heartbeat, Silence};
use super::publish::{self, Pushing};
use crate::events::{Inbox, Message};
use crate::launch::{Cause, Launcher, Ranks, Share, Verb};
use crate::manifest::{Manifest, RunOutcome};
use crate::outcome::{Outcome, Stop};
use crate::resume;
use crate::terminal::{Terminal, summary};
use crate::track::Trackers;
use rlhf_base::disk;

/// What a shell gives a command that an interrupt ended.
pub const INTERRUPTED: u8 = 130;

/// How long ranks may go on when nothing is left to do for them. Those that miss one that has failed notice it
/// themselves, mostly at once.
const GRACE: Duration = Duration::from_secs(5);

/// A run that is about to begin.
pub struct Start {
    /// How ranks are started.
    pub launcher: Launcher,
    /// Which of them this process starts.
    pub share: Share,
    /// What they are told.
    pub job: Job,
    /// Where that is written.
    pub path: PathBuf,
    /// The view of it.
    pub terminal: Terminal,
    /// The record of it; none where another process keeps it.
    pub manifest: Option<Manifest>,
    /// Tells others that the run is under way.
    pub lock: Option<File>,
    /// Where its model goes.
    pub pushing: Option<Pushing>,
}

/// How a run ended.
pub struct Ended {
    /// The exit code.
    pub code: u8,
    /// How often the user interrupted.
    pub interrupts: usize,
    /// Whether it failed with R402, so that starting its ranks again may help.
    pub lost_a_rank: bool,
}

/// What becomes of a run when files have changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Course {
    /// It goes on.
    On,
    /// It saves and ends.
    End,
}

/// Is told where files have changed, and decides.
pub type Decide<'a> = &'a mut dyn FnMut(&mut Inbox, Vec<PathBuf>) -> Outcome<Course>;

/// No change of a file ends a run.
pub fn to_the_end(_: &mut Inbox, _: Vec<PathBuf>) -> Outcome<Course> {
    Ok(Course::On)
}

impl Start {
    /// Runs the ranks to their end. Curves, manifest and summary are written however they end.
    pub fn follow(self, inbox: &mut Inbox, decide: Decide) -> Outcome<Ended> {
        let Start {
            launcher,
            share,
            job,
            path,
            mut terminal,
            manifest,
            lock: _lock,
            mut pushing,
        } = self;
        let out = Path::new(&job.out);
        let start = Instant::now();
        let started =
            launcher.start_all(Verb::Run, &share, &path, out, job.threads, &inbox.sender());
        let mut ranks = started.map_err(|e| {
            Stop::failed(
                format!("`{}` cannot be started: {e}", launcher.rank.display()),
                "in a checkout, `./rlhf` builds it",
            )
        })?;
        let tracked = if share.first == 0 {
            &job.trackers[..]
        } else {
            &[]
        };
        let trackers = Trackers::start(tracked, &job);
        let Interruptions {
            mut interrupts,
            is_abandoned,
            frozen,
        } = listen(
            &mut ranks,
            (
                &share,
                Heartbeat::new(Duration::from_secs_f64(job.patience)),
            ),
            &mut terminal,
            (&trackers, pushing.as_ref()),
            inbox,
            decide,
        )?;
        terminal.close();
        let seconds = start.elapsed().as_secs_f64();
        let good =
            ranks.good() && terminal.history.failure.is_none() && !is_abandoned && frozen.is_none();
        let why = (!good && !is_abandoned)
            .then(|| frozen.unwrap_or_else(|| failure(&job, &share, &ranks)));
        let lost_a_rank = why.as_ref().is_some_and(|why| why.code == "R402");
        if let Some(why) = why.filter(|_| terminal.history.failure.is_none()) {
            match ranks.cause() {
                // Rank 0's process, or that of the rank that failed, says more.
                Some((_, Cause::Lost(..))) if share.first > 0 => {
                    terminal.problem(&format!("{}\n", why.message));
                }
                _ => terminal.event(Event::Diagnostic(why)),
            }
        }
        if good && let Some(rank) = ranks.killed().first() {
            terminal.problem(&format!(
                "rank {rank} did not end when the run was done, so it was ended\n"
            ));
        }
        if let Some(mut manifest) = manifest {
            let is_recorded = record(out, &terminal, &mut manifest, good, seconds);
            // Only now: without both the state and a finished manifest, `--continue` would begin again.
            if good
                && ranks.complete()
                && is_recorded
                && let Err(error) = resume::remove_state(out)
            {
                terminal.problem(&format!(
                    "the resume state in {} cannot be removed: {error}\n",
                    out.display()
                ));
            }
            publish::cards(out, &terminal);
        }
        if good || !terminal.history.steps.is_empty() {
            for line in summary::lines(&terminal.history, out, seconds) {
                terminal.always(&line);
            }
        }
        if let Some(pushing) = pushing.as_mut().filter(|_| interrupts < 2) {
            pushing.wait(&terminal);
        }
        let is_due = good && interrupts == 0 && !ranks.stopped();
        let is_pushed = pushing
            .filter(|_| is_due)
            .is_none_or(|pushing| pushing.finish(out, &mut terminal));
        let code = match (good, is_abandoned) {
            // A scheduler, and the `b` of `a && b`, take 0 for a complete run.
            (true, _) if ranks.stopped() => INTERRUPTED,
            (true, _) => u8::from(!is_pushed),
            (false, true) => INTERRUPTED,
            (false, false) => 1,
        };
        if good {
            trackers.succeed();
        }
        if interrupts < 2 {
            interrupts += usize::from(trackers.finish(&terminal, inbox));
        }
        Ok(Ended {
            code,
            interrupts,
            lost_a_rank,
        })
    }
}

/// The events of a run that decide on its end, beside the words of its ranks.
#[derive(Default)]
struct Interruptions {
    interrupts: usize,
    /// Whether an interrupt ended the ranks without a save: a second one, or one before there was anything to save.
    is_abandoned: bool,
    /// The error for ranks that were ended because all of them were frozen.
    frozen: Option<Diagnostic>,
}

/// Passes events on until all ranks have ended.
fn listen(
    ranks: &mut Ranks,
    (share, mut heartbeat): (&Share, Heartbeat),
    terminal: &mut Terminal,
    (trackers, pushing): (&Trackers, Option<&Pushing>),
    inbox: &mut Inbox,
    decide: Decide,
) -> Outcome<Interruptions> {
    let mut heard = Interruptions::default();
    let mut course = Course::On;
    let mut warned = BTreeMap::new();
    // From when on ranks that still run are ended.
    let mut limit = None;
    while ranks.running() {
        let message = inbox.next_before(Instant::now() + HEARTBEAT);
        trackers.show(terminal);
        match message {
            Some(Message::Event(rank, event)) => {
                heartbeat.heard();
                ranks.hear(rank, &event);
                if let Some(pushing) = pushing {
                    pushing.hear(&event, terminal);
                }
                if shown(&event, rank, share, &mut warned) {
                    terminal.event(*event);
                }
            }
            Some(Message::Ended(rank, end)) => ranks.ended(rank, end),
            Some(Message::Interrupt) => {
                heard.interrupts += 1;
                if heard.interrupts == 1 && ranks.ready() {
                    ranks.stop();
                    terminal.notice("saving and stopping, after this iteration if it has changed a model; Ctrl-C quits without saving\n");
                } else {
                    heard.is_abandoned = true;
                    ranks.kill();
                }
            }
            Some(Message::Touched(paths)) => {
                let decided = decide(inbox, paths)?;
                if decided == Course::End && course == Course::On {
                    course = Course::End;
                    ranks.stop();
                    terminal.notice("the program has changed: saving and stopping\n");
                }
            }
            None => match heartbeat.missed(ranks, share) {
                Some(Silence::Long(warning)) => terminal.event(Event::Diagnostic(warning)),
                Some(Silence::TooLong(error)) => {
                    heard.frozen = Some(error);
                    ranks.kill();
                }
                None => {}
            },
        }
        if limit.is_some_and(|limit| Instant::now() >= limit) {
            ranks.kill();
        }
        // A rank that is alone ends by itself.
        if share.ranks > 1 && limit.is_none() && ranks.over() {
            ranks.stop();
            limit = Some(Instant::now() + GRACE);
        }
    }
    Ok(heard)
}

/// Whether an event is shown as it comes. Rank 0 speaks for all. Of several ranks' errors only the first is
/// shown, when it is known; their warnings from the first rank that has one for a place in the program.
fn shown(
    event: &Event,
    rank: usize,
    share: &Share,
    warned: &mut BTreeMap<(String, Option<Span>), usize>,
) -> bool {
    match event {
        _ if share.ranks == 1 => true,
        Event::Diagnostic(d) if d.level == Level::Error => false,
        Event::Diagnostic(d) => {
            *warned.entry((d.code.clone(), d.span())).or_insert(rank) == rank
                || (rank == 0 && d.code != "R402")
        }
        _ => rank == 0,
    }
}

/// What ended the run: what a rank says, or R402 for one that is gone and did not say why.
fn failure(job: &Job, share: &Share, ranks: &Ranks) -> Diagnostic {
    let (rank, cause) = match ranks.cause() {
        Some((rank, Cause::Said(d))) if share.ranks > 1 && d.help.is_none() => {
            let log = ranks.process(rank).log().display();
            return d.help(format!("rank {rank} says so; its log is {log}"));
        }
        Some((_, Cause::Said(d) | Cause::Lost(_, Some(d)))) => return d,
        Some((rank, Cause::Ended(end))) => (rank, format!("({end})")),
        Some((rank, Cause::Lost(text, None))) => {
            (rank, format!("because others were lost: {text}"))
        }
        None => (share.first, "and the run was not done".into()),
    };
    let who = match share.ranks {
        1 => "the rank".into(),
        ranks => format!("rank {rank} of {ranks}"),
    };
    let (call, during) = ranks.place(rank);
    let message = format!("{who} stopped {during} {cause}");
    let graph = &job.graph;
    let node = graph
        .dag
        .order()
        .find(|id| Some(graph.dag.node(*id).name.as_str()) == call);
    let d = match node {
        Some(id) => Diagnostic::error("R402", graph.dag.node(id).span, message),
        None => Diagnostic::bare("R402", message),
    };
    let process = ranks.process(rank);
    let log = process.log().display();
    let words = process.last_words(12);
    d.help(if words.is_empty() {
        format!("nothing is in {log}")
    } else {
        format!("the end of {log}:\n{}", words.join("\n"))
    })
}

/// Finishes the manifest and draws the curves; gives whether the manifest was written.
fn record(
    out: &Path,
    terminal: &Terminal,
    manifest: &mut Manifest,
    good: bool,
    seconds: f64,
) -> bool {
    let history = &terminal.history;
    let iteration = history.steps.last().map_or(0, |r| r.iteration);
    let outcome = RunOutcome {
        completed: good && !history.stopped,
        stopped: history.stopped,
        failure: history.failure.clone(),
        iteration,
        seconds: (seconds * 10.0).round() / 10.0,
        peak_memory: history.peak_memory,
        checkpoints: history.checkpoints.to_vec(),
        saved_iteration: history.saved,
    };
    let written = manifest.finish(out, outcome);
    let name = out.file_name().unwrap_or_default().to_string_lossy();
    let title = format!(
        "{name}  ·  {}, {}",
        number::count(iteration, "iteration"),
        number::duration(seconds)
    );
    let run = Run {
        name: title,
        steps: history.steps.clone(),
        evals: history.evals.clone(),
        ..Run::default()
    };
    let drawn = match curves_svg(&run) {
        Some(svg) => disk::put(&out.join("curves.svg"), svg.as_bytes()),
        None => Ok(()),
    };
    let is_recorded = written.is_ok();
    for error in [written.err(), drawn.err()].into_iter().flatten() {
        terminal.problem(&format!(
            "the run directory {} cannot be written: {error}\n",
            out.display()
        ));
    }
    is_recorded
}
