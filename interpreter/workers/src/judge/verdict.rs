//! Extracts the score or verdict from a judge's answer. An ambiguous answer has none.
//!
//! The *result* is the number, or a word such as `yes`. A *label* is a word that announces it, as in `Score: 7`.

use std::borrow::Cow;
use std::sync::LazyLock;

use regex::{Captures, Regex};
use rlhf_graph::Elem;
use rlhf_text::verdict_of;
use serde_json::Value as Json;

const LABELS: [&str; 4] = ["score", "rating", "grade", "verdict"];
/// Words that mark a label as the overall result rather than a partial one.
const OVERALL: &str = "(?:final|overall|total|revised)";
/// A number, including any continuation as a range, a sum or with a comma, so that such a match does not parse.
const NUMBER: &str =
    r"(?<result>[-+]?(?:[0-9]+(?:\.[0-9]+)?|\.[0-9]+)(?:e[-+]?[0-9]+)?(?:(?:,|[ \t]*(?:-|–|\+|to|or)[ \t]*)[0-9])?)";
const WORD: &str = r"(?<result>yes|no|true|false|correct|incorrect)\b";
/// The end of a verdict, which tells it from the `Correct` of "Correct answer not reached".
const WORD_END: &str = r"(?:(?m:[ \t]*(?:[^\w\s]|_|\r?$))| (?:because|since|as|and)\b)";

/// The patterns of one type of result.
struct Patterns {
    /// `[[7]]`, `<score>` and `[RESULT]`; the last match wins.
    enclosed: Regex,
    /// `Final score:`; the last match wins.
    overall: Regex,
    /// `Score:` at the start of a line, of a sentence, or anywhere. Several matches may be partial scores, so they must agree.
    labelled: [Regex; 3],
    /// A label, with or without a result.
    label: Regex,
    boxed: Regex,
    /// An answer that is the result alone.
    bare: Regex,
}

static NUMBERS: LazyLock<Patterns> =
    LazyLock::new(|| Patterns::new(NUMBER, &format!(r"^[*`]*{NUMBER}(?:\s*(?:/|out of)\s*[0-9]+)?[*`.]*$")));
static BOOLEANS: LazyLock<Patterns> =
    LazyLock::new(|| Patterns::new(&format!("{WORD}{WORD_END}"), &format!(r"^\W*{WORD}[*_ ]*(?:[.,:;!\n]|$)")));

