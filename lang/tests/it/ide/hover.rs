//! Hover and hints.

use rlhf_lang::source::{FileId, Span};

use super::{PROGRAM, document, find};

/// The hover at the `n`th occurrence of a text, `plus` bytes into it.
fn hover(needle: &str, n: usize, plus: u32) -> (String, String) {
    let document = document(PROGRAM);
    let hover = document.hover(find(PROGRAM, needle, n) + plus);
    let hover = hover.unwrap_or_else(|| panic!("nothing is shown at `{needle}`"));
    (hover.code, hover.doc)
}

#[test]
fn fixture_program_has_no_problems() {
    let document = document(PROGRAM);
    let problems = document.compiled().diagnostics.iter();
    let problems: Vec<_> = problems.filter(|d| d.code != "L002").collect();
    assert!(problems.is_empty(), "{problems:?}");
}

#[test]
fn hover_on_a_binding_shows_type_and_axes() {
    assert_eq!(hover("r    =", 0, 0).0, "r: int[B, G]");
    assert_eq!(hover("lp * adv", 0, 0).0, "lp: float[B, G, T]");
}

#[test]
fn hover_on_a_rollout_shows_axis_sizes() {
    let (code, doc) = hover("roll =", 0, 1);
    assert_eq!(code, "roll: rollout[B, G, T]");
    assert!(doc.contains("`axis T: ..16 over [B, G]`"), "{doc}");
    assert!(doc.contains("`axis B: 4`"), "{doc}");
}

#[test]
fn hover_on_a_model_shows_the_version_read() {
    assert!(hover("generate(policy", 0, 10).1.contains("from the start of the step"));
    assert!(hover("logp(policy", 0, 6).1.contains("being trained in `train policy`"));
    assert!(hover("generate(policy", 1, 10).1.contains("after the latest update"));
    assert!(hover("logp(anchor", 0, 6).1.contains("the initial weights of `policy`"));
}

#[test]
fn hover_on_a_param_shows_declaration_and_doc() {
    let (code, doc) = hover("[B: batch", 0, 4);
    assert_eq!(code, "param batch: int in 1.. = 4");
    assert_eq!(doc, "Prompts.");
}

#[test]
fn hover_on_a_library_function_shows_signature_doc_and_module() {
    for (needle, n) in [("group_relative", 0), ("group_relative", 1)] {
        let (code, doc) = hover(needle, n, 0);
        assert_eq!(
            code,
            "fn group_relative(r: float[..], g: axis, eps: float = 1e-4, biased: bool = false, before: float = 1e30, after: float = 1e30) -> float[..]"
        );
        assert!(doc.contains("Shao") && doc.contains("From `std.grpo`."), "{doc}");
    }
    assert!(hover("warmup", 0, 0).0.starts_with("fn warmup("));
}

#[test]
fn hover_on_a_local_function_shows_signature_and_doc() {
    let (code, doc) = hover("half(r", 0, 0);
    assert!(code.starts_with("fn half(x: float[..], y: float[.., T], g: axis"));
    assert_eq!(doc, "Half of the distance.");
}

#[test]
fn hover_on_an_argument_shows_declared_and_inferred_types() {
    let (code, doc) = hover("(y, T)", 0, 1);
    assert_eq!(code, "y: float[.., T]");
    assert_eq!(doc, "`float[B, G, T]` in the first call.");
}

#[test]
fn hover_on_a_builtin_shows_its_reference_entry() {
    assert!(hover("mean(y", 0, 0).0.starts_with("mean(x: float[..]"));
    assert!(hover("generate(", 0, 0).0.starts_with("generate(model: model"));
    assert!(hover("train policy", 0, 0).1.contains("new version"));
    assert!(hover("minimize", 0, 0).1.contains("a scalar"));
    assert!(hover("log reward", 0, 0).0.starts_with("log name"));
    assert!(hover("causal", 0, 0).0.starts_with("causal("));
    assert!(hover("adamw", 0, 0).0.starts_with("adamw("));
    assert!(hover("jsonl", 0, 0).0.starts_with("jsonl("));
    assert!(hover("step over", 0, 0).0.starts_with("step over"));
    assert!(hover("checkpoint", 0, 0).1.contains("Hugging Face"));
    assert!(hover("if roll", 0, 0).0.starts_with("if condition"));
}

