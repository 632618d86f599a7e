//! M134: a value parsed from a response may be none, and reaches a loss, a state or a prompt.
//!
//! A *cause* is a call of `number`, `last_number` or `extract` that can give none. Causes are propagated from operands
//! to their users, until a condition *guards* them by testing the parsed value or its text. A cause is reported if it
//! arrives at a *sink*, an expression where none ends the run.

use std::collections::{BTreeMap, BTreeSet};

use super::analysis::Analysis;
use crate::diag::{Code, Diagnostic};
use crate::graph::{Binary, Elem, ExprRef, NodeKind, Op, Reduce, TextOp, Unary, ValueId};

pub(super) fn check(analysis: &Analysis) -> Vec<Diagnostic> {
    let graph = analysis.graph;
    let causes = causes(analysis, &pooled_causes(analysis));

    // Each expression that must not be none, with the condition that guards it and its name in the message.
    let mut sinks: Vec<(ExprRef, Option<ExprRef>, &str)> =
        analysis.trains().map(|(train, _)| (train.loss, train.condition, "the loss")).collect();
    sinks.extend(analysis.prompts().map(|(_, prompt)| (prompt, None, "a prompt")));
    sinks.extend(graph.kinds().filter_map(|kind| Some((kind.start().keep?, None, "`keep:`"))));
    for id in graph.dag.order() {
        if let NodeKind::Next { expr, .. } = graph.dag.node(id).kind {
            sinks.push((expr, None, "a state"));
        }
    }

    let mut diagnostics = vec![];
    let mut reported = BTreeSet::new();
    for (root, condition, sink) in sinks {
        for cause in &causes[root.0 as usize] {
            let is_guarded = condition.is_some_and(|condition| graph.unfolded(condition).contains(cause));
            if is_guarded || reported.contains(cause) {
                continue;
            }
            reported.insert(*cause);

            let (missing, default) =
                if graph.expr(*cause).ty.elem == Elem::Text { ("match", "\"\"") } else { ("number", "0") };
            let message = format!("without a {missing} this is none, which reaches {sink} and ends the run");
            let help = if is_compared(analysis, &causes, *cause) {
                format!(
                    "give this use alone a default, in a second call with `otherwise: {default}`; in the key or comparison, a default would count as an answer"
                )
            } else {
                format!("give a default as the last argument: `otherwise: {default}`")
            };
            diagnostics.push(Diagnostic::warning(Code::NoneInLoss, analysis.program_span(*cause), message).help(help));
        }
    }
    diagnostics
}

/// Whether a parse is also a key or a side of `==`, where none must stay distinct from every answer.
fn is_compared(analysis: &Analysis, causes: &[BTreeSet<ExprRef>], cause: ExprRef) -> bool {
    let compared = analysis.graph.exprs.iter().flat_map(|expr| match expr.op {
        Op::Keyed { .. } => &expr.args[1..],
        Op::Binary(Binary::Eq) if expr.args[0] != expr.args[1] => &expr.args[..],
        _ => &[],
    });
    compared.map(|e| &causes[e.0 as usize]).any(|operand_causes| operand_causes.contains(&cause))
}

/// The causes of none that `append` stores in pool columns, unless its condition guards them.
fn pooled_causes(analysis: &Analysis) -> BTreeMap<ValueId, BTreeSet<ExprRef>> {
    let graph = analysis.graph;
    let mut by_column = BTreeMap::new();
    for (writer, reader) in graph.kinds().flat_map(|a| graph.kinds().map(move |b| (a, b))) {
        let (data, columns) = match reader {
            NodeKind::Load { data, columns, .. } => (data, &columns[..]),
            NodeKind::Latest { of, value, .. } => (&of.data, &[(of.column, *value)][..]),
            _ => continue,
        };
        if let NodeKind::Append(append) = writer
            && append.data == *data
        {
            let causes = causes(analysis, &BTreeMap::new());
            let guarded = graph.unfolded(append.condition);
            for (column, value) in columns {
                let stored_causes = append
                    .values
                    .iter()
                    .filter(|(written, ..)| written == column)
                    .flat_map(|(_, e, _)| &causes[e.0 as usize]);
                by_column.insert(
                    *value,
                    stored_causes
                        .copied()
                        .filter(|e| !guarded.contains(e) && !guards_text(analysis, append.condition, *e))
                        .collect(),
                );
            }
        }
    }
    by_column
}

