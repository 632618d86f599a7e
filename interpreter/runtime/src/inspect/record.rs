//! Chooses the rows that a record has room for, and gathers their values on the section's first rank.
//!
//! A *record* is the JSON file that shows one batch, for `--inspect` or after a failure. A *push* is the negated
//! gradient of the loss at an output of the model: where it is positive, the update tries to raise that output.

use std::collections::BTreeMap;

use rlhf_base::secrets;
use rlhf_formats::batch_record::{BatchRecord, OmittedValue, RecordedValue, ValueKind};
use rlhf_graph::{AxisId, Elem, ExprRef, Graph, NodeKind, Reduce, RolloutId};
use rlhf_plan::needs::source_rollouts;
use serde_json::Value as Json;

use super::values::{MAX_TEXT_BYTES, NamedValue, NamedValues, TOO_LONG};
use super::{Failure, InspectedBatch, responses};
use crate::fault::Result;
use crate::frame::{BatchRows, Frame};
use crate::setup::Setup;
use crate::value::{Data, Shapes, Value, gather_json};
use crate::{eval, expr};

/// Maximum count of numbers in the records of one iteration. Each takes up to 16 bytes of JSON.
const MAX_NUMBERS: usize = 2_400_000;
/// Maximum number of rows of each dataset in a record.
const MAX_ROWS: usize = 64;
/// A row counts as pushed if it has this share of the strongest row's push, which is the negated gradient of the loss.
const NOTABLE_PUSH: f64 = 0.07;

/// Builds the record. Only the first rank of the section gets all tokens.
pub(super) fn build(
    setup: &Setup,
    named: NamedValues,
    batch: &InspectedBatch,
    failure: Option<&Failure>,
) -> Result<BatchRecord> {
    let graph = named.graph;
    let records = graph.kinds().filter(|kind| matches!(kind, NodeKind::Train(_))).count().max(1);
    let selection = RowSelection::within(MAX_NUMBERS / records, &named)?;
    let frame = &named.frame.select(graph, &selection.rows)?;
    let token_limit = selection.token_limit.unwrap_or(usize::MAX);

    let has_gradient = named.update.map_or(vec![], |update| update.has_gradient(graph));
    let mut values = vec![];
    let mut omitted = named.omitted;
    let mut text_room = MAX_TEXT_BYTES / records;
    for entry in &named.entries {
        let mut omit = |reason: &str| omitted.push(OmittedValue { name: entry.name.clone(), reason: reason.into() });
        if entry.elem.is_image() {
            omit("it holds images");
            continue;
        }
        if let Some(reason) = entry.expr.and_then(|expr| placeholder_reason(graph, expr, batch.frame)) {
            omit(&reason);
            continue;
        }
        let value = recorded_value(graph, frame, entry, token_limit, &has_gradient)?;
        let text_bytes = if is_numeric(&frame.env.values[&entry.id]) { 0 } else { value.value.to_string().len() };
        if text_bytes > text_room {
            omit(TOO_LONG);
            continue;
        }
        text_room -= text_bytes;
        values.push(value);
    }

    let rollouts =
        rollout_ids(graph, frame).map(|id| responses::recorded(setup, frame, id, &selection.focus, token_limit));
    let failed_at = failure.iter().flat_map(|failure| &failure.within_row);
    Ok(BatchRecord {
        iteration: frame.iteration,
        model: batch.model.map(|model| graph.model(model).name.clone()),
        update: named.update.map(|update| update.number),
        failure: failure.map(|failure| secrets::mask(&failure.fault.to_string())),
        failed_at: failed_at.map(|(axis, index)| (graph.axis(*axis).name.clone(), *index)).collect(),
        has_unscored: frame.env.has_unscored,
        rows: batch.frame.rows.values().map(Vec::len).sum(),
        recorded_rows: frame.rows.values().map(Vec::len).sum(),
        token_limit: selection.token_limit,
        terms: named.terms,
        values,
        rollouts: rollouts.collect::<Result<_>>()?,
        omitted,
    })
}

/// Why an expression is not recorded, if it reads the placeholders of a call.
fn placeholder_reason(graph: &Graph, expr: ExprRef, frame: &Frame) -> Option<String> {
    let (_, call) = graph.unfolded_values(expr).find(|(_, node)| frame.partial_calls.contains(node))?;
    let name = &graph.dag.node(call).name;
    Some(format!(
        "`{name}` has left out the responses that nothing reads; `--inspect {}` computes all that its model can read",
        frame.iteration
    ))
}

