//! `answer`: makes a rollout from responses that are given, usually by the data, rather than sampled.
//!
//! A response is a text, which gets the end token unless `end:` is false, or a list of messages that continue the
//! prompt's chat.

use std::rc::Rc;
use std::sync::{Arc, OnceLock};

use rlhf_comm::Combine;
use rlhf_graph::diag::{Code, Diagnostic, Level};
use rlhf_graph::{ExprRef, ForwardOutput, Member, Node, NodeKind};
use rlhf_image::tokens::{is_image, without_last_image};
use rlhf_plan::partition::Slot;
use rlhf_text::{Conversation, EncodedExample, Ending, Message, PLAIN_TEXT, TextOrChatRef};
use tch::Tensor;

use super::answered_episodes;
use super::members::bind_rollout;
use super::prompts::{Prompt, RolloutCall, in_row, row_number};
use crate::fault::{Fault, Result};
use crate::frame::{Frame, Response, ResponseInfo, Rollout};
use crate::setup::Setup;
use crate::value::{Data, Value, gather_json};

/// Binds texts of the data, or messages as the template renders them, as a rollout. Responses beyond the limit are truncated
/// with a warning. Each rank of the section tokenizes the rows that it holds.
pub fn answer(setup: &Setup, node: &Node, frame: &mut Frame) -> Result<()> {
    let NodeKind::Answer { text, end, members, .. } = &node.kind else {
        return Err(Fault::internal("expected an `Answer` node"));
    };
    let call = RolloutCall::of(setup, node)?;
    let max_tokens = call.max_tokens;
    let prompts = call.prompts(frame)?;

    let shapes = &frame.env.shapes;
    let (group_rank, ranks) = shapes.place();
    // When rounds are joined, responses keep their slots, since their outputs are already on those holders.
    let joined = frame.joined_slots.get(&call.rollout).filter(|slots| slots.len() == prompts.len());
    let in_order = || Vec::from_iter((0..prompts.len()).map(|r| Slot::new((r, prompts.len()), (0, 1))));
    let slots = joined.cloned().unwrap_or_else(in_order);
    let held_indices = Vec::from_iter((0..prompts.len()).filter(|r| slots[*r].holder(ranks) == group_rank));

    let written = conversations(&frame.per_prompt(setup.graph, *text, call.rollout)?, &held_indices)?;
    let endings = endings(call, *end, prompts.len(), frame)?;
    let mut answers = tokenize(call, &prompts, &endings, &held_indices, &written, frame)?;

    let reporter = setup.program.reporter_of(node.scope);
    let mut warnings = Vec::from_iter(answers.iter_mut().flat_map(|a| a.warnings.drain(..)));
    warnings.extend(answered_episodes::missing_prompt(call, &prompts, frame));
    if let Some(section) = shapes.ranks() {
        warnings = gather_json(section, warnings, 0)?;
    }
    for warning in warnings {
        setup.warn_once_by(reporter, Fault::from(Box::new(warning)).at(node.span));
    }
    let lengths = held_indices.iter().zip(&answers).map(|(r, answer)| (*r, answer.prompt.len()));
    call.check_lengths(&lengths.collect::<Vec<_>>(), frame)?;

    // Truncate the responses that this rank holds.
    let longest = answers.iter().map(|r| r.response.len()).max().unwrap_or(0);
    let mut held = vec![None; prompts.len()];
    let mut infos = vec![];
    let mut assistant = vec![];
    for ((r, mut answer), written) in held_indices.into_iter().zip(answers).zip(written) {
        let finished = answer.response.len() <= max_tokens;
        answer.response.truncate(max_tokens);
        answer.response.truncate(without_last_image(&answer.response));
        if answer.response.iter().any(|id| is_image(*id)) && !setup.graph.reads(call.rollout, Member::Assistant) {
            let message = format!(
                "the response of row {} has an image, whose tokens cannot be scored",
                row_number(&call.rows(frame)?, r)
            );
            return Err(Fault::code(Code::InvalidImage, message)
                .help("mask the loss with `.assistant`, or make those messages part of the prompt"));
        }

        assistant.extend(answer.assistant.into_iter().take(answer.response.len()));
        let response = Response {
            prompt: answer.prompt.into(),
            logp: vec![0.0; answer.response.len()],
            tokens: answer.response,
            written: Some(written),
            text: Arc::new(OnceLock::from(Arc::from(answer.text))),
            ..Response::default()
        };
        infos.push(ResponseInfo::of(&response, finished)?);
        held[r] = Some(Rc::new(response));
    }

    let mut infos = ResponseInfo::all_gather((shapes.group(), ranks), &slots, infos)?;
    let truncated = infos.iter().filter(|info| !info.finished).count();
    if truncated > 0 {
        let longest = shapes.all_reduce(&Tensor::from(longest as i64), Combine::Max).int64_value(&[]);
        let message =
            format!("{truncated} of {} texts are longer than {max_tokens} tokens and were truncated", infos.len());
        setup.warn_once_by(
            reporter,
            Fault::code(Code::TextTruncated, message).at(node.span).help(format!(
                "the longest has {longest} with its end token; a truncated text teaches the model not to stop"
            )),
        );
        warn_of_equal_pair(call, &held, frame)?;
    }

    // So far `finished` has meant "not truncated". A response that is empty or has `end: false` is unfinished too.
    for (info, ending) in infos.iter_mut().zip(endings) {
        info.finished &= ending == Ending::Closed && info.tokens > 0;
    }

    let rollout = Rollout::new(call.rollout, 1, infos, (held, prompts.iter().map(Prompt::chat).collect()));
    frame.answer_tokens += rollout.tokens() as u64;
    bind_rollout(setup, rollout, members, frame)?;

    for (_, id) in members.iter().filter(|(member, _)| *member == Member::Assistant) {
        let axes = setup.graph.value(*id).ty.axes.clone();
        let value = Value::from_bool(axes, &assistant, &frame.env.shapes)?;
        frame.env.values.insert(*id, value);
    }
    Ok(())
}

