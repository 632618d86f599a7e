//! Rollouts derived from the tokens of another: some of its responses, all of them after other prompts, or their steps.

use std::ops::Range;
use std::rc::Rc;
use std::sync::{Arc, OnceLock};

use rlhf_graph::diag::Code;
use rlhf_graph::{AxisId, Node, NodeKind, Op, RolloutId, Selection};
use rlhf_image::tokens::is_image;
use rlhf_text::Tokenizer;
use rlhf_text::row::RowCompiler;
use tch::Tensor;

use super::members::bind_rollout;
use super::prompts::{Prompt, in_row, refuse};
use crate::batch::EnvTokens;
use crate::expr;
use crate::fault::{Fault, Result};
use crate::frame::{Frame, Pools, Response, ResponseInfo, Rollout, missing};
use crate::setup::Setup;
use crate::value::{Data, Shapes, Value, align, all_gather_items};

/// A model's context, to which the prompts of written responses are shortened.
#[derive(Clone, Copy)]
struct Context<'a> {
    positions: usize,
    /// Called with the number of each row whose prompt is shortened.
    report: &'a dyn Fn(usize),
}

/// Runs a `Select` node: binds a rollout made of the tokens of `from`, which stay with their holders.
pub fn select(setup: &Setup, node: &Node, pools: &Pools, frame: &mut Frame) -> Result<()> {
    let NodeKind::Select { from, ref by, rollout, ref members } = node.kind else {
        return Err(Fault::internal("expected a `Select` node"));
    };
    let graph = setup.graph;
    let parents = |r: RolloutId| graph.axis(graph.rollout(r).tokens).parents.as_slice();
    let group = frame.group_size(graph, rollout)?;
    let source = || frame.rollouts.get(&from).ok_or_else(|| missing(graph, from));

    let selected = match *by {
        Selection::Pick { .. } | Selection::Top { .. } => {
            let chosen = tch::no_grad(|| expr::responses(graph, by, parents(from), parents(rollout), &mut frame.env))?;
            Ok(source()?.pick(rollout, &chosen, group))
        }
        Selection::Prompt { prompt, chat, model } => {
            if let Some(earlier) = graph.continued(prompt) {
                setup.check_vocabulary(model, earlier)?;
            }
            let prompts = expr::eval(graph, prompt, &frame.env)?;
            let prompts = align(&prompts, parents(from), &frame.env.shapes)?;
            let rows = frame.prompt_rows(graph, from)?.into_iter();
            let rows: Vec<usize> = rows.flat_map(|row| vec![row; group]).collect();
            let prompts = Prompt::all(&prompts, chat, &rows)?;
            if RowCompiler::new(graph).compile(prompt).unknown().is_none() {
                for (r, _) in source()?.own() {
                    let faults = setup.tokenizer(model).row_faults(prompts[r].as_input(), None);
                    refuse(setup, node, faults, rows[r] + 1)?;
                }
            }

            // Rows are left out one by one, so two that fit the context may exceed it together.
            let is_of_other_row = graph.unfolded(prompt).iter().any(|part| matches!(graph.expr(*part).op, Op::Pick(_)));
            let positions = setup.config(model).positions;
            let report = |row| {
                let warning = shortened_prompt(row, &graph.model(model).name, positions).at(node.span);
                setup.warn_once_on_rank("shortened prompt".into(), warning);
            };
            let context = is_of_other_row.then_some(Context { positions, report: &report });
            let prompted =
                with_prompts(source()?, &prompts, &rows, setup.tokenizer(model), context, &frame.env.shapes)?;
            Ok(Rollout { id: rollout, ..prompted.regrouped(group) })
        }
        Selection::Pooled(column) => Ok(frame.pooled_rollout(graph, rollout, column).regrouped(group)),
        Selection::Latest(of) => Ok(frame.latest_rollout(graph, pools, of, rollout)?.regrouped(group)),
        Selection::Steps { separator, axis } => {
            let separator = separator.map(|e| expr::eval(graph, e, &frame.env)).transpose()?;
            split_steps(setup, source()?, separator.as_ref(), rollout, axis, &mut frame.env.shapes)
        }
    };
    bind_rollout(setup, selected?, members, frame)
}

