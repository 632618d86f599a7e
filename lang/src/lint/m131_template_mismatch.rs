//! M131: a model that is trained without the chat template and evaluated with it, or vice versa.

use super::analysis::Analysis;
use crate::diag::{Code, Diagnostic};
use crate::graph::{Elem, ExprRef, ModelId, NodeKind, Op, Scope, TextOp};
use crate::source::Span;

/// A `generate`.
struct Call {
    model: ModelId,
    step: bool,
    chat: bool,
    prompt: ExprRef,
    span: Span,
}

pub(super) fn check(analysis: &Analysis) -> Vec<Diagnostic> {
    let calls = analysis.graph.dag.order().filter_map(|id| {
        let node = analysis.graph.dag.node(id);
        match &node.kind {
            NodeKind::Generate { model, chat, prompt, .. } if analysis.graph.continued(*prompt).is_none() => {
                Some(Call {
                    model: *model,
                    step: node.scope == Scope::Step,
                    chat: *chat,
                    prompt: *prompt,
                    span: node.span,
                })
            }
            _ => None,
        }
    });
    let calls: Vec<Call> = calls.collect();
    let plain = calls.iter().filter(|call| !call.chat);
    let lone = plain.filter_map(|call| {
        let mut others = calls.iter().filter(|c| c.model == call.model);
        // A block that uses both forms does so deliberately.
        let same = others.clone().all(|c| c.step != call.step || !c.chat);
        let other = others.find(|c| c.chat).filter(|_| same)?;
        Some((call, other))
    });
    lone.map(|(call, other)| diagnostic(analysis, call, other)).chain(systems(analysis)).collect()
}

/// An evaluation that differs from all prompts of the step in its `system:` message.
fn systems(analysis: &Analysis) -> Vec<Diagnostic> {
    let graph = analysis.graph;
    let calls = analysis.prompts().filter_map(|(node, prompt)| {
        let (NodeKind::Generate { model, chat: true, .. } | NodeKind::Answer { model, chat: true, .. }) = node.kind
        else {
            return None;
        };
        // Skip judge prompts, and chats from a dataset, which may have their own system message.
        let is_question =
            analysis.leaves(prompt).iter().all(|v| analysis.is_column(*v) && graph.value(*v).ty.elem != Elem::Chat);
        is_question.then(|| {
            (
                node,
                model,
                graph
                    .unfolded(prompt)
                    .iter()
                    .map(|e| graph.expr(*e))
                    .find(|part| part.op == Op::OnText(TextOp::System))
                    .map(|part| match &graph.expr(part.args[0]).op {
                        Op::Text(text) => Some(text),
                        _ => None,
                    }),
            )
        })
    });
    let (step, evals): (Vec<_>, Vec<_>) = calls.partition(|(node, ..)| node.scope == Scope::Step);
    evals
        .iter()
        .filter_map(|&(node, model, has)| {
            // A non-constant message may equal any other.
            let alike = |a: Option<Option<&String>>, b| a == b || a.zip(b).is_some_and(|(a, b)| a.and(b).is_none());
            let mut own = step.iter().filter(|call| call.1 == model);
            if own.clone().any(|call| evals.iter().any(|eval| eval.1 == model && alike(call.2, eval.2))) {
                return None;
            }
            let (trained, theirs) = own.next().map(|call| (call.0.span, call.2))?;
            let (here, there) = match (has, theirs) {
                (Some(_), Some(_)) => ("with", "with another"),
                (Some(_), None) => ("with", "without"),
                _ => ("without", "with"),
            };
            let message = format!(
                "`{}` is evaluated {here} a `system:` message and trained {there} one",
                analysis.model_name(model)
            );
            Some(
                Diagnostic::warning(Code::TemplateMismatch, node.span, message)
                    .label(trained, "in training")
                    .help("use the same message in both, for example from a `param`"),
            )
        })
        .collect()
}

fn diagnostic(analysis: &Analysis, call: &Call, other: &Call) -> Diagnostic {
    let place = analysis.operand(call.prompt, call.span);
    let at = place.unwrap_or(call.span);
    let name = analysis.model_name(call.model);
    let message = format!("`{name}` samples without the chat template here and with it elsewhere");
    let d = Diagnostic::warning(Code::TemplateMismatch, at, message).label(other.span, "with the chat template");
    match place {
        Some(_) => {
            let prompt = analysis.quote(at);
            d.help(format!("use `chat({})` here too", prompt.trim_matches('`')))
        }
        None => d,
    }
}
