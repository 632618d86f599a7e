//! The trial of the collectives before a run. Each rank has a child process try them, since a hung GPU is freed only by a kill.
//!
//! An *objection* is any finding other than [`Verdict::Agrees`]. The trial ends at the first objection on any rank.

use std::process::Command;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use rlhf_base::progress;
use rlhf_comm::{Control, Group, gloo};
use rlhf_formats::doctor::{Finding, HANG_SECONDS, Verdict};
use rlhf_plan::job::{Event, Job, RankArgs};

use super::cache::TrialCache;
use super::collectives::CollectiveChecks;
use super::supervisor;
use crate::events::emit;
use crate::fault::{Fault, Result};
use crate::model::vote;
use crate::ranks::broadcast_json_from;
use crate::ranks::rendezvous::Meeting;

/// The verb of `rlhf-rank` that starts a child of the trial.
pub const TRIAL: &str = "trial";

/// Interval at which a rank asks whether another one's child has failed.
const POLL: Duration = Duration::from_millis(500);

/// Variable by which a test names the check that it makes hang. Only that check has the limit [`TEST_LIMIT`].
const TEST_HANG: &str = "RLHF_TEST_HANG";
const TEST_LIMIT: Duration = Duration::from_secs(2);

/// Time within which the children usually start, or end one check. NCCL takes longer to connect more ranks.
pub(super) fn time_limit(ranks: usize) -> Duration {
    Duration::from_secs(HANG_SECONDS + ranks as u64 / 4)
}

/// The time limits of a run's checks.
#[derive(Clone, Copy)]
pub(super) struct HangLimits {
    usual: Duration,
    patience: Duration,
}

impl HangLimits {
    pub fn new(job: &Job) -> HangLimits {
        HangLimits { usual: time_limit(job.placement.ranks), patience: Duration::from_secs_f64(job.patience) }
    }

    /// Time after which a check counts as hung. A collective without a fallback gets the whole patience: its hang
    /// ends the run, and a healthy NCCL may take minutes to connect.
    pub fn of(self, check: &Finding) -> Duration {
        match check.fast_path {
            _ if std::env::var(TEST_HANG).is_ok_and(|name| name == check.check) => TEST_LIMIT,
            Some(_) => self.usual.min(self.patience),
            None => self.patience,
        }
    }

    pub fn longest(self) -> Duration {
        self.usual.max(self.patience)
    }
}

/// Runs the checks, unless every machine has passed them before. All ranks take part, and get the first finding other than
/// [`Verdict::Agrees`]; later checks have not run then.
pub(super) fn first_objection(
    job: &Job,
    meeting: &Meeting,
    rank_args: &RankArgs,
    checks: &CollectiveChecks,
) -> Result<Option<Finding>> {
    let vote = TrialVote::new(meeting, "trial")?;
    let is_first_of_machine = meeting.machines.of(rank_args.rank) == rank_args.rank;
    let cache = is_first_of_machine.then(|| TrialCache::new(&setting(meeting, checks))).transpose()?;
    let machine_needs_trial = cache.as_ref().is_some_and(|cache| !cache.has_passed());
    if !vote.any(machine_needs_trial)? {
        return Ok(None);
    }
    if rank_args.rank == 0 {
        emit(Event::Note { text: "check the collectives, once for these GPUs".into() });
    }

    let mut command = Command::new(std::env::current_exe()?);
    command.arg(TRIAL).args(rank_args.words()).envs(gloo::child_world(TRIAL));
    let (mut child, events) = supervisor::start(command, checks)?;
    // The child lives until the vote is over: its end would look like a failure to the others.
    let objection =
        watch(HangLimits::new(job), &events, &vote).and_then(|local_objection| vote.first_objection(local_objection));
    child.kill()?;
    child.wait()?;

    if let (Ok(None), Some(cache)) = (&objection, cache) {
        cache.record_pass();
    }
    objection
}

/// The key under which a passed trial is cached. It describes only this machine's ranks and groups, since a scheduler
/// may pair the machine with other ones in the next run.
fn setting(meeting: &Meeting, checks: &CollectiveChecks) -> String {
    let local = meeting.machines.local_ranks(meeting.world.rank());
    let local_ranks = |members: &Vec<usize>| members.iter().map(|rank| local.binary_search(rank).ok()).collect();
    let groups: Vec<Vec<usize>> = checks.symmetric_groups.iter().filter_map(local_ranks).collect();
    let is_only_machine = local.len() == meeting.world.size();
    format!("{} {is_only_machine} {:?} {groups:?}", local.len(), checks.collectives)
}

