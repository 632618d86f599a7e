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
use rlhf_graph::diag::Code;
use rlhf_plan::job::{Event, Job, P2P_DISABLE, RankArgs};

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

/// The variables by which a user has decided whether NCCL copies directly between GPUs.
const P2P_VARIABLES: [&str; 2] = [P2P_DISABLE, "NCCL_P2P_LEVEL"];

/// Time that a repeated attempt with direct copies gets, beyond twice that of the attempt without them.
const RETRY_SLACK: Duration = Duration::from_secs(10);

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

    /// These limits, shortened for an attempt whose hang does not end the run.
    fn within(self, limit: Duration) -> HangLimits {
        HangLimits { patience: limit.min(self.usual).min(self.patience), ..self }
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

    let trial = Trial { meeting, rank_args, checks };
    let limits = HangLimits::new(job);
    let is_one_machine = meeting.machines.local_ranks(rank_args.rank).len() == rank_args.ranks;
    let has_chosen_transport = P2P_VARIABLES.iter().any(|name| std::env::var_os(name).is_some());
    let objection = if is_one_machine && !vote.any(has_chosen_transport)? {
        trial.detect_hanging_direct_copies(limits)?
    } else {
        trial.attempt(TRIAL, limits, &[])?
    };

    if let (None, Some(cache)) = (&objection, cache) {
        cache.record_pass();
    }
    Ok(objection)
}

/// A rank's part in the trial.
struct Trial<'t> {
    meeting: &'t Meeting,
    rank_args: &'t RankArgs,
    checks: &'t CollectiveChecks,
}

impl Trial<'_> {
    /// Runs the checks, and fails with R434 if they hang twice with direct copies and pass without.
    fn detect_hanging_direct_copies(&self, limits: HangLimits) -> Result<Option<Finding>> {
        let is_required = |finding: &Finding| finding.fast_path.is_none();
        let has_hung = |finding: &Finding| finding.verdict == Verdict::Hung && is_required(finding);
        let objection = self.attempt(TRIAL, limits.within(limits.usual), &[])?;
        let Some(hung) = objection.as_ref().filter(|finding| has_hung(finding)) else {
            return Ok(objection);
        };

        if self.rank_args.rank == 0 {
            let text = format!("wait  `{}` is slow or hung, so it is tried with {P2P_DISABLE}=1", hung.check);
            emit(Event::Note { text });
        }
        let start = Instant::now();
        let through_host = self.attempt("trial-through-host", limits.within(limits.usual), &[(P2P_DISABLE, "1")])?;
        if through_host.as_ref().is_some_and(is_required) {
            // NCCL may only be slow to connect.
            return self.attempt("patient-trial", limits, &[]);
        }

        // The first attempt may only have been slow to load NCCL. The second has shown how long a loaded one takes.
        let retried = self.attempt("repeated-trial", limits.within(RETRY_SLACK + 2 * start.elapsed()), &[])?;
        if !retried.as_ref().is_some_and(has_hung) {
            return Ok(retried);
        }

        let message = format!("direct copies between the GPUs hang: `{}` ends only with {P2P_DISABLE}=1", hung.check);
        let help = format!("`export {P2P_DISABLE}=1` sends the data through the host's memory from the start");
        Err(Fault::code(Code::DirectCopiesHang, message).help(help))
    }

    /// Runs the checks once, in child processes with these further variables. Each attempt has its own `name`.
    fn attempt(&self, name: &'static str, limits: HangLimits, variables: &[(&str, &str)]) -> Result<Option<Finding>> {
        let vote = TrialVote::new(self.meeting, name)?;
        let mut command = Command::new(std::env::current_exe()?);
        command.arg(TRIAL).args(self.rank_args.words()).envs(gloo::child_world(name)).envs(variables.iter().copied());
        let (mut child, events) = supervisor::start(command, self.checks)?;

        // The child lives until the vote is over: its end would look like a failure to the others.
        let objection = watch(limits, &events, &vote).and_then(|local_objection| vote.first_objection(local_objection));
        child.kill()?;
        child.wait()?;
        objection
    }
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
