//! The lazy parser of the standard library against the full parser.

use rlhf_lang::source::FileId;
use rlhf_lang::syntax::ast::{Fn, Item, ItemKind};
use rlhf_lang::syntax::library::Library;
use rlhf_lang::syntax::parse;

#[test]
fn lazy_parse_equals_full_parse_for_every_module() {
    for name in rlhf_stdlib::modules().iter().chain(&["std.prelude"]) {
        let text = rlhf_stdlib::module(name).expect("it is listed");
        let (whole, diagnostics) = parse(FileId(3), text);
        assert!(diagnostics.is_empty(), "{name}: {diagnostics:?}");
        let library = Library::of(FileId(3), text.into());
        let mut functions = 0;
        for Item { kind, span, .. } in &whole.items {
            match kind {
                ItemKind::Fn(f) => {
                    let lazy = library.function(functions).expect("one more function");
                    assert_eq!(without_ids(&lazy), without_ids(f), "{name}, function {functions}");
                    assert_eq!(library.name(functions).map(|n| n.span), Some(f.name.span));
                    functions += 1;
                }
                _ => assert!(library.rest.items.iter().any(|i| i.span == *span)),
            }
        }
        assert_eq!(library.names().count(), functions, "{name}");
    }
}

/// A tree as text, without its expression ids, which a lazy parse counts from the item's start.
fn without_ids(tree: &Fn) -> String {
    let text = format!("{tree:#?}");
    let lines: Vec<&str> = text.lines().collect();
    let ids = |i: usize| i > 0 && lines[i - 1].contains("ExprId(");
    let kept = (0..lines.len()).filter(|i| !ids(*i)).map(|i| lines[i]);
    kept.collect::<Vec<_>>().join("\n")
}