/// For every expression, the parses of generated text that can make it none.
fn causes(analysis: &Analysis, pooled: &BTreeMap<ValueId, BTreeSet<ExprRef>>) -> Vec<BTreeSet<ExprRef>> {
    let graph = analysis.graph;
    let mut causes: Vec<BTreeSet<ExprRef>> = vec![];
    for (e, expr) in (0..).map(ExprRef).zip(&graph.exprs) {
        let causes_in = |args: &[ExprRef]| -> BTreeSet<ExprRef> {
            args.iter().filter_map(|arg| causes.get(arg.0 as usize)).flatten().copied().collect()
        };
        // A condition that reads the cause is assumed to guard it.
        let unguarded_by = |condition: ExprRef| {
            let mut remaining = causes_in(&expr.args);
            remaining.retain(|cause| {
                !graph.unfolded(condition).contains(cause) && !guards_text(analysis, condition, *cause)
            });
            remaining
        };

        causes.push(match expr.op {
            _ if expr.ty.elem == Elem::Bool => BTreeSet::new(),
            Op::OnText(TextOp::Number | TextOp::LastNumber | TextOp::Extract) if may_fail(analysis, e) => [e].into(),
            Op::Value(v) => pooled.get(&v).cloned().unwrap_or_else(|| causes_in(analysis.definition(v).as_slice())),
            Op::Select => {
                // A comparison with none is false. So unless the condition is negated, it guards only the `then`
                // branch, and the causes in the `else` branch remain.
                let is_negated = graph
                    .unfolded(expr.args[0])
                    .iter()
                    .any(|e| matches!(graph.expr(*e).op, Op::Unary(Unary::Not) | Op::Reduce { op: Reduce::Count, .. }));
                let mut unguarded = unguarded_by(expr.args[0]);
                if !is_negated {
                    unguarded.extend(causes_in(&expr.args[2..]));
                }
                unguarded
            }
            Op::Restrict(_) => unguarded_by(expr.args[1]),
            // A keyed reduction skips elements whose key is none. That removes the causes which the key shares.
            Op::Keyed { .. } => &causes_in(&expr.args[..1]) - &causes_in(&expr.args[1..]),
            Op::Top { .. } => causes_in(&expr.args[..1]),
            Op::Len(_) | Op::Reduce { op: Reduce::Count | Reduce::Argmax, .. } | Op::OnText(TextOp::Reply) => {
                BTreeSet::new()
            }
            _ => causes_in(&expr.args),
        });
    }
    causes
}

/// Whether a `number`, `last_number` or `extract` of generated text can give none.
fn may_fail(analysis: &Analysis, e: ExprRef) -> bool {
    let pattern = analysis.graph.expr(e).args.get(1).map(|p| &analysis.graph.expr(*p).op);
    let always_matches =
        || matches!(pattern, Some(Op::Text(p)) if regex::Regex::new(p).is_ok_and(|regex| regex.is_match("")));

    // A numeric default counts as a guard, as in `number(extract(t, "([0-9]+)", otherwise: "0"))`
    let text = analysis.graph.expr(analysis.bound(analysis.graph.expr(e).args[0]));
    if text.op == Op::Select && matches!(&analysis.graph.expr(text.args[2]).op, Op::Text(t) if t.parse::<f64>().is_ok())
    {
        return false;
    }

    // D322 checks columns against the actual rows.
    analysis.leaves(e).iter().any(|v| !analysis.is_column(*v)) && !always_matches()
}

/// Whether a condition tests the text that `cause` parses, as in `if matches(t, "[0-9]") then last_number(t) else 0`.
fn guards_text(analysis: &Analysis, condition: ExprRef, cause: ExprRef) -> bool {
    let read = analysis.graph.unfolded(cause);
    analysis
        .graph
        .unfolded(condition)
        .into_iter()
        .map(|e| analysis.graph.expr(e))
        .any(|e| e.op == Op::OnText(TextOp::Matches) && read.contains(&e.args[0]))
}
