//! L009: a param without a doc line.

use super::analysis::Analysis;
use crate::diag::Level;
use crate::diag::{Code, Diagnostic};

pub(super) fn check(analysis: &Analysis) -> Vec<Diagnostic> {
    let undocumented = analysis.graph.params.iter().filter(|param| param.doc.trim().is_empty());
    undocumented
        .map(|param| {
            let mut diagnostic = Diagnostic::warning(
                Code::UndocumentedParam,
                param.span,
                format!("`{}` has no doc comment, so `--help` will not describe it", param.name),
            )
            .help("describe it in a `/// …` comment on the line above");
            diagnostic.level = Level::Hint;
            diagnostic
        })
        .collect()
}
