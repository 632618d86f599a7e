//! R413 for an agent whose program does not say which roles are trained, as far as only a whole batch shows it.
//!
//! The batch is judged on the first rank of its call, so that the verdict does not depend on its division among replicas.

use std::collections::BTreeSet;

use rlhf_comm::Group;
use rlhf_graph::diag::{Code, Diagnostic};
use rlhf_graph::{Member, Reward, With};
use serde::{Deserialize, Serialize};

use crate::fault::{Fault, Result};
use crate::frame::Episode;
use crate::rollout::prompts::RolloutCall;
use crate::rollout::sampling_round::SamplingRound;
use crate::value::gather_json;

/// The model that the agent's server lists.
pub(super) const POLICY: &str = "policy";

/// A fact about a role in some episode.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
enum RoleUse {
    Side,
    /// The role has a turn in an episode that has not failed, and has no turn of "policy".
    WithoutPolicy,
    FirstTrained,
}

/// Whether a call's environment is an agent whose trained roles the program neither lists nor tells apart.
pub(super) fn leaves_roles_open(call: RolloutCall, with: &With) -> bool {
    let graph = call.setup.graph;
    let options = &graph.rewards[with.env.0 as usize].options;
    let reads_roles = !with.roles.is_empty() || graph.reads(call.rollout, Member::Role);
    options.agent.is_some() && options.roles.is_empty() && !reads_roles
}

/// Fails if an episode of the oldest batch would train a role that is a side role in another. Returns warnings if the episodes
/// differ in their trained role. Collective over the call's `mesh`.
pub fn review(round: &SamplingRound, mesh: &dyn Group) -> Result<Vec<Fault>> {
    let call = round.call;
    let environments = call.node.kind.environments().into_iter();
    let agents = BTreeSet::from_iter(environments.filter(|with| leaves_roles_open(call, with)).map(|with| with.env.0));
    if agents.is_empty() {
        return Ok(vec![]);
    }

    let mut own = BTreeSet::new();
    for response in round.responses.iter().filter(|response| response.batch == 0) {
        if let (Some(with), Some((episode, _))) = (round.case_of(response).with, &response.state.episode) {
            own.extend(uses_in(episode).map(|(kind, role)| (with.env.0, kind, role.to_owned())));
        }
    }
    let own = Vec::from_iter(own);
    let uses = if mesh.is_fake() { own } else { gather_json(mesh, own, 0)? };

    let mut warnings = vec![];
    for agent in agents {
        let declared = &call.setup.graph.rewards[agent as usize];
        let roles = |wanted: RoleUse| {
            let matching = uses.iter().filter(|(env, kind, _)| (*env, *kind) == (agent, wanted));
            BTreeSet::from_iter(matching.map(|(.., role)| role.as_str()))
        };

        if let Some(&role) = roles(RoleUse::Side).intersection(&roles(RoleUse::WithoutPolicy)).next() {
            return Err(ambiguous_roles(declared, [POLICY, role].into()));
        }
        if let [first, other, ..] = Vec::from_iter(roles(RoleUse::FirstTrained))[..] {
            let name = &declared.name;
            let message = format!("`{name}` is trained on {first:?} in some episodes and on {other:?} in others");
            warnings.push(Fault::code(Code::SideCall, message).help("name the models that are trained with `roles:`"));
        }
    }
    Ok(warnings)
}

/// The error for an agent that asks for these `roles`.
pub(super) fn ambiguous_roles(declared: &Reward, roles: BTreeSet<&str>) -> Fault {
    let roles = Vec::from_iter(roles);
    let message =
        format!("`{}` asks for the models {roles:?}, and the program does not say which to train", declared.name);
    let help = format!(
        "add `roles: {roles:?}` to its options, without the models that only write a title, judge or play the user"
    );
    Box::new(Diagnostic::error(Code::SideCall, declared.span, message).help(help)).into()
}

fn uses_in(episode: &Episode) -> impl Iterator<Item = (RoleUse, &str)> {
    let side = episode.side_roles.iter().map(|role| (RoleUse::Side, role.as_str()));
    let lacks_policy = !episode.has_failed && episode.roles().all(|role| role != POLICY);
    let without_policy = episode.roles().filter(move |_| lacks_policy).map(|role| (RoleUse::WithoutPolicy, role));
    let first_trained = episode.roles().find(|role| !episode.side_roles.contains(*role));
    side.chain(without_policy).chain(first_trained.map(|role| (RoleUse::FirstTrained, role)))
}
