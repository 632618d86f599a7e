//! M130: a baseline over the responses to different prompts.

use super::analysis::Analysis;
use crate::diag::{Code, Diagnostic};
use crate::graph::{AxisSize, Binary, ExprRef, NodeKind, Op, Reduce};

pub(super) fn check(analysis: &Analysis) -> Vec<Diagnostic> {
    let graph = analysis.graph;
    // Pair each group axis with the other axes of its rollout. A mean that reduces one of those and keeps the group
    // axis averages the k-th responses of different prompts, which are unrelated.
    let groups = graph.dag.order().filter_map(|id| match &graph.dag.node(id).kind {
        NodeKind::Generate { rollout, .. } => {
            let roll = graph.rollout(*rollout);
            let group = roll.group?;
            Some(roll.axes().into_iter().filter(move |a| *a != group).map(move |a| (a, group)))
        }
        _ => None,
    });
    let groups: Vec<_> = groups.flatten().filter(|(_, g)| graph.axis(*g).size != AxisSize::Fixed(1)).collect();

    let mut diagnostics: Vec<Diagnostic> = vec![];
    for (i, expr) in graph.exprs.iter().enumerate() {
        let (Op::Binary(Binary::Sub), [x, mean]) = (&expr.op, &expr.args[..]) else {
            continue;
        };
        let baseline = graph.expr(*mean);
        let Op::Reduce { op: Reduce::Mean, axes, .. } = &baseline.op else {
            continue;
        };
        if baseline.args[0] != *x {
            continue;
        }
        let remaining_axes = &baseline.ty.axes;
        let across = groups.iter().find(|(rows, group)| axes.contains(rows) && remaining_axes.contains(group));
        let Some((rows, group)) = across else {
            continue;
        };

        let rows = &graph.axis(*rows).name;
        let group = &graph.axis(*group).name;
        diagnostics.push(
            Diagnostic::warning(
                Code::BaselineAcrossPrompts,
                analysis.program_span(ExprRef(i as u32)),
                format!("over `{rows}` this compares responses to different prompts"),
            )
            .help(format!(
                "reduce over `{group}` for a baseline per prompt, or over `[{rows}, {group}]` for one per batch"
            )),
        );
    }
    diagnostics
}
