//! State of the ranks that this process started, and the root cause if they fail.

use std::ffi::OsStr;
use std::path::Path;

use rlhf_base::untrusted;
use rlhf_lang::diag::{Code, Diagnostic, Level};
use rlhf_plan::job::{Event, RANKS, rank_log};

use super::{Blame, Inbox, Launcher, LocalRanks, RankExit, RankProcess};

/// The local ranks of a run, addressed by global rank.
#[derive(Debug)]
pub struct Ranks {
    local: LocalRanks,
    all: Vec<Rank>,
    /// Counter of received messages, which orders the failures.
    sequence: usize,
    /// The first fault of the cluster that a rank has reported.
    reported_blame: Option<Blame>,
}

#[derive(Debug)]
struct Rank {
    running: RankProcess,
    state: RankState,
}

/// Last known state of a rank. Failures carry their sequence number.
#[derive(Debug, Default)]
struct RankState {
    /// The call in progress, and its iteration.
    call: Option<(String, usize)>,
    /// The last iteration that ended.
    iteration: Option<usize>,
    /// Whether it has loaded its models.
    ready: bool,
    /// Whether it finished without an error.
    done: bool,
    /// Whether it finished because of a stop.
    stopped: bool,
    /// Whether it finished all iterations of the program.
    complete: bool,
    /// The first error that it reported.
    error: Option<(usize, Diagnostic)>,
    /// Connection error, if it lost its peers.
    lost: Option<(usize, String)>,
    /// The error that it reported after losing its peers.
    lost_error: Option<Diagnostic>,
    end: Option<(usize, RankExit)>,
    /// Whether this process killed it.
    killed: bool,
}

/// Cause of a run's failure.
#[derive(Clone, Debug, PartialEq)]
pub enum Cause {
    /// A rank reported this error.
    Reported(Diagnostic),
    /// A rank exited without reporting an error.
    Ended(RankExit),
    /// A rank lost peers whose state is unknown here: the connection error, and the rank's diagnostic if it has one.
    Lost(String, Option<Diagnostic>),
}

impl Launcher {
    /// Spawns `rlhf-rank VERB JOB` for each of this process's ranks. If one fails to spawn, those already started are killed.
    pub fn start_all(
        &self,
        verb: &str,
        local: &LocalRanks,
        job: &Path,
        out: &Path,
        threads: usize,
        inbox: &Inbox,
    ) -> std::io::Result<Ranks> {
        if local.ranks > 1 {
            untrusted::folder(&out.join(RANKS))?;
        }
        let words = [OsStr::new(verb), job.as_os_str()];
        let start = |rank: usize| {
            let (args, log) = (local.rank_args(rank), out.join(rank_log(rank)));
            let running = self.start(args.as_ref(), &words, &log, threads, inbox)?;
            let state = RankState::default();
            Ok(Rank { running, state })
        };
        Ok(Ranks {
            all: local.here().map(start).collect::<std::io::Result<_>>()?,
            local: local.clone(),
            sequence: 0,
            reported_blame: None,
        })
    }
}

impl Ranks {
    /// Asks all ranks to save and exit.
    pub fn stop(&mut self) {
        self.all.iter_mut().for_each(|r| r.running.tell("stop"));
    }

    /// Kills the remaining ranks and their reward workers.
    pub fn kill(&mut self) {
        for rank in self.all.iter_mut().filter(|r| r.state.end.is_none()) {
            rank.state.killed = true;
            rank.running.kill();
        }
    }

    /// Updates a rank's state from its event.
    pub fn record_event(&mut self, rank: usize, event: &Event) {
        if let Event::ClusterFault { silent_rank } = *event {
            self.reported_blame.get_or_insert(match silent_rank {
                Some(silent) if self.local.here().contains(&silent) => Blame::OwnRank,
                Some(silent) => Blame::SilentTask(self.local.task_of(silent)),
                None => Blame::Peers,
            });
        }

        self.sequence += 1;
        let sequence = self.sequence;
        if let Some(rank) = self.all.get_mut(rank - self.local.first) {
            rank.state.record_event(sequence, event);
        }
    }

