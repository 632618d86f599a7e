//! M135: `{question}` in a prompt, where the column was meant.

use std::collections::BTreeSet;

use super::analysis::Analysis;
use crate::diag::{Code, Diagnostic};
use crate::graph::{NodeKind, Op};

pub(super) fn check(analysis: &Analysis) -> Vec<Diagnostic> {
    let graph = analysis.graph;
    let is_name = |word: &str| {
        let base = word.split('.').next().unwrap_or(word);
        let columns = graph
            .data
            .iter()
            .flat_map(|data| data.columns.iter().flat_map(|c| [&c.name, &c.source]).chain([&data.name]));
        columns
            .chain(graph.rollouts.iter().map(|r| &r.name))
            .chain(graph.params.iter().map(|p| &p.name))
            .chain(graph.values.iter().map(|v| &v.name))
            .any(|name| name == base)
    };

    // If the prompt also includes the question, `{answer}` is a format example for the model.
    let answer_is_example = analysis.prompts().all(|(node, prompt)| {
        let inputs = analysis.leaves(prompt);
        matches!(node.kind, NodeKind::Generate { .. })
            && !inputs.is_empty()
            && inputs.iter().all(|v| analysis.is_column(*v))
    });

    let parts: BTreeSet<_> =
        analysis.prompts().flat_map(|(node, _)| node.kind.exprs()).flat_map(|e| graph.unfolded(e)).collect();
    parts
        .into_iter()
        .filter_map(|e| {
            let Op::Text(text) = &graph.expr(e).op else {
                return None;
            };
            let name = text.match_indices('{').find_map(|(at, _)| {
                // `\boxed{answer}` is LaTeX.
                let is_tex_argument = text[..at].trim_end_matches(char::is_alphabetic).ends_with('\\');
                let word = text[at + 1..].split_once('}')?.0.trim();
                let is_intended = is_tex_argument || (word == "answer" && answer_is_example);
                (!is_intended && is_name(word)).then_some(word)
            })?;

            let diagnostic = Diagnostic::warning(
                Code::LiteralBraces,
                analysis.program_span(e),
                format!("`{{{name}}}` is not interpolated: every prompt contains it literally"),
            );
            Some(diagnostic.help(format!("join strings with `+`: `\"…\" + {name} + \"…\"`")))
        })
        .collect()
}
