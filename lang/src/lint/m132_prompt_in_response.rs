//! M132: a response that repeats its prompt.

use super::analysis::Analysis;
use crate::diag::{Code, Diagnostic};
use crate::graph::{ExprRef, NodeKind, Op, TextOp};

pub(super) fn check(analysis: &Analysis) -> Vec<Diagnostic> {
    let mut diagnostics = vec![];
    for id in analysis.graph.dag.order() {
        let node = analysis.graph.dag.node(id);
        let NodeKind::Answer { prompt, text, .. } = &node.kind else {
            continue;
        };
        let prompt_expr = analysis.graph.expr(analysis.bound(*prompt));
        let is_prefix = matches!(prompt_expr.op, Op::OnText(TextOp::CommonPrefix | TextOp::Opening));
        let response = analysis.bound(*text);
        if !is_prefix || !prompt_expr.args.iter().any(|a| analysis.bound(*a) == response) {
            continue;
        }

        let name = |e: ExprRef| match analysis.graph.expr(e).op {
            Op::Value(v) => analysis.value_name(v).to_string(),
            _ => "…".into(),
        };
        let prompt_name = name(*prompt);
        let text = name(*text);
        let span = analysis.word(node.span, &text).unwrap_or(node.span);
        diagnostics.push(
            Diagnostic::warning(
                Code::PromptInResponse,
                span,
                format!("`{text}` begins with the prompt, which would be learnt as part of the response"),
            )
            .help(format!("`remove_prefix({text}, {prompt_name})` removes the prompt")),
        );
    }
    diagnostics
}
