//! M137: a prompt contains the column that its responses are compared with.

use std::collections::BTreeSet;

use super::analysis::Analysis;
use crate::diag::{Code, Diagnostic};
use crate::graph::{Binary, Elem, ExprRef, Node, NodeKind, Op, RolloutId, Selection, TextOp, ValueId};

pub(super) fn check(analysis: &Analysis) -> Vec<Diagnostic> {
    analysis.prompts().filter_map(|(node, prompt)| leaked_answer(analysis, node, prompt)).collect()
}

fn leaked_answer(analysis: &Analysis, node: &Node, prompt: ExprRef) -> Option<Diagnostic> {
    let NodeKind::Generate { rollout, .. } = node.kind else { return None };
    let columns = shown_columns(analysis, prompt);
    let is_answer = |column: ValueId| {
        if ANSWERS.contains(&analysis.value_name(column)) {
            is_compared(analysis, rollout, column) || is_scored(analysis, rollout, column)
        } else {
            // If a prompt is a single column, repeating part of it may be the task.
            columns.len() > 1 && is_compared(analysis, rollout, column)
        }
    };
    let answer = analysis.value_name(columns.iter().copied().find(|column| is_answer(*column))?);

    // Sampling with a hint and training without it is deliberate.
    let is_reprompted = analysis.prompts().any(|(other, _)| match other.kind {
        NodeKind::Select { from, by: Selection::Prompt { .. }, .. } => from == rollout,
        _ => false,
    });
    if is_reprompted {
        return None;
    }

    let span = analysis.word(node.span, answer).unwrap_or(node.span);
    let message =
        format!("the prompt contains `{answer}`, which is used to score `{}`: copying is rewarded", node.name);
    let help = "remove it from the prompt; to show a hint only to a teacher, use `logp(teacher, roll, prompt: …)`";
    Some(Diagnostic::warning(Code::AnswerInPrompt, span, message).help(help))
}

/// Common column names for the correct answer.
const ANSWERS: [&str; 6] = ["answer", "solution", "ground_truth", "gold", "target", "label"];

/// The columns whose text is in a prompt.
fn shown_columns(analysis: &Analysis, prompt: ExprRef) -> BTreeSet<ValueId> {
    let mut seen = BTreeSet::new();
    let mut columns = BTreeSet::new();
    let mut pending = vec![prompt];
    while let Some(e) = pending.pop() {
        let expr = analysis.graph.expr(analysis.bound(e));
        let is_new = seen.insert(e);
        if !is_new || !matches!(expr.ty.elem, Elem::Text | Elem::Chat) {
            continue;
        }
        match expr.op {
            Op::Value(v) if analysis.is_column(v) => {
                columns.insert(v);
            }
            Op::Value(_) => {}
            // An extracted part may be a deliberate hint.
            Op::OnText(TextOp::Extract) => {}
            _ => pending.extend(&expr.args),
        }
    }
    columns
}

fn reads_response(analysis: &Analysis, e: ExprRef, rollout: RolloutId) -> bool {
    analysis
        .leaves(e)
        .iter()
        .any(|v| analysis.member(*v).is_some_and(|(source, member)| source == rollout && member.is_text()))
}

/// Whether the program compares the rollout's text with `column`.
fn is_compared(analysis: &Analysis, rollout: RolloutId, column: ValueId) -> bool {
    let are_response_and_column =
        |a: ExprRef, b: ExprRef| reads_response(analysis, a, rollout) && analysis.leaves(b) == [column].into();
    analysis.graph.exprs.iter().any(|e| {
        matches!(
            e.op,
            Op::Binary(Binary::Eq | Binary::Ne | Binary::Sub)
                | Op::OnText(TextOp::Contains | TextOp::StartsWith | TextOp::EndsWith)
        ) && (are_response_and_column(e.args[0], e.args[1]) || are_response_and_column(e.args[1], e.args[0]))
    })
}

/// Whether a reward call receives both the rollout's text and `column`.
fn is_scored(analysis: &Analysis, rollout: RolloutId, column: ValueId) -> bool {
    analysis.graph.dag.order().any(|id| match &analysis.graph.dag.node(id).kind {
        NodeKind::Reward { args, .. } => {
            args.iter().any(|arg| reads_response(analysis, *arg, rollout))
                && args.iter().any(|arg| analysis.leaves(*arg).contains(&column))
        }
        _ => false,
    })
}
