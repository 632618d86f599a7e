//! M144: a pattern or a constant text that cannot match its intended input.

use regex_syntax::hir::{Hir, HirKind};

use super::analysis::Analysis;
use crate::diag::{Code, Diagnostic};
use crate::graph::{Binary, Expr, ExprRef, Member, NodeKind, Op, TextOp};
use crate::pattern::{self, Mistake};

pub(super) fn check(analysis: &Analysis) -> Vec<Diagnostic> {
    let mut diagnostics: Vec<Diagnostic> = vec![];
    for expr in &analysis.graph.exprs {
        if let Some(Mistake { message, help }) = mistake(analysis, expr) {
            diagnostics.push(Diagnostic::warning(Code::PatternMismatch, expr.span, message).help(help));
        }
    }
    diagnostics
}

/// The mistake in `roll.role == "name"` if the sampling call lists its roles, and that name is not among them.
fn unknown_role(analysis: &Analysis, subject: ExprRef, role: &str) -> Option<Mistake> {
    let Op::Value(value) = analysis.graph.expr(analysis.bound(subject)).op else {
        return None;
    };
    let (rollout, _) = analysis.member(value).filter(|(_, member)| *member == Member::Role)?;
    let NodeKind::Generate { with: Some(with), .. } = analysis.graph.maker(rollout)? else {
        return None;
    };
    (!with.roles.is_empty() && !with.roles.contains_key(role)).then(|| Mistake {
        message: format!("no turn has the role {role:?}"),
        help: format!("the call has the roles {:?}", with.roles.keys()),
    })
}

/// The mistake, if any, in an operation that searches a text or compares it with a constant. Below, `subject` is the
/// text that varies, and `constant` is the pattern or literal.
fn mistake(analysis: &Analysis, expr: &Expr) -> Option<Mistake> {
    let (subject, constant) = match expr.args[..] {
        [a, b] if matches!(expr.op, Op::Binary(_)) && text(analysis, a).is_some() => (b, text(analysis, a)?),
        [a, b]
            if matches!(expr.op, Op::OnText(TextOp::StartsWith | TextOp::EndsWith))
                && text(analysis, a).is_some()
                && analysis.leaves(b).into_iter().any(|v| analysis.is_sampled(v)) =>
        {
            return Some(Mistake {
                message: "this searches a constant for the response".into(),
                help: "the text that is searched comes first: swap the arguments".into(),
            });
        }
        [a, b] => (a, text(analysis, b)?),
        _ => return None,
    };

    if matches!(expr.op, Op::Binary(Binary::Eq | Binary::Ne))
        && let Some(mistake) = unknown_role(analysis, subject, constant)
    {
        return Some(mistake);
    }

    let report = |message: String, help: &str| Some(Mistake { message, help: help.into() });
    match expr.op {
        Op::OnText(op @ (TextOp::Matches | TextOp::Extract)) => {
            let hir = regex_syntax::parse(constant).ok()?;
            let is_sampled = analysis.leaves(subject).into_iter().any(|v| analysis.is_sampled(v));
            let matches_everything =
                hir.properties().minimum_len() == Some(0) && hir.properties().look_set().is_empty();
            let specific = match op {
                TextOp::Extract => pattern::capture_mistake(&hir),
                _ if matches_everything && !constant.is_empty() => report(
                    "this pattern matches the empty text, and so every text".into(),
                    "`matches` searches anywhere: use `+` for `*`, or anchor it with `^` and `$`",
                ),
                _ => None,
            };
            let general = if is_sampled { pattern::mistake(constant, &hir) } else { pattern::tex_mistake(constant) };
            general.or(specific).or_else(|| wrong_case(analysis, subject, &pattern::required_text(&hir)))
        }
        Op::OnText(TextOp::Contains | TextOp::StartsWith | TextOp::EndsWith) => {
            match [".*", ".+", "\\d+", "\\s*", "\\s+", "\\w+", "[0-9]"]
                .into_iter()
                .find(|syntax| constant.replace("**", "").contains(syntax))
            {
                Some(syntax) => {
                    report(format!("this looks for `{syntax}` literally"), "`matches` takes a regular expression")
                }
                None if constant.contains("\times") || constant.contains("\text") => {
                    report("`\\t` is a tab here, and begins no TeX command".into(), "make the string raw: `r\"…\"`")
                }
                None => wrong_case(analysis, subject, constant),
            }
        }
        Op::Binary(Binary::Eq | Binary::Ne) => {
            let producer = analysis.graph.expr(analysis.bound(subject));
            match producer.op {
                Op::OnText(TextOp::Trim) if constant.trim() != constant => report(
                    format!("the result of `trim` never equals {constant:?}"),
                    "remove the white space around it",
                ),
                Op::OnText(TextOp::Extract)
                    if can_capture(text(analysis, producer.args[1])?, constant) == Some(false) =>
                {
                    report(
                        format!("the group of `extract` never matches {constant:?}"),
                        "`extract` returns the first group alone, or none if nothing matches",
                    )
                }
                _ => wrong_case(analysis, subject, constant),
            }
        }
        _ => None,
    }
}

fn text<'g>(analysis: &Analysis<'g>, e: ExprRef) -> Option<&'g str> {
    match &analysis.graph.expr(e).op {
        Op::Text(text) => Some(text),
        _ => None,
    }
}

/// The mistake of looking for upper-case letters in the result of `lower`, or the reverse, as in `lower(t) == "Yes"`.
fn wrong_case(analysis: &Analysis, subject: ExprRef, wanted: &str) -> Option<Mistake> {
    let producer = analysis.graph.expr(analysis.bound(subject));
    let (function, converted) = match producer.op {
        Op::OnText(TextOp::Lower) => ("lower", wanted.to_lowercase()),
        Op::OnText(TextOp::Upper) => ("upper", wanted.to_uppercase()),
        Op::OnText(TextOp::Trim | TextOp::Extract) | Op::Restrict(_) => {
            return wrong_case(analysis, producer.args[0], wanted);
        }
        _ => return None,
    };
    (converted != wanted).then(|| Mistake {
        message: format!("the result of `{function}` never has {wanted:?}"),
        help: format!("write {converted:?}"),
    })
}

/// Whether the first group of a pattern can match `wanted`. The empty text is excluded, since `x != ""` tests for none.
fn can_capture(pattern: &str, wanted: &str) -> Option<bool> {
    fn group(hir: &Hir) -> Option<&Hir> {
        match hir.kind() {
            HirKind::Capture(group) => Some(&group.sub),
            other => other.subs().iter().find_map(group),
        }
    }
    let hir = regex_syntax::parse(pattern).ok()?;
    let group = group(&hir).unwrap_or(&hir);
    // Anchors and word boundaries depend on the text around the group.
    let has_anchors = !group.properties().look_set().is_empty();
    if has_anchors || wanted.is_empty() {
        return None;
    }
    Some(regex::Regex::new(&format!("^(?:{group})$")).ok()?.is_match(wanted))
}
