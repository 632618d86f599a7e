//! Properties of the editor support that hold for every program and every text.

use proptest::prelude::*;
use rlhf_lang::diag::Level;
use rlhf_lang::facts::NameKind;
use rlhf_lang::ide::Document;
use rlhf_lang::source::{FileId, Span};

use super::{PROGRAM, check, document};

/// The shipped programs and the library, with the program of these tests.
fn programs() -> Vec<&'static str> {
    let algorithms = rlhf_shipped::algorithms().iter().map(|(_, text)| *text);
    let modules = rlhf_stdlib::modules().iter();
    let modules = modules.filter_map(|m| rlhf_stdlib::module(m));
    algorithms.chain(modules).chain([PROGRAM]).collect()
}

/// The formatted text, if formatting changes it.
pub fn formatted(text: &str) -> Option<String> {
    let new = rlhf_lang::fmt::format(text).text;
    (new != text).then_some(new)
}

/// Runs every query that takes an offset.
fn query_at(document: &Document, at: u32) {
    let _ = document.hover(at);
    let _ = document.definition(at);
    let _ = document.references(at);
    let _ = document.renamable(at);
    let _ = document.rename(at, "fresh");
    let _ = document.complete(at);
}

fn query_document(document: &Document) {
    let length = document.source().text.len();
    let whole = Span::new(FileId(0), 0, length);
    let _ = document.hints(whole);
    let _ = document.symbols();
    let _ = document.actions(whole);
}

#[test]
fn definition_agrees_with_the_compiler() {
    for text in programs() {
        let document = document(text);
        let main_file = document.compiled().file.id;
        for occurrence in &document.compiled().facts.names {
            let Some(def) =
                occurrence.def.filter(|_| occurrence.span.file == main_file && occurrence.kind != NameKind::Unknown)
            else {
                continue;
            };
            let name = document.source().slice(occurrence.span);
            // For an axis that only a signature declares, the facts point at the function.
            if def.file == main_file && document.source().slice(def) != name {
                continue;
            }
            let definition = document.definition(occurrence.span.lo);
            assert_eq!(definition, Some(def), "`{name}` at {}", occurrence.span.lo);
        }
    }
}

#[test]
fn hover_exists_for_every_resolved_name() {
    for text in programs() {
        let document = document(text);
        let main_file = document.compiled().file.id;
        for occurrence in &document.compiled().facts.names {
            if occurrence.span.file == main_file && occurrence.kind != NameKind::Unknown {
                let name = document.source().slice(occurrence.span);
                assert!(document.hover(occurrence.span.lo).is_some(), "`{name}`");
            }
        }
    }
}

#[test]
fn rename_preserves_diagnostics() {
    for text in programs() {
        let before = check(text);
        let codes = |c: &rlhf_lang::Compiled| -> Vec<String> { c.diagnostics.iter().map(|d| d.code.clone()).collect() };
        let original = document(text);
        let names: Vec<Span> = original
            .compiled()
            .facts
            .names
            .iter()
            .map(|occurrence| occurrence.span)
            .filter(|s| s.file == original.compiled().file.id)
            .collect();

        for span in names {
            let Ok(mut edits) = original.rename(span.lo, "fresh_name") else {
                continue;
            };
            edits.sort_by_key(|(s, _)| std::cmp::Reverse(s.lo));
            let mut renamed = text.to_string();
            for (s, new) in edits {
                renamed.replace_range(s.range(), &new);
            }

            let after = check(&renamed);
            assert_eq!(codes(&before), codes(&after), "{}\n{renamed}", original.source().slice(span));
        }
    }
}

#[test]
fn queries_do_not_panic_at_any_offset() {
    for text in [PROGRAM, "", "step", "use", "// ", "\"", "fn f("] {
        let document = document(text);
        query_document(&document);
        for at in 0..=text.len() as u32 + 2 {
            query_at(&document, at);
        }
    }
}

#[test]
fn completion_does_not_panic_on_truncated_programs() {
    // Truncate the program after every token, as while it is typed.
    for (at, _) in PROGRAM.char_indices().filter(|(_, c)| " ([,.:=".contains(*c)) {
        let text = &PROGRAM[..=at];
        document(text).complete(text.len() as u32);
    }
}

#[test]
fn hover_works_at_the_end_of_a_long_program() {
    let mut long = PROGRAM.to_string();
    for i in 0..200 {
        long.push_str(&format!("\nfn f{i}(x: float[.., T]) -> float[..] = mean(x, T)\n"));
    }
    let document = document(&long);
    let errors = document.compiled().diagnostics.iter();
    assert!(errors.clone().all(|d| d.level != Level::Error));
    let at = long.rfind("mean(x").expect("the last function") as u32;
    assert!(document.hover(at + 5).is_some_and(|h| h.code == "x: float[.., T]"));
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 96, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn queries_do_not_panic_after_random_edits(
        at in 0..PROGRAM.len(),
        length in 0usize..12,
        inserted in "[ -~äß😀\n]{0,6}",
        asked in 0..PROGRAM.len(),
    ) {
        let floor = |mut i: usize| {
            i = i.min(PROGRAM.len());
            while !PROGRAM.is_char_boundary(i) { i -= 1 }
            i
        };
        let mut text = PROGRAM.to_string();
        text.replace_range(floor(at)..floor(at + length), &inserted);
        let document = document(&text);
        query_document(&document);
        for i in [asked, at, at + inserted.len(), text.len()] {
            query_at(&document, i as u32);
        }
        if let Some((span, new)) = rlhf_lang::ide::format(&text) {
            let mut edited = text.clone();
            edited.replace_range(span.range(), &new);
            prop_assert_eq!(Some(edited), formatted(&text));
        }
    }
}
