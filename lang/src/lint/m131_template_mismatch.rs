//! M131: a model that is trained without the chat template and evaluated through it, or the other way.

use super::analysis::Analysis;
use crate::diag::Diagnostic;
use crate::graph::{ExprRef, ModelId, NodeKind, Scope};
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
            NodeKind::Generate {
                model,
                chat,
                prompt,
                ..
            } if analysis.graph.continued(*prompt).is_none() => Some(Call {
                model: *model,
                step: node.scope == Scope::Step,
                chat: *chat,
                prompt: *prompt,
                span: node.span,
            }),
            _ => None,
        }
    });
    let calls: Vec<Call> = calls.collect();
    let plain = calls.iter().filter(|call| !call.chat);
    let lone = plain.filter_map(|call| {
        let mut others = calls.iter().filter(|c| c.model == call.model);
        // One that does both in one place means it.
        let same = others.clone().all(|c| c.step != call.step || !c.chat);
        let other = others.find(|c| c.chat).filter(|_| same)?;
        Some((call, other))
    });
    lone.map(|(call, other)| told(analysis, call, other))
        .collect()
}

fn told(analysis: &Analysis, call: &Call, other: &Call) -> Diagnostic {
    let place = analysis.operand(call.prompt, call.span);
    let at = place.unwrap_or(call.span);
    let name = analysis.model_name(call.model);
    let message = format!("`{name}` samples without the chat template here and with it elsewhere");
    let d = Diagnostic::warning("M131", at, message).label(other.span, "through the template");
    match place {
        Some(_) => {
            let prompt = analysis.quote(at);
            d.help(format!("`chat({})` here too", prompt.trim_matches('`')))
        }
        None => d,
    }
}
