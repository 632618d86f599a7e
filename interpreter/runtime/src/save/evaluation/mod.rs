//! The rows that an evaluation stores: each row's part of the metrics, and its responses.
//!
//! Every rank knows the lengths of all responses, so each holder shortens its own before it sends them. What rank 0 receives is
//! therefore bounded, whatever the number of ranks.

mod clustered_errors;
mod error_formulas;
mod row_means;
mod shorten;
mod statistics;

use std::collections::BTreeSet;
use std::io;
use std::path::Path;

use rlhf_base::{disk, eval_rows, secrets, untrusted};
use rlhf_formats::eval_row::EvalRow;
use rlhf_graph::display::abridged;
use rlhf_graph::{AxisId, DATA_SOURCE, DataId, Elem, ExprRef, Graph, NodeKind, Scope};
use rlhf_image::reference;
use rlhf_plan::job::{BEST, LineStamp, SCORE};
use rlhf_text::{as_text, big_integers};
use serde_json::Value as Json;

use super::Saver;
use super::logs::json_line;
use super::samples::{CallSamples, Thumbnails};
use crate::fault::{Fault, Result};
use crate::frame::Frame;
use crate::setup::Setup;
use crate::value::gather_json;
pub use statistics::add_source_means;

/// Rows of an evaluation that are stored with their metrics.
const MAX_ROWS: usize = 100_000;
/// Responses of an evaluation that are stored.
const MAX_RESPONSES: usize = 8_000;
/// Bytes of those responses. Each gets [`MIN_RESPONSE_BYTES`], and a share of the rest in proportion to its tokens.
const MAX_TEXT_BYTES: usize = 32_000_000;
const MIN_RESPONSE_BYTES: usize = 1_000;
/// Cells of a row that are stored beside its responses, and the characters of each.
const MAX_COLUMNS: usize = 4;
const MAX_CELL_CHARS: usize = 200;
/// Bytes of all stored evaluations, above which older ones are removed.
const MAX_FOLDER_BYTES: u64 = 256_000_000;

/// The rows of an `eval` block that has run, on rank 0; nothing on other ranks. Collective over the first section.
pub fn evaluation_rows(setup: &Setup, eval: usize, frame: &mut Frame) -> Result<Vec<EvalRow>> {
    // Against fake peers the responses mean nothing.
    if setup.job.only_rank.is_some() {
        return Ok(vec![]);
    }
    let graph = setup.graph;
    let scope = Scope::Eval(eval as u32);

    let mut stored = vec![];
    for (data, axis, _) in graph.loads(scope) {
        let table = &setup.tables[data.0 as usize];
        let blank_row = |row: &usize| EvalRow {
            iteration: frame.iteration,
            eval,
            data: graph.data[data.0 as usize].name.clone(),
            row: *row,
            row_id: Some(table.digests[*row] as u32),
            cells_id: Some(table.identities[*row] as u32),
            source: table.sources.of(*row).map(String::from),
            ..EvalRow::default()
        };
        let mut rows = Vec::from_iter(frame.rows[&axis].iter().filter(|_| setup.rank == 0).map(blank_row));

        for metric in &graph.evals[eval].metrics {
            let means = row_means::of(graph, metric.expr, axis, &mut frame.env).map_err(|f| f.at(metric.span))?;
            for (row, mean) in rows.iter_mut().zip(means) {
                row.metrics.insert(metric.name.clone(), mean.value);
                if mean.weight != 1.0 {
                    row.weights.insert(metric.name.clone(), mean.weight);
                }
            }
        }

        let calls = calls_over(setup, frame, scope, axis)?;
        for metric in &graph.evals[eval].metrics {
            let failed = failed_rows(graph, metric.expr, frame, &calls)?;
            for (_, row) in rows.iter_mut().enumerate().filter(|(position, _)| failed.contains(position)) {
                row.failed.push(metric.name.clone());
            }
        }

        if let Some(call) = calls.iter().find(|call| graph.rollout(call.rollout.id).rows == axis) {
            let per_row = call.rollout.chats.len() / frame.env.shapes.length(axis)?.max(1);
            for (row, prompt) in rows.iter_mut().zip(call.rollout.chats.iter().step_by(per_row.max(1))) {
                row.prompt_id = eval_rows::prompt_id(&reference::shown(&json_line(prompt)?));
                row.problem_id = match graph.maker(call.rollout.id) {
                    Some(NodeKind::Generate { with: None, .. }) => Some(row.prompt_id),
                    Some(NodeKind::Generate { .. }) => row.row_id,
                    _ => None,
                };
            }
        }
        for (row, response) in gather_responses(&calls, frame)? {
            if let Some(row) = rows.get_mut(row) {
                row.responses.push(response);
            }
        }
        add_columns(setup, scope, data, &mut rows)?;

        clustered_errors::count_prompts_once(setup, eval, axis, &rows, frame)?;
        let warnings = statistics::add_pass_at_k(graph, eval, &mut rows, &mut frame.metrics);
        warnings.into_iter().for_each(|warning| setup.warn_once(warning));

        // Without any score, there is no worst one to stand in.
        for metric in graph.evals[eval].metrics.iter().filter(|metric| all_failed(&rows, &metric.name)) {
            if graph.unfolded_values(metric.expr).any(|(_, node)| frame.lacks_worst_score(node)) {
                let derived =
                    frame.metrics.iter_mut().filter(|(name, _)| statistics::measured_metric(name) == metric.name);
                derived.for_each(|(_, value)| *value = None);
            }
        }
        if rows.len() > MAX_ROWS {
            let message = format!("the gain covers the first {MAX_ROWS} of {} evaluated rows and samples", rows.len());
            setup.warn_once(
                Fault::new(message).help("the metrics cover all; `held_rows=` draws fewer from every source"),
            );
        }
        stored.extend(rows);
    }
    Ok(stored)
}

