//! L009: a param without a doc line.

use super::analysis::Analysis;
use crate::diag::Level;
use crate::diag::{Code, Diagnostic};

pub(super) fn check(analysis: &Analysis) -> Vec<Diagnostic> {
    let bare = analysis.graph.params.iter().filter(|p| p.doc.trim().is_empty());
    bare.map(|p| {
        let mut d = Diagnostic::warning(
            Code::UndocumentedParam,
            p.span,
            format!("`{}` has no doc comment, so `--help` will not describe it", p.name),
        )
        .help("describe it in a `/// …` comment on the line above");
        d.level = Level::Hint;
        d
    })
    .collect()
}
