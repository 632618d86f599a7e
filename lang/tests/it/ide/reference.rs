//! The reference says what the language does.

use rlhf_lang::diag::Level;
use rlhf_lang::reference::{Chapter, Entry, entries};

use super::{check, messages};

/// A program around an example: items before the step, statements and expressions in its body.
fn program(entry: &Entry) -> String {
    let example = &entry.example;
    let binds = example.split_whitespace().nth(1) == Some("=");
    let is_item = matches!(entry.chapter, Chapter::Item | Chapter::Model | Chapter::Source) && !binds
        || example.starts_with("fn ");
    let is_statement = ["train", "log ", "next", "rows", "assert"].iter().any(|w| example.starts_with(w)) || binds;
    let (items, body) = match (is_item, is_statement) {
        (true, _) => (example.clone(), String::new()),
        (_, true) => (String::new(), example.replace('\n', "\n  ")),
        _ => (String::new(), format!("z = {example}")),
    };

    let train = if body.starts_with("train ") { "" } else { "train policy { minimize -mean(logp(policy, roll) * r) }" };
    // The examples of `value` and `score` need a scalar model.
    let models = match entry.name {
        "value" => "model critic = scalar(base, per: token)",
        "score" => "model judge = scalar(base, per: response)",
        _ => "",
    };

    format!(
        "param base: checkpoint = \"model\"\n\
         data d = jsonl(\"d.jsonl\") {{ question: text, answer: text, messages: chat, nums: int[] }}\n\
         data held = jsonl(\"held.jsonl\") {{ question: text, answer: text }}\n\
         model policy = causal(base, optim: adamw(lr: 1e-5))\n\
         model anchor = frozen(policy)\n{models}\n{items}\n\
         step over d[B: 4], iterations: 10 {{\n  \
         roll = generate(policy, question)[G: 4, T: ..32]\n  \
         r = if roll.text == answer then 1 else 0\n  \
         ref = logp(anchor, roll)\n  {body}\n  {train}\n}}\n"
    )
}

#[test]
fn reference_examples_compile() {
    for entry in entries().iter().filter(|e| !e.example.is_empty()) {
        let text = program(entry);
        let compiled = check(&text);
        let has_error = compiled.diagnostics.iter().any(|d| d.level == Level::Error);
        assert!(!has_error, "{}:\n{text}\n{}", entry.name, messages(&compiled));
    }
}

#[test]
fn reference_signatures_list_the_accepted_labels() {
    let mut tried = 0;
    for entry in entries() {
        let call = match entry.chapter {
            Chapter::Verb if entry.signature.contains(")[") => {
                format!("z = {}(zzz: 1)[G: 4, S: ..8]", entry.name)
            }
            Chapter::Operator | Chapter::Verb if !entry.name.starts_with('.') => {
                // Any other label of `chat` is an option of the template.
                format!("z = {}(add_generation_prompt: 1)", entry.name)
            }
            _ => continue,
        };
        let text = format!(
            "data d = jsonl(\"d.jsonl\") {{ question: text }}\n\
             step over d[B: 4], iterations: 10 {{\n  {call}\n}}\n"
        );

        // The error about an unknown label lists the accepted ones.
        let compiled = check(&text);
        let accepted = compiled
            .diagnostics
            .iter()
            .filter_map(|d| d.help.as_deref()?.strip_prefix("it takes `("))
            .find_map(|h| h.strip_suffix(")`"));
        let Some(accepted) = accepted else {
            let refused = compiled.diagnostics.iter().any(|d| d.code == "E025");
            assert!(refused, "{}: {}", entry.name, messages(&compiled));
            continue;
        };

        tried += 1;
        let accepted: Vec<&str> = accepted.split(", ").map(|s| s.trim_end_matches(['?', ':'])).collect();
        let arguments = entry.arguments();
        let documented: Vec<&str> = arguments.iter().map(|a| a.label).collect();
        assert_eq!(documented, accepted, "{}", entry.name);
    }
    assert!(tried > 40, "{tried}");
}
