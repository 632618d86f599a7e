//! Reward calls that start as each response ends, overlapped with the replica's remaining sampling.

use std::cell::RefCell;
use std::collections::HashMap;

use rlhf_graph::{AxisSize, Elem, ExprRef, Member, NodeId, NodeKind, Op};
use rlhf_plan::needs::scored_rollout;
use rlhf_plan::program::Instruction;
use rlhf_text::row::Scalar;
use rlhf_workers::reward::{CallStream, RunContext, argument};
use serde_json::Value as Json;

use super::members::TextRule;
use super::prompts::RolloutCall;
use super::reward_calls;
use super::rewards::Rewards;
use super::sampling_round::{RoundBatch, RoundResponse};
use crate::expr::{self, subexpressions};
use crate::fault::Result;
use crate::frame::{Frame, Response, prompt_json};
use crate::value::Value;

/// The calls of one reward that this rank makes for responses of its own replica.
pub struct EarlyCalls {
    pub node: NodeId,
    pub stream: CallStream,
    /// The arguments and context of each call that has not started, by response. The response's text and tokens are
    /// filled in when it ends.
    waiting: RefCell<HashMap<usize, (Vec<Json>, RunContext)>>,
    /// The responses for which any rank calls the reward, ascending.
    called: Vec<usize>,
    texts: Vec<TextParam>,
    rule: TextRule,
    asks_tokens: bool,
    asks_texts: bool,
}

/// A parameter of a reward that takes the text of a response, or a part of it.
#[derive(Clone)]
struct TextParam {
    position: usize,
    name: String,
    elem: Elem,
    member: Member,
}

impl Rewards<'_> {
    /// Prepares the rewards whose arguments are the text of a `generate` call's responses, and values that are known before it.
    /// Collective over the section.
    pub(super) fn early_calls(&self, call: RolloutCall, batch: &RoundBatch, frame: &Frame) -> Result<Vec<EarlyCalls>> {
        let RoundBatch { prompts, assignment, .. } = batch;
        let setup = call.setup;
        let graph = call.setup.graph;
        let members = call.node.kind.members().iter().filter(|(member, _)| member.is_text());
        let Some((_, text)) = members.clone().next() else {
            return Ok(vec![]);
        };

        let member_of = |arg: &ExprRef| {
            members.clone().find(|(_, value)| graph.expr(*arg).op == Op::Value(*value)).map(|(member, _)| *member)
        };
        let is_text = |arg: &ExprRef| member_of(arg).is_some();
        // A ragged axis may depend on the lengths of the responses, which are not known before sampling.
        let has_lengths =
            |e: &ExprRef| graph.expr(*e).ty.axes.iter().any(|a| matches!(graph.axis(*a).size, AxisSize::Ragged(_)));
        let is_known =
            |arg: &ExprRef| frame.env.knows(graph, *arg) && !subexpressions(graph, *arg).iter().any(has_lengths);

        // With `rounds:` the calls after the condition are made once for all rounds.
        let condition = graph.refill.and_then(|refill| graph.node_of(refill.condition));
        let list = setup.program.list(call.node.scope).iter();
        let mut early_calls = vec![];
        for instruction in list.take_while(|i| Some(**i) != condition.map(Instruction::Call)) {
            let Instruction::Call(id) = *instruction else {
                continue;
            };
            let NodeKind::Reward { reward, args, condition, value } = &graph.dag.node(id).kind else {
                continue;
            };
            let axes = &graph.value(*value).ty.axes;
            let shapes = &frame.env.shapes;
            // A reward can begin early if it is called once per response of this rollout, and lacks only the response's
            // text.
            if *axes != graph.value(*text).ty.axes
                || scored_rollout(graph, args) != Some(call.rollout)
                || !args.iter().all(|arg| is_text(arg) || is_known(arg))
                || !condition.iter().all(is_known)
            {
                continue;
            }

            // The text is a placeholder until the response ends.
            let evaluated = |arg: &ExprRef| {
                if is_text(arg) {
                    Ok(Value::from_text(vec![], vec![None]))
                } else {
                    expr::eval(graph, *arg, &frame.env)
                }
            };
            let values = args.iter().map(evaluated).collect::<Result<Vec<_>>>()?;
            let called = self.called(id, frame)?;
            let (started, callers) = self.callers(id, *reward);
            if !callers.has(setup.rank) || !started.workers()?.calls_early() {
                continue;
            }

            let responses = assignment.responses(setup.rank).filter(|r| called.binary_search(r).is_ok());
            let responses = Vec::from_iter(responses.filter(|r| callers.of(assignment.slots[*r]) == setup.rank));
            let declared = &graph.rewards[reward.0 as usize];
            let arguments = reward_calls::arguments(declared, &values, axes, shapes, &responses)?;
            let mut context = self.context(id, started.workers()?, &responses, frame)?;
            let group = frame.group_size(graph, call.rollout)?;
            let prompt = |r: &usize| prompt_json(graph, call.prompt, &prompts[r / group].chat());
            context.prompts = if started.asks_prompts { responses.iter().map(prompt).collect() } else { vec![] };
            let contexts = (0..responses.len()).map(|at| context.select(&[at]));

            let texts = declared.params.iter().cloned().enumerate().filter_map(|(position, (name, elem))| {
                Some(TextParam { position, name, elem, member: member_of(&args[position])? })
            });
            early_calls.push(EarlyCalls {
                node: id,
                stream: CallStream::start(started.workers()?.clone()),
                waiting: RefCell::new(responses.iter().copied().zip(arguments.into_iter().zip(contexts)).collect()),
                called,
                texts: texts.collect(),
                rule: TextRule::of(setup, call.rollout),
                asks_tokens: started.asks_tokens,
                asks_texts: started.asks_texts,
            });
        }
        Ok(early_calls)
    }
}

impl EarlyCalls {
    /// Begins the call for a response that has ended, if this rank makes it. Its text is decoded on a thread of the stream.
    pub fn begin(&self, ended: &RoundResponse, tokens: &[u32]) {
        let Some((mut arguments, mut context)) = self.waiting.borrow_mut().remove(&ended.index) else {
            return;
        };

        let response = Response {
            prompt: ended.prompt.clone(),
            tokens: tokens.to_vec(),
            given: ended.state.given,
            text: ended.text.clone(),
            ..Response::default()
        };
        let rule = self.rule.clone();
        let texts = self.texts.clone();
        let asks_tokens = self.asks_tokens;
        let asks_texts = self.asks_texts;

        let position = self.called.partition_point(|earlier| *earlier < ended.index);
        self.stream.submit(position, move || {
            for TextParam { position, name, elem, member } in texts {
                arguments[position] = argument(&name, elem, &Scalar::Text(Some(rule.member(member, &response))));
            }
            if asks_texts {
                context.texts.push(Some(rule.for_rewards(&response)));
            }
            if asks_tokens {
                context.completion_ids.push(response.tokens);
            }
            (arguments, context)
        });
    }
}