impl Saver<'_> {
    /// Writes the rows of the evaluations after an iteration. A failure is a warning, as for the other logs.
    pub fn log_evaluation_rows(&self, iteration: usize, rows: &[EvalRow]) {
        if rows.is_empty() {
            return;
        }
        self.writers.exit_if_replaced();

        let run = Path::new(&self.setup.job.out);
        if let Err(e) = write(run, iteration, rows).and_then(|()| self.prune_evaluations(run)) {
            let message = format!("cannot write `{}`: {}", run.join(eval_rows::FOLDER).display(), e.kind());
            self.setup.warn_once(Fault::new(message).help("the run continues, without the rows of this evaluation"));
        }
    }

    fn prune_evaluations(&self, run: &Path) -> io::Result<()> {
        let best = untrusted::read(&run.join(BEST).join(SCORE)).ok().and_then(|score| LineStamp::of(&score));
        // The previous evaluation may become the best when its save has ended.
        let previous = self.score.as_ref().map(|score| score.iteration);
        let kept = Vec::from_iter(best.map(|best| best.iteration).into_iter().chain(previous));
        eval_rows::prune(run, MAX_FOLDER_BYTES, &kept)
    }
}

/// Whether rows have a value of the metric, and a reward that it reads has failed on each of them.
pub(super) fn all_failed(rows: &[EvalRow], metric: &str) -> bool {
    let mut measured = rows.iter().filter(|row| row.metrics.contains_key(metric)).peekable();
    measured.peek().is_some() && measured.all(|row| row.has_failed(metric))
}

/// Gives the rows with responses the cells that rewards take, and the declared ones that are not messages. Prompts are left out.
fn add_columns(setup: &Setup, scope: Scope, data: DataId, rows: &mut [EvalRow]) -> Result<()> {
    let in_prompt = rlhf_data::prompt_columns(setup.graph, scope, data);
    let declared = &setup.graph.data[data.0 as usize].columns;
    let is_shown = |name: &str| match declared.iter().find(|column| column.source == name) {
        _ if name == DATA_SOURCE || in_prompt.contains(name) => false,
        Some(column) if column.elem != Elem::Chat => !column.elem.is_image(),
        _ => rlhf_data::is_parameter(name, &setup.reward_parameters),
    };

    for row in rows.iter_mut().filter(|row| !row.responses.is_empty()) {
        let cells = setup.tables[data.0 as usize].cells(row.row)?.into_iter().filter(|(name, _)| is_shown(name));
        let texts = cells.filter_map(|(name, cell)| Some((name, secrets::mask(&as_text::text(&cell)?))));
        row.columns = texts.take(MAX_COLUMNS).map(|(name, text)| (name, abridged(&text, MAX_CELL_CHARS))).collect();
    }
    Ok(())
}

