//! M109: division by a standard deviation that can be 0.

use super::analysis::Analysis;
use crate::diag::{Code, Diagnostic};
use crate::graph::{Binary, ExprRef, Op, Reduce};

pub(super) fn check(analysis: &Analysis) -> Vec<Diagnostic> {
    let mut found = vec![];
    for (i, expr) in analysis.graph.exprs.iter().enumerate() {
        let Op::Binary(Binary::Div) = expr.op else {
            continue;
        };
        let divisor = expr.args[1];
        let Op::Reduce { op: Reduce::Std | Reduce::Var, .. } = analysis.graph.expr(divisor).op else {
            continue;
        };
        let at = analysis.program_span(ExprRef(i as u32));
        let by = analysis.program_span(divisor);
        found.push(
            Diagnostic::warning(
                Code::UnguardedDivision,
                at,
                format!("{} is 0 when all entries are equal", analysis.quote(by)),
            )
            .help("add a small constant to the divisor, such as `+ 1e-4`"),
        );
    }
    found
}