/// The part of a batch that is recorded.
#[derive(Default)]
struct RowSelection {
    /// Positions in the batch, ascending.
    rows: BatchRows,
    /// For each row axis, the row to show first, as an index into `rows`.
    focus: BTreeMap<AxisId, usize>,
    token_limit: Option<usize>,
}

impl RowSelection {
    /// As many whole rows as fit into `budget` numbers. If not even one does, its responses are truncated.
    fn within(budget: usize, named: &NamedValues) -> Result<RowSelection> {
        let budget = budget / named.frame.rows.len().max(1);
        let mut selection = RowSelection::default();
        for axis in named.frame.rows.keys().copied() {
            let mut candidates = rows_by_priority(named, axis)?;
            let costs = row_costs(named, axis)?;

            let mut total = 0;
            let mut count: usize = 0;
            for row in candidates.iter().take(MAX_ROWS) {
                total += costs[*row].total;
                if total > budget {
                    break;
                }
                count += 1;
            }
            if let (0, Some(first)) = (count, candidates.first()) {
                let limit = (budget / costs[*first].per_position.max(1)).max(1);
                selection.token_limit = Some(selection.token_limit.map_or(limit, |earlier| earlier.min(limit)));
            }

            candidates.truncate(count.max(1));
            // The focus is the row of highest priority, at the index that it has after sorting.
            let focus = candidates.iter().filter(|row| **row < candidates[0]).count();
            selection.focus.insert(axis, focus);
            candidates.sort_unstable();
            selection.rows.insert(axis, candidates);
        }
        Ok(selection)
    }
}

/// The positions that can be recorded: the one at fault, then those that the loss pushes, then the others.
fn rows_by_priority(named: &NamedValues, axis: AxisId) -> Result<Vec<usize>> {
    let env = &named.frame.env;
    let mut pushes = vec![0.0; named.frame.rows[&axis].len()];
    for entry in named.entries.iter().filter(|entry| entry.kind == ValueKind::Push) {
        let push = &env.values[&entry.id];
        let Some(rows) = push.axes.iter().copied().find(|push_axis| named.graph.origin(*push_axis) == axis) else {
            continue;
        };
        let magnitudes = Value::num(push.axes.clone(), &push.tensor()?.f_abs()?);
        for (total, magnitude) in pushes.iter_mut().zip(expr::sum_by_row(&magnitudes, rows, axis, &env.shapes)?) {
            *total += magnitude;
        }
    }

    let calls = named.update.iter().flat_map(|update| update.train.forwards.iter().zip(&update.computed));
    let calls =
        Vec::from_iter(calls.filter(|(call, _)| named.graph.origin(named.graph.rollout(call.rollout).rows) == axis));
    let is_at_fault = |row: usize| named.failed_row == Some((axis, row));
    let has_outputs = |row: &usize| calls.is_empty() || calls.iter().any(|(_, computed)| computed.contains(row));
    let mut rows = Vec::from_iter((0..pushes.len()).filter(|row| has_outputs(row) || is_at_fault(*row)));

    let notable = NOTABLE_PUSH * pushes.iter().copied().fold(0.0, f64::max);
    rows.sort_by_key(|row| (!is_at_fault(*row), pushes[*row] < notable));
    Ok(rows)
}

/// The numbers that one row adds to a record.
#[derive(Clone, Default)]
struct RowCost {
    total: usize,
    /// The numbers that one token of each of the row's responses adds.
    per_position: usize,
}

fn row_costs(named: &NamedValues, axis: AxisId) -> Result<Vec<RowCost>> {
    let NamedValues { graph, frame, .. } = named;
    let mut costs = vec![RowCost::default(); frame.rows[&axis].len()];
    for id in rollout_ids(graph, frame).filter(|id| graph.origin(graph.rollout(*id).rows) == axis) {
        let declared = graph.rollout(id);
        let is_per_token = |entry: &&NamedValue| {
            let last = frame.env.values[&entry.id].axes.last();
            last.is_some_and(|last| graph.origin(*last) == graph.origin(declared.tokens))
        };
        // A token's text and its id count as two numbers.
        let per_token = 2 + named.entries.iter().filter(is_per_token).count();

        let infos = &frame.rollouts[&id].infos;
        let positions = frame.env.shapes.positions(declared.rows, axis)?;
        for (response, info) in infos.iter().enumerate() {
            // All rows have equally many responses, which are consecutive.
            let row = response * positions.len() / infos.len();
            let cost = &mut costs[positions[row]];
            cost.total += info.tokens * per_token + named.entries.len() + responses::context_cost(info);
            cost.per_position += per_token;
        }
    }
    Ok(costs)
}