    /// Records a rank's exit.
    pub fn record_exit(&mut self, rank: usize, end: RankExit) {
        self.sequence += 1;
        if let Some(rank) = self.all.get_mut(rank - self.local.first) {
            rank.state.end = Some((self.sequence, end));
        }
    }

    /// Whether any rank is still running.
    pub fn running(&self) -> bool {
        self.all.iter().any(|rank| rank.state.end.is_none())
    }

    /// Whether the run is over: a rank has failed, or rank 0 has reported that it is done.
    pub fn over(&self) -> bool {
        self.cause().is_some() || (self.local.first == 0 && self.done())
    }

    /// Whether the run ended without an error, as far as this process knows. Rank 0 reports completion for all.
    pub fn succeeded(&self) -> bool {
        self.cause().is_none() && (self.local.first != 0 || self.done())
    }

    /// Whether the first of these ranks has finished without an error.
    pub fn done(&self) -> bool {
        self.all.first().is_some_and(|rank| rank.state.done)
    }

    /// Whether any rank has loaded its models. Before that there is nothing to save.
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

    /// Lists the ranks that this process had to kill.
    pub fn killed(&self) -> Vec<usize> {
        let numbered = self.local.here().zip(&self.all);
        let killed = numbered.filter(|(_, rank)| rank.state.killed);
        killed.map(|(number, _)| number).collect()
    }

    /// Returns the rank that failed first, and the cause. Lost peers count only if no other failure is known.
    pub fn cause(&self) -> Option<(usize, Cause)> {
        let numbered = self.local.here().zip(&self.all);
        let failures = numbered.filter_map(|(n, rank)| Some((n, rank.state.failure(n)?)));
        let first = failures.min_by_key(|(_, (class, sequence, _))| (*class, *sequence));
        first.map(|(number, (_, _, cause))| (number, cause))
    }

    /// Returns the blame for a failed run.
    pub fn blame(&self) -> Blame {
        self.reported_blame.unwrap_or_else(|| match self.cause() {
            Some((_, Cause::Ended(RankExit::Signal(_)))) => Blame::OwnRank,
            // The error of another rank arrives with its own code.
            Some((_, Cause::Lost(_, error))) if error.as_ref().is_none_or(|d| d.code == Code::RankLost) => Blame::Peers,
            _ => Blame::Program,
        })
    }

    /// Returns a rank's last known position: the name of its current call, if any, and a description.
    pub fn place(&self, rank: usize) -> (Option<&str>, String) {
        let state = &self.all[rank - self.local.first].state;
        match (&state.call, state.iteration) {
            (Some((call, n)), _) => (Some(call), format!("during `{call}` of iteration {n}")),
            (None, Some(n)) => (None, format!("after iteration {n}")),
            (None, None) => (None, "before the first iteration".into()),
        }
    }

    /// Returns a rank's process.
    pub fn process(&self, rank: usize) -> &RankProcess {
        &self.all[rank - self.local.first].running
    }
}

/// Priority of a failure as the root cause; smaller comes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum FailureClass {
    /// A rank was killed by a signal, or reported an error.
    Primary,
    /// A rank exited with a code and no error message.
    Silent,
    /// A rank lost its peers.
    Consequence,
}

impl RankState {
    fn record_event(&mut self, sequence: usize, event: &Event) {
        match event {
            Event::Progress { call, iteration, .. } => self.call = Some((call.clone(), *iteration)),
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
            Event::Done { stopped, complete, .. } => {
                (self.done, self.stopped, self.complete) = (true, *stopped, *complete)
            }
            Event::Measured(_) | Event::AllChecked => self.done = true,
            _ => {}
        }
    }

    /// Returns the failure of rank `number`, if any, with its class and sequence number.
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
