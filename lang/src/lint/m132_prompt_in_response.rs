//! M132: a response that repeats its prompt.

use super::analysis::Analysis;
use crate::diag::{Code, Diagnostic};
use crate::graph::{ExprRef, NodeKind, Op, TextOp};

pub(super) fn check(analysis: &Analysis) -> Vec<Diagnostic> {
    let mut found = vec![];
    for id in analysis.graph.dag.order() {
        let node = analysis.graph.dag.node(id);
        let NodeKind::Answer { prompt, text, .. } = &node.kind else {
            continue;
        };
        let beginning = analysis.graph.expr(analysis.bound(*prompt));
        let begins = matches!(beginning.op, Op::OnText(TextOp::CommonPrefix | TextOp::Opening));
        let whole = analysis.bound(*text);
        if !begins || !beginning.args.iter().any(|a| analysis.bound(*a) == whole) {
            continue;
        }
        let name = |e: ExprRef| match analysis.graph.expr(e).op {
            Op::Value(v) => analysis.value_name(v).to_string(),
            _ => "…".into(),
        };
        let p = name(*prompt);
        let text = name(*text);
        let at = analysis.word(node.span, &text).unwrap_or(node.span);
        found.push(
            Diagnostic::warning(
                Code::PromptInResponse,
                at,
                format!("`{text}` begins with the prompt, which would be learnt as part of the response"),
            )
            .help(format!("`remove_prefix({text}, {p})` removes the prompt")),
        );
    }
    found
}
