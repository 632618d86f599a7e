//! Mistakes in regular expressions that parse, and then do not match what was meant.

use regex_syntax::hir::{Class, Hir, HirKind, Look};

/// TeX commands that begin with a letter which is also an escape.
const TEX: [&str; 12] =
    ["boxed", "begin", "frac", "fbox", "dfrac", "tfrac", "textbf", "text{", "text\\{", "times", "sqrt", "right"];
/// Tags whose contents usually have several lines.
const LONG_TAGS: [&str; 7] = ["<think", "<thought", "<reason", "<code", "<scratch", "<analysis", "```"];

/// Words that formats put in square brackets.
const BRACKETED_TAGS: [&str; 8] = ["answer", "think", "final", "result", "solution", "end", "done", "tool_calls"];

pub(crate) struct Mistake {
    pub message: String,
    pub help: String,
}

/// The TeX command with which a text begins, without its backslash.
pub(crate) fn tex_command(text: &str) -> Option<&'static str> {
    let name = TEX.into_iter().find(|name| text.strip_prefix('\\').is_some_and(|rest| rest.starts_with(name)))?;
    Some(name.trim_end_matches(['\\', '{']))
}

/// Finds a TeX command whose backslash is read as an escape: `\boxed` matches a word boundary and then `oxed`.
pub(crate) fn tex_mistake(pattern: &str) -> Option<Mistake> {
    // Doubled backslashes are correct, so they are skipped. An ordinary string literal has already turned the `\t` of
    // `\text` and the `\r` of `\right` into control characters, so those are spelled out again.
    let escapes = pattern.replace("\\\\", "").replace('\t', "\\t").replace('\r', "\\r");
    let command = escapes.match_indices('\\').find_map(|(at, _)| tex_command(&escapes[at..]))?;
    Some(Mistake {
        message: format!("`\\{}` is an escape, so this never matches `\\{command}`", &command[..1]),
        help: format!(
            "a pattern needs two backslashes in a raw string, and escaped braces: `r\"\\\\{command}\\{{(.*?)\\}}\"`"
        ),
    })
}

/// The first mistake in a pattern that searches a response.
pub(crate) fn mistake(pattern: &str, hir: &Hir) -> Option<Mistake> {
    let report = |message: &str, help: &str| Some(Mistake { message: message.into(), help: help.into() });
    let parts = sequence(hir);
    let is_anchor = |index: usize, look| *parts[index].kind() == HirKind::Look(look);
    let consumes_text = |parts: &[&Hir]| parts.iter().any(|part| part.properties().minimum_len() > Some(0));
    if let Some(tex) = tex_mistake(pattern) {
        return Some(tex);
    }

    let is_misplaced_anchor = |index: usize| {
        (is_anchor(index, Look::End) && consumes_text(&parts[index..]))
            || (is_anchor(index, Look::Start) && consumes_text(&parts[..index]))
    };
    if (0..parts.len()).any(is_misplaced_anchor) {
        return report(
            "`^` and `$` are the ends of the whole text, so this never matches",
            "escape a literal one, as in `r\"\\$\"`; after `(?m)` they are the ends of a line",
        );
    }

    // A `.*` probably has to cross lines after `^`, after a closing tag, or inside a tag such as `<think>`.
    let spans_lines = |index: usize| {
        let before = parts[..index].iter().rev().find_map(|part| literal(part)).unwrap_or_default().to_lowercase();
        let tag = &before[before.rfind('<').unwrap_or(0)..];
        let follows_start_anchor = is_anchor(0, Look::Start) && index == 1;
        let follows_closing_tag = tag.starts_with("</");
        let is_inside_long_tag = LONG_TAGS.iter().any(|long| tag.starts_with(long));
        is_single_line_wildcard(parts[index])
            && consumes_text(&parts[index + 1..])
            && (follows_start_anchor || follows_closing_tag || is_inside_long_tag)
    };
    // A deliberate `[^\n]` parses to the same class as `.`, so a pattern with a negated class is not reported.
    if !pattern.contains("[^") && (0..parts.len()).any(spans_lines) {
        return report(
            "`.` stops at a line break, so this fails on text of several lines",
            "begin the pattern with `(?s)`; write `[^\\n]` if one line is meant",
        );
    }

    // `[answer]` and `[yes|no]` are character classes, which is rarely intended.
    let classes = pattern.split('[').skip(1).filter_map(|rest| Some(rest.split_once(']')?.0));
    let is_word_list = |class: &str| {
        class.contains('|') && class.split('|').all(|word| word.len() > 1 && word.chars().all(char::is_alphabetic))
    };
    let is_unescaped_tag = |class: &str| {
        BRACKETED_TAGS.contains(&class.trim_start_matches('/').to_lowercase().as_str())
            && !pattern.contains(&format!("\\[{class}"))
    };
    if let Some(tag) = classes.clone().find(|class| is_unescaped_tag(class)) {
        return report(
            &format!("`[{tag}]` matches a single character"),
            &format!("escape the brackets: `r\"\\[{tag}\\]\"`"),
        );
    }
    if let Some(class) = classes.into_iter().find(|class| is_word_list(class)) {
        return report(
            &format!("`[{class}]` matches a single character"),
            &format!("write `(?:{class})` for one of these words"),
        );
    }
    None
}

