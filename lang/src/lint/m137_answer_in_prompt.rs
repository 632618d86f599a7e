//! M137: a prompt contains the column that its responses are compared with.

use std::collections::BTreeSet;

use super::analysis::Analysis;
use crate::diag::{Code, Diagnostic};
use crate::graph::{Binary, Elem, ExprRef, NodeKind, Op, RolloutId, Selection, TextOp, ValueId};

pub(super) fn check(analysis: &Analysis) -> Vec<Diagnostic> {
    analysis.prompts().filter_map(|(node, prompt)| {
        let NodeKind::Generate { rollout, .. } = node.kind else { return None; };
        let shown = shown(analysis, prompt);
        let is_answer = |v: &&ValueId| {
            let is_named = ANSWERS.contains(&analysis.value_name(**v));
            // If a prompt is a single column, repeating part of it may be the task.
            (is_named || shown.len() > 1) && is_compared(analysis, rollout, **v) || is_named && is_scored(analysis, rollout, **v)
        };
        let answer = analysis.value_name(*shown.iter().find(is_answer)?);
        // Sampling with a hint and training without it is deliberate.
        if analysis.prompts().any(|(other, _)| matches!(other.kind, NodeKind::Select { from, by: Selection::Prompt { .. }, .. } if from == rollout)) { return None; }
        let message = format!("the prompt contains `{answer}`, which is used to score `{}`: copying is rewarded", node.name);
        Some(Diagnostic::warning(Code::AnswerInPrompt, analysis.word(node.span, answer).unwrap_or(node.span), message).help("remove it from the prompt; to show a hint only to a teacher, use `logp(teacher, roll, prompt: …)`"))
    }).collect()
}

/// Common column names for the correct answer.
const ANSWERS: [&str; 6] = ["answer", "solution", "ground_truth", "gold", "target", "label"];

/// The columns whose text is in a prompt.
fn shown(analysis: &Analysis, prompt: ExprRef) -> BTreeSet<ValueId> {
    let mut seen = BTreeSet::new();
    let mut found = BTreeSet::new();
    let mut open = vec![prompt];
    while let Some(e) = open.pop() {
        let expr = analysis.graph.expr(analysis.bound(e));
        match expr.op {
            _ if !seen.insert(e) || !matches!(expr.ty.elem, Elem::Text | Elem::Chat) => {}
            Op::Value(v) => found.extend(analysis.is_column(v).then_some(v)),
            // An extracted part may be a deliberate hint.
            Op::OnText(TextOp::Extract) => {}
            _ => open.extend(&expr.args),
        }
    }
    found
}

fn reads(analysis: &Analysis, e: ExprRef, rollout: RolloutId) -> bool {
    analysis
        .leaves(e)
        .iter()
        .any(|v| analysis.member(*v).is_some_and(|(own, member)| own == rollout && member.is_text()))
}

fn is_compared(analysis: &Analysis, rollout: RolloutId, column: ValueId) -> bool {
    let meet = |a: ExprRef, b: ExprRef| reads(analysis, a, rollout) && analysis.leaves(b) == [column].into();
    analysis.graph.exprs.iter().any(|e| {
        matches!(
            e.op,
            Op::Binary(Binary::Eq | Binary::Ne | Binary::Sub)
                | Op::OnText(TextOp::Contains | TextOp::StartsWith | TextOp::EndsWith)
        ) && (meet(e.args[0], e.args[1]) || meet(e.args[1], e.args[0]))
    })
}

fn is_scored(analysis: &Analysis, rollout: RolloutId, column: ValueId) -> bool {
    analysis.graph.dag.order().any(|id| match &analysis.graph.dag.node(id).kind {
        NodeKind::Reward { args, .. } => {
            args.iter().any(|arg| reads(analysis, *arg, rollout))
                && args.iter().any(|arg| analysis.leaves(*arg).contains(&column))
        }
        _ => false,
    })
}