/// The value of `end:` for each of a call's `count` responses. Collective over the section.
fn endings(call: RolloutCall, end: Option<ExprRef>, count: usize, frame: &Frame) -> Result<Vec<Ending>> {
    let Some(end) = end else { return Ok(vec![Ending::Closed; count]) };
    let flags = frame.per_prompt(call.setup.graph, end, call.rollout)?.numbers()?;
    Ok(flags.into_iter().map(|flag| if flag == 0.0 { Ending::Open } else { Ending::Closed }).collect())
}

/// D304 if truncation has made a response equal to another answer to its prompt. `check` finds those among the first rows.
/// Collective over the section.
fn warn_of_equal_pair(call: RolloutCall, held: &[Option<Rc<Response>>], frame: &Frame) -> Result<()> {
    let has_twin = |at: &usize| {
        let Some(response) = held[*at].as_ref().filter(|response| response.tokens.len() == call.max_tokens) else {
            return false;
        };
        let others = frame.rollouts.values().filter(|other| other.id != call.rollout);
        others.filter_map(|other| other.held.get(*at)?.as_ref()).any(|other| {
            let was_different = other.written.is_some() && other.written != response.written;
            was_different && other.tokens == response.tokens && other.prompt == response.prompt
        })
    };

    // The ranks agree on the last such response, so that all name the same row. -1 stands for none.
    let last_held = (0..held.len()).rfind(has_twin).map_or(-1, |at| at as i64);
    let last = frame.env.shapes.all_reduce(&Tensor::from(last_held), Combine::Max).int64_value(&[]);
    let Ok(at) = usize::try_from(last) else { return Ok(()) };

    let row = row_number(&call.rows(frame)?, at);
    let message = format!("row {row}: truncation to {} tokens makes its two responses equal", call.max_tokens);
    let help = "such pairs teach no preference and lower the accuracy; `check --all-rows` counts them, and gives a limit that keeps them apart";
    let reporter = call.setup.program.reporter_of(call.node.scope);
    call.setup.warn_once_by(reporter, Fault::code(Code::ResponseCutEntirely, message).at(call.node.span).help(help));
    Ok(())
}

