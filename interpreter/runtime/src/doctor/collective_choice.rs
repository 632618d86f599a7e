//! The choice of a run's collectives: NCCL's must pass their trial, and decoding may take the all-reduce in symmetric memory.
//!
//! The *trial* runs each collective once in child processes, before the run starts. An *objection* is a finding that
//! speaks against a collective: it was wrong, failed, hung, was slower than its fallback, or could not be checked.

use std::collections::BTreeSet;

use rlhf_formats::doctor::{self, Fallbacks, Finding, Reason, Verdict};
use rlhf_graph::diag::Code;
use rlhf_kernels::FastPath;
use rlhf_plan::job::{Event, Job};

use super::choice::is_checked;
use super::collectives::{ALL_REDUCE, CheckedCollective, CollectiveChecks, asks_for_symmetric};
use super::trial::{self, HangLimits, TrialVote};
use crate::events::emit;
use crate::fault::{Fault, Result};
use crate::ranks::rendezvous::Meeting;

const SYMMETRIC: FastPath = FastPath::SymmetricAllReduce;

/// Tries the collectives, opens the symmetric buffers, and adds the fast paths that fail to `fallbacks`. All ranks take part.
pub(super) fn choose_collectives(job: &Job, meeting: &Meeting, fallbacks: &mut Fallbacks) -> Result<()> {
    let is_asked = asks_for_symmetric()?;
    let Some(rank_args) = meeting.rank_args.as_ref().filter(|rank_args| rank_args.ranks > 1) else {
        return Ok(());
    };

    let vote = TrialVote::new(meeting, "symmetric")?;
    let wants_symmetric = vote.any(is_asked)? && !fallbacks.contains_key(SYMMETRIC.name());
    let groups = if wants_symmetric { symmetric_groups(job, meeting) } else { vec![] };
    let checks = needed_checks(job, groups, fallbacks);

    let mut objection = None;
    if vote.any(is_checked(job))? {
        objection = trial::first_objection(job, meeting, rank_args, &checks)?;
    }
    match &objection {
        Some(finding) if finding.verdict == Verdict::Unchecked => {
            note(meeting, format!("the collectives were not checked: {}", describe(finding)));
        }
        // A collective that belongs to no fast path has no fallback, so the run cannot do without it.
        Some(finding) if finding.fast_path.is_none() => return Err(collectives_failed(finding)),
        _ => {}
    }
    fallbacks.extend(doctor::fallbacks(objection.as_slice()));

    if !checks.symmetric_groups.is_empty() {
        if objection.is_none() {
            objection = vote.first_objection(open_buffers(job, meeting, &checks.symmetric_groups)?)?;
        }
        choose_all_reduce(meeting, objection, fallbacks);
    }
    Ok(())
}

/// The tensor-parallel groups that decode within one machine, in the same order on all ranks. Emits a note if there is none.
fn symmetric_groups(job: &Job, meeting: &Meeting) -> Vec<Vec<usize>> {
    let mut groups = BTreeSet::new();
    for mesh in job.placement.tensor_parallel_samplers(&job.graph) {
        groups.extend(mesh.ranks().filter_map(|rank| Some(mesh.tensor_group(mesh.coordinates(rank)?))));
    }

    let machines = &meeting.machines;
    groups.retain(|members| members.iter().all(|rank| machines.of(*rank) == machines.of(members[0])));
    if groups.is_empty() {
        note(meeting, format!("{ALL_REDUCE}=symmetric has no effect: no call samples with `tp` within one machine"));
    }
    Vec::from_iter(groups)
}

/// The checks of the collectives that this run may use.
fn needed_checks(job: &Job, symmetric_groups: Vec<Vec<usize>>, fallbacks: &Fallbacks) -> CollectiveChecks {
    let samplers = job.placement.tensor_parallel_samplers(&job.graph);
    let has_graphs = !samplers.is_empty() && !fallbacks.contains_key(FastPath::CudaGraph.name());

    let mut checks = CollectiveChecks::new(symmetric_groups, HangLimits::new(job).longest());
    checks.collectives.retain(|collective| has_graphs || *collective != CheckedCollective::CapturedAllReduce);
    // The trial ends at its first objection, so the collectives without a fallback come first.
    checks.collectives.sort_by_key(|collective| collective.fast_path().is_some());
    checks
}

/// Reports the all-reduce that decoding takes, and gives up the symmetric one after an objection.
fn choose_all_reduce(meeting: &Meeting, objection: Option<Finding>, fallbacks: &mut Fallbacks) {
    match objection {
        None => note(meeting, "decode with the all-reduce in symmetric memory"),
        Some(finding) if finding.verdict == Verdict::Slower => {
            note(meeting, "decode with NCCL's all-reduce, which is faster than the symmetric one on these GPUs");
        }
        Some(finding) => {
            fallbacks.insert(SYMMETRIC.name().into(), Reason::Faulty);
            let message = format!("decoding takes NCCL's all-reduce, since {}", describe(&finding));
            let help = format!("the results stay right. Unset {ALL_REDUCE} to skip this trial");
            report(meeting, Fault::code(Code::KernelReplaced, message).help(help).warning());
        }
    }
}

/// Opens the symmetric buffers of this rank's groups, and returns the finding of a failure.
fn open_buffers(job: &Job, meeting: &Meeting, groups: &[Vec<usize>]) -> Result<Option<Finding>> {
    let world = &meeting.world;
    // Connect all groups before opening any buffer. A rank stops at the first buffer that fails to open, and its peers
    // would otherwise wait for it to join their groups.
    let memberships = groups.iter().filter(|members| members.contains(&world.rank()));
    let groups = memberships.map(|members| world.group(members)).collect::<rlhf_comm::Result<Vec<_>>>()?;

    let finding = CheckedCollective::SymmetricAllReduce.provisional(world.size());
    // The wait ends before the watchdog takes it for a stall.
    let timeout = HangLimits::new(job).of(&finding) / 3;
    let failure = groups.iter().find_map(|group| group.open_symmetric_buffer(timeout).err());
    Ok(failure.map(|error| finding.because(format!("rank {}: {error}", world.rank()))))
}

fn note(meeting: &Meeting, text: impl Into<String>) {
    report(meeting, Event::Note { text: text.into() });
}

/// Emits an event that all ranks have, from rank 0 only.
fn report(meeting: &Meeting, event: Event) {
    if meeting.world.rank() == 0 {
        emit(event);
    }
}

fn collectives_failed(finding: &Finding) -> Fault {
    let mut help = String::from(
        "`NCCL_DEBUG=WARN` writes NCCL's reasons to the ranks' logs. Within one machine try `NCCL_P2P_DISABLE=1`; \
         between machines check `NCCL_SOCKET_IFNAME`",
    );
    if finding.verdict == Verdict::Hung {
        help += ". If NCCL is only slow to connect, raise `--patience`, or skip the trial with `RLHF_DOCTOR=off`";
    }
    Fault::code(
        Code::CollectivesFailed,
        format!("the GPUs failed the trial of their collectives: {}", describe(finding)),
    )
    .help(help)
}

fn describe(finding: &Finding) -> String {
    let outcome = match finding.verdict {
        Verdict::Disagrees => "gave wrong results",
        Verdict::Hung => "hung",
        _ => "failed",
    };
    let detail = finding.detail.as_ref().map(|detail| format!(" ({detail})"));
    format!("`{}` {outcome}{}", finding.check, detail.unwrap_or_default())
}
