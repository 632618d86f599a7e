//! The ranks that this process started: what each was doing, and which failed first.

use std::ffi::OsStr;
use std::path::Path;

use rlhf_base::untrusted;
use rlhf_lang::diag::{Diagnostic, Level};
use rlhf_plan::job::{Event, RANKS, rank_log};

use super::{Inbox, Launcher, LocalRanks, RankExit, RankProcess};

/// What ranks do together.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verb {
    /// They run a program.
    Run,
    /// They measure how fast they are.
    Profile,
}

impl Verb {
    fn word(self) -> &'static str {
        match self {
            Verb::Run => "run",
            Verb::Profile => "profile",
        }
    }
}

/// Some ranks of a run, by their numbers in it.
#[derive(Debug)]
pub struct Ranks {
    local: LocalRanks,
    all: Vec<Rank>,
    /// Counts what is heard: who failed first is a matter of order.
    sequence: usize,
}

#[derive(Debug)]
struct Rank {
    running: RankProcess,
    state: RankState,
}

/// What is known of a rank. Failures come with their place in the order of all that was heard.
#[derive(Debug, Default)]
struct RankState {
    /// The call in progress, and its iteration.
    call: Option<(String, usize)>,
    /// The last iteration that ended.
    iteration: Option<usize>,
    /// It has loaded its models.
    ready: bool,
    /// It ended the run in good order.
    done: bool,
    /// The run was stopped then.
    stopped: bool,
    /// Nothing of the program was left to do then.
    complete: bool,
    /// Its own error.
    error: Option<(usize, Diagnostic)>,
    /// It lost contact with the others.
    lost: Option<(usize, String)>,
    /// What it says about that.
    lost_error: Option<Diagnostic>,
    end: Option<(usize, RankExit)>,
    /// This process ended it.
    killed: bool,
}

/// Why a run failed.
#[derive(Clone, Debug, PartialEq)]
pub enum Cause {
    /// A rank says so itself.
    Reported(Diagnostic),
    /// A rank ended without a word.
    Ended(RankExit),
    /// A rank lost contact with others, of which nothing is known here: what the connection says, and the rank
    /// if it knows more.
    Lost(String, Option<Diagnostic>),
}

impl Launcher {
    /// Starts this process's share of the ranks for a job. Those that were started when another one fails to
    /// start are ended.
    pub fn start_all(
        &self,
        verb: Verb,
        local: &LocalRanks,
        job: &Path,
        out: &Path,
        threads: usize,
        inbox: &Inbox,
    ) -> std::io::Result<Ranks> {
        if local.ranks > 1 {
            untrusted::folder(&out.join(RANKS))?;
        }
        let start = |rank: usize| {
            let words = [OsStr::new(verb.word()), job.as_os_str()];
            let running = self.start(
                local.party(rank).as_ref(),
                &words,
                &out.join(rank_log(rank)),
                threads,
                inbox,
            )?;
            let state = RankState::default();
            Ok(Rank { running, state })
        };
        Ok(Ranks {
            all: local.here().map(start).collect::<std::io::Result<_>>()?,
            local: local.clone(),
            sequence: 0,
        })
    }
}

impl Ranks {
    /// Asks all to save and end.
    pub fn stop(&mut self) {
        self.all.iter_mut().for_each(|rank| rank.running.stop());
    }

    /// Ends those that still run, and their reward workers, now.
    pub fn kill(&mut self) {
        for rank in self.all.iter_mut().filter(|r| r.state.end.is_none()) {
            rank.state.killed = true;
            rank.running.kill();
        }
    }

    /// Takes in what a rank says.
    pub fn record_event(&mut self, rank: usize, event: &Event) {
        self.sequence += 1;
        let sequence = self.sequence;
        if let Some(rank) = self.all.get_mut(rank - self.local.first) {
            rank.state.record_event(sequence, event);
        }
    }

    /// Takes in that a rank has ended.
    pub fn record_exit(&mut self, rank: usize, end: RankExit) {
        self.sequence += 1;
        if let Some(rank) = self.all.get_mut(rank - self.local.first) {
            rank.state.end = Some((self.sequence, end));
        }
    }

    /// Whether one still runs.
    pub fn running(&self) -> bool {
        self.all.iter().any(|rank| rank.state.end.is_none())
    }

    /// Whether nothing is left to do for any rank: one has failed, or rank 0 says that the run is done.
    pub fn over(&self) -> bool {
        self.cause().is_some() || (self.local.first == 0 && self.done())
    }

