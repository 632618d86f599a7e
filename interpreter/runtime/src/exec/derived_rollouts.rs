//! Rollouts that are made of the tokens of another: some responses, all behind other prompts, or their steps.

use std::ops::Range;
use std::sync::Arc;

use rlhf_lang::graph::{AxisId, NodeKind, RolloutId, Selection};
use rlhf_text::Tokens;

use super::context::Context;
use super::pass::{Drawn, Pass, missing};
use super::rollout::{Asked, in_row};
use crate::batch::TokenBatch;
use crate::expr;
use crate::fault::Result;
use crate::value::{Shapes, align};

impl Context<'_> {
    pub fn select(
        &self,
        from: RolloutId,
        by: &Selection,
        rollout: RolloutId,
        pass: &mut Pass,
    ) -> Result<Drawn> {
        let graph = &self.job.graph;
        let parents = |r: RolloutId| graph.axis(graph.rollout(r).tokens).parents.as_slice();
        let group = graph
            .rollout(rollout)
            .group
            .map_or(Ok(1), |g| pass.env.shapes.length(g))?;
        let whole = pass
            .rollouts
            .get(&from)
            .ok_or_else(|| missing(graph, from))?;
        match *by {
            Selection::Pick { .. } | Selection::Top { .. } => {
                let chosen = tch::no_grad(|| {
                    expr::responses(graph, by, parents(from), parents(rollout), &mut pass.env)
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
                    .map_or(Ok(()), |earlier| self.check_vocabulary(model, earlier))?;
                let prompts = align(
                    &expr::eval(graph, prompt, &pass.env)?,
                    parents(from),
                    &pass.env.shapes,
                )?;
                let rows: Vec<usize> = pass
                    .prompt_rows(graph, from)?
                    .into_iter()
                    .flat_map(|row| vec![row; group])
                    .collect();
                let all: Vec<usize> = (0..rows.len()).collect();
                let mut drawn = whole.pick(rollout, &all, 1)?;
                drawn.rows.prompts = encoded(
                    &Asked::all(&prompts, chat, &rows)?,
                    &rows,
                    &self.tokens[model.0 as usize],
                )?;
                drawn.pick(rollout, &all, group)
            }
            Selection::Steps { separator, axis } => {
                let separator = expr::eval(graph, separator, &pass.env)?.texts()?[0]
                    .clone()
                    .unwrap_or_default();
                self.steps(whole, &separator, (rollout, axis), &mut pass.env.shapes)
            }
        }
    }

    /// Also gives both axes of the steps their lengths.
    fn steps(
        &self,
        whole: &Drawn,
        separator: &str,
        (rollout, axis): (RolloutId, AxisId),
        shapes: &mut Shapes,
    ) -> Result<Drawn> {
        let graph = &self.job.graph;
        let Some(NodeKind::Generate { model, .. } | NodeKind::Answer { model, .. }) =
            graph.maker(rollout)
        else {
            return Err(missing(graph, rollout));
        };
        let tokens = &self.tokens[model.0 as usize];
        let parents = &graph.axis(axis).parents;
        let per_row = whole.texts.len() / shapes.length(parents[0])?.max(1);
        let mut steps = Drawn {
            rows: TokenBatch::unanswered(vec![]),
            logp: whole.logp.shallow_clone(),
            ..whole.pick(rollout, &[], 1)?
        };
        let (mut offsets, mut rows) = (vec![0], vec![]);
        for (r, ids) in whole.rows.responses.iter().enumerate() {
            for step in cuts(ids, separator, graph.most(axis).unwrap_or(1), &|ids| {
                tokens.decode(ids)
            }) {
                // Alone, a step would lose the space that some tokenizers drop at the beginning.
                let (before, with) = (
                    tokens.decode(&ids[..step.start]),
                    tokens.decode(&ids[..step.end]),
                );
                steps.texts.push(
                    with.strip_prefix(&before)
                        .map_or_else(|| tokens.decode(&ids[step.clone()]).into(), Arc::from),
                );
                steps.rows.prompts.push(
                    [
                        &whole.rows.prompts[r / whole.rows.group],
                        &ids[..step.start],
                    ]
                    .concat()
                    .into(),
                );
                steps
                    .finished
                    .push(step.end < ids.len() || whole.finished[r]);
                steps.rows.responses.push(ids[step].to_vec());
                steps.asked.push(whole.asked[r].clone());
                rows.push(r / per_row);
            }
            offsets.push(rows.len());
        }
        shapes.set_ragged(axis, parents.clone(), offsets);
        shapes.set_part(graph.rollout(rollout).rows, parents[0], rows);
        Ok(steps)
    }
}

/// Equal neighbours are tokenised once.
fn encoded(asked: &[Asked], rows: &[usize], tokens: &Tokens) -> Result<Vec<Arc<[u32]>>> {
    let mut all = vec![];
    for alike in asked.chunk_by(|a, b| a == b) {
        let row = rows[all.len()] + 1;
        let ids: Arc<[u32]> = tokens
            .prompt(alike[0].said())
            .map_err(|d| in_row(d, row))?
            .into();
        if ids.is_empty() {
            return Err(crate::fault::Fault::new(format!(
                "the prompt of row {row} has no tokens"
            )));
        }
        all.extend(vec![ids; alike.len()]);
    }
    Ok(all)
}

/// A step ends with the token that completes a separator. What is blank joins a neighbour, and step `most` takes the rest.
fn cuts(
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
    use super::cuts;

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
            let steps: Vec<String> = cuts(&ids, separator, most, &decode)
                .into_iter()
                .map(|step| decode(&ids[step]))
                .collect();
            assert_eq!(steps.join("|"), expected);
        }
    }
}
