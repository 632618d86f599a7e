//! Chat templates against transformers: the project's own in every run of the tests, and all published ones in the long tests.

mod cases;
mod comparison;
mod harmony;
mod runs;
pub mod scripted;
mod settings;
pub mod thoughts;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use rlhf_test_support::{root, variable};
use rlhf_text::Tokenizer;

use cases::{Case, Template, templates};
use comparison::{Failure, Outcome};

const PASSES: &str = "yes";
/// The templates of the families in `docs/guides/models.md`.
const FAMILIES: &str = r"^(gemma3?(_training)?$|gemma4|llama3|mistral(_v\d)?(_training)?$|phi|qwen|smollm|deepseek(_r1|v3)|glm4|olmo|gptoss)";

fn own_templates() -> PathBuf {
    root().join("interpreter/text/tests/fixtures/templates")
}

/// A template's cells in the README's table: SFT and rollouts, without tools and with them. Silent differences go
/// to `differences`.
fn verdicts(template: &Template, differences: &mut Vec<String>) -> [String; 4] {
    let mut verdict = |compare: fn(&Tokenizer, &Case) -> Outcome, has_tools| {
        let mut codes = BTreeSet::new();
        for case in template.cases.iter().filter(|case| case.has_tools() == has_tools) {
            match compare(&template.tokens, case) {
                Err(Failure::Differs(how)) => differences.push(format!("{} {}: {how}", template.name, case.shape)),
                Err(Failure::Refused(code)) if !case.may_be_refused() => _ = codes.insert(code),
                _ => {}
            }
        }
        if codes.is_empty() { PASSES.into() } else { Vec::from_iter(codes).join(", ") }
    };
    [
        verdict(comparison::sft, false),
        verdict(comparison::rollout, false),
        verdict(comparison::sft, true),
        verdict(comparison::rollout, true),
    ]
}

/// The names of the templates that have each row of verdicts. Fails if any differs silently.
fn table(templates: &[Template]) -> BTreeMap<[String; 4], Vec<&str>> {
    let mut differences = vec![];
    let mut rows: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for template in templates {
        rows.entry(verdicts(template, &mut differences)).or_default().push(template.name.as_str());
    }
    rows.iter().for_each(|row| println!("{row:?}"));
    assert!(differences.is_empty(), "{}", differences.join("\n"));
    rows
}

#[test]
fn own_templates_match_transformers() {
    let (_files, templates) = templates(&own_templates());
    assert_eq!(Vec::from_iter(table(&templates).into_keys()), [[PASSES; 4]]);
}

#[test]
fn slow_every_published_template_passes_or_is_refused_as_the_manual_says() {
    let (_files, templates) = templates(variable("RLHF_TEMPLATES").as_ref());
    let families = rlhf_text::pattern(FAMILIES);
    let mut rows = String::new();
    for (verdicts, names) in table(&templates).iter().rev() {
        assert!(
            verdicts[..2] == [PASSES; 2] || !names.iter().any(|name| families.is_match(name)),
            "{names:?}: {verdicts:?}"
        );

        // A template for training is named only if it fares otherwise than its original.
        let named = names
            .iter()
            .filter(|name| !name.strip_suffix("_training").is_some_and(|original| names.contains(&original)));
        rows += &format!(
            "| {} | {} | {} |\n",
            names.len(),
            verdicts.join(" | "),
            Vec::from_iter(named.copied()).join(", ")
        );
    }

    let page = std::fs::read_to_string(root().join("tests/tests/it/templates/README.md")).unwrap();
    assert!(page.contains(&rows), "the README's table should be:\n{rows}");
}

#[test]
fn slow_gemma4_templates_have_the_text_beside_tool_calls_once() {
    let folder = tempfile::tempdir().unwrap();
    let published = std::fs::read_dir(variable("RLHF_TEMPLATES")).unwrap().flatten();
    for file in published.filter(|file| file.file_name().to_string_lossy().starts_with("gemma4")) {
        std::fs::copy(file.path(), folder.path().join(file.file_name())).unwrap();
    }

    let (_files, templates) = templates(folder.path());
    assert!(!templates.is_empty());
    for template in templates {
        for case in template.cases.iter().filter(|case| case.has_tools()) {
            let outcome = comparison::sft_with_remarks(&template.tokens, case);
            assert!(outcome.is_ok(), "{} {}: {outcome:?}", template.name, case.shape);
        }
    }
}