/// Splits every response into steps, and returns a rollout with one response per step. The prompt of a step is
/// everything before it.
///
/// It also records two axes in `shapes`: the ragged `axis` of each response's steps, and the row axis of the new
/// rollout, which lists all steps flat.
fn split_steps(
    setup: &Setup,
    source: &Rollout,
    separator: Option<&Value>,
    rollout: RolloutId,
    axis: AxisId,
    shapes: &mut Shapes,
) -> Result<Rollout> {
    let graph = setup.graph;
    let tokenizer = setup.tokenizer_of(rollout);
    let max_steps = graph.most(axis).unwrap_or(1);
    let decode = |ids: &[u32]| tokenizer.decode(ids);

    let mut steps = vec![];
    let mut infos = vec![];
    let mut counts = vec![];
    let mut flags = separator.and_then(|at| at.numbers().ok()).into_iter().flatten();
    for (r, original) in source.own() {
        let ids = &original.tokens;

        // Steps end at a separator text, at per-token flags, or else at the turns of an episode.
        let ranges = match separator.map(|value| &value.data) {
            Some(Data::Text(text)) => step_ranges(ids, text[0].as_deref().unwrap_or_default(), max_steps, &decode),
            Some(_) => {
                let flags = Vec::from_iter(flags.by_ref().take(ids.len()));
                ranges_from((1..ids.len()).filter(|at| flags[*at] != 0.0).take(max_steps - 1), ids.len())
            }
            None => ranges_from(original.env_tokens.iter().map(|reply| reply.before), ids.len()),
        };
        counts.push(ranges.len() as i64);

        for (index, step) in ranges.into_iter().enumerate() {
            // Decode the step in context: some tokenizers drop the leading space of a text.
            let text = separator
                .and_then(|_| decode(&ids[..step.end]).strip_prefix(&decode(&ids[..step.start])).map(Arc::from));
            // A step of a written conversation may span the messages of other roles.
            let inner = original.env_tokens.iter().filter(|reply| step.start < reply.before && reply.before < step.end);
            let inner = inner.map(|reply| EnvTokens { before: reply.before - step.start, ..reply.clone() });
            let response = Response {
                prompt: original.context(step.start).into(),
                env_tokens: inner.collect(),
                episode: original.episode.as_ref().map(|episode| episode.turn(index)),
                tokens: ids[step.clone()].to_vec(),
                given: original.given.min(step.end).saturating_sub(step.start),
                logp: original.logp[step.clone()].to_vec(),
                routing: original.routing_of(&step),
                ages: original.ages.get(step.clone()).unwrap_or_default().to_vec(),
                text: Arc::new(text.map_or_else(OnceLock::new, OnceLock::from)),
                ..Response::default()
            };
            infos.push(ResponseInfo::of(&response, step.end < ids.len() || source.infos[r].finished)?);
            steps.push(Rc::new(response));
        }
    }

    // Every rank needs the number and the lengths of all steps.
    let (_, ranks) = shapes.place();
    if let Some(section) = shapes.ranks() {
        let holders = Vec::from_iter(source.infos.iter().map(|info| info.slot.holder(ranks)));
        counts = all_gather_items(section, &holders, &Tensor::f_from_slice(&counts)?)?.try_into()?;
    }
    // The response of each step.
    let responses = Vec::from_iter(counts.iter().enumerate().flat_map(|(r, count)| vec![r; *count as usize]));
    let slots = Vec::from_iter(responses.iter().map(|r| source.infos[*r].slot));
    let infos = ResponseInfo::all_gather((shapes.group(), ranks), &slots, infos)?;
    let mut steps = steps.into_iter();
    let held = responses.iter().map(|r| source.held[*r].as_ref().and_then(|_| steps.next())).collect();
    let chats = responses.iter().map(|r| source.chat(*r)).collect();

    let parents = &graph.axis(axis).parents;
    let per_row = source.infos.len() / shapes.length(parents[0])?.max(1);
    let offsets = (0..=counts.len()).map(|r| responses.partition_point(|response_index| *response_index < r));
    shapes.set_ragged(axis, parents.clone(), offsets.collect());
    shapes.set_part(graph.rollout(rollout).rows, parents[0], responses.iter().map(|r| r / per_row).collect());
    Ok(Rollout::new(rollout, 1, infos, (held, chats)))
}