/// The positions of the rows on which a metric reads `otherwise:`, of a reward or of the environment of one of the `calls`.
fn failed_rows(graph: &Graph, metric: ExprRef, frame: &Frame, calls: &[CallSamples]) -> Result<BTreeSet<usize>> {
    let mut failed = BTreeSet::new();
    for (value, node) in graph.unfolded_values(metric) {
        failed.extend(frame.failed_rows(node));

        let kind = &graph.dag.node(node).kind;
        if kind.members().iter().any(|(member, of_member)| member.is_reward() && *of_member == value)
            && let Some(call) = calls.iter().find(|call| kind.rollout() == Some(call.rollout.id))
        {
            // An episode may finish after a tool's failure.
            let ended = call.rollout.infos.iter().enumerate().filter(|(_, info)| info.has_failed && !info.finished);
            let positions = call.batch_positions()?;
            failed.extend(ended.map(|(response, _)| positions[response]));
        }
    }
    Ok(failed)
}

fn write(run: &Path, iteration: usize, rows: &[EvalRow]) -> io::Result<()> {
    let mut text = String::new();
    for row in rows.chunk_by(|a, b| a.eval == b.eval).flat_map(|of_eval| of_eval.iter().take(MAX_ROWS)) {
        // Rank 0 may know secrets that a response's holder does not.
        let line = serde_json::to_string(row)? + "\n";
        text += &big_integers::unwrap(&secrets::mask_known_in_json(&line));
    }

    untrusted::folder(&run.join(eval_rows::FOLDER))?;
    disk::put(&eval_rows::path(run, iteration), text.as_bytes())
}

/// The calls whose responses belong to the rows along `axis`.
fn calls_over<'a>(setup: &'a Setup<'a>, frame: &'a Frame, scope: Scope, axis: AxisId) -> Result<Vec<CallSamples<'a>>> {
    let graph = setup.graph;
    let mut calls = vec![];
    for id in graph.order(scope) {
        calls.extend(CallSamples::of(setup, frame, graph.dag.node(id))?);
    }
    calls.retain(|call| graph.origin(graph.rollout(call.rollout.id).rows) == axis);
    Ok(calls)
}

/// A response of an evaluation. The order is that of the stored file.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct ResponseKey {
    position: usize,
    call: usize,
    response: usize,
}

/// The responses of the first rows, each with its row's position, on the first rank of the section. Collective.
fn gather_responses(calls: &[CallSamples], frame: &Frame) -> Result<Vec<(usize, Json)>> {
    let mut keys = vec![];
    for (call, samples) in calls.iter().enumerate() {
        let positions = samples.batch_positions()?.into_iter().enumerate();
        keys.extend(positions.map(|(response, position)| ResponseKey { position, call, response }));
    }
    keys.sort_unstable();
    keys.truncate(MAX_RESPONSES);

    let tokens = |key: &ResponseKey| {
        let info = &calls[key.call].rollout.infos[key.response];
        info.prompt_tokens + info.tokens + info.env_tokens
    };
    let total_tokens = keys.iter().map(tokens).sum::<usize>().max(1);
    let shared_bytes = MAX_TEXT_BYTES - keys.len() * MIN_RESPONSE_BYTES;

    let mut thumbnails = Thumbnails::default();
    let mut responses = vec![];
    for (index, key) in keys.iter().enumerate() {
        if calls[key.call].rollout.held[key.response].is_some() {
            let line = calls[key.call].line(key.response, &mut thumbnails)?;
            let max_bytes = MIN_RESPONSE_BYTES + shared_bytes * tokens(key) / total_tokens;
            responses.push((index, shorten::to_fit(&line, max_bytes)));
        }
    }

    if let Some(section) = frame.env.shapes.ranks() {
        responses = gather_json(section, responses, 0)?;
        responses.sort_by_key(|(index, _)| *index);
    }
    Ok(responses.into_iter().map(|(index, response)| (keys[index].position, response)).collect())
}
