//! M136: `extract` includes the delimiters of an answer, so its result never parses as a number or compares equal.

use regex_syntax::hir::{Hir, HirKind};

use super::analysis::Analysis;
use crate::diag::{Code, Diagnostic};
use crate::graph::{Binary, ExprRef, Op, TextOp};

pub(super) fn check(analysis: &Analysis) -> Vec<Diagnostic> {
    let mut diagnostics = vec![];
    for expr in &analysis.graph.exprs {
        let is_number = expr.op == Op::OnText(TextOp::Number);
        if !is_number && expr.op != Op::Binary(Binary::Eq) {
            continue;
        }
        let patterns: Vec<ExprRef> = expr.args.iter().filter_map(|arg| pattern(analysis, *arg)).collect();
        let [pattern] = patterns[..] else {
            continue;
        };
        let Op::Text(text) = &analysis.graph.expr(pattern).op else {
            continue;
        };
        let Ok(regex) = regex_syntax::parse(text) else {
            continue;
        };

        let required_text = literals(first_group(&regex).unwrap_or(&regex));
        // `e` and `E` can be part of a number, as in `1e3`.
        let is_delimiter = |c: char| "<>#:=".contains(c) || c.is_ascii_alphabetic() && !"eE".contains(c);
        let reads_column = || expr.args.iter().any(|arg| analysis.leaves(*arg).iter().any(|v| analysis.is_column(*v)));
        let consequence = match is_number {
            true if required_text.contains(is_delimiter) => "it is never a number",
            false
                if ["</", "\\boxed", "####", ": "].iter().any(|mark| required_text.contains(mark))
                    && reads_column() =>
            {
                "it never equals a plain answer"
            }
            _ => continue,
        };

        let diagnostic = Diagnostic::warning(
            Code::MatchWithMarks,
            analysis.program_span(pattern),
            format!("the extracted text includes its delimiters, so {consequence}"),
        );
        diagnostics.push(diagnostic.help(
            "`extract` returns the first capture group, or else the whole match: put `(…)` around the part to extract",
        ));
    }
    diagnostics.dedup();
    diagnostics
}

/// The regular expression by which a text was extracted.
fn pattern(analysis: &Analysis, text: ExprRef) -> Option<ExprRef> {
    let expr = analysis.graph.expr(analysis.bound(text));
    match expr.op {
        Op::OnText(TextOp::Extract) => Some(expr.args[1]),
        Op::OnText(TextOp::Trim | TextOp::Lower | TextOp::Upper) => pattern(analysis, expr.args[0]),
        Op::Select => pattern(analysis, expr.args[1]),
        _ => None,
    }
}

fn first_group(regex: &Hir) -> Option<&Hir> {
    match regex.kind() {
        HirKind::Capture(group) => Some(&group.sub),
        other => other.subs().iter().find_map(first_group),
    }
}

/// The literal characters that every match contains: `<a>(.*)</a>` gives `<a></a>`. An alternation contributes nothing,
/// unless all its branches have letters; the first branch then stands for all.
fn literals(regex: &Hir) -> String {
    match regex.kind() {
        HirKind::Literal(bytes) => String::from_utf8_lossy(&bytes.0).into(),
        HirKind::Repetition(repeated) if repeated.min == 0 => String::new(),
        HirKind::Alternation(branches)
            if branches.iter().all(|branch| literals(branch).contains(char::is_alphabetic)) =>
        {
            literals(&branches[0])
        }
        HirKind::Alternation(_) => String::new(),
        other => other.subs().iter().map(literals).collect(),
    }
}
