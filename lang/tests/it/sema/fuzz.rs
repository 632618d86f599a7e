//! Every text gets an answer: a graph or an error, and every message points into a text.

use proptest::prelude::*;
use rlhf_lang::compile::{Input, compile_expression};
use rlhf_lang::graph::{Elem, show};

use rlhf_lang::compile::Compiled;
use rlhf_lang::diag::{Diagnostic, Level};
use rlhf_lang::source::Sources;
use rlhf_lang::syntax::ast::ItemKind;

use super::check;
use crate::mutate::{PIECES, Random, mutate};

const SEED: &str = include_str!("grpo.rlhf");

/// Labels and fixes lie inside their texts, between whole characters.
fn assert_valid_spans(sources: &Sources, diagnostics: &[Diagnostic]) {
    for d in diagnostics {
        let fixes = d.fix.iter().flat_map(|f| f.edits.iter().map(|(s, _)| *s));
        for span in d.labels.iter().map(|l| l.span).chain(fixes) {
            let text = &sources.get(span.file).text;
            assert!(text.get(span.range()).is_some(), "{d:?}");
        }
    }
}

/// Compiles a text, and asserts that spans are valid and that a program has either a graph or an error.
fn compile_checked(text: &str) -> Compiled {
    let compiled = check(text, &[]);
    assert_valid_spans(&compiled.sources, &compiled.diagnostics);
    let failed = compiled.diagnostics.iter().any(|d| d.level == Level::Error);
    let has_step = compiled.file.items.iter().any(|i| matches!(i.kind, ItemKind::Step(_)));
    assert_eq!(compiled.graph.is_some(), has_step && !failed, "{text}");
    compiled
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 240, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn compile_handles_mutated_programs(seed in any::<u64>()) {
        let compiled = compile_checked(&mutate(SEED, &mut Random::new(seed)));
        if let Some(graph) = &compiled.graph {
            show::text(graph);
            show::svg(graph);
        }
    }

    #[test]
    fn compile_expression_handles_any_word_sequence(words in prop::collection::vec(prop::sample::select(PIECES), 0..12)) {
        let inputs = [
            Input { name: "r".into(), axes: vec![("B".into(), Some(2)), ("G".into(), Some(3))], elem: Elem::Float },
            Input { name: "lp".into(), axes: vec![("B".into(), Some(2)), ("G".into(), Some(3)), ("T".into(), None)], elem: Elem::Float },
        ];
        match compile_expression(&words.join(" "), &["std.ppo".into()], &inputs, &|_| None) {
            Ok(expression) => prop_assert!((expression.value.0 as usize) < expression.graph.exprs.len()),
            Err((sources, diagnostics)) => {
                prop_assert!(diagnostics.iter().any(|d| d.level == Level::Error));
                assert_valid_spans(&sources, &diagnostics);
            }
        }
    }

    #[test]
    fn compile_handles_any_text(text in ".{0,300}") {
        compile_checked(&text);
    }
}

#[test]
fn compile_handles_truncated_programs() {
    for (at, _) in SEED.char_indices().step_by(17) {
        compile_checked(&SEED[..at]);
        compile_checked(&SEED[at..]);
    }
}

#[test]
fn inlining_stops_at_exponential_growth() {
    let mut text = String::from("fn f0(x: float[..]) -> float[..] = x + 1\n");
    for i in 1..40 {
        text += &format!("fn f{i}(x: float[..]) -> float[..] = f{0}(x) + f{0}(x * {i})\n", i - 1);
    }
    let text = format!("{text}param n: float = f39(1)\n");
    let compiled = check(&text, &[]);
    assert!(compiled.diagnostics.iter().any(|d| d.code == "E015"));
}
