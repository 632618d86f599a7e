//! Rollouts derived from the tokens of another: some of its responses, all of them after other prompts, or their steps.

use std::ops::Range;
use std::sync::Arc;

use rlhf_lang::graph::{AxisId, Node, NodeKind, RolloutId, Selection};
use rlhf_text::Tokenizer;

use super::members::bind_rollout;
use super::prompts::{Prompt, in_row};
use crate::batch::TokenBatch;
use crate::expr;
use crate::fault::{Fault, Result};
use crate::frame::{Frame, Rollout, missing};
use crate::setup::Setup;
use crate::value::{Shapes, align};

/// Runs a `Select` node: binds a rollout made of the tokens of `from`.
pub fn select(setup: &Setup, node: &Node, frame: &mut Frame) -> Result<()> {
    let NodeKind::Select {
        from,
        ref by,
        rollout,
        ref members,
    } = node.kind
    else {
        return Err(Fault::new("a call that selects nothing"));
    };
    let graph = setup.graph;
    let parents = |r: RolloutId| graph.axis(graph.rollout(r).tokens).parents.as_slice();
    let group = frame.group_size(graph, rollout)?;
    let whole = frame
        .rollouts
        .get(&from)
        .ok_or_else(|| missing(graph, from))?;
    let selected = match *by {
        Selection::Pick { .. } | Selection::Top { .. } => {
            let chosen = tch::no_grad(|| {
                expr::responses(graph, by, parents(from), parents(rollout), &mut frame.env)
            })?;
            whole.pick(rollout, &chosen, group)
        }
        Selection::Prompt {
            prompt,
            chat,
            model,
        } => {
            graph
                .continued(prompt)
                .map_or(Ok(()), |earlier| setup.check_vocabulary(model, earlier))?;
            let prompts = expr::eval(graph, prompt, &frame.env)?;
            let prompts = align(&prompts, parents(from), &frame.env.shapes)?;
            let rows = frame.prompt_rows(graph, from)?.into_iter();
            let rows: Vec<usize> = rows.flat_map(|row| vec![row; group]).collect();
            let all: Vec<usize> = (0..rows.len()).collect();
            let mut sampled = whole.pick(rollout, &all, 1)?;
            let prompts = Prompt::all(&prompts, chat, &rows)?;
            sampled.rows.prompts = encoded(&prompts, &rows, setup.tokenizer(model))?;
            sampled.pick(rollout, &all, group)
        }
        Selection::Steps { separator, axis } => {
            let separator = expr::eval(graph, separator, &frame.env)?.texts()?[0]
                .clone()
                .unwrap_or_default();
            split_steps(
                setup,
                whole,
                &separator,
                (rollout, axis),
                &mut frame.env.shapes,
            )
        }
    };
    bind_rollout(setup, selected?, members, frame)
}

/// Splits every response into steps, and gives both axes of the steps their lengths.
fn split_steps(
    setup: &Setup,
    whole: &Rollout,
    separator: &str,
    (rollout, axis): (RolloutId, AxisId),
    shapes: &mut Shapes,
) -> Result<Rollout> {
    let graph = setup.graph;
    let Some(NodeKind::Generate { model, .. } | NodeKind::Answer { model, .. }) =
        graph.maker(rollout)
    else {
        return Err(missing(graph, rollout));
    };
    let tokens = setup.tokenizer(*model);
    let parents = &graph.axis(axis).parents;
    let per_row = whole.texts.len() / shapes.length(parents[0])?.max(1);
    let mut steps = Rollout {
        rows: TokenBatch::unanswered(vec![]),
        logp: whole.logp.shallow_clone(),
        ..whole.pick(rollout, &[], 1)?
    };
    let (mut offsets, mut rows) = (vec![0], vec![]);
    let (most, decode) = (graph.most(axis).unwrap_or(1), |ids: &[u32]| {
        tokens.decode(ids)
    });
    for (r, ids) in whole.rows.responses.iter().enumerate() {
        for step in step_ranges(ids, separator, most, &decode) {
            // Alone, a step would lose the space that some tokenizers drop at the beginning.
            let (before, with) = (decode(&ids[..step.start]), decode(&ids[..step.end]));
            let text = with.strip_prefix(&before).map(Arc::from);
            steps
                .texts
                .push(text.unwrap_or_else(|| decode(&ids[step.clone()]).into()));
            let prompt = [
                &whole.rows.prompts[r / whole.rows.group],
                &ids[..step.start],
            ];
            steps.rows.prompts.push(prompt.concat().into());
            steps
                .finished
                .push(step.end < ids.len() || whole.finished[r]);
            steps.rows.responses.push(ids[step].to_vec());
            steps.chats.push(whole.chats[r].clone());
            rows.push(r / per_row);
        }
        offsets.push(rows.len());
    }
    shapes.set_ragged(axis, parents.clone(), offsets);
    shapes.set_part(graph.rollout(rollout).rows, parents[0], rows);
    Ok(steps)
}

/// Tokenizes prompts; equal neighbours only once.
fn encoded(asked: &[Prompt], rows: &[usize], tokens: &Tokenizer) -> Result<Vec<Arc<[u32]>>> {
    let mut all = vec![];
    for alike in asked.chunk_by(|a, b| a == b) {
        let row = rows[all.len()] + 1;
        let ids: Arc<[u32]> = tokens
            .prompt(alike[0].said())
            .map_err(|d| in_row(d, row))?
            .into();
        if ids.is_empty() {
            return Err(Fault::new(format!("the prompt of row {row} has no tokens")));
        }
        all.extend(vec![ids; alike.len()]);
    }
    Ok(all)
}

/// The token range of each step. A step ends with the token that completes a separator; a blank one joins a neighbour, and step
/// `most` takes the rest.
fn step_ranges(
    ids: &[u32],
    separator: &str,
    most: usize,
    decode: &dyn Fn(&[u32]) -> String,
) -> Vec<Range<usize>> {
    let (mut steps, mut start): (Vec<Range<usize>>, usize) = (vec![], 0);
    let is_blank = |step: &Range<usize>| decode(&ids[step.clone()]).trim().is_empty();
    for end in 1..=ids.len() {
        // A token has at least one byte.
        let tail = start.max(end.saturating_sub(separator.len() + 1));
        if end < ids.len() && !decode(&ids[tail..end]).contains(separator) {
            continue;
        }
        let joins =
            steps.len() == most || is_blank(&(start..end)) || steps.last().is_some_and(is_blank);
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
    use super::step_ranges;

    #[test]
    fn steps_end_behind_separators_and_none_is_blank() {
        let decode = |ids: &[u32]| ids.iter().map(|id| *id as u8 as char).collect();
        for (separator, most, expected) in [
            ("\n", 8, "\na\n\n|b\n|c\n "),
            ("\n", 2, "a\n|b\nc\nd"),
            ("\n\n", 8, "a\nb\n\n|c"),
            (".", 8, ""),
        ] {
            let ids: Vec<u32> = expected.replace('|', "").bytes().map(u32::from).collect();
            let steps: Vec<String> = step_ranges(&ids, separator, most, &decode)
                .into_iter()
                .map(|step| decode(&ids[step]))
                .collect();
            assert_eq!(steps.join("|"), expected);
        }
    }
}
