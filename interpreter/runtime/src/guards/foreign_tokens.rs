//! R422 and R424: training a model on tokens that it did not sample, which come from another role's model or from `prefix:`.
//!
//! A *given* token is one that `prefix:` has put at the start of a response. Both guards mark the tokens in question,
//! and ask [`Reach`] whether the gradient of the loss gets to any of them.

use std::collections::BTreeMap;

use rlhf_comm::Combine;
use rlhf_graph::diag::Code;
use rlhf_graph::source::Span;
use rlhf_graph::{Forward, ForwardOutput, Graph, ModelId, NodeKind, Op, Prefix, Train};
use tch::Tensor;

use super::reach::{GivenMasks, Reach, Terms};
use super::{Guard, NodeGuard};
use crate::fault::{Fault, Result};
use crate::frame::{Frame, Rollout};
use crate::setup::Setup;

/// The guards of all `train` blocks.
pub fn guards(graph: &Graph) -> Vec<NodeGuard> {
    let mut guards: Vec<NodeGuard> = vec![];
    for id in graph.dag.order() {
        let node = graph.dag.node(id);
        let NodeKind::Train(train) = &node.kind else { continue };
        for forward in train.forwards.iter().filter(|forward| graph.own_sampling(forward).is_some()) {
            if let Some(guard) = OtherRoles::of(graph, train, forward, node.span) {
                guards.push((id, Box::new(guard)));
            }
            if let Some(guard) = GivenTokens::of(graph, train, forward, node.span) {
                guards.push((id, Box::new(guard)));
            }
        }
    }
    guards
}

/// R422 for one forward call.
struct OtherRoles {
    forward: Forward,
    roles: BTreeMap<String, ModelId>,
    terms: Terms,
    reach: Reach,
    span: Span,
}

impl OtherRoles {
    fn of(graph: &Graph, train: &Train, forward: &Forward, span: Span) -> Option<Self> {
        let sampler = graph.maker(forward.rollout).filter(|kind| !kind.other_models().is_empty())?;
        let NodeKind::Generate { with: Some(with), .. } = sampler else { return None };

        // Check the policy-gradient terms. A loss without any is checked as a whole, if it has only one forward call.
        let with_reach = |terms| Some((terms, reach(graph, train, forward, terms, GivenMasks::Evaluated)?));
        let whole_loss = || if train.forwards.len() == 1 { with_reach(Terms::All) } else { None };
        let (terms, reach) = with_reach(Terms::PolicyGradient).or_else(whole_loss)?;
        Some(OtherRoles { forward: forward.clone(), roles: with.roles.clone(), terms, reach, span })
    }

    /// The model that sampled each token of this rank.
    fn samplers(&self, rollout: &Rollout) -> Vec<Option<ModelId>> {
        let mut samplers = vec![];
        for (_, response) in rollout.own() {
            let mut roles = response.episode.iter().flat_map(|episode| episode.roles());
            let start = samplers.len();
            // Each turn has one role. A turn ends at a reply of the environment, or at the end of the response.
            for end in response.env_tokens.iter().map(|reply| reply.before).chain([response.tokens.len()]) {
                samplers.resize(start + end, roles.next().and_then(|role| self.roles.get(role).copied()));
            }
        }
        samplers
    }

    /// The quoted names of the roles of some models.
    fn roles_of(&self, is_wanted: impl Fn(ModelId) -> bool) -> Vec<String> {
        self.roles.iter().filter(|(_, model)| is_wanted(**model)).map(|(role, _)| format!("{role:?}")).collect()
    }
}

impl Guard for OtherRoles {
    fn code(&self) -> Code {
        Code::OtherRoleTrained
    }