/// Replaces the prompt of each response. `rows` has their data rows, for errors. Adjacent equal prompts are tokenized
/// once. A prompt without images loses its beginning if it exceeds the `context` together with a written response.
fn with_prompts(
    source: &Rollout,
    prompts: &[Prompt],
    rows: &[usize],
    tokenizer: &Tokenizer,
    context: Option<Context>,
    shapes: &Shapes,
) -> Result<Rollout> {
    let mut prompted = Rollout { chats: prompts.iter().map(Prompt::chat).collect(), ..source.without_routing() };
    let mut infos = vec![];
    let mut last: Option<(Prompt, Arc<[u32]>)> = None;
    for (r, original) in source.own() {
        let opening = match &prompts[r] {
            Prompt::Text(text) => Prompt::Text(text.clone()),
            Prompt::Chat(chat) => {
                // The tokens of a written response include its earlier turns, with which the prompt may end.
                let joined = original.written.as_ref().and_then(|written| written.with_earlier_turns(chat));
                Prompt::Chat(joined.map_or_else(|| chat.clone(), |(opening, _)| opening))
            }
        };

        // The key is exactly what is tokenized, since a response's neighbour depends on the number of ranks.
        let prompt: Arc<[u32]> = match last.take().filter(|(before, _)| *before == opening) {
            Some((_, ids)) => ids,
            None => tokenizer.prompt(opening.as_input()).map_err(|error| in_row(error, rows[r] + 1))?.into(),
        };
        last = Some((opening, prompt.clone()));

        // A response needs a prompt. For an empty one, `answer` has used the document's first token, so keep that.
        let prompt = if prompt.is_empty() && original.written.is_some() { original.prompt.clone() } else { prompt };
        if prompt.is_empty() {
            return Err(Fault::new(format!("the prompt of row {} has no tokens", rows[r] + 1)));
        }

        let info = &source.infos[r];
        let room = context.map(|context| context.positions.saturating_sub(info.tokens + info.env_tokens).max(1));
        let prompt = match context.zip(room).filter(|(_, room)| *room < prompt.len() && original.written.is_some()) {
            Some((context, room)) if !prompt.iter().any(|id| is_image(*id)) => {
                (context.report)(rows[r] + 1);
                prompt[prompt.len() - room..].into()
            }
            _ => prompt,
        };

        let response = Response { prompt, routing: Default::default(), ..original.clone() };
        infos.push(ResponseInfo::of(&response, source.infos[r].finished)?);
        prompted.held[r] = Some(Rc::new(response));
    }

    let slots = Vec::from_iter(source.infos.iter().map(|info| info.slot));
    let infos = ResponseInfo::all_gather((shapes.group(), shapes.place().1), &slots, infos)?;
    for (info, new) in prompted.infos.iter_mut().zip(infos) {
        info.prompt_hash = new.prompt_hash;
        info.prompt_tokens = new.prompt_tokens;
        info.prompt_image_words = new.prompt_image_words;
    }
    Ok(prompted)
}

/// D303 for the prompt of another row that has lost its beginning.
fn shortened_prompt(row: usize, model: &str, positions: usize) -> Fault {
    let message = format!(
        "row {row}: the response and another row's prompt exceed `{model}`'s {positions} positions, so this call reads only the \
         end of that prompt"
    );
    Fault::code(Code::TextTruncated, message).help("calls with the row's own prompt read all of it")
}