/// A mistake in the first group, which `extract` returns.
pub(crate) fn capture_mistake(hir: &Hir) -> Option<Mistake> {
    let parts = match hir.kind() {
        HirKind::Concat(parts) => &parts[..],
        _ => std::slice::from_ref(hir),
    };
    let first_group = |hir: &Hir| match hir.kind() {
        HirKind::Capture(group) if group.index == 1 => Some(group.sub.kind().clone()),
        _ => None,
    };
    let is_repeated = |part: &Hir| match part.kind() {
        HirKind::Repetition(repetition) => repetition.max != Some(1) && first_group(&repetition.sub).is_some(),
        _ => false,
    };

    let (message, help) = match first_group(parts.last()?) {
        Some(HirKind::Repetition(repetition)) if !repetition.greedy => (
            "a lazy group at the end of a pattern takes as little as it can",
            "remove its `?`, or write what follows it",
        ),
        _ if parts.iter().any(is_repeated) => (
            "a repeated group keeps only its last repetition",
            "repeat inside the group, as in `([0-9]+)`, or write `(?:…)`",
        ),
        _ => return None,
    };
    Some(Mistake { message: message.into(), help: help.into() })
}

/// Concatenates the literal text that every match must contain. A class of only lowercase or only uppercase letters,
/// such as `[A-D]`, is included too, since it also requires a letter case.
pub(crate) fn required_text(hir: &Hir) -> String {
    let text = |part: &Hir| match part.kind() {
        HirKind::Repetition(repeated) if repeated.min > 0 => Some(required_text(&repeated.sub)),
        HirKind::Class(Class::Unicode(class)) => {
            let lie_within = |(a, z)| class.iter().all(|range| a <= range.start() && range.end() <= z);
            [('a', 'z'), ('A', 'Z')].into_iter().any(lie_within).then(|| part.to_string())
        }
        _ => literal(part).map(String::from),
    };
    sequence(hir).into_iter().filter_map(text).collect()
}

/// The consecutive parts of a pattern, with its groups flattened.
fn sequence(hir: &Hir) -> Vec<&Hir> {
    match hir.kind() {
        HirKind::Concat(parts) => parts.iter().flat_map(sequence).collect(),
        HirKind::Capture(group) => sequence(&group.sub),
        _ => vec![hir],
    }
}

fn literal(hir: &Hir) -> Option<&str> {
    match hir.kind() {
        HirKind::Literal(text) => std::str::from_utf8(&text.0).ok(),
        _ => None,
    }
}

/// Whether a pattern is `.*` or `.+` without `(?s)`.
fn is_single_line_wildcard(hir: &Hir) -> bool {
    let HirKind::Repetition(repeated) = hir.kind() else {
        return false;
    };
    let HirKind::Class(Class::Unicode(class)) = repeated.sub.kind() else {
        return false;
    };
    let all_but_newline = [('\0', '\t'), ('\u{b}', char::MAX)];
    repeated.max.is_none() && class.iter().map(|range| (range.start(), range.end())).eq(all_but_newline)
}