    fn check(&self, setup: &Setup, frame: &Frame) -> Result<Option<Fault>> {
        let graph = setup.graph;
        let Forward { model, rollout, .. } = self.forward;
        let samplers = self.samplers(frame.rollout(graph, rollout)?);
        let is_foreign = samplers.iter().map(|sampler| sampler.is_some_and(|sampler| sampler != model));
        if !self.reach.reaches(is_foreign, &frame.env)? {
            return Ok(None);
        }

        // A loss without a reward may imitate other roles too. It is wrong only if it ignores the model's own tokens.
        if let Terms::All = self.terms {
            let has_own = Tensor::from(i64::from(samplers.contains(&Some(model))));
            let has_own = frame.env.shapes.all_reduce(&has_own, Combine::Max).int64_value(&[]) > 0;
            if !has_own || self.reach.reaches(samplers.iter().map(|sampler| *sampler == Some(model)), &frame.env)? {
                return Ok(None);
            }
        }

        let name = &graph.model(model).name;
        let rollout_name = &graph.rollout(rollout).name;
        let others = self.roles_of(|other| other != model).join(" or ");
        let message = format!(
            "`{name}` is trained on tokens of `{rollout_name}` that another model sampled, in the role {others}"
        );
        let mask = self.roles_of(|sampler| sampler == model).join(&format!(" or {rollout_name}.role == "));
        let help = format!("mask the loss by the model's own role: `if {rollout_name}.role == {mask} then … else 0`");
        Ok(Some(Fault::code(self.code(), message).help(help).at(self.span)))
    }
}

/// R424 for one forward call.
struct GivenTokens {
    forward: Forward,
    reach: Reach,
    span: Span,
}

impl GivenTokens {
    fn of(graph: &Graph, train: &Train, forward: &Forward, span: Span) -> Option<Self> {
        let prefix = graph.maker(forward.rollout)?.start().prefix?;
        if !is_forced(graph, prefix, train.model) {
            return None;
        }

        // A mask that reads `.given` shows that the author has thought of the prefix, so terms under it get no warning.
        // The exception is a loss that then trains no sampled token at all: its mask is probably inverted, and is
        // evaluated.
        let policy_gradient = |masks| reach(graph, train, forward, Terms::PolicyGradient, masks);
        let trains_sampled = policy_gradient(GivenMasks::False).is_some();
        let reach = policy_gradient(if trains_sampled { GivenMasks::Closed } else { GivenMasks::Evaluated })?;
        Some(GivenTokens { forward: forward.clone(), reach, span })
    }
}

impl Guard for GivenTokens {
    fn code(&self) -> Code {
        Code::PrefixTrained
    }

    fn check(&self, setup: &Setup, frame: &Frame) -> Result<Option<Fault>> {
        let graph = setup.graph;
        let rollout = frame.rollout(graph, self.forward.rollout)?;
        let given: usize = rollout.infos.iter().map(|info| info.given).sum();
        let is_given = rollout
            .own()
            .flat_map(|(_, response)| (0..response.tokens.len()).map(|position| position < response.given));
        if given == 0 || !self.reach.reaches(is_given, &frame.env)? {
            return Ok(None);
        }

        let rollout_name = &graph.rollout(rollout.id).name;
        let model = &graph.model(self.forward.model).name;
        let message =
            format!("the prefix of `{rollout_name}` gets a policy gradient, though `{model}` did not sample it");
        let help = format!(
            "{given} of this batch's {} tokens are given; mask the term with `if {rollout_name}.given then 0 else …`, or put the text into the prompt",
            rollout.tokens()
        );
        Ok(Some(Fault::code(self.code(), message).help(help).at(self.span)))
    }
}

/// Whether a prefix has content that `model` did not sample. Whitespace only aligns the tokens of an answer.
fn is_forced(graph: &Graph, prefix: Prefix, model: ModelId) -> bool {
    match prefix {
        Prefix::Text(text) => !matches!(&graph.expr(text).op, Op::Text(constant) if constant.trim().is_empty()),
        Prefix::Answer { .. } => true,
        Prefix::Rollout(source) => {
            !matches!(graph.maker(source), Some(NodeKind::Generate { model: sampler, .. }) if *sampler == model)
        }
    }
}

/// The reach of a loss into the log-probabilities of one of its forward calls.
fn reach(graph: &Graph, train: &Train, forward: &Forward, terms: Terms, masks: GivenMasks) -> Option<Reach> {
    let (_, logp) = forward.outputs.iter().find(|(output, _)| *output == ForwardOutput::Logp)?;
    Reach::of(graph, train, *logp, terms, masks)
}
