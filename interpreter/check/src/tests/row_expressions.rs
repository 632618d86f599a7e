//! Computed prompts and responses, `where`, and the hint for expressions that only a run can evaluate.

use rlhf_lang::diag::{Diagnostic, Level};
use serde_json::json;

use super::{Check, Folder, ResultCache, SCORED, Scripts, Session, codes};

/// Row 3 is longer than the model's context and has no number as its answer.
fn folder() -> Folder {
    let folder = Folder::new();
    let long = format!("Task: {}", "count on ".repeat(20));
    let rows = [("Task: 2", "5", 1), ("Task: 3", "6", 2), (&long, "x", 3)];
    let row = |(question, answer, level)| {
        format!("{}\n", json!({"question": question, "answer": answer, "level": level, "note": null}))
    };
    folder.write("rows.jsonl", &rows.map(row).concat());
    folder.write("model/config.json", "{\"max_position_embeddings\": 90}");
    folder
}

/// A step with a `where`, or none, whose `body` binds the rollout `told`.
fn program(filter: &str, body: &str) -> String {
    format!(
        "data rows = jsonl(\"rows.jsonl\") {{ question: text, answer: text, level: int, note: text }}
        model policy = causal(\"model\", optim: adamw(1e-5))
        state _seen: int[rows] = 0
        step over rows[B: 2] {filter}, iterations: 1 {{
          {body}
          train policy {{ minimize -mean(logp(policy, told)) }}
          next _seen = _seen + 1
        }}"
    )
}

fn check(filter: &str, body: &str) -> Vec<Diagnostic> {
    folder().check(&program(filter, body)).1
}

fn answer_call(prompt: &str) -> String {
    format!("told = answer({prompt}, answer)[W: ..8]")
}

#[test]
fn computed_prompt_is_measured_by_its_value() {
    let constant = format!("{:?}", "count on ".repeat(20));
    for (prompt, expected) in [
        ("extract(question, \"Task: (.*)\")", &["M119"][..]),
        ("extract(question, \"Task: (.)\")", &[]),
        ("if level > 2 then question else answer", &["M119"]),
        ("if level * 2 > 5 then answer else question", &[]),
        ("chat(text(level + 1), system: lower(question))", &["M119"]),
        ("chat(text(chars(question) / 2), system: answer)", &[]),
        (&constant, &["M119"]),
    ] {
        assert_eq!(codes(&check("", &answer_call(prompt))), expected, "{prompt}");
    }
}

#[test]
fn length_rules_cover_computed_responses_selections_and_forward_prompts() {
    let response = "told = answer(answer, if level == 3 then question else answer)[W: ..8]";
    assert_eq!(codes(&check("", response)), ["D303"]);
    let top = "told = answer(top(question, B, by: level, k: 1), \"5\")[W: ..8]";
    assert_eq!(codes(&check("", top)), ["M119"]);
    let pass = answer_call("answer") + "\nlp = logp(policy, told, prompt: question)\nlog teacher: mean(lp)";
    assert_eq!(codes(&check("", &pass)), ["L020", "M119"]);
}

#[test]
fn where_clause_excludes_rows_from_checks() {
    for (filter, expected) in [
        ("", &["M119"][..]),
        ("where chars(question) < 100", &[]),
        ("where number(answer) > 0", &[]),
        ("where level != 2", &["M119"]),
        ("where _seen < 1 and level < 3", &["D323"]),
        ("where _seen < 1 or level < 3", &["D323", "M119"]),
    ] {
        assert_eq!(codes(&check(filter, &answer_call("question"))), expected, "{filter}");
    }
}

#[test]
fn where_clause_that_keeps_too_few_rows_is_reported() {
    for (filter, level, message) in
        [("where level > 3", Level::Error, "0 of 3 rows"), ("where level == 1", Level::Warning, "1 of 3 rows")]
    {
        let diagnostics = check(filter, &answer_call("question"));
        assert_eq!((codes(&diagnostics), diagnostics[0].level), (vec!["D314"], level));
        assert!(diagnostics[0].message.starts_with(message), "{diagnostics:#?}");
    }
}

#[test]
fn prompt_that_evaluates_to_none_is_refused_only_in_used_rows() {
    let digit = "extract(question, \"[0-9]\")";
    for (filter, prompt, expected) in [
        ("", digit, Some("row 3 of `rows.jsonl`: this expression is none")),
        ("where level < 3", digit, None),
        ("", "chat(answer, system: note)", Some("row 1 of `rows.jsonl`: `note` has no value")),
        ("", "if note == note then note else answer", None),
    ] {
        let diagnostics = check(filter, &answer_call(prompt));
        let refusal = diagnostics.iter().find(|d| d.code == "D302");
        let start = refusal.and_then(|d| d.message.split(", and").next());
        assert_eq!(start, expected, "{prompt}");
    }
}

#[test]
fn none_values_are_counted_in_the_rows_that_are_used() {
    let body = answer_call("answer") + "\nlog n: mean(number(if level > 0 then answer else question))";
    let message = |filter| Some(check(filter, &body).into_iter().find(|d| d.code == "D322")?.message);
    assert!(message("").is_some_and(|m| m.ends_with("is none in 1 of 3 rows")));
    assert!(message("where level > 1").is_some_and(|m| m.ends_with("is none in 1 of 2 rows")));
    assert_eq!(message("where level < 3"), None);
}

#[test]
fn hint_for_an_unchecked_prompt_names_its_run_time_operand() {
    let first = "first = generate(policy, answer)[T: ..4]\n";
    let generated = check("", &(first.to_string() + &answer_call("question + first.text")));
    assert!(generated.iter().all(|d| d.code != "D323"));
    for (body, part, operand) in [
        (answer_call("question + text(iteration)"), "prompt", "iteration"),
        (answer_call("question + text(_seen)"), "prompt", "_seen"),
        (answer_call("question + text(max(level, B))"), "prompt", "max(level, B)"),
    ] {
        let diagnostics = check("", &body);
        let hints = diagnostics.iter().filter(|d| d.code == "D323");
        let message = format!("the {part} of `told` is not checked: `{operand}` is only known at run time");
        assert_eq!(Vec::from_iter(hints.map(|d| (d.level, &d.message))), [(Level::Hint, &message)]);
    }
}

#[test]
fn cache_is_invalidated_by_changed_condition() {
    let folder = folder();
    for (filter, expected) in
        [("where level < 3", &[][..]), ("where level < 4", &["M119"]), ("where level < 1", &["D314"])]
    {
        let mut session = Session::with(ResultCache::at(Some(folder.path().join("cache"))), Scripts::Run);
        let (_, diagnostics) = folder.check_in(&mut session, &program(filter, &answer_call("question")));
        assert_eq!(codes(&diagnostics), expected, "{filter}");
    }
}

#[test]
fn reward_trial_skips_filtered_rows() {
    let folder = folder();
    folder.write("exact.py", "def score(response, answer): return int(answer)\n");
    for (filter, fails) in [("", true), (" where answer != \"x\"", false)] {
        let (_, diagnostics) = folder.check(&SCORED.replace("[B: 1]", &format!("[B: 1]{filter}")));
        assert_eq!(codes(&diagnostics).contains(&"R403"), fails, "{diagnostics:#?}");
    }
}

#[test]
fn eval_overlap_check_ignores_filtered_rows() {
    let folder = folder();
    folder.write("held.jsonl", "{\"question\": \"Task: 2\", \"answer\": \"5\"}\n");
    let eval = "\ndata held = jsonl(\"held.jsonl\") { question: text, answer: text }
        eval every 1 over held {
          gold = answer(question, answer)[W: ..8]
          lp = logp(policy, gold)
          log loss: mean(lp)
        }";
    for (filter, overlaps) in [("where level < 3", true), ("where level > 1", false)] {
        let (_, diagnostics) = folder.check(&(program(filter, &answer_call("question")) + eval));
        assert_eq!(codes(&diagnostics).contains(&"M118"), overlaps, "{diagnostics:#?}");
    }
}
