//! M131: a model that is trained without the chat template and evaluated with it, or vice versa.

use super::analysis::Analysis;
use crate::diag::{Code, Diagnostic};
use crate::graph::{Elem, ExprRef, ModelId, NodeKind, Op, Scope, TextOp};
use crate::source::Span;

/// A `generate`.
struct Call {
    model: ModelId,
    in_step: bool,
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
                    in_step: node.scope == Scope::Step,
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
    let mismatches = plain.filter_map(|call| {
        let mut others = calls.iter().filter(|c| c.model == call.model);
        // A block that uses both forms does so deliberately.
        let block_is_plain = others.clone().all(|c| c.in_step != call.in_step || !c.chat);
        if !block_is_plain {
            return None;
        }
        let other = others.find(|c| c.chat)?;
        Some((call, other))
    });
    mismatches.map(|(call, other)| diagnostic(analysis, call, other)).chain(system_mismatches(analysis)).collect()
}

/// The `system:` message of a prompt.
#[derive(Clone, Copy, PartialEq)]
enum SystemMessage<'g> {
    Absent,
    Constant(&'g str),
    Computed,
}

impl<'g> SystemMessage<'g> {
    fn of(analysis: &Analysis<'g>, prompt: ExprRef) -> Self {
        let graph = analysis.graph;
        let mut parts = graph.unfolded(prompt).into_iter().map(|e| graph.expr(e));
        let Some(system) = parts.find(|part| part.op == Op::OnText(TextOp::System)) else { return Self::Absent };
        match &graph.expr(system.args[0]).op {
            Op::Text(text) => Self::Constant(text),
            _ => Self::Computed,
        }
    }

    /// Whether two messages can be equal at run time.
    fn may_equal(self, other: Self) -> bool {
        self == other
            || matches!((self, other), (Self::Computed, Self::Constant(_)) | (Self::Constant(_), Self::Computed))
    }
}

/// A call that applies the chat template to a question from a dataset.
struct ChatCall<'g> {
    model: ModelId,
    in_step: bool,
    system: SystemMessage<'g>,
    span: Span,
}

/// M131 for the evaluations of a model, if none shares its `system:` message with a prompt of the step.
fn system_mismatches(analysis: &Analysis) -> Vec<Diagnostic> {
    let graph = analysis.graph;
    let calls = analysis.prompts().filter_map(|(node, prompt)| {
        let (NodeKind::Generate { model, chat: true, .. } | NodeKind::Answer { model, chat: true, .. }) = node.kind
        else {
            return None;
        };
        // Skip judge prompts, and chats from a dataset, which may have their own system message.
        let is_question =
            analysis.leaves(prompt).iter().all(|v| analysis.is_column(*v) && graph.value(*v).ty.elem != Elem::Chat);
        is_question.then(|| ChatCall {
            model,
            in_step: node.scope == Scope::Step,
            system: SystemMessage::of(analysis, prompt),
            span: node.span,
        })
    });
    let (step_calls, evals): (Vec<_>, Vec<_>) = calls.partition(|call| call.in_step);
    let is_evaluated =
        |call: &ChatCall| evals.iter().any(|eval| eval.model == call.model && call.system.may_equal(eval.system));

    let mut diagnostics = vec![];
    for eval in &evals {
        let mut same_model = step_calls.iter().filter(|call| call.model == eval.model);
        if same_model.clone().any(is_evaluated) {
            continue;
        }
        let Some(trained) = same_model.next() else { continue };

        let (here, there) = match (eval.system, trained.system) {
            (SystemMessage::Absent, _) => ("without", "with"),
            (_, SystemMessage::Absent) => ("with", "without"),
            _ => ("with", "with another"),
        };
        let name = analysis.model_name(eval.model);
        let message = format!("`{name}` is evaluated {here} a `system:` message and trained {there} one");
        diagnostics.push(
            Diagnostic::warning(Code::TemplateMismatch, eval.span, message)
                .label(trained.span, "in training")
                .help("use the same message in both, for example from a `param`"),
        );
    }
    diagnostics
}

fn diagnostic(analysis: &Analysis, call: &Call, other: &Call) -> Diagnostic {
    let prompt_span = analysis.operand(call.prompt, call.span);
    let span = prompt_span.unwrap_or(call.span);
    let name = analysis.model_name(call.model);
    let message = format!("`{name}` samples without the chat template here and with it elsewhere");
    let warning =
        Diagnostic::warning(Code::TemplateMismatch, span, message).label(other.span, "with the chat template");
    match prompt_span {
        Some(_) => {
            let prompt = analysis.quote(span);
            warning.help(format!("use `chat({})` here too", prompt.trim_matches('`')))
        }
        None => warning,
    }
}
