//! M109: division by a standard deviation that can be 0.

use super::analysis::Analysis;
use crate::diag::{Code, Diagnostic};
use crate::graph::{Binary, ExprRef, Op, Reduce};

pub(super) fn check(analysis: &Analysis) -> Vec<Diagnostic> {
    let mut diagnostics = vec![];
    for (i, expr) in analysis.graph.exprs.iter().enumerate() {
        let Op::Binary(Binary::Div) = expr.op else {
            continue;
        };
        let divisor = expr.args[1];
        let Op::Reduce { op: Reduce::Std | Reduce::Var, .. } = analysis.graph.expr(divisor).op else {
            continue;
        };

        let span = analysis.program_span(ExprRef(i as u32));
        let divisor_span = analysis.program_span(divisor);
        diagnostics.push(
            Diagnostic::warning(
                Code::UnguardedDivision,
                span,
                format!("{} is 0 when all entries are equal", analysis.quote(divisor_span)),
            )
            .help("add a small constant to the divisor, such as `+ 1e-4`"),
        );
    }
    diagnostics
}
