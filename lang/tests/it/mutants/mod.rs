//! Mutation testing of `check`: the share of slips in the shipped programs that it reports.
//!
//! The steps of the programs are mutated, and the `score` of each shipped task under `grpo`.
//!
//! A mutant with a type error cannot train and is not counted. Every other one counts as harmful unless `harmless.txt`
//! gives a reason. `missed.txt` lists the harmful ones without a warning; `tests/update` rewrites it.

mod edits;

use std::collections::BTreeSet;
use std::path::Path;

use rlhf_lang::compile::{Request, compile};
use rlhf_lang::diag::Level;

use crate::markdown::read;
use crate::sema::{check, messages};
use crate::settings::shipped;
use edits::{mutants, renamed};

const MIN_REPORTED_PERCENT: f64 = 76.0;

/// The result of checking a mutant that has no type error.
struct Trial {
    name: String,
    edit: String,
    reported_codes: BTreeSet<String>,
}

#[test]
fn check_reports_most_harmful_mutants_regardless_of_names() {
    let labels = read("lang/tests/it/mutants/harmless.txt");
    let labels = labels.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
    let labels = BTreeSet::from_iter(labels);
    let mut unused = labels.clone();
    let mut harmless = 0;
    let mut harmful = 0;
    let mut missed = vec![];

    for Trial { name, edit, reported_codes } in program_trials().into_iter().chain(task_trials()) {
        if labels.contains(&*edit) {
            unused.remove(&*edit);
            harmless += 1;
        } else {
            harmful += 1;
            missed.extend(reported_codes.is_empty().then(|| format!("{name}: {edit}\n")));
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

/// Checks the mutants of each program, and asserts that other names give the same codes.
fn program_trials() -> Vec<Trial> {
    let codes_of = |text: &str| codes(&Request { name: "test.rlhf", text, overrides: &[], load: &|_| None });
    let mut trials = vec![];
    for (name, text) in rlhf_shipped::algorithms() {
        let anonymous = renamed(text);
        assert_eq!(messages(&check(&anonymous, &[])), "", "{anonymous}");
        for (mutant, twin) in mutants(text).into_iter().zip(mutants(&anonymous)) {
            let Some(reported_codes) = codes_of(&mutant.text) else { continue };
            let of_twin = codes_of(&twin.text);
            assert_eq!(Some(&reported_codes), of_twin.as_ref(), "names decide the warnings of {name}: {}", mutant.edit);
            trials.push(Trial { name: name.to_string(), edit: mutant.edit, reported_codes });
        }
    }
    trials
}

fn task_trials() -> Vec<Trial> {
    let mut trials = vec![];
    for task in rlhf_stdlib::tasks() {
        let name = format!("task.{task}");
        let overrides = [("task".to_string(), task.to_string())];
        for mutant in mutants(rlhf_stdlib::declarations(&name).expect("it is shipped")) {
            let load = |path: &str| (path == name).then(|| mutant.text.clone());
            let request = Request { name: "test.rlhf", text: shipped("grpo"), overrides: &overrides, load: &load };
            let Some(reported_codes) = codes(&request) else { continue };
            trials.push(Trial { name: name.clone(), edit: mutant.edit, reported_codes });
        }
    }
    trials
}

/// The codes of errors and warnings, except those about unused names and L016, which compares names of arguments. `None` after a
/// type error.
fn codes(request: &Request) -> Option<BTreeSet<String>> {
    let serious = compile(request).diagnostics.into_iter().filter(|d| d.level != Level::Hint).map(|d| d.code);
    let codes = BTreeSet::from_iter(serious.filter(|code| !["L001", "L002", "L003", "L016"].contains(&&**code)));
    (!codes.iter().any(|code| code.starts_with('E'))).then_some(codes)
}
