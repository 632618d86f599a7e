//! `answer`: makes a rollout from responses that are given, usually by the data, rather than sampled.
//!
//! A response is a text, which gets the end token unless `end:` is false, or a list of messages that continue the
//! prompt's chat. Of those, only the assistant's tokens are on the token axis, unless the program reads `.assistant`.

use std::rc::Rc;
use std::sync::{Arc, OnceLock};

use rlhf_comm::Combine;
use rlhf_graph::diag::{Code, Diagnostic, Level};
use rlhf_graph::{ExprRef, LongResponses, Member, Node, NodeKind};
use rlhf_image::tokens::{is_image, without_last_image};
use rlhf_plan::partition::Slot;
use rlhf_text::{
    AnswerLimits, Conversation, EncodedExample, Ending, Message, PLAIN_TEXT, TextOrChatRef, Unusable, is_blank,
};
use tch::Tensor;

use super::answered_episodes;
use super::members::bind_rollout;
use super::prompts::{Prompt, RolloutCall, in_row, refuse, row_number};
use crate::expr::TextAuthors;
use crate::fault::{Fault, Result};
use crate::frame::{Frame, Response, ResponseInfo, Rollout};
use crate::setup::Setup;
use crate::value::{Data, Value, gather_json};

/// The checks that the rows of one `answer` call must pass.
#[derive(Clone, Copy)]
pub struct AnswerChecks {
    /// Whether the prompts follow from a row alone, so that lengths can be measured.
    pub knows_prompts: bool,
    /// The call's `end:`, if it follows from a row alone. Otherwise every response is judged with its end token.
    pub end: Option<ExprRef>,
}

