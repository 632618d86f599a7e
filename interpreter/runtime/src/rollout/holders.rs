//! Transfer of sampled responses to their holders: within the call's mesh, and to other sections.
//!
//! The replica that samples a response need not keep it. In each section (a range of ranks that run the same calls) one
//! rank, the *holder*, has the response's tokens. Every response has a *slot*, and `slot.holder(n)` says which of `n`
//! ranks or replicas it belongs to.

use std::rc::Rc;

use rlhf_comm::Group;
use rlhf_graph::{Member, Node, NodeId, NodeKind};
use rlhf_plan::layout::{Layout, Mesh};
use rlhf_plan::partition::{SamplingShares, Slot};

use super::members::bind_rollout;
use super::prompts::{Prompt, RolloutCall};
use super::{sampling_round, synthetic};
use crate::fault::{Fault, Result};
use crate::frame::{Contents, Frame, Response, ResponseInfo, Rollout};
use crate::ranks::Parcel;
use crate::setup::Setup;
use crate::value::{Move, Routes};

/// Prompts that every rank tokenizes, to estimate the length of all.
const MEASURED_PROMPTS: usize = 16;

/// The division of a `generate` call among its replicas.
pub struct Assignment {
    pub shares: SamplingShares,
    /// The slot of each response, chosen so that `slot.holder(replicas)` is the replica that samples it.
    pub slots: Vec<Slot>,
    /// The ranks of the call, and those that sample: with an engine, the first alone.
    mesh: Mesh,
    sampling: Mesh,
}

impl Assignment {
    /// The assignment depends only on the prompts and the plan, so it is the same on all ranks and in a resumed run.
    pub fn new(call: RolloutCall, mesh: Mesh, prompts: &[Prompt], frame: &Frame) -> Result<Assignment> {
        let NodeKind::Generate { with, engine, .. } = &call.node.kind else {
            return Err(Fault::internal("expected a `Generate` node"));
        };
        let batch = (prompts.len(), frame.group_size(call.setup.graph, call.rollout)?);
        let sampling = Mesh { layout: if engine.is_some() { Layout::default() } else { mesh.layout }, ..mesh };
        let replicas = sampling.layout.dp;

        // With an environment, groups stay whole: one runner checks that their episodes begin alike.
        let shares = if replicas == 1 || with.is_some() {
            SamplingShares::whole(batch, replicas)
        } else {
            let measured = (0..prompts.len()).step_by(prompts.len().div_ceil(MEASURED_PROMPTS).max(1));
            let measured = call.tokenize(prompts, measured, frame)?;
            let mean = measured.iter().map(|ids| ids.len()).sum::<usize>() / measured.len().max(1);
            SamplingShares::new(batch, replicas, (mean, call.max_tokens))
        };

        let mut slots = vec![Slot::default(); batch.0 * batch.1];
        for replica in 0..replicas {
            let responses = Vec::from_iter(shares.responses(replica));
            for (index, response) in responses.iter().enumerate() {
                slots[*response] = Slot::new((index, responses.len()), (replica, replicas));
            }
        }
        Ok(Assignment { shares, slots, mesh, sampling })
    }

    /// The replica of a global rank, if that samples.
    fn replica(&self, rank: usize) -> Option<usize> {
        self.sampling.coordinates(rank).map(|at| at.dp)
    }

    /// The [parts](SamplingShares::parts) of groups that a global rank samples.
    pub fn parts(&self, rank: usize) -> impl Iterator<Item = (usize, usize)> {
        self.replica(rank).into_iter().flat_map(|replica| self.shares.parts(replica))
    }

    /// The responses that a global rank samples.
    pub fn responses(&self, rank: usize) -> impl Iterator<Item = usize> {
        self.replica(rank).into_iter().flat_map(|replica| self.shares.responses(replica))
    }

    /// The rollout on its holders, given the responses of this rank's replica, each with its index and whether it finished.
    /// Collective over the `mesh`.
    pub fn distribute(
        &self,
        call: RolloutCall,
        prompts: &[Prompt],
        sampled: Vec<(usize, Response, bool)>,
        mesh: &dyn Group,
        frame: &Frame,
    ) -> Result<Rollout> {
        // One rank of the first pipeline stage contributes each response's metadata.
        let replicas = self.sampling.layout.dp;
        let senders = self.sampling.layout.dp * self.sampling.layout.tp;
        let mut held = vec![None; self.slots.len()];
        let mut contributed = vec![];
        // Only `--only-rank` fills this list: the infos of its fake peers are made up from this replica's.
        let mut sampled_infos = vec![None; if mesh.is_fake() { self.slots.len() } else { 0 }];
        for (r, response, finished) in sampled {
            if let Some(info) = sampled_infos.get_mut(r) {
                *info = Some(ResponseInfo::of(&response, finished)?);
            }
            if self.slots[r].holder(senders) == mesh.group_rank() {
                contributed.push((r, ResponseInfo::of(&response, finished)?));
            }
            held[r] = Some(Rc::new(response));
        }

        contributed.sort_unstable_by_key(|(r, _)| *r);
        let contributed = contributed.into_iter().map(|(_, info)| info).collect();
        let mut infos = ResponseInfo::all_gather((Some(mesh), senders), &self.slots, contributed)?;
        if mesh.is_fake() {
            let group = frame.group_size(call.setup.graph, call.rollout)?;
            infos = synthetic::infos(&sampled_infos, group, &self.slots);
        }

        // A holder in the replica that sampled a response has it already.
        let sections = call.setup.program.sections_of(&self.mesh);
        let moves = self.slots.iter().enumerate().flat_map(|(item, slot)| {
            sections.iter().map(move |section| {
                let holder = section.start + slot.holder(section.len());
                let to = holder - self.mesh.first;
                let has_sampled = self.replica(holder) == Some(slot.holder(replicas));
                Move { item, from: if has_sampled { to } else { slot.holder(senders) }, to }
            })
        });
        let rollout = sampled_rollout(call, prompts, infos, held, frame)?;
        rollout.moved(&Routes::new(mesh, moves), Contents::Episode)
    }