    /// Whether the run ended in good order, as far as it is known here. Rank 0 says so for all.
    pub fn succeeded(&self) -> bool {
        self.cause().is_none() && (self.local.first != 0 || self.done())
    }

    fn done(&self) -> bool {
        self.all.first().is_some_and(|rank| rank.state.done)
    }

    /// Whether one has loaded its models. Before that there is nothing to save.
    pub fn ready(&self) -> bool {
        self.all.iter().any(|rank| rank.state.ready)
    }

    /// Whether the run was stopped, by a signal to any of its processes.
    pub fn stopped(&self) -> bool {
        self.all.iter().any(|rank| rank.state.stopped)
    }

    /// Whether the run has done all of its program.
    pub fn complete(&self) -> bool {
        self.all.iter().any(|rank| rank.state.complete)
    }

    /// Ranks that had to be ended.
    pub fn killed(&self) -> Vec<usize> {
        let numbered = self.local.here().zip(&self.all);
        let killed = numbered.filter(|(_, rank)| rank.state.killed);
        killed.map(|(number, _)| number).collect()
    }

    /// The rank that failed first, and why. One that only lost the others counts when nothing else is known.
    pub fn cause(&self) -> Option<(usize, Cause)> {
        let numbered = self.local.here().zip(&self.all);
        let failures = numbered.filter_map(|(n, rank)| Some((n, rank.state.failure(n)?)));
        let first = failures.min_by_key(|(_, (class, sequence, _))| (*class, *sequence));
        first.map(|(number, (_, _, cause))| (number, cause))
    }

    /// Where a rank was when it was last heard: the call's name, if it was in one, and words for it.
    pub fn place(&self, rank: usize) -> (Option<&str>, String) {
        match &self.all[rank - self.local.first].state {
            RankState {
                call: Some((call, iteration)),
                ..
            } => {
                let words = format!("during `{call}` of iteration {iteration}");
                (Some(call), words)
            }
            RankState {
                iteration: Some(iteration),
                ..
            } => (None, format!("after iteration {iteration}")),
            _ => (None, "before the first iteration".into()),
        }
    }

    /// A rank's process.
    pub fn process(&self, rank: usize) -> &RankProcess {
        &self.all[rank - self.local.first].running
    }
}

/// How much a failure explains: the smaller, the more.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum FailureClass {
    /// A rank was ended, or says what is wrong.
    Primary,
    /// A rank gave up silently.
    Silent,
    /// A rank misses others.
    Consequence,
}

impl RankState {
    fn record_event(&mut self, sequence: usize, event: &Event) {
        match event {
            Event::Progress {
                call, iteration, ..
            } => self.call = Some((call.clone(), *iteration)),
            Event::Iteration(report) => {
                self.call = None;
                self.iteration = Some(report.iteration);
            }
            Event::Diagnostic(d) if d.level != Level::Error => {}
            Event::Diagnostic(d) if self.lost.is_some() => self.lost_error = Some(d.clone()),
            Event::Diagnostic(d) => {
                self.error.get_or_insert_with(|| (sequence, d.clone()));
            }
            Event::Lost { text } => {
                self.lost.get_or_insert_with(|| (sequence, text.clone()));
            }
            Event::Ready { .. } => self.ready = true,
            Event::Done {
                stopped, complete, ..
            } => (self.done, self.stopped, self.complete) = (true, *stopped, *complete),
            Event::Measured(_) => self.done = true,
            _ => {}
        }
    }

    /// How rank `number` failed, if it did, with its place in the order of what was heard.
    fn failure(&self, number: usize) -> Option<(FailureClass, usize, Cause)> {
        if let Some((sequence, d)) = &self.error {
            return Some((FailureClass::Primary, *sequence, Cause::Reported(d.clone())));
        }
        if let Some((sequence, text)) = &self.lost {
            let cause = Cause::Lost(text.clone(), self.lost_error.clone());
            return Some((FailureClass::Consequence, *sequence, cause));
        }
        let (sequence, end) = self.end.filter(|_| !self.killed)?;
        let class = match end {
            RankExit::Code(0) if self.done || number != 0 => return None,
            RankExit::Code(_) => FailureClass::Silent,
            RankExit::Signal(_) => FailureClass::Primary,
        };
        Some((class, sequence, Cause::Ended(end)))
    }
}