/// Some elements of a value of chats or texts.
fn conversations(value: &Value, indices: &[usize]) -> Result<Vec<Conversation>> {
    if let Data::Chat(chats) = &value.data {
        return Ok(indices.iter().map(|i| chats[*i].clone()).collect());
    }
    let texts = value.texts()?;
    let plain = |i: &usize| Conversation::new([Message::new(PLAIN_TEXT, texts[*i].as_deref().unwrap_or_default())]);
    Ok(indices.iter().map(plain).collect())
}

/// Tokenizes some prompts of a rollout with their responses, without truncation.
fn tokenize(
    call: RolloutCall,
    prompts: &[Prompt],
    endings: &[Ending],
    indices: &[usize],
    responses: &[Conversation],
    frame: &Frame,
) -> Result<Vec<EncodedExample>> {
    let tokenizer = call.setup.tokenizer(call.model);
    let rows = call.rows(frame)?;
    let is_unmasked = trains_every_token(call);
    // A program may also answer with what a model has sampled, which can be empty.
    let is_from_data = !call.setup.graph.kinds().any(|kind| matches!(kind, NodeKind::Generate { .. }));
    let is_episode = answered_episodes::source(call).is_some();

    let answer = |(&i, response): (&usize, &Conversation)| {
        let of_row = |diagnostic| in_row(diagnostic, row_number(&rows, i));
        // An episode that was skipped, or failed before its first turn, has no messages.
        if is_episode && response.messages.is_empty() {
            let prompt = tokenizer.prompt(prompts[i].as_input()).map_err(of_row)?;
            return Ok(EncodedExample { prompt, ..EncodedExample::default() });
        }

        let mut answer = tokenizer
            .encode_example_with(prompts[i].as_input(), TextOrChatRef::from(response), endings[i])
            .map_err(of_row)?;
        if is_unmasked {
            answer.warnings.extend(unmasked_message(response));
        }
        if is_from_data {
            answer.warnings.extend(empty_answer(response));
        }
        for warning in &mut answer.warnings {
            warning.message = format!("row {}: {}", row_number(&rows, i), warning.message);
        }
        Ok(answer)
    };
    indices.iter().zip(responses).map(answer).collect()
}

/// Whether a `train` block reads the responses' log-probabilities, and nothing reads `.assistant`.
fn trains_every_token(call: RolloutCall) -> bool {
    let graph = call.setup.graph;
    let forwards = graph.kinds().filter(|kind| matches!(kind, NodeKind::Train(_))).flat_map(NodeKind::forwards);
    let mut outputs = forwards.filter(|forward| forward.rollout == call.rollout).flat_map(|forward| &forward.outputs);
    outputs.any(|(output, _)| *output == ForwardOutput::Logp) && !graph.reads(call.rollout, Member::Assistant)
}

/// D318 for the first message of a response that `.assistant` would leave out.
fn unmasked_message(response: &Conversation) -> Option<Diagnostic> {
    let kind = response.messages.iter().find_map(|message| match message.role() {
        PLAIN_TEXT => None,
        "assistant" => (!message.is_trained()).then(|| "`weight: 0` or `loss: false`".to_string()),
        role => Some(format!("the role `{role}`")),
    })?;
    let message = format!("the response has a message with {kind}, and the loss covers that turn too");
    let help =
        "move all turns before the last answer into the prompt, or mask the loss with the rollout's `.assistant`";
    Some(Diagnostic { level: Level::Warning, ..Diagnostic::bare(Code::EndInsideResponse, message).help(help) })
}

/// D305 for an answer that says nothing. `check` finds those among the first rows.
fn empty_answer(response: &Conversation) -> Option<Diagnostic> {
    let mut answers = response.messages.iter().filter(|message| message.is_trained() || message.role() == PLAIN_TEXT);
    answers.find(|answer| !answer.has_content())?;

    let help = "it teaches the model to stop immediately: leave such rows out; `check --all-rows` counts them";
    Some(Diagnostic {
        level: Level::Warning,
        ..Diagnostic::bare(Code::NoSupervisedToken, "an answer is empty").help(help)
    })
}
