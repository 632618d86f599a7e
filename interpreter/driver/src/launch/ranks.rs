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
    ranks: Vec<Rank>,
    /// Counter of received messages, which orders the failures.
    sequence: usize,
    /// The first fault of the cluster that a rank has reported.
    reported_blame: Option<Blame>,
}

#[derive(Debug)]
struct Rank {
    process: RankProcess,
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
    exit: Option<(usize, RankExit)>,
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
            let args = local.rank_args(rank);
            let log = out.join(rank_log(rank));
            let process = self.start(args.as_ref(), &words, &log, threads, inbox)?;
            let state = RankState::default();
            Ok(Rank { process, state })
        };

        Ok(Ranks {
            ranks: local.here().map(start).collect::<std::io::Result<_>>()?,
            local: local.clone(),
            sequence: 0,
            reported_blame: None,
        })
    }
}

impl Ranks {
    /// Asks all ranks to save and exit.
    pub fn stop(&mut self) {
        self.ranks.iter_mut().for_each(|rank| rank.process.tell("stop"));
    }

    /// Kills the remaining ranks and their reward workers.
    pub fn kill(&mut self) {
        for rank in self.ranks.iter_mut().filter(|rank| rank.state.exit.is_none()) {
            rank.state.killed = true;
            rank.process.kill();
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
        if let Some(rank) = self.ranks.get_mut(rank - self.local.first) {
            rank.state.record_event(sequence, event);
        }
    }

    /// Records a rank's exit.
    pub fn record_exit(&mut self, rank: usize, exit: RankExit) {
        self.sequence += 1;
        if let Some(rank) = self.ranks.get_mut(rank - self.local.first) {
            rank.state.exit = Some((self.sequence, exit));
        }
    }

    /// Whether any rank is still running.
    pub fn running(&self) -> bool {
        self.ranks.iter().any(|rank| rank.state.exit.is_none())
    }

    /// Whether the run is over: a rank has failed, or rank 0 has reported that it is done.
    pub fn over(&self) -> bool {
        self.cause().is_some() || (self.local.has_rank_zero() && self.done())
    }

    /// Whether the run ended without an error, as far as this process knows. Rank 0 reports completion for all.
    pub fn succeeded(&self) -> bool {
        self.cause().is_none() && (!self.local.has_rank_zero() || self.done())
    }

    /// Whether the first of these ranks has finished without an error.
    pub fn done(&self) -> bool {
        self.ranks.first().is_some_and(|rank| rank.state.done)
    }

    /// Whether any rank has loaded its models. Before that there is nothing to save.
    pub fn ready(&self) -> bool {
        self.ranks.iter().any(|rank| rank.state.ready)
    }

    /// Whether the run was stopped, by a signal to any of its processes.
    pub fn stopped(&self) -> bool {
        self.ranks.iter().any(|rank| rank.state.stopped)
    }

    /// Whether the run has done all of its program.
    pub fn complete(&self) -> bool {
        self.ranks.iter().any(|rank| rank.state.complete)
    }

    /// Lists the ranks that this process had to kill.
    pub fn killed(&self) -> Vec<usize> {
        let numbered = self.local.here().zip(&self.ranks);
        let killed = numbered.filter(|(_, rank)| rank.state.killed);
        killed.map(|(number, _)| number).collect()
    }

    /// Returns the rank that failed first, and the cause. Lost peers count only if no other failure is known.
    pub fn cause(&self) -> Option<(usize, Cause)> {
        let numbered = self.local.here().zip(&self.ranks);
        let failures = numbered.filter_map(|(number, rank)| Some((number, rank.state.failure(number)?)));
        let first = failures.min_by_key(|(_, failure)| (failure.class, failure.sequence));
        first.map(|(number, failure)| (number, failure.cause))
    }

    /// Returns the blame for a failed run.
    pub fn blame(&self) -> Blame {
        self.reported_blame.unwrap_or_else(|| match self.cause() {
            Some((_, Cause::Ended(RankExit::Signal(_)))) => Blame::OwnRank,
            // If a peer's own error broke the connection, the diagnostic has that error's code, and the program is to
            // blame. Otherwise nothing is known here but the loss of contact.
            Some((_, Cause::Lost(_, error)))
                if error.as_ref().is_none_or(|diagnostic| diagnostic.code == Code::RankLost) =>
            {
                Blame::Peers
            }
            _ => Blame::Program,
        })
    }

    /// Returns a rank's last known position: the name of its current call, if any, and a description.
    pub fn last_position(&self, rank: usize) -> (Option<&str>, String) {
        let state = &self.ranks[rank - self.local.first].state;
        match (&state.call, state.iteration) {
            (Some((call, n)), _) => (Some(call), format!("during `{call}` of iteration {n}")),
            (None, Some(n)) => (None, format!("after iteration {n}")),
            (None, None) => (None, "before the first iteration".into()),
        }
    }

    /// Returns a rank's process.
    pub fn process(&self, rank: usize) -> &RankProcess {
        &self.ranks[rank - self.local.first].process
    }
}

/// One rank's failure. The root cause of a run's failure has the smallest class, then the smallest sequence number.
struct RankFailure {
    class: FailureClass,
    sequence: usize,
    cause: Cause,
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
            Event::Diagnostic(diagnostic) if diagnostic.level != Level::Error => {}
            Event::Diagnostic(diagnostic) if self.lost.is_some() => self.lost_error = Some(diagnostic.clone()),
            Event::Diagnostic(diagnostic) => {
                self.error.get_or_insert_with(|| (sequence, diagnostic.clone()));
            }
            Event::Lost { text } => {
                self.lost.get_or_insert_with(|| (sequence, text.clone()));
            }
            Event::Ready { .. } => self.ready = true,
            Event::Done { stopped, complete, .. } => {
                self.done = true;
                self.stopped = *stopped;
                self.complete = *complete;
            }
            Event::Measured(_) | Event::AllChecked => self.done = true,
            _ => {}
        }
    }

    /// Returns the failure of rank `number`, if any, with its class and sequence number.
    fn failure(&self, number: usize) -> Option<RankFailure> {
        if let Some((sequence, diagnostic)) = &self.error {
            let cause = Cause::Reported(diagnostic.clone());
            return Some(RankFailure { class: FailureClass::Primary, sequence: *sequence, cause });
        }
        if let Some((sequence, text)) = &self.lost {
            let cause = Cause::Lost(text.clone(), self.lost_error.clone());
            return Some(RankFailure { class: FailureClass::Consequence, sequence: *sequence, cause });
        }

        if self.killed {
            return None;
        }

        let (sequence, exit) = self.exit?;
        let class = match exit {
            // Only rank 0 must report that it is done. For any other rank, a clean exit is enough.
            RankExit::Code(0) if self.done || number != 0 => return None,
            RankExit::Code(_) => FailureClass::Silent,
            RankExit::Signal(_) => FailureClass::Primary,
        };
        Some(RankFailure { class, sequence, cause: Cause::Ended(exit) })
    }
}
