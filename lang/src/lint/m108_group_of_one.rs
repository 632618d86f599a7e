//! M108: the variance of a group of one, or its deviation from its own mean.

use super::analysis::Analysis;
use crate::diag::{Code, Diagnostic};
use crate::graph::{AxisId, AxisSize, Binary, Expr, ExprRef, Op, Reduce};

pub(super) fn check(analysis: &Analysis) -> Vec<Diagnostic> {
    let mut diagnostics = vec![];
    for (i, expr) in analysis.graph.exprs.iter().enumerate() {
        diagnostics.extend(minus_own_mean(analysis, i, expr));

        let Op::Reduce { op, axes, biased } = &expr.op else {
            continue;
        };
        let has_one_entry = |a: &AxisId| analysis.graph.axis(*a).size == AxisSize::Fixed(1);
        if !op.properties().is_spread || *biased || !axes.iter().all(has_one_entry) {
            continue;
        }

        let names: Vec<&str> = axes.iter().map(|a| analysis.graph.axis(*a).name.as_str()).collect();
        let axis = names.join(", ");
        let introduced = analysis.graph.axis(axes[0]).span;
        diagnostics.push(
            Diagnostic::error(
                Code::GroupOfOne,
                analysis.program_span(ExprRef(i as u32)),
                format!("`{axis}` has only one entry, so its variance is undefined: this divides 0 by 0"),
            )
            .label(introduced, "one entry")
            .help("at least two are needed"),
        );
    }
    diagnostics
}

/// `r - mean(r, G)` where `G` has one entry.
fn minus_own_mean(analysis: &Analysis, i: usize, expr: &Expr) -> Option<Diagnostic> {
    let Op::Binary(Binary::Sub) = expr.op else {
        return None;
    };
    let Op::Reduce { op: Reduce::Mean, axes, .. } = &analysis.graph.expr(expr.args[1]).op else {
        return None;
    };

    let has_one_entry = |a: &AxisId| analysis.graph.axis(*a).size == AxisSize::Fixed(1);
    // If it is divided by the standard deviation, that is reported instead.
    let is_divided = analysis.users[i].iter().any(|u| {
        let user = analysis.graph.expr(*u);
        matches!(user.op, Op::Binary(Binary::Div)) && user.args[0].0 as usize == i
    });
    if analysis.graph.expr(expr.args[1]).args[0] != expr.args[0] || !axes.iter().all(has_one_entry) || is_divided {
        return None;
    }

    let axis = &analysis.graph.axis(axes[0]).name;
    Some(
        Diagnostic::error(
            Code::GroupOfOne,
            analysis.program_span(ExprRef(i as u32)),
            format!("`{axis}` has only one entry, which equals its mean: this is always 0"),
        )
        .label(analysis.graph.axis(axes[0]).span, "one entry")
        .help("at least two are needed"),
    )
}
