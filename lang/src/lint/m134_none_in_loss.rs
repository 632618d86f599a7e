//! M134: a value parsed from a response may be none, and reaches a loss, a state or a prompt.

use std::collections::{BTreeMap, BTreeSet};

use super::analysis::Analysis;
use crate::diag::{Code, Diagnostic};
use crate::graph::{Binary, Elem, ExprRef, NodeKind, Op, Reduce, TextOp, Unary, ValueId};

pub(super) fn check(analysis: &Analysis) -> Vec<Diagnostic> {
    let graph = analysis.graph;
    let causes = causes(analysis, &pooled_causes(analysis));
    let mut reached: Vec<(ExprRef, Option<ExprRef>, &str)> =
        analysis.trains().map(|(train, _)| (train.loss, train.condition, "the loss")).collect();
    reached.extend(analysis.prompts().map(|(_, prompt)| (prompt, None, "a prompt")));
    reached.extend(graph.kinds().filter_map(|kind| Some((kind.start().keep?, None, "`keep:`"))));
    for id in graph.dag.order() {
        if let NodeKind::Next { expr, .. } = graph.dag.node(id).kind {
            reached.push((expr, None, "a state"));
        }
    }
    let mut found = vec![];
    let mut reported = BTreeSet::new();
    for (root, condition, what) in reached {
        for cause in &causes[root.0 as usize] {
            if condition.is_some_and(|condition| graph.unfolded(condition).contains(cause)) || !reported.insert(*cause)
            {
                continue;
            }
            let (lacks, value) =
                if graph.expr(*cause).ty.elem == Elem::Text { ("match", "\"\"") } else { ("number", "0") };
            let message = format!("without a {lacks} this is none, which reaches {what} and ends the run");
            let help = if is_compared(analysis, &causes, *cause) {
                format!(
                    "give this use alone a default, in a second call with `otherwise: {value}`; in the key or comparison, a default would count as an answer"
                )
            } else {
                format!("give a default as the last argument: `otherwise: {value}`")
            };
            found.push(Diagnostic::warning(Code::NoneInLoss, analysis.program_span(*cause), message).help(help));
        }
    }
    found
}

/// Whether a parse is also a key or a side of `==`, where none must stay distinct from every answer.
fn is_compared(analysis: &Analysis, causes: &[BTreeSet<ExprRef>], cause: ExprRef) -> bool {
    let compared = analysis.graph.exprs.iter().flat_map(|expr| match expr.op {
        Op::Keyed { .. } => &expr.args[1..],
        Op::Binary(Binary::Eq) if expr.args[0] != expr.args[1] => &expr.args[..],
        _ => &[],
    });
    compared.map(|e| &causes[e.0 as usize]).any(|own| own.contains(&cause))
}

/// The causes of none that `append` stores in pool columns, unless its condition guards them.
fn pooled_causes(analysis: &Analysis) -> BTreeMap<ValueId, BTreeSet<ExprRef>> {
    let graph = analysis.graph;
    let mut found = BTreeMap::new();
    for pair in graph.kinds().flat_map(|a| graph.kinds().map(move |b| (a, b))) {
        let (data, columns) = match pair.1 {
            NodeKind::Load { data, columns, .. } => (data, &columns[..]),
            NodeKind::Latest { of, value, .. } => (&of.data, &[(of.column, *value)][..]),
            _ => continue,
        };
        if let NodeKind::Append(append) = pair.0
            && append.data == *data
        {
            let causes = causes(analysis, &BTreeMap::new());
            let guarded = graph.unfolded(append.condition);
            for (column, value) in columns {
                let cell =
                    append.values.iter().filter(|(own, ..)| own == column).flat_map(|(_, e, _)| &causes[e.0 as usize]);
                found.insert(
                    *value,
                    cell.copied()
                        .filter(|e| !guarded.contains(e) && !guards_text(analysis, append.condition, *e))
                        .collect(),
                );
            }
        }
    }
    found
}

/// For every expression, the parses of generated text that can make it none.
fn causes(analysis: &Analysis, pooled: &BTreeMap<ValueId, BTreeSet<ExprRef>>) -> Vec<BTreeSet<ExprRef>> {
    let graph = analysis.graph;
    let mut causes: Vec<BTreeSet<ExprRef>> = vec![];
    for (e, expr) in (0..).map(ExprRef).zip(&graph.exprs) {
        let of = |args: &[ExprRef]| -> BTreeSet<ExprRef> {
            args.iter().filter_map(|arg| causes.get(arg.0 as usize)).flatten().copied().collect()
        };
        // A condition that reads the cause is assumed to guard it.
        let unless_asked = |condition: ExprRef| {
            let mut own = of(&expr.args);
            own.retain(|cause| !graph.unfolded(condition).contains(cause) && !guards_text(analysis, condition, *cause));
            own
        };
        causes.push(match expr.op {
            _ if expr.ty.elem == Elem::Bool => BTreeSet::new(),
            Op::OnText(TextOp::Number | TextOp::LastNumber | TextOp::Extract) if may_fail(analysis, e) => [e].into(),
            Op::Value(v) => pooled.get(&v).cloned().unwrap_or_else(|| of(analysis.definition(v).as_slice())),
            Op::Select => {
                // A comparison with none is false, so none takes the `else`.
                let is_negated = graph
                    .unfolded(expr.args[0])
                    .iter()
                    .any(|e| matches!(graph.expr(*e).op, Op::Unary(Unary::Not) | Op::Reduce { op: Reduce::Count, .. }));
                &unless_asked(expr.args[0]) | &of(if is_negated { &[] } else { &expr.args[2..] })
            }
            Op::Restrict(_) => unless_asked(expr.args[1]),
            // A key that is none matches nothing, which also leaves out the values that are none with it.
            Op::Keyed { .. } => &of(&expr.args[..1]) - &of(&expr.args[1..]),
            Op::Top { .. } => of(&expr.args[..1]),
            Op::Len(_) | Op::Reduce { op: Reduce::Count | Reduce::Argmax, .. } | Op::OnText(TextOp::Reply) => {
                BTreeSet::new()
            }
            _ => of(&expr.args),
        });
    }
    causes
}

fn may_fail(analysis: &Analysis, e: ExprRef) -> bool {
    let pattern = analysis.graph.expr(e).args.get(1).map(|p| &analysis.graph.expr(*p).op);
    let always_matches =
        || matches!(pattern, Some(Op::Text(p)) if regex::Regex::new(p).is_ok_and(|regex| regex.is_match("")));
    // `number(extract(t, "([0-9]+)", otherwise: "0"))`
    let text = analysis.graph.expr(analysis.bound(analysis.graph.expr(e).args[0]));
    if text.op == Op::Select && matches!(&analysis.graph.expr(text.args[2]).op, Op::Text(t) if t.parse::<f64>().is_ok())
    {
        return false;
    }
    // D322 checks columns against the actual rows.
    analysis.leaves(e).iter().any(|v| !analysis.is_column(*v)) && !always_matches()
}

/// `if matches(t, "[0-9]") then last_number(t) else 0`
fn guards_text(analysis: &Analysis, condition: ExprRef, cause: ExprRef) -> bool {
    let read = analysis.graph.unfolded(cause);
    analysis
        .graph
        .unfolded(condition)
        .into_iter()
        .map(|e| analysis.graph.expr(e))
        .any(|e| e.op == Op::OnText(TextOp::Matches) && read.contains(&e.args[0]))
}
