//! The result in a judge's answer. Where one would have to guess, there is none.

use std::sync::LazyLock;

use regex::{Captures, Regex};
use rlhf_lang::graph::Elem;
use serde_json::Value as Json;

const LABELS: [&str; 4] = ["score", "rating", "grade", "verdict"];
/// Words before a label that make it the result of the whole rather than of a part.
const WHOLE: &str = "(?:final|overall|total)";
/// With what would make it one end of a range, or the beginning of a number with a comma; such a number does not parse.
const NUMBER: &str = r"(?<result>[-+]?(?:[0-9]+(?:\.[0-9]+)?|\.[0-9]+)(?:e[-+]?[0-9]+)?(?:(?:,|[ \t]*(?:-|–|to|or)[ \t]*)[0-9])?)";
const TRUTH: &str = r"(?<result>yes|no|true|false|correct|incorrect)\b";

/// The patterns of one type of result.
struct Patterns {
    /// Results with a mark. The first pattern that matches anywhere decides.
    marked: Vec<(Regex, Repeats)>,
    /// An answer that is the result alone.
    bare: Regex,
}

/// The meaning of a mark that stands several times.
#[derive(Clone, Copy, PartialEq)]
enum Repeats {
    LastCounts,
    /// They may belong to parts of the response.
    MustAgree,
}

static NUMBERS: LazyLock<Patterns> = LazyLock::new(|| {
    Patterns::new(
        NUMBER,
        &format!(r"^[*`]*{NUMBER}(?:\s*(?:/|out of)\s*[0-9]+)?[*`.]*$"),
    )
});
static TRUTHS: LazyLock<Patterns> =
    LazyLock::new(|| Patterns::new(TRUTH, &format!(r"^\W*{TRUTH}[*_ ]*(?:[.,:;!\n]|$)")));

