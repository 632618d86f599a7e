//! Applies the machine-applicable fixes of diagnostics.
//!
//! A fix is kept only if its diagnostic disappears, the edited text has no new error, and no stage up to its own has
//! more errors. Errors of later stages may appear, since text that does not parse is not type-checked, and text with
//! type errors is not linted. A name is replaced only if the correction is unambiguous: `rr` may be `lr` or `r`.

use std::collections::{BTreeMap, BTreeSet};

use crate::diag::{Certainty, Code, Diagnostic, Fix, Level};
pub use crate::edit::{Applied, apply};
use crate::source::{FileId, Span};

/// Maximum number of rounds on one text. Every kept fix removes a diagnostic, so few texts come near it.
const MAX_ROUNDS: usize = 400;

/// A text after all applicable fixes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fixed {
    /// The fixed text; the original if no fix applied.
    pub text: String,
    /// The number of fixes applied.
    pub count: usize,
}

/// Applies fixes until none improves the text. `check` returns the diagnostics of a text, whose own file has the id 0.
pub fn fix_all(text: &str, check: &dyn Fn(&str) -> Vec<Diagnostic>) -> Fixed {
    let mut fixed = Fixed { text: text.into(), count: 0 };
    let mut rejected: BTreeSet<String> = BTreeSet::new();
    let mut state = State::new(text, check(text));

    for _ in 0..MAX_ROUNDS {
        let mut fixable = state.diagnostics.clone();
        fixable.retain(|diagnostic| {
            let fix = diagnostic.fix.as_ref();
            fix.is_some_and(|f| f.certainty == Certainty::Sure && !rejected.contains(&fix_key(diagnostic, f)))
        });

        // Applying all fixes at once nearly always works; otherwise they are tried one at a time.
        let mut improved = try_fixes(&state, &fixable, check);
        if improved.is_none() {
            for diagnostic in &fixable {
                improved = try_fixes(&state, std::slice::from_ref(diagnostic), check);
                if improved.is_some() {
                    break;
                }
                rejected.extend(diagnostic.fix.as_ref().map(|f| fix_key(diagnostic, f)));
            }
        }

        let Some((next, count)) = improved else { break };
        fixed.count += count;
        fixed.text.clone_from(&next.text);
        state = next;
    }
    fixed
}

/// The stage that reports a diagnostic; a stage does not run while an earlier one fails.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum CheckStage {
    /// The parsing of the text that is fixed. Its imports are parsed during lowering.
    Parsing,
    Lowering,
    Linting,
    DataAndPlan,
}

impl CheckStage {
    fn of(diagnostic: &Diagnostic) -> CheckStage {
        match diagnostic.known_code() {
            Some(Code::Syntax) if diagnostic.span().is_some_and(|span| span.file == FileId(0)) => CheckStage::Parsing,
            Some(code) if code.is_language_error() => CheckStage::Lowering,
            Some(code) if code.is_lint() => CheckStage::Linting,
            _ => CheckStage::DataAndPlan,
        }
    }
}

/// A text with its diagnostics.
struct State {
    text: String,
    diagnostics: Vec<Diagnostic>,
}

impl State {
    fn new(text: &str, diagnostics: Vec<Diagnostic>) -> Self {
        State { text: text.into(), diagnostics }
    }

    /// The number of errors of each stage.
    fn errors(&self) -> BTreeMap<CheckStage, usize> {
        let mut count = BTreeMap::new();
        for diagnostic in self.diagnostics.iter().filter(|diagnostic| diagnostic.level == Level::Error) {
            *count.entry(CheckStage::of(diagnostic)).or_default() += 1;
        }
        count
    }
}

/// Applies the fixes of `fixable` and checks the text again. Returns the new state and the number of fixes applied, or
/// `None` if the result breaks one of the three conditions at the top of this file.
fn try_fixes(state: &State, fixable: &[Diagnostic], check: &dyn Fn(&str) -> Vec<Diagnostic>) -> Option<(State, usize)> {
    let applied = apply(&state.text, FileId(0), fixable)?;
    let next = State::new(&applied.text, check(&applied.text));

    let stage = fixable.iter().map(CheckStage::of).max()?;
    let before = state.errors();
    let after = next.errors();
    let has_more_errors = after.iter().any(|(s, n)| *s <= stage && *n > before.get(s).copied().unwrap_or(0));

    // Each applied fix must remove one diagnostic. They are counted, since the same message may occur several times.
    let is_targeted = |d: &&Diagnostic| fixable.iter().any(|target| is_same_problem(target, d));
    let remaining = next.diagnostics.iter().filter(is_targeted).count();
    let are_resolved = remaining + applied.count <= state.diagnostics.iter().filter(is_targeted).count();

    let has_new_error = next.diagnostics.iter().any(|d| {
        d.level == Level::Error
            && CheckStage::of(d) <= stage
            && !state.diagnostics.iter().any(|old| is_same_problem(old, d))
            && d.span().is_some_and(|s| applied.places.iter().any(|edited| touches(s, *edited)))
    });
    (!has_more_errors && are_resolved && !has_new_error).then_some((next, applied.count))
}

fn is_same_problem(a: &Diagnostic, b: &Diagnostic) -> bool {
    (&a.code, &a.message) == (&b.code, &b.message)
}

fn touches(a: Span, b: Span) -> bool {
    a.file == b.file && a.lo <= b.hi && b.lo <= a.hi
}

/// A key for a fix that omits its position, which moves as the text changes.
fn fix_key(d: &Diagnostic, fix: &Fix) -> String {
    let new: Vec<&str> = fix.edits.iter().map(|(_, new)| new.as_str()).collect();
    format!("{} {} {new:?}", d.code, d.message)
}
