//! The responses of a record, token by token.

use std::collections::BTreeMap;

use rlhf_base::secrets::blank_known;
use rlhf_formats::batch_record::{RecordedResponse, RecordedRollout};
use rlhf_graph::display::abridged;
use rlhf_graph::{AxisId, RolloutId};
use rlhf_text::Tokenizer;

use crate::fault::Result;
use crate::frame::{Frame, ResponseInfo};
use crate::setup::Setup;
use crate::value::gather_json;

/// Characters that are kept of a prompt, and of an environment's reply.
const CONTEXT_CHARS: usize = 1000;
/// Tokens that one character can take: one for each byte of UTF-8.
const TOKENS_PER_CHAR: usize = 4;

/// The responses of a rollout, on the section's first rank. `focus` has the position to show first along each row axis.
pub(super) fn recorded(
    setup: &Setup,
    frame: &Frame,
    id: RolloutId,
    focus: &BTreeMap<AxisId, usize>,
    token_limit: usize,
) -> Result<RecordedRollout> {
    let graph = setup.graph;
    let shapes = &frame.env.shapes;
    let declared = graph.rollout(id);
    let rollout = frame.rollout(graph, id)?;
    let tokenizer = setup.tokenizer_of(id);
    let origin = graph.origin(declared.rows);
    let groups = shapes.positions(declared.rows, origin)?;
    let data_rows = frame.data_rows(graph, declared.rows)?;
    let lengths = declared.axes().iter().map(|axis| shapes.length(*axis)).collect::<Result<Vec<_>>>()?;

    let mut responses = vec![];
    for (number, response) in rollout.own() {
        // Convert the response's flat number to an index along each axis. The first axis is that of the rows.
        let stride = |depth: usize| lengths[depth + 1..].iter().product::<usize>();
        let index = Vec::from_iter((0..lengths.len()).map(|depth| number / stride(depth) % lengths[depth]));
        let text = |ids: &[u32]| blank_known(&tokenizer.decode_all(ids));
        let replies = response.env_tokens.iter().filter(|reply| reply.before < token_limit);
        let (tokens, ids) = masked_tokens(tokenizer, &response.tokens).into_iter().take(token_limit).unzip();

        responses.push(RecordedResponse {
            group: groups[index[0]],
            row: data_rows[index[0]],
            index,
            context: last_chars(&text(&response.prompt)),
            length: response.tokens.len(),
            finished: rollout.infos[number].finished,
            tokens,
            ids,
            replies: replies.map(|reply| (reply.before, abridged(&text(&reply.tokens), CONTEXT_CHARS))).collect(),
        });
    }
    if let Some(section) = shapes.ranks() {
        responses = gather_json(section, responses, 0)?;
        responses.sort_by(|a, b| a.index.cmp(&b.index));
    }

    let name = |axis: AxisId| graph.axis(axis).name.clone();
    Ok(RecordedRollout {
        name: declared.name.clone(),
        axes: declared.axes().into_iter().map(name).collect(),
        token_axis: name(declared.tokens),
        focus: focus.get(&origin).filter(|row| groups.contains(row)).or(groups.first()).copied().unwrap_or(0),
        responses,
    })
}

/// The size of a response's prompt and replies in a record, in units of one number, which is about two tokens of text.
pub(super) fn context_cost(info: &ResponseInfo) -> usize {
    (info.prompt_tokens.min(CONTEXT_CHARS) + info.env_tokens) / 2
}

/// The text and the id of each token, with secrets blanked. A secret spans several tokens, so it is looked for in their
/// joined text. A blanked token has no id, which would reveal it.
fn masked_tokens(tokenizer: &Tokenizer, ids: &[u32]) -> Vec<(String, Option<u32>)> {
    let pieces = token_texts(tokenizer, ids);
    let masked = blank_known(&pieces.concat());

    let mut rest = masked.as_str();
    let mut tokens = vec![];
    for (piece, id) in pieces.iter().zip(ids) {
        let (shown, after) = rest.split_at(piece.len());
        tokens.push((shown.into(), (shown == piece).then_some(*id)));
        rest = after;
    }
    tokens
}

/// The text that each token adds to the response.
///
/// A character that spans several tokens goes to the last of them, and the others get empty texts. Some decoders strip
/// a leading space, so each piece is decoded together with the previous piece, whose text is then removed.
fn token_texts(tokenizer: &Tokenizer, ids: &[u32]) -> Vec<String> {
    let mut pieces = vec![String::new(); ids.len()];
    let mut previous = 0..0;
    for end in 1..=ids.len() {
        let text = tokenizer.decode_all(&ids[previous.start..end]);
        let may_continue = end < ids.len() && end - previous.end < TOKENS_PER_CHAR;
        if text.ends_with(char::REPLACEMENT_CHARACTER) && may_continue {
            continue;
        }

        let added = text.strip_prefix(&tokenizer.decode_all(&ids[previous.clone()]));
        pieces[end - 1] = added.map_or_else(|| tokenizer.decode_all(&ids[previous.end..end]), String::from);
        previous = previous.end..end;
    }
    pieces
}

fn last_chars(text: &str) -> String {
    match text.char_indices().nth_back(CONTEXT_CHARS) {
        Some((start, _)) if start > 0 => format!("…{}", &text[start..]),
        _ => text.into(),
    }
}