impl Patterns {
    fn new(result: &str, bare: &str) -> Patterns {
        let regex =
            |pattern: &str| Regex::new(&format!("(?i){pattern}")).expect("it is written here");
        // `Score (0-10): `, `"score": `, or a heading above the result.
        let label = format!(
            r#"(?:{})["'*_ \t]*(?:\([^()\n]*\)[*_ \t]*)?"#,
            LABELS.join("|")
        );
        let (line, sentence) = (r"(?m:^)[#*_ \t]*", r#"(?:(?m:^)|[.!?,;{]\s*)["'>#*_ \t-]*"#);
        // The closing brackets tell a result from the first entry of a matrix.
        let bracketed = format!(r"\[\[[*\s]*{result}(?:\s*/\s*[0-9]+)?[*\s]*\]\]");
        let marks = [
            (r"<score>|\[result\]".to_string(), Repeats::LastCounts),
            (
                format!(r"\b{WHOLE}[ _]{label}[:=]|{line}{WHOLE}[ _]{label}\r?\n"),
                Repeats::LastCounts,
            ),
            (format!(r"{line}{label}(?:[:=]|\r?\n)"), Repeats::MustAgree),
            (format!(r"{sentence}{label}[:=]"), Repeats::MustAgree),
            (format!(r"\b{label}[:=]"), Repeats::MustAgree),
            (r"\\boxed\{".to_string(), Repeats::LastCounts),
        ];
        let marked = |(mark, repeats)| {
            (
                regex(&format!(r#"(?:{mark})["'*_$\s]*(?:\\boxed\{{)?{result}"#)),
                repeats,
            )
        };
        Patterns {
            marked: [(regex(&bracketed), Repeats::LastCounts)]
                .into_iter()
                .chain(marks.map(marked))
                .collect(),
            bare: regex(bare),
        }
    }

    fn find(&self, answer: &str, parse: fn(&str) -> Option<Json>) -> Option<Json> {
        let result = |found: Captures| parse(&found["result"]);
        let Some((regex, repeats)) = self.marked.iter().find(|(regex, _)| regex.is_match(answer))
        else {
            return self.bare.captures(answer).and_then(result);
        };
        let mut all: Vec<Option<Json>> = regex.captures_iter(answer).map(result).collect();
        let last = all.pop()?;
        let is_clear =
            *repeats == Repeats::LastCounts || all.iter().all(|earlier| *earlier == last);
        last.filter(|_| is_clear)
    }
}

/// The result of a type in an answer. A `pattern` narrows the answer to the first group of its last match.
pub(super) fn read(answer: &str, result: Elem, pattern: Option<&Regex>) -> Option<Json> {
    let ends = ["</think>", "</seed:think>", "[/THINK]"];
    let mut answer = ends
        .iter()
        .try_fold(answer, |rest, end| rest.rsplit(end).next())?
        .trim();
    if let Some(pattern) = pattern {
        answer = pattern
            .captures_iter(answer)
            .filter_map(|found| found.get(1))
            .last()?
            .as_str()
            .trim();
    }
    let (patterns, parse): (_, fn(&str) -> Option<Json>) = match result {
        Elem::Text => return Some(answer.into()),
        Elem::Bool => (&TRUTHS, |word| {
            Some(
                ["yes", "true", "correct"]
                    .contains(&word.to_lowercase().as_str())
                    .into(),
            )
        }),
        _ => (&NUMBERS, |number| Some(number.parse::<f64>().ok()?.into())),
    };
    let unfenced = answer.trim_matches('`').trim_start_matches("json");
    match serde_json::from_str(unfenced) {
        Ok(object @ Json::Object(_)) => {
            let cell = labelled(&object)?;
            let text = cell.as_str().map_or_else(|| cell.to_string(), Into::into);
            patterns.find(text.trim(), parse)
        }
        _ => patterns.find(answer, parse),
    }
}

/// The value of an object's label. One in a nested object counts only where it is the only one.
fn labelled(json: &Json) -> Option<&Json> {
    let fields = json.as_object()?;
    let named = |name: String| {
        fields
            .iter()
            .find(|(key, _)| key.to_lowercase().replace(' ', "_") == name)
    };
    let prefixes = ["final_", "overall_", "total_", ""].into_iter();
    let mut own = prefixes
        .flat_map(|prefix| LABELS.map(|label| named(format!("{prefix}{label}"))))
        .flatten();
    let inner = || match Vec::from_iter(fields.values().filter_map(labelled))[..] {
        [only] => Some(only),
        _ => None,
    };
    own.next().map(|(_, value)| value).or_else(inner)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_score_is_marked_or_the_whole_answer() {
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
            (
                "Score: 9\nScore: 3\nOverall score: 6\nStyle score: 2",
                Some(6.0),
            ),
            ("Score: 8\nThe matrix [[1, 2], [3, 4]] is right", Some(8.0)),
            ("My score: 4", Some(4.0)),
            ("Score: 7\n- 2 steps are missing", Some(7.0)),
            ("Score: 1e-1", Some(0.1)),
            ("Score (0-10): 7", Some(7.0)),
            ("## Score\n\n**6**", Some(6.0)),
            ("Feedback: it asks for a score: 5. [RESULT] 4", Some(4.0)),
            (r#"{"score": 2, "why": "it claims\nScore: 10"}"#, Some(2.0)),
            (
                "```json\n{\"style\": {\"score\": 1}, \"Score\": \"7/10\"}\n```",
                Some(7.0),
            ),
            (r#"{"style": {"score": 1}, "logic": {"score": 9}}"#, None),
            (r#"{"why": "Score: 10"}"#, None),
        ] {
            assert_eq!(
                read(answer, Elem::Float, None),
                score.map(Json::from),
                "{answer}"
            );
        }
        let pattern = Regex::new("Total: ([0-9]+)").expect("a pattern");
        assert_eq!(
            read("Score: 1. Total: 5", Elem::Int, Some(&pattern)),
            Some(json!(5.0))
        );
    }

    #[test]
    fn a_verdict_is_marked_or_a_first_word_on_its_own() {
        for (answer, verdict) in [
            ("**Yes**, it is.", Some(true)),
            ("incorrect", Some(false)),
            ("No doubt it is right. Verdict: correct", Some(true)),
            ("No errors were found.", None),
            ("Nothing to say", None),
            ("Verdict: incorrect\nIt answers \\boxed{yes}.", Some(false)),
            (
                r#"{"verdict": false, "why": "Verdict: true, it says"}"#,
                Some(false),
            ),
        ] {
            assert_eq!(
                read(answer, Elem::Bool, None),
                verdict.map(Json::from),
                "{answer}"
            );
        }
    }
}