/// Binds texts of the data, or messages as the template renders them, as a rollout. Responses are truncated where the program
/// asks for that, with a warning. Each rank of the section tokenizes the rows that it holds.
pub fn answer(setup: &Setup, node: &Node, frame: &mut Frame) -> Result<()> {
    let NodeKind::Answer { text, end, members, .. } = &node.kind else {
        return Err(Fault::internal("expected an `Answer` node"));
    };
    let call = RolloutCall::of(setup, node)?;
    let max_tokens = call.max_tokens.min(setup.config(call.model).positions - 1);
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

    // Truncate the responses that this rank holds.
    let longest = answers.iter().map(|r| r.response.len()).max().unwrap_or(0);
    let mut held = vec![None; prompts.len()];
    let mut infos = vec![];
    let mut assistant = vec![];
    for ((r, mut answer), written) in held_indices.into_iter().zip(answers).zip(written) {
        let mut bounds = limits(call, &prompts[r]);
        // A row that is still here could not be left out, since only the run has its texts. The user's limit holds for it too.
        if bounds.long == LongResponses::LeftOut {
            bounds.long = LongResponses::Truncated;
        }
        let kept = bounds.kept_tokens(answer.prompt.len(), answer.response.len());
        let kept = kept.or_else(|_| Err(too_long(call, row_number(&call.rows(frame)?, r), &answer)))?;
        let finished = kept == answer.response.len();
        answer.response.truncate(kept);
        answer.response.truncate(without_last_image(&answer.response));
        answer.assistant.truncate(answer.response.len());

        let has_context = !written.is_single_answer() && !setup.graph.has_tokens_of_all_roles(call.rollout);
        let mut response = Response {
            prompt: answer.prompt.into(),
            logp: vec![0.0; answer.response.len()],
            tokens: answer.response,
            written: Some(written),
            text: Arc::new(OnceLock::from(Arc::from(answer.text))),
            ..Response::default()
        };
        if has_context {
            response = response.with_only_assistant(&answer.assistant);
        }
        if response.tokens.iter().any(|id| is_image(*id)) && !setup.graph.reads(call.rollout, Member::Assistant) {
            let message = format!(
                "the response of row {} has an image, whose tokens cannot be scored",
                row_number(&call.rows(frame)?, r)
            );
            return Err(Fault::code(Code::InvalidImage, message).help("move the image into a message of the user"));
        }

        assistant.extend(answer.assistant);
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

/// The reason why a call cannot use the one row of a frame, if there is any.
pub fn unusable_answer(call: RolloutCall, checks: AnswerChecks, frame: &Frame) -> Result<Option<Unusable>> {
    let NodeKind::Answer { text, .. } = call.node.kind else {
        return Err(Fault::internal("expected an `Answer` node"));
    };
    let count = call.rows(frame)?.len();
    let written = conversations(&frame.per_prompt(call.setup.graph, text, call.rollout)?, &Vec::from_iter(0..count))?;
    let endings = endings(call, checks.end, count, frame)?;
    // A prompt that is none, or that the template refuses, is reported when its row is used.
    let prompts = checks.knows_prompts.then(|| call.prompts(frame).ok()).flatten().unwrap_or_default();

    let verdict = |index: usize| {
        let response = TextOrChatRef::from(&written[index]);
        let prompt = prompts.get(index);
        let tokenizer = call.setup.tokenizer(call.model);
        if call.texts().checked_answers.as_ref().is_some_and(TextAuthors::is_data)
            && is_blank(tokenizer, prompt.map_or("".into(), Prompt::as_input), response, endings[index])
        {
            return Some(Unusable::Blank);
        }
        match tokenizer.encode_example_with(prompt?.as_input(), response, endings[index]) {
            Ok(example) => limits(call, prompt?).kept_of_row(example.prompt.len(), &example.assistant).err(),
            Err(error) => (error.code == Code::ContextOverflow).then_some(Unusable::OverContext),
        }
    };
    Ok((0..count).find_map(verdict))
}

fn limits(call: RolloutCall, prompt: &Prompt) -> AnswerLimits {
    let long = if let NodeKind::Answer { long, .. } = call.node.kind { long } else { Default::default() };
    let positions = call.setup.config(call.model).positions;
    AnswerLimits { tokens: call.max_tokens, positions, long }.after(prompt.as_input())
}

/// The error for a response that exceeds the context, and whose row could not be left out since only the run has its texts.
fn too_long(call: RolloutCall, row: usize, answer: &EncodedExample) -> Fault {
    let tokens = answer.response.len();
    let model = &call.setup.graph.model(call.model).name;
    let positions = call.setup.config(call.model).positions;
    let message = format!(
        "prompt of {} tokens (row {row}) + response of {tokens} exceeds `{model}`'s {positions} positions",
        answer.prompt.len()
    );
    Fault::code(Code::ContextOverflow, message).help("leave such rows out with a `where` on the `step` line")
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

/// Tokenizes some prompts of a rollout with their responses, without truncation. Collective over the section.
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
    let is_required = required_answers(call, prompts.len(), frame)?;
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
        if call.texts().is_from_rows {
            let faults = tokenizer.row_faults(prompts[i].as_input(), Some(response.into()));
            let errors = answer.warnings.extract_if(.., |found| found.level == Level::Error);
            refuse(call.setup, call.node, faults.into_iter().chain(errors), row_number(&rows, i))?;
        }
        if is_required[i] && is_blank(tokenizer, prompts[i].as_input(), response.into(), endings[i]) {
            return Err(of_row(Box::new(blank_answer())));
        }
        for warning in &mut answer.warnings {
            warning.message = format!("row {}: {}", row_number(&rows, i), warning.message);
        }
        Ok(answer)
    };
    indices.iter().zip(responses).map(answer).collect()
}

/// For each of a call's `count` responses, whether it must not be blank. Collective over the section.
fn required_answers(call: RolloutCall, count: usize, frame: &Frame) -> Result<Vec<bool>> {
    let Some(authors) = &call.texts().checked_answers else { return Ok(vec![false; count]) };
    let graph = call.setup.graph;
    let is_from_data = tch::no_grad(|| authors.data_mask(graph, &frame.env))?;
    Ok(frame.over_prompts(graph, &is_from_data, call.rollout)?.numbers()?.into_iter().map(|x| x > 0.0).collect())
}

/// D305 for a blank answer of the data whose row could not be left out.
fn blank_answer() -> Diagnostic {
    let help = "it would teach the model to stop immediately: leave such rows out with a `where` on the `step` line";
    Diagnostic { level: Level::Error, ..Diagnostic::bare(Code::NoSupervisedToken, "an answer is blank").help(help) }
}