/// Follows this rank's child until it has an objection, has passed, or another rank objects.
fn watch(limits: HangLimits, events: &Receiver<Event>, vote: &TrialVote) -> Result<Option<Finding>> {
    // A child that cannot start, as on a GPU in exclusive mode, says nothing about the collectives.
    let mut provisional = Finding { check: "rendezvous".into(), verdict: Verdict::Unchecked, ..Finding::default() };
    let mut limit = limits.usual;
    let mut started = Instant::now();
    let mut last_error = None;
    let mut announces_delay = vote.ranks.group_rank() == 0;

    loop {
        match progress::receive(events, Some(Instant::now() + POLL)) {
            _ if progress::is_cancelled() || progress::is_stopping() => return Err(Fault::cancelled()),
            Ok(Event::Checking(finding)) => {
                provisional = finding;
                limit = limits.of(&provisional);
                started = Instant::now();
                last_error = None;
            }
            Ok(Event::Checked(finding)) if finding.verdict != Verdict::Agrees => return Ok(Some(finding)),
            Ok(Event::AllChecked) => return Ok(None),
            Ok(Event::Diagnostic(diagnostic)) => last_error = Some(diagnostic.message),
            Ok(_) => {}
            Err(RecvTimeoutError::Disconnected) => {
                let reason = last_error.unwrap_or_else(|| "the process crashed".into());
                return Ok(Some(provisional.because(format!("rank {}: {reason}", vote.ranks.group_rank()))));
            }
            Err(RecvTimeoutError::Timeout) if started.elapsed() > limit => {
                return Ok(Some(provisional.hung().because(format!("no result within {} s", limit.as_secs()))));
            }
            Err(RecvTimeoutError::Timeout) if vote.first_objector()?.is_some() => return Ok(None),
            Err(RecvTimeoutError::Timeout) if announces_delay && started.elapsed() > limits.usual => {
                announces_delay = false;
                let text = format!(
                    "wait  `{}` is slow or hung; `--patience` gives it {} s",
                    provisional.check,
                    limit.as_secs()
                );
                emit(Event::Note { text });
            }
            Err(RecvTimeoutError::Timeout) => {}
        }
    }
}

/// A vote of all ranks, on the host.
pub(super) struct TrialVote {
    ranks: Arc<dyn Group>,
    control: Arc<dyn Control>,
    /// The store's key of the first rank that objects. Later objections are usually consequences.
    key: &'static str,
}

impl TrialVote {
    pub fn new(meeting: &Meeting, key: &'static str) -> Result<TrialVote> {
        let world = &meeting.world;
        Ok(TrialVote { ranks: world.group(&Vec::from_iter(0..world.size()))?, control: world.control(), key })
    }

    /// Whether any rank says yes.
    pub fn any(&self, local_vote: bool) -> Result<bool> {
        vote::any(&*self.ranks, local_vote)
    }

    /// The earliest of the ranks' objections.
    pub fn first_objection(&self, local_objection: Option<Finding>) -> Result<Option<Finding>> {
        if local_objection.is_some() {
            // Compare-and-swap: only the first rank to object finds the key empty and stores its number.
            self.control.exchange(self.key, "", &self.ranks.group_rank().to_string())?;
        }
        if self.any(local_objection.is_some())?
            && let Some(rank) = self.first_objector()?
        {
            return Ok(broadcast_json_from(&*self.ranks, Vec::from_iter(local_objection), rank)?.pop());
        }
        Ok(None)
    }

    fn first_objector(&self) -> Result<Option<usize>> {
        Ok(self.control.get(self.key)?.parse().ok())
    }
}

#[cfg(test)]
mod tests {
    use super::super::collectives::CheckedCollective::{AllReduce, CapturedAllReduce, SymmetricAllReduce};
    use super::*;

    #[test]
    fn required_collectives_get_the_full_timeout_and_optional_ones_less() {
        for (patience, expected) in [(1800, [1800, 62, 62]), (10, [10, 10, 10])] {
            let limits = HangLimits { usual: time_limit(8), patience: Duration::from_secs(patience) };
            let checks = [AllReduce, CapturedAllReduce, SymmetricAllReduce];
            assert_eq!(checks.map(|check| limits.of(&check.provisional(8)).as_secs()), expected);
        }
    }
}
