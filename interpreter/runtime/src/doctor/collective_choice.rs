//! The choice of a run's collectives: NCCL's must pass their trial, and decoding may take the all-reduce in symmetric memory.

use std::collections::BTreeSet;

use rlhf_graph::{NodeId, NodeKind};
use rlhf_kernels::FastPath;
use rlhf_plan::doctor::{self, Fallbacks, Finding, Reason, Verdict};
use rlhf_plan::job::{Event, Job};

use super::choice::is_checked;
use super::collectives::{ALL_REDUCE, CheckedCollective, CollectiveChecks, asks_for_symmetric};
use super::trial::{self, TrialVote};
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
    let report = |event| (rank_args.rank == 0).then(|| emit(event));
    let note = |text: String| report(Event::Note { text });

    let mut groups = decoding_groups(job);
    let has_graphs = !groups.is_empty() && !fallbacks.contains_key(FastPath::CudaGraph.name());
    if vote.any(is_asked)? && !fallbacks.contains_key(SYMMETRIC.name()) {
        let machines = &meeting.machines;
        groups.retain(|members| members.iter().all(|rank| machines.of(*rank) == machines.of(members[0])));
        if groups.is_empty() {
            note(format!("{ALL_REDUCE}=symmetric has no effect: no call samples with `tp` within one machine"));
        }
    } else {
        groups.clear();
    }

    let mut checks = CollectiveChecks::new(groups);
    checks.collectives.retain(|collective| has_graphs || *collective != CheckedCollective::CapturedAllReduce);
    // The trial ends at its first objection, so the collectives without a fallback come first.
    checks.collectives.sort_by_key(|collective| collective.fast_path().is_some());

    let mut objection = None;
    if vote.any(is_checked(job))? {
        objection = trial::first_objection(job, meeting, rank_args, &checks)?;
    }
    if let Some(finding) = &objection {
        if finding.verdict == Verdict::Unchecked {
            note(format!("the collectives were not checked: {}", describe(finding)));
        } else if finding.fast_path.is_none() {
            return Err(collectives_failed(finding));
        }
    }
    fallbacks.extend(doctor::fallbacks(objection.as_slice()));

    if checks.symmetric_groups.is_empty() {
        return Ok(());
    }

    if objection.is_none() {
        objection = vote.first_objection(open_buffers(job, meeting, &checks.symmetric_groups)?)?;
    }
    match objection {
        None => note("decode with the all-reduce in symmetric memory".into()),
        Some(finding) if finding.verdict == Verdict::Slower => {
            note("decode with NCCL's all-reduce, which is faster than the symmetric one on these GPUs".into())
        }
        Some(finding) => {
            fallbacks.insert(SYMMETRIC.name().into(), Reason::Faulty);
            let message = format!("decoding takes NCCL's all-reduce, since {}", describe(&finding));
            let help = format!("the results stay right. Unset {ALL_REDUCE} to skip this trial");
            report(Fault::code("R409", message).help(help).warning())
        }
    };
    Ok(())
}

/// The tensor-parallel groups that decode, in one order on all ranks.
fn decoding_groups(job: &Job) -> Vec<Vec<usize>> {
    let mut groups = BTreeSet::new();
    for (&node, mesh) in &job.placement.calls {
        let samples = matches!(job.graph.dag.node(NodeId(node)).kind, NodeKind::Generate { .. });
        let has_engine = job.graph.engines().any(|(call, ..)| call.0 == node);
        if samples && !has_engine && mesh.layout.tp > 1 {
            groups.extend(mesh.ranks().filter_map(|rank| Some(mesh.tensor_group(mesh.coordinates(rank)?))));
        }
    }
    Vec::from_iter(groups)
}

/// Opens the symmetric buffers of this rank's groups, and returns the finding of a failure.
fn open_buffers(job: &Job, meeting: &Meeting, groups: &[Vec<usize>]) -> Result<Option<Finding>> {
    let world = &meeting.world;
    // All groups connect first, since a rank that fails leaves out its later ones.
    let own = groups.iter().filter(|members| members.contains(&world.rank()));
    let groups = own.map(|members| world.group(members)).collect::<rlhf_comm::Result<Vec<_>>>()?;

    // The wait ends before the watchdog takes it for a stall.
    let timeout = trial::hang_limit(job) / 3;
    let failure = groups.iter().find_map(|group| group.open_symmetric_buffer(timeout).err());
    let finding = CheckedCollective::SymmetricAllReduce.provisional(world.size());
    Ok(failure.map(|error| finding.because(format!("rank {}: {error}", world.rank()))))
}

fn collectives_failed(finding: &Finding) -> Fault {
    Fault::code("R426", format!("the GPUs failed the trial of their collectives: {}", describe(finding))).help(
        "`NCCL_DEBUG=WARN` writes NCCL's reasons to the ranks' logs. Within one machine try `NCCL_P2P_DISABLE=1`; \
         between machines check `NCCL_SOCKET_IFNAME`",
    )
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