/// The rollouts of a frame, in the program's order.
fn rollout_ids<'a>(graph: &Graph, frame: &'a Frame) -> impl Iterator<Item = RolloutId> + use<'a> {
    (0..graph.rollouts.len() as u32).map(RolloutId).filter(|id| frame.rollouts.contains_key(id))
}

fn is_numeric(value: &Value) -> bool {
    matches!(value.data, Data::Num(_) | Data::Bool(_))
}

fn recorded_value(
    graph: &Graph,
    frame: &Frame,
    entry: &NamedValue,
    token_limit: usize,
    has_gradient: &[bool],
) -> Result<RecordedValue> {
    let shapes = &frame.env.shapes;
    let value = &frame.env.values[&entry.id];
    let is_tokens = |axis: &AxisId| {
        graph.rollouts.iter().any(|rollout| rollout.tokens == graph.origin(*axis) || rollout.tokens == *axis)
    };

    let mut json = eval::write(value, entry.elem, shapes)?;
    if value.axes.last().is_some_and(is_tokens) {
        shorten(&mut json, value.axes.len(), token_limit);
        json = with_all_sequences(json, &value.axes, shapes)?;
    }

    let reduction = if entry.kind == ValueKind::Push { Reduce::Sum } else { Reduce::Mean };
    let reduced = if is_numeric(value) { expr::along_sequence(value, reduction, shapes)? } else { None };

    let describes = |id: &RolloutId| {
        let rollout = graph.rollout(*id);
        let is_rollout_axis = |axis: &AxisId| {
            let is_steps = !is_tokens(axis) && shapes.ragged(*axis).is_some();
            rollout.axes().contains(axis) || rollout.tokens == *axis || is_steps
        };
        // A member of the steps of a rollout also describes the whole responses.
        let is_owner =
            entry.rollout.is_none_or(|owner| owner == *id || graph.steps(graph.rollout(owner).rows).is_some());
        is_owner && !value.axes.is_empty() && value.axes.iter().all(is_rollout_axis)
    };

    let sources = source_rollouts(graph, entry.expr.into_iter().flat_map(|id| expr::values_read(graph, id)));
    Ok(RecordedValue {
        sources: sources.into_iter().map(|id| graph.rollout(id).name.clone()).collect(),
        has_gradient: entry.expr.and_then(|id| has_gradient.get(id.0 as usize)) == Some(&true),
        reads_score: Some(entry.expr.is_some_and(|id| expr::reads_score(graph, id))),
        name: entry.name.clone(),
        kind: entry.kind,
        elem: entry.elem,
        axes: value.axes.iter().map(|axis| graph.axis(*axis).name.clone()).collect(),
        rollouts: rollout_ids(graph, frame).filter(describes).map(|id| graph.rollout(id).name.clone()).collect(),
        value: json,
        per_response: reduced.map(|reduced| eval::write(&reduced, Elem::Float, shapes)).transpose()?,
    })
}

/// Truncates the lists at `depth`, and rounds their numbers to nine digits, which identify any f32.
fn shorten(json: &mut Json, depth: usize, limit: usize) {
    match json {
        Json::Array(items) if depth > 0 => {
            if depth == 1 {
                items.truncate(limit);
            }
            items.iter_mut().for_each(|item| shorten(item, depth - 1, limit));
        }
        Json::Number(number) if number.is_f64() => {
            *json = number.as_f64().and_then(|number| format!("{number:.8e}").parse::<f64>().ok()).into();
        }
        _ => {}
    }
}

/// Joins the nested lists of all ranks on the first. Each has empty lists for the responses of the others.
fn with_all_sequences(local: Json, axes: &[AxisId], shapes: &Shapes) -> Result<Json> {
    fn fill(joined: &mut Json, part: Json) {
        match (joined, part) {
            (Json::Array(joined), Json::Array(part)) if joined.is_empty() => *joined = part,
            (Json::Array(joined), Json::Array(part)) => {
                joined.iter_mut().zip(part).for_each(|(joined, part)| fill(joined, part))
            }
            _ => {}
        }
    }

    let Some(section) = shapes.sharded(axes).and(shapes.ranks()) else {
        return Ok(local);
    };
    let mut joined = Json::Array(vec![]);
    gather_json(section, vec![local], 0)?.into_iter().for_each(|part| fill(&mut joined, part));
    Ok(joined)
}
