//! The one rule for secrets: what is shown is masked, and what a run needs again is sealed.
//!
//! A secret is declared by the type of a param, or recognized by its surroundings. The process then knows its value, and finds it
//! in any other text too, since reward code may print it.
//!
//! Masking replaces a secret with `***`. Sealing encrypts it in place, so that a resumed run can recover it. A secret
//! is "recognized" by the text around it, as in `password=…`, and "known" once the process has recorded its value.

mod known;
mod program;
mod public;
mod recognize;
mod sealed;
#[cfg(test)]
mod tests;
mod value;

use std::ops::Range;

use rlhf_graph::diag::Diagnostic;
use rlhf_graph::{Param, Secrecy};
use serde_json::Value;

pub use known::learn;
pub use program::{Guess, guesses, learn_declarations, learn_graph, learn_override, learn_param, learn_sealed_choices};
pub use recognize::is_secret;
pub use sealed::{is_key_temporary, key_file, key_variable};
pub use value::Secret;

/// The text that is shown in place of a secret.
const MASK: &str = "***";

/// Replaces the secrets in a message or a log, sealed ones too.
pub fn mask(text: &str) -> String {
    replace_ranges(text, find_all(text), |_| MASK.into())
}

/// [`mask`] with an asterisk per byte, for a source text that spans point into.
pub fn blank(text: &str) -> String {
    replace_ranges(text, find_all(text), |secret| "*".repeat(secret.len()))
}

/// [`blank`] for the known values alone, in a text that is split into tokens.
pub fn blank_known(text: &str) -> String {
    replace_ranges(text, known::find(text), |secret| "*".repeat(secret.len()))
}

/// [`mask`] for all texts of a diagnostic.
pub fn mask_diagnostic(diagnostic: &mut Diagnostic) {
    let labels = diagnostic.labels.iter_mut().map(|label| &mut label.text);
    for text in labels.chain([&mut diagnostic.message]).chain(&mut diagnostic.help) {
        *text = mask(text);
    }
}

/// Masks the known secrets in a line of JSON. Nothing is recognized by its surroundings here, since datasets and
/// responses often contain harmless text such as `password=…`.
pub fn mask_known_in_json(line: &str) -> String {
    if known::occurs_in(line)
        && let Ok(value) = serde_json::from_str(line)
    {
        return format!("{}\n", in_strings(value, &mask_known));
    }
    line.into()
}

fn mask_known(text: &str) -> String {
    replace_ranges(text, known::find(text), |_| MASK.into())
}

/// [`mask`] for a setting that is published. Its URLs also lose their user and their query, either of which may be a key.
pub fn without_credentials(text: &str) -> String {
    let strip_url = |url: &str| {
        let rest = &url[recognize::user_info(url).map_or(0, |user| user.len() + 1)..];
        rest.split(['?', '#']).next().unwrap_or_default().into()
    };

    // A whole URL may be a secret, which would not be found once it has lost its query.
    let text = mask_known(text);
    mask(&replace_ranges(&text, recognize::urls(&text).collect(), strip_url))
}

/// Whether the `stored` and the newly `given` value of a param are equal apart from credentials. A stored secret that
/// could not be unsealed matches any secret in its place.
pub fn is_same_setting(param: &Param, stored: &str, given: &str) -> bool {
    let is_credential = match param.secrecy() {
        Secrecy::Secret => true,
        Secrecy::Public => false,
        Secrecy::Undeclared => recognize::is_unambiguous(&param.name),
    };
    let mask_recognized = |text: &str| replace_ranges(text, recognize::find(text), |_| MASK.into());

    is_credential
        || mask_recognized(stored) == mask_recognized(given)
        || is_sealed(stored) && mask(stored) == mask(given)
}

/// Encrypts the secrets in a text that is stored.
pub fn seal(text: &str) -> String {
    replace_ranges(text, find_all(text), seal_whole)
}

/// Encrypts a text, whether or not it is known to be a secret.
pub fn seal_whole(secret: &str) -> String {
    if is_sealed(secret) { secret.into() } else { sealed::encrypt(secret) }
}

/// The inverse of [`seal`]. Secrets that were sealed with another key stay so.
pub fn unseal(text: &str) -> String {
    replace_ranges(text, sealed::find(text), |sealed| {
        let Some(secret) = sealed::decrypt(sealed) else { return sealed.into() };
        // Earlier versions sealed the alternatives of some choices, so this is no more than a guess.
        if known::is_distinct(&secret) && !public::contains_text(&secret) {
            known::insert(&secret, known::Certainty::Guessed);
        }
        secret
    })
}

/// [`unseal`] that does not record the values as secrets, for what [`seal_whole`] may have sealed as a precaution.
pub fn unseal_argument(word: &str) -> String {
    replace_ranges(word, sealed::find(word), |sealed| sealed::decrypt(sealed).unwrap_or_else(|| sealed.into()))
}

/// Whether a text holds a sealed secret.
pub fn is_sealed(text: &str) -> bool {
    !sealed::find(text).is_empty()
}

/// The JSON of a value, with its secrets sealed.
pub fn sealed_json(value: &impl serde::Serialize) -> serde_json::Result<Value> {
    Ok(in_strings(serde_json::to_value(value)?, &seal))
}

/// Seals the known values alone, in JSON that holds data or responses.
pub fn seal_known_in_json(value: Value) -> Value {
    in_strings(value, &|text| replace_ranges(text, known::find(text), sealed::encrypt))
}

/// Parses what [`sealed_json`] has made.
pub fn from_sealed_json<T: serde::de::DeserializeOwned>(text: &str) -> serde_json::Result<T> {
    if !is_sealed(text) {
        return serde_json::from_str(text);
    }
    serde_json::from_str(&in_strings(serde_json::from_str(text)?, &unseal).to_string())
}

/// Applies a function to every string of a JSON value, but not to its keys.
pub fn in_strings(value: Value, change: &dyn Fn(&str) -> String) -> Value {
    match value {
        Value::String(text) => change(&text).into(),
        Value::Array(items) => items.into_iter().map(|item| in_strings(item, change)).collect(),
        Value::Object(fields) => fields.into_iter().map(|(key, field)| (key, in_strings(field, change))).collect(),
        other => other,
    }
}

fn find_all(text: &str) -> Vec<Range<usize>> {
    [recognize::find(text), known::find(text), sealed::find(text)].concat()
}

/// Replaces ranges of a text. Overlapping ranges count as one.
fn replace_ranges(text: &str, mut ranges: Vec<Range<usize>>, replacement: impl Fn(&str) -> String) -> String {
    ranges.sort_by_key(|range| range.start);
    ranges.dedup_by(|next, earlier| {
        let overlaps = next.start < earlier.end;
        if overlaps {
            earlier.end = earlier.end.max(next.end);
        }
        overlaps
    });

    let mut result = String::new();
    let mut copied = 0;
    for range in ranges {
        result += &text[copied..range.start];
        copied = range.end;
        result += &replacement(&text[range]);
    }
    result + &text[copied..]
}