    /// Moves some responses from their holders back to the replicas that sampled them. Collective over the `mesh`.
    pub fn recall(&self, setup: &Setup, rollout: &Rollout, responses: &[usize], mesh: &dyn Group) -> Result<Rollout> {
        let holders = setup.program.section(self.mesh.first).len();
        let replicas = self.sampling.layout.dp;
        let moves = responses.iter().flat_map(|&item| {
            let slot = self.slots[item];
            let samplers = self.sampling.ranks().filter(move |rank| self.replica(*rank) == Some(slot.holder(replicas)));
            samplers.map(move |rank| Move { item, from: slot.holder(holders), to: rank - self.mesh.first })
        });
        rollout.without_routing().moved(&Routes::new(mesh, moves), Contents::Likeliest)
    }

    /// Whether a global rank is the first of a replica that samples.
    pub fn leads_replica(&self, rank: usize) -> bool {
        self.sampling.coordinates(rank).is_some_and(|at| (at.tp, at.pp) == (0, 0))
    }
}

/// The infos of a rollout and the contents of some of its responses, for a rank of another section.
pub fn to_parcel(rollout: &Rollout, responses: &[usize]) -> Result<Parcel> {
    let contents = Contents::ALL.map(|part| rollout.pack(responses, part));
    std::iter::once(Ok(ResponseInfo::pack(&rollout.infos).f_view(-1)?)).chain(contents).collect()
}

/// Binds the rollout of a `generate` node from the parcels of its senders. `sender` maps the slot of a response to the
/// index of its parcel, or to none if this rank does not hold it.
pub fn from_parcels(
    setup: &Setup,
    node: &Node,
    parcels: &[Parcel],
    sender: impl Fn(Slot) -> Option<usize>,
    frame: &mut Frame,
) -> Result<()> {
    let call = RolloutCall::of(setup, node)?;
    let infos = ResponseInfo::unpack(&parcels[0][0])?;
    let mut sent = vec![vec![]; parcels.len()];
    for (r, info) in infos.iter().enumerate() {
        if let Some(from) = sender(info.slot) {
            sent[from].push(r);
        }
    }

    let held = vec![None; infos.len()];
    let mut rollout = sampled_rollout(call, &call.prompts(frame)?, infos, held, frame)?;
    for (responses, parcel) in sent.iter().zip(parcels) {
        rollout.unpack(responses, &parcel[1..])?;
    }
    bind(call, rollout, frame)
}

/// Binds a synthetic rollout for one that fake peers in another section would send.
pub fn synthesize(setup: &Setup, id: NodeId, frame: &mut Frame) -> Result<()> {
    let call = RolloutCall::of(setup, setup.graph.dag.node(id))?;
    let prompts = call.prompts(frame)?;
    let mesh = setup.job.placement.mesh(id).copied().unwrap_or_default();
    let slots = Assignment::new(call, mesh, &prompts, frame)?.slots;
    let prompt_tokens = call.tokenize(&prompts, 0..prompts.len(), frame)?;
    let sizes = (call.max_tokens, call.node.kind.top_logprobs());
    let (infos, held) = synthetic::responses(&prompt_tokens, sizes, &slots, frame.env.shapes.place())?;
    bind(call, sampled_rollout(call, &prompts, infos, held, frame)?, frame)
}

/// Binds the rollouts that a `generate` node made in several rounds as one.
pub fn join_rounds(setup: &Setup, node: &Node, rounds: &[Frame], frame: &mut Frame) -> Result<()> {
    let call = RolloutCall::of(setup, node)?;
    let parts = rounds.iter().map(|round| round.rollout(setup.graph, call.rollout));
    bind(call, Rollout::concat(&parts.collect::<Result<Vec<_>>>()?), frame)
}

fn sampled_rollout(
    call: RolloutCall,
    prompts: &[Prompt],
    infos: Vec<ResponseInfo>,
    held: Vec<Option<Rc<Response>>>,
    frame: &Frame,
) -> Result<Rollout> {
    let group = frame.group_size(call.setup.graph, call.rollout)?;
    let chats = prompts.iter().flat_map(|prompt| vec![prompt.chat(); group]).collect();
    let rollout = Rollout::new(call.rollout, group, infos, (held, chats));
    // Each episode has its own prompt.
    Ok(match call.setup.graph.environment(call.rollout) {
        Some(_) => rollout.regrouped(group),
        None => rollout,
    })
}

/// Adds a sampled rollout to a frame.
pub fn bind(call: RolloutCall, mut sampled: Rollout, frame: &mut Frame) -> Result<()> {
    if call.setup.graph.reads(call.rollout, Member::Age) {
        // Responses of joined rounds already have their ages.
        for response in sampled.held.iter_mut().flatten().filter(|response| response.ages.is_empty()) {
            Rc::make_mut(response).ages = sampling_round::ages(call, response, frame);
        }
    }
    frame.sampled_tokens += sampled.infos.iter().map(|info| info.tokens - info.given).sum::<usize>();
    bind_rollout(call.setup, sampled, call.node.kind.members(), frame)
}
