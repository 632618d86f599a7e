//! The reference of built-in names.

use rlhf_lang::graph::Builtin;
use rlhf_lang::reference::{Chapter, Entry, builtin, entries, within};

#[test]
fn reference_covers_every_builtin() {
    let names = Builtin::names();
    let missing: Vec<_> = names.filter(|n| builtin(n).is_none()).collect();
    assert!(missing.is_empty(), "{missing:?} need a section in a page of lang/src/reference");
}

#[test]
fn reference_lists_only_existing_calls() {
    let calls = entries()
        .iter()
        .filter(|entry| matches!(entry.chapter, Chapter::Operator | Chapter::Verb) && !entry.name.starts_with('.'));
    for entry in calls {
        assert!(Builtin::named(entry.name).is_some(), "{}", entry.name);
    }
}

#[test]
fn entries_are_unique_and_documented() {
    for entry in entries() {
        let same = entries().iter();
        let same = same.filter(|o| o.name == entry.name && o.chapter == entry.chapter);
        assert_eq!(same.count(), 1, "{}", entry.name);
        assert!(entry.doc.ends_with('.'), "{}: {}", entry.name, entry.doc);
        assert!(entry.signature.contains(entry.name), "{}", entry.name);
        assert!(!entry.doc.contains("\n    "), "{}", entry.name);
    }
}

#[test]
fn builtin_lookup_prefers_a_call_to_a_keyword() {
    assert_eq!(builtin("log").map(|entry| entry.chapter), Some(Chapter::Operator));
    let statement = within("log", Chapter::Statement);
    assert!(statement.is_some_and(|entry| entry.signature.starts_with("log name")));
}

#[test]
fn arguments_are_read_from_the_signature() {
    let shift = builtin("shift").map(Entry::arguments).unwrap_or_default();
    let shown: Vec<_> = shift.iter().map(|a| (a.label, a.optional)).collect();
    assert_eq!(shown, [("x", false), ("axis", false), ("by", true), ("fill", true)]);
    let std = builtin("std").map(Entry::arguments).unwrap_or_default();
    assert_eq!(std[2].label, "biased");
    assert_eq!(std[2].rest, "bool");
}
