//! Mutated programs: nothing panics, formatting settles, nothing is lost.

use proptest::prelude::*;
use rlhf_lang::fmt::format;
use rlhf_lang::source::FileId;
use rlhf_lang::syntax::{parse, parse_expression};

use crate::mutate::{OTHER, PIECES, Random, mutate};
use crate::syntax_dump::*;

/// The characters that layout never touches.
fn without_layout(text: &str) -> String {
    let white = |c: &char| c.is_whitespace() || "\u{feff},;".contains(*c);
    text.chars().filter(|c| !white(c)).collect()
}

/// Checks the properties that hold for any text.
fn check(text: &str) -> Result<(), TestCaseError> {
    let (tree, diagnostics) = parse(FileId(0), text);
    for diagnostic in &diagnostics {
        prop_assert_eq!(&diagnostic.code, "E001");
        for label in &diagnostic.labels {
            prop_assert!(text.get(label.span.range()).is_some(), "{:?}", diagnostic);
        }
    }

    let mut end = 0;
    for item in &tree.items {
        prop_assert!(item.span.lo as usize >= end && !text[item.span.range()].is_empty());
        end = item.span.hi as usize;
    }
    let bad = file(&tree).contains("BAD");
    prop_assert!(!bad || !diagnostics.is_empty(), "a silent Bad");

    let once = format(text);
    let again = format(&once.text);
    prop_assert_eq!(&again.text, &once.text);
    prop_assert_eq!(without_layout(&once.text), without_layout(text));
    if diagnostics.is_empty() {
        prop_assert_eq!(again.diagnostics.len(), 0);
        prop_assert_eq!(file(&parse(FileId(0), &once.text).0), file(&tree));
    }
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 500, failure_persistence: None, ..Default::default() })]

    #[test]
    fn parse_and_format_handle_mutated_programs(other in any::<bool>(), seed in any::<u64>()) {
        check(&mutate(if other { OTHER } else { GRPO }, &mut Random::new(seed)))?;
    }

    /// Any white space between two words of a statement means the same.
    #[test]
    fn format_normalizes_any_white_space(
        other in any::<bool>(),
        gaps in prop::collection::vec(prop::sample::select(vec![" ", "   ", "\t", "\n", "\n   ", "\r\n"]), 400),
    ) {
        let text = if other { OTHER.replace(" // half", "") } else { GRPO.to_string() };
        let mut gaps = gaps.iter().cycle();
        let scattered: String = text
            .lines()
            .map(|line| if line.contains("//") { format!("{line}\n") } else { line.trim().split(' ').map(|w| format!("{w}{}", gaps.next().unwrap_or(&" "))).collect::<String>() + "\n" })
            .collect();
        let (tree, diagnostics) = parse(FileId(0), &scattered);
        prop_assert_eq!(messages(&scattered, &diagnostics), "");
        prop_assert_eq!(file(&tree), items(&text));
        let blank = |text: &str| text.lines().filter(|l| !l.is_empty()).collect::<Vec<_>>().join("\n");
        let aligned = |text: &str| format(&blank(&format(text).text)).text;
        prop_assert_eq!(aligned(&scattered), aligned(&text));
    }

    #[test]
    fn parse_and_format_handle_any_text(text in "\\PC{0,80}") {
        check(&text)?;
        parse_expression(FileId(0), &text);
    }

    #[test]
    fn parse_and_format_handle_any_token_sequence(tokens in prop::collection::vec(prop::sample::select(PIECES), 0..40)) {
        check(&tokens.join(" "))?;
    }
}