#[test]
fn hover_on_a_member_shows_its_type() {
    assert_eq!(hover("roll.text", 0, 6).0, ".text: text[B, G]");
    assert_eq!(hover("best.text", 0, 6).0, ".text: text[rows]");
}

#[test]
fn hover_on_a_label_shows_its_parameter() {
    assert_eq!(hover("temperature: 1", 0, 0).0, "temperature: float = 1");
    assert_eq!(hover("scale: 2", 0, 0).0, "scale: float");
    assert!(hover("iterations: 60", 0, 0).0.starts_with("step over"));
}

#[test]
fn hover_on_a_column_shows_type_and_key() {
    let (code, doc) = hover("== answer", 0, 4);
    assert_eq!(code, "answer: text[B]");
    assert_eq!(doc, "Column `result` of `sums`.");
}

#[test]
fn hover_on_an_expression_shows_the_innermost_type() {
    assert_eq!(hover("lp * adv", 0, 3).0, "float[B, G, T]");
    assert_eq!(hover("== answer", 0, 0).0, "bool[B, G]");
}

#[test]
fn hover_is_empty_on_comments_and_white_space() {
    let document = document(PROGRAM);
    assert_eq!(document.hover(5), None);
    assert_eq!(document.hover(find(PROGRAM, "\n\nstep", 0) + 1), None);
}

#[test]
fn hover_works_in_an_uncalled_function() {
    let text = "fn f(x: float[.., T], k: float = 1) -> float[..] {\n  y = x * k\n  return mean(y, T)\n}\n";
    let document = document(text);
    let x = document.hover(find(text, "x * k", 0)).expect("an argument");
    assert_eq!(x.code, "x: float[.., T]");
    let y = document.hover(find(text, "(y", 0) + 1).expect("a binding");
    assert_eq!(y.code, "y");
}

#[test]
fn inlay_hints_follow_bindings_and_arguments() {
    let document = document(PROGRAM);
    let whole = Span::new(FileId(0), 0, PROGRAM.len());
    let hints = document.hints(whole);
    let shown: Vec<String> = hints
        .iter()
        .map(|h| {
            let line = PROGRAM[..h.offset as usize].rsplit('\n').next();
            format!("{}{}", line.unwrap_or_default().trim_start(), h.text)
        })
        .collect();

    assert!(shown.contains(&"roll: rollout[B, G, T]".to_string()), "{shown:#?}");
    assert!(shown.contains(&"r: int[B, G]".to_string()), "{shown:#?}");
    assert!(shown.contains(&"lp: float[B, G, T]".to_string()), "{shown:#?}");
    assert!(shown.contains(&"d: float[B, G]".to_string()), "{shown:#?}");
    assert!(shown.iter().any(|s| s.ends_with("g: axis as G")), "{shown:#?}");

    let header = Span::new(FileId(0), 0, find(PROGRAM, "model policy", 0) as usize);
    assert!(document.hints(header).is_empty());
}

#[test]
fn hover_knows_every_name_of_the_shipped_programs_and_tasks() {
    let tasks =
        rlhf_stdlib::tasks().filter_map(|task| Some((task, rlhf_stdlib::declarations(&format!("task.{task}"))?)));
    // Comments, strings, numbers, the paths of imports and labels hold no names.
    let token = regex::Regex::new(r#"//.*|r?"(?:[^"\\]|\\.)*"|\d\w*|use \S+|\w+:|(\w+)"#).unwrap();
    let keywords = [
        "in", "over", "every", "where", "from", "if", "then", "else", "and", "or", "not", "true", "false", "return",
        "by",
    ];

    let mut unknown = std::collections::BTreeSet::new();
    for (file, text) in rlhf_shipped::algorithms().iter().copied().chain(tasks) {
        let document = document(text);
        for name in
            token.captures_iter(text).filter_map(|token| token.get(1)).filter(|name| !keywords.contains(&name.as_str()))
        {
            if document.hover(name.start() as u32).is_none_or(|hover| hover.span.range() != name.range()) {
                unknown.insert(format!("{} in {file}", name.as_str()));
            }
        }
    }
    assert!(unknown.is_empty(), "{unknown:?}");
}