/// The parts of `0..len` that begin at 0 and at each of `starts`.
fn ranges_from(starts: impl Iterator<Item = usize>, len: usize) -> Vec<Range<usize>> {
    let bounds = Vec::from_iter([0].into_iter().chain(starts).chain([len]));
    bounds.windows(2).map(|pair| pair[0]..pair[1]).filter(|range| !range.is_empty()).collect()
}

/// The token range of each step. A step ends with the token that completes a separator; a blank one joins a neighbour, and step
/// `max_steps` takes the rest.
fn step_ranges(ids: &[u32], separator: &str, max_steps: usize, decode: &dyn Fn(&[u32]) -> String) -> Vec<Range<usize>> {
    let mut steps: Vec<Range<usize>> = vec![];
    let mut start: usize = 0;
    let is_blank = |step: &Range<usize>| decode(&ids[step.clone()]).trim().is_empty();
    for end in 1..=ids.len() {
        // Decode only the last few tokens. Each has at least one byte, so a separator that ends here lies within them.
        let tail = start.max(end.saturating_sub(separator.len() + 1));
        if end < ids.len() && !decode(&ids[tail..end]).contains(separator) {
            continue;
        }

        let joins = steps.len() == max_steps || is_blank(&(start..end)) || steps.last().is_some_and(is_blank);
        match steps.last_mut() {
            Some(last) if joins => last.end = end,
            _ => steps.push(start..end),
        }
        start = end;
    }
    steps
}

#[cfg(test)]
mod tests {
    use rlhf_text::{Conversation, Message, TemplateOptions};

    use super::*;

    #[test]
    fn with_prompts_tokenizes_equal_prompts_by_the_earlier_turns_of_each_response() {
        let folder = rlhf_test_support::root().join("interpreter/text/tests/fixtures/tokenizer");
        let template = "{% for message in messages %}{{ message.content }}<|end|>{% endfor %}";
        let options = TemplateOptions { source: Some(template.into()), ..TemplateOptions::default() };
        let tokenizer = Tokenizer::load_with(&folder, options).unwrap();

        let opening = Conversation::user("red");
        let earlier = [Message::new("assistant", "12"), Message::new("user", "7")];
        let whole = opening.followed_by(&earlier);
        let answer = Conversation::new([Message::new("assistant", "19")]);

        let responses = [answer.clone().after_turns(&earlier), answer].map(|written| Response {
            prompt: [0].into(),
            written: Some(written),
            ..Response::default()
        });
        let infos = responses.iter().map(|response| ResponseInfo::of(response, true).unwrap()).collect();
        let held = responses.into_iter().map(|response| Some(Rc::new(response))).collect();
        let source = Rollout::new(RolloutId(0), 1, infos, (held, vec![whole.clone(); 2]));

        let prompts = [Prompt::Chat(whole.clone()), Prompt::Chat(whole.clone())];
        let prompted = with_prompts(&source, &prompts, &[0, 1], &tokenizer, None, &Shapes::default()).unwrap();
        let ids = Vec::from_iter(prompted.own().map(|(_, response)| response.prompt.to_vec()));
        assert_eq!(ids, [tokenizer.chat(&opening).unwrap(), tokenizer.chat(&whole).unwrap()]);
    }

    #[test]
    fn step_ranges_end_after_separators_and_are_never_blank() {
        let decode = |ids: &[u32]| ids.iter().map(|id| *id as u8 as char).collect();
        for (separator, most, expected) in
            [("\n", 8, "\na\n\n|b\n|c\n "), ("\n", 2, "a\n|b\nc\nd"), ("\n\n", 8, "a\nb\n\n|c"), (".", 8, "")]
        {
            let ids: Vec<u32> = expected.replace('|', "").bytes().map(u32::from).collect();
            let steps: Vec<String> =
                step_ranges(&ids, separator, most, &decode).into_iter().map(|step| decode(&ids[step])).collect();
            assert_eq!(steps.join("|"), expected);
        }
    }
}
