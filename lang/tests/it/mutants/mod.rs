//! Mutation testing of `check`: the share of slips in the shipped programs that it reports.
//!
//! The texts are those in which the task is written out, so that prompts, rewards and evaluations are mutated too.
//!
//! A mutant with a type error cannot train and is not counted. Every other one counts as harmful unless `harmless.txt`
//! gives a reason. `missed.txt` lists the harmful ones without a warning; `tests/update` rewrites it.

mod edits;

use std::collections::BTreeSet;
use std::path::Path;

use rlhf_lang::diag::Level;

use crate::sema::{check, messages};
use edits::{mutants, renamed};

const MIN_REPORTED_PERCENT: f64 = 85.0;

#[test]
fn check_reports_most_harmful_mutants_regardless_of_names() {
    let labels = include_str!("harmless.txt").lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
    let labels = BTreeSet::from_iter(labels);
    let mut unused = labels.clone();
    let mut harmless = 0;
    let mut harmful = 0;
    let mut missed = vec![];

    for (name, text) in &crate::released::programs() {
        let anonymous = renamed(text);
        assert_eq!(messages(&check(&anonymous, &[])), "", "{anonymous}");
        for (mutant, twin) in mutants(text).into_iter().zip(mutants(&anonymous)) {
            let reported_codes = codes(&mutant.text);
            if reported_codes.iter().any(|code| code.starts_with('E')) {
                continue;
            }
            assert_eq!(reported_codes, codes(&twin.text), "names decide the warnings of {name}: {}", mutant.edit);

            if labels.contains(&*mutant.edit) {
                unused.remove(&*mutant.edit);
                harmless += 1;
            } else {
                harmful += 1;
                missed.extend(reported_codes.is_empty().then(|| format!("{name}: {}\n", mutant.edit)));
            }
        }
    }
    assert!(unused.is_empty(), "harmless.txt has edits that no program gives: {unused:#?}");

    let reported = harmful - missed.len();
    let percent = 100.0 * reported as f64 / harmful as f64;
    let report = format!(
        "# Written by tests/update. `check` reports {reported} of {harmful} harmful mutants ({percent:.1} %), and misses these.\n\
         # Another {harmless} are model-labelled as harmless in harmless.txt.\n\n{}",
        missed.concat()
    );

    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/it/mutants/missed.txt");
    if std::env::var_os("UPDATE_SPEC").is_some() {
        std::fs::write(&path, &report).expect("the sources are writable");
    }
    assert!(percent >= MIN_REPORTED_PERCENT, "{report}");
    assert!(std::fs::read_to_string(path).is_ok_and(|stored| stored == report), "run tests/update:\n{report}");
}

/// The codes of errors and warnings, except those about unused names and L016, which compares names of arguments.
fn codes(text: &str) -> BTreeSet<String> {
    let reported_codes = check(text, &[]).diagnostics.into_iter().filter(|d| d.level != Level::Hint).map(|d| d.code);
    reported_codes.filter(|code| !["L001", "L002", "L003", "L016"].contains(&&**code)).collect()
}