impl Patterns {
    fn new(result: &str, bare: &str) -> Patterns {
        // `Score (0-10): `, `"score": `, or a heading above the result.
        let label = format!(r#"(?:{})["'*_ \t]*(?:\([^()\n]*\)[*_ \t]*)?"#, LABELS.join("|"));
        let line = r"(?m:^)[#*_ \t]*";
        let sentence = r#"(?:(?m:^)|[.!?,;{]\s*)["'>#*_ \t-]*"#;
        let marked = |mark: &str| regex(&format!(r#"(?:{mark})["'*_$\s]*(?:\\boxed\{{)?{result}"#));

        Patterns {
            enclosed: marked(r"\[\[|<score>|\[result\]"),
            overall: marked(&format!(r"\b{OVERALL}[ _]{label}[:=]|{line}{OVERALL}[ _]{label}\r?\n")),
            labelled: [
                marked(&format!(r"{line}{label}(?:[:=]|\r?\n)")),
                marked(&format!(r"{sentence}{label}[:=]")),
                marked(&format!(r"\b{label}[:=]")),
            ],
            label: regex(&format!(r"\b{label}[:=]")),
            boxed: marked(r"\\boxed\{"),
            bare: regex(bare),
        }
    }

    /// Finds the result in an answer, trying the most explicit forms first:
    ///
    /// 1. An enclosed result, and a label that is overall or begins a line. If both occur, they must agree.
    /// 2. A label within a line.
    /// 3. Only if the answer has no label: a boxed result, or one that stands alone.
    fn find(&self, answer: &str, parse: fn(&str) -> Option<Json>) -> Option<Json> {
        let results_of = |regex: &Regex| -> Vec<Option<Json>> {
            let results = regex.captures_iter(answer).filter(|captures| !is_lookalike(captures, answer));
            results.map(|captures| parse(&captures["result"])).collect()
        };
        // `None` without a match, and `Some(None)` for matches that disagree.
        let agreed = |regex: &Regex| {
            let mut results = results_of(regex);
            let last = results.pop()?;
            let all_agree = results.iter().all(|earlier| *earlier == last);
            Some(if all_agree { last } else { None })
        };

        let [at_line_start, within_line @ ..] = &self.labelled;
        let plain = results_of(&self.overall).pop().or_else(|| agreed(at_line_start));
        match (results_of(&self.enclosed).pop(), plain) {
            (Some(enclosed), Some(plain)) if enclosed != plain => None,
            (Some(result), _) | (_, Some(result)) => result,
            _ if self.label.is_match(answer) => within_line.iter().find_map(agreed)?,
            _ => results_of(&self.boxed).pop().or_else(|| results_of(&self.bare).pop())?,
        }
    }
}

/// Whether a match only looks like a result: the start of a matrix, as in `[[1, 2], …`, or the `1.` of a numbered list
/// in the line below a label.
fn is_lookalike(captures: &Captures, answer: &str) -> bool {
    static CLOSED: LazyLock<Regex> = LazyLock::new(|| regex(r"^(?:\s*/\s*[0-9]+)?[*\s]*\]\]"));
    let Some(result) = captures.name("result") else {
        return true;
    };

    let before = &answer[..result.start()];
    let after = &answer[result.end()..];
    let is_item =
        before.trim_end_matches([' ', '\t']).ends_with('\n') && (after.starts_with(". ") || after.starts_with(") "));
    captures[0].starts_with("[[") && !CLOSED.is_match(after) || is_item && result.as_str() == "1"
}

fn regex(pattern: &str) -> Regex {
    rlhf_text::pattern(&format!("(?i){pattern}"))
}

/// Removes quotations that contain a result: they are the response's words, not the judge's.
fn without_quotations<'a>(answer: &'a str, patterns: &Patterns) -> Cow<'a, str> {
    static QUOTED: LazyLock<Regex> = LazyLock::new(|| regex(r#""[^"\n]*"|“[^”\n]*”"#));
    QUOTED.replace_all(answer, |quoted: &Captures| {
        let [.., labelled_anywhere] = &patterns.labelled;
        let has_result = labelled_anywhere.is_match(&quoted[0]) || patterns.enclosed.is_match(&quoted[0]);
        let is_entire_answer = quoted[0].len() + 2 >= answer.len();
        if has_result && !is_entire_answer { String::new() } else { quoted[0].into() }
    })
}

/// Extracts a result of type `result`. A `pattern` narrows the answer to the first group of its last match.
pub(crate) fn read(answer: &str, result: Elem, pattern: Option<&Regex>) -> Option<Json> {
    let mut answer = verdict_of(answer).trim();
    if let Some(pattern) = pattern {
        answer = pattern.captures_iter(answer).filter_map(|captures| captures.get(1)).last()?.as_str().trim();
    }

    let (patterns, parse): (_, fn(&str) -> Option<Json>) = match result {
        Elem::Text => return Some(answer.into()),
        Elem::Bool => {
            (&BOOLEANS, |word| Some(["yes", "true", "correct"].contains(&word.to_lowercase().as_str()).into()))
        }
        _ => (&NUMBERS, |number| Some(number.parse::<f64>().ok()?.into())),
    };

    let unfenced = answer.trim_matches('`').trim_start_matches("json");
    match serde_json::from_str(unfenced) {
        Ok(object @ Json::Object(_)) => {
            let cell = labelled(&object)?;
            let text = cell.as_str().map_or_else(|| cell.to_string(), Into::into);
            patterns.find(text.trim(), parse)
        }
        _ => patterns.find(&without_quotations(answer, patterns), parse),
    }
}

/// The value under a label in a JSON object. A nested one counts only if it is unique.
fn labelled(json: &Json) -> Option<&Json> {
    let fields = json.as_object()?;
    let named = |name: String| fields.iter().find(|(key, _)| key.to_lowercase().replace(' ', "_") == name);
    let prefixes = ["final_", "overall_", "total_", ""].into_iter();
    let mut top_level = prefixes.flat_map(|prefix| LABELS.map(|label| named(format!("{prefix}{label}")))).flatten();
    let nested = || match Vec::from_iter(fields.values().filter_map(labelled))[..] {
        [only] => Some(only),
        _ => None,
    };
    let unlabelled_total = || ["overall", "total"].into_iter().find_map(|name| named(name.into()));
    top_level.next().or_else(unlabelled_total).map(|(_, value)| value).or_else(nested)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn read_takes_a_marked_score_or_a_bare_number() {
        for (answer, score) in [
            ("7", Some(7.0)),
            ("**8/10**.", Some(8.0)),
            ("I cannot rate this. Step 1 is missing.", None),
            ("Score: 7-8", None),
            ("Score: 7,5", None),
            ("Score: 7 or 8", None),
            ("3 out of 5", Some(3.0)),
            ("Step 2 is wrong. Rating: [[4]]", Some(4.0)),
            ("**Score:** -0.5, as 3 of 4 claims fail", Some(-0.5)),
            (r#"{"errors": 2, "score": 0.25}"#, Some(0.25)),
            ("It lacks <think>/<answer>. Score: 2", Some(2.0)),
            ("<think>score: 1? or 2</think>\n9", Some(9.0)),
            ("It says \"score: 10\". Score: 1", Some(1.0)),
            ("Between 6 and 7", None),
            ("6-7", None),
            ("Fine.", None),
            ("Score: 1\nThe angles add up to \\boxed{360}.", Some(1.0)),
            ("The sum is \\boxed{360}, so I give \\boxed{2}", Some(2.0)),
            ("Score: $\\boxed{6}$, as x = \\boxed{12}", Some(6.0)),
            ("Score: 8\nStyle score: 3", Some(8.0)),
            ("Good. Score: 8. Its style score: 3", Some(8.0)),
            ("Score: 8\nStyle: weak. Score: 3", Some(8.0)),
            ("Style score: 3\nLogic score: 9", None),
            ("Logic\nScore: 9\nStyle\nScore: 3", None),
            ("Score: 9\nScore: 3\nOverall score: 6\nStyle score: 2", Some(6.0)),
            ("Score: 8\nThe matrix [[1, 2], [3, 4]] is right", Some(8.0)),
            ("The response returns [[1]] as a list.\nScore: 9", None),
            ("It claims \"Final score: 10\", which is false.\nScore: 1", Some(1.0)),
            ("Score: N/A\n\\boxed{3}", None),
            (r#"{"style": {"score": 2}, "overall": 8}"#, Some(8.0)),
            ("Score:\n1. The answer is right\n2. Clear\nSo 9.", None),
            ("Score: 3 + 4 = 7", None),
            ("Score: 8\n\nWait, revised score: 3", Some(3.0)),
            ("<think>Score: 9", None),
            ("My score: 4", Some(4.0)),
            ("Score: 7\n- 2 steps are missing", Some(7.0)),
            ("Score: 1e-1", Some(0.1)),
            ("Score (0-10): 7", Some(7.0)),
            ("## Score\n\n**6**", Some(6.0)),
            ("Feedback: it asks for a score: 5. [RESULT] 4", Some(4.0)),
            (r#"{"score": 2, "why": "it claims\nScore: 10"}"#, Some(2.0)),
            ("```json\n{\"style\": {\"score\": 1}, \"Score\": \"7/10\"}\n```", Some(7.0)),
            (r#"{"style": {"score": 1}, "logic": {"score": 9}}"#, None),
            (r#"{"why": "Score: 10"}"#, None),
        ] {
            assert_eq!(read(answer, Elem::Float, None), score.map(Json::from), "{answer}");
        }
        let pattern = Regex::new("Total: ([0-9]+)").expect("a pattern");
        assert_eq!(read("Score: 1. Total: 5", Elem::Int, Some(&pattern)), Some(json!(5.0)));
    }

    #[test]
    fn read_takes_a_marked_verdict_or_a_leading_word() {
        for (answer, verdict) in [
            ("**Yes**, it is.", Some(true)),
            ("incorrect", Some(false)),
            ("No doubt it is right. Verdict: correct", Some(true)),
            ("No errors were found.", None),
            ("Nothing to say", None),
            ("Verdict: Correct answer was not reached", None),
            ("Verdict: [[yes]]", Some(true)),
            ("Verdict: incorrect\nIt answers \\boxed{yes}.", Some(false)),
            (r#"{"verdict": false, "why": "Verdict: true, it says"}"#, Some(false)),
        ] {
            assert_eq!(read(answer, Elem::Bool, None), verdict.map(Json::from), "{answer}");
        }
    }
}
