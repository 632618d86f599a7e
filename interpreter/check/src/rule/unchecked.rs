//! D323: prompts, responses and conditions that a row does not determine, so that no other rule can check them.

use rlhf_lang::diag::Diagnostic;
use rlhf_lang::graph::show::formula;
use rlhf_lang::graph::{ExprRef, Graph, NodeKind, Op, Scope};

use crate::finding::Subject;
use crate::view::View;

/// One hint for each, which names the first operand that only a run has.
pub fn check(graph: &Graph, view: &View) -> Vec<Diagnostic> {
    let hint = |what: String, span, unknown| {
        let message = format!("{what}: `{}` is only known at run time", formula(graph, unknown));
        Diagnostic::hint("D323", span, message)
    };
    let mut found = Vec::from_iter(graph.loads(Scope::Step).filter_map(|(data, _, filter)| {
        let unknown = view.filters[data.0 as usize].as_ref()?.unknown()?;
        let what = "this condition cannot be checked in full".into();
        let help = "every row that could meet it is checked as if it did";
        Some(hint(what, graph.expr(filter?).span, unknown).help(help))
    }));
    for (index, call) in view.calls.iter().enumerate() {
        let parts = [("prompt", Subject::Prompt(index)), ("response", Subject::Response(index))];
        for ((part, subject), unknown) in parts.into_iter().zip(call.unknown) {
            let what = format!("the {part} of `{}` is not checked", call.name);
            let help = "if it is too long or does not fit the chat template, the run reports it";
            found.extend(
                unknown.filter(|e| !is_generated(graph, *e)).map(|e| hint(what, view.span(subject), e).help(help)),
            );
        }
    }
    found
}

/// Whether a text comes from a model or a pool. Nobody expects it to be checked, so it gets no hint.
fn is_generated(graph: &Graph, e: ExprRef) -> bool {
    let mut makers = graph.unfolded(e).into_iter().filter_map(|part| match graph.expr(part).op {
        Op::Value(value) => graph.node_of(value),
        _ => None,
    });
    makers.any(|id| match &graph.dag.node(id).kind {
        NodeKind::Load { data, .. } => graph.pool(*data).is_some(),
        kind => kind.rollout().is_some(),
    })
}
