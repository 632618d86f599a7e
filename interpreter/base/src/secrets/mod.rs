//! The one rule for secrets: what is shown is masked, and what a run needs again is sealed.
//!
//! A secret is recognized by its surroundings. The process then knows its value, and finds it in any other text too.

mod recognize;
mod sealed;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::{LazyLock, PoisonError, RwLock};

use percent_encoding::{NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use rlhf_graph::diag::Diagnostic;
use rlhf_graph::{Const, Graph};
use serde_json::Value;

pub use recognize::is_secret;
use recognize::{MIN_KEY_BYTES, is_placeholder, is_secret_name, is_secret_value, looks_like_a_key};
pub use sealed::{is_key_temporary, key_variable};

const MASK: &str = "***";

/// Bytes from which the beginning of a truncated secret is recognized.
const SHORTEST_PREFIX: usize = 4;

/// The values that this process knows, at first those of its environment.
static KNOWN: LazyLock<RwLock<BTreeSet<String>>> = LazyLock::new(|| {
    let mut known = BTreeSet::new();
    for (name, value) in std::env::vars_os() {
        let value = value.to_string_lossy();
        let is_whole = is_secret_value(&name.to_string_lossy(), value.trim())
            && is_distinct(&value)
            && !value.starts_with(['/', '.', '~']);
        known.extend(shown_in(&value).chain(is_whole.then_some(value.trim())).flat_map(spellings));
    }
    known.into()
});

/// Learns the secrets that a text shows by itself, such as the source of a program.
pub fn learn(text: &str) {
    shown_in(text).for_each(remember);
}

/// Learns the secrets in the value of a param.
pub fn learn_param(name: &str, value: &str) {
    learn(value);
    let is_variable = !value.contains(['=', '\0']) && std::env::var_os(value).is_some();
    if is_secret_value(name, value) && !is_variable {
        remember(value);
    }
}

/// Learns the secrets in a program's params and `args:`, and in the environment variables that it names.
pub fn learn_graph(graph: &Graph) {
    let variables = graph.secrets();
    for param in &graph.params {
        if let Const::Text(value) = &param.value
            && !variables.contains(&value.as_str())
        {
            learn_param(&param.name, value);
        }
    }
    let mut arguments = Vec::from_iter(graph.rewards.iter().flat_map(|reward| reward.options.args.iter().flatten()));
    while let Some((name, value)) = arguments.pop() {
        arguments.extend(value.as_object().into_iter().flatten());
        value.as_str().into_iter().for_each(|text| learn_param(name, text));
    }
    for name in variables {
        let value = std::env::var(name).unwrap_or_default();
        let is_key =
            if is_secret_name(name) { is_distinct(&value) } else { looks_like_a_key(&value) && !value.contains('/') };
        if is_key {
            remember(value.trim());
        }
    }
}

/// Replaces the secrets in a message or a log, sealed ones too.
pub fn mask(text: &str) -> String {
    replaced(text, all_in(text), |_| MASK.into())
}

/// [`mask`] with an asterisk per byte, for a source text that spans point into.
pub fn blank(text: &str) -> String {
    replaced(text, all_in(text), |secret| "*".repeat(secret.len()))
}

/// [`blank`] for the known values alone, in a text that is split into tokens.
pub fn blank_known(text: &str) -> String {
    replaced(text, known_in(text), |secret| "*".repeat(secret.len()))
}

/// [`mask`] for all texts of a diagnostic.
pub fn mask_diagnostic(diagnostic: &mut Diagnostic) {
    let labels = diagnostic.labels.iter_mut().map(|label| &mut label.text);
    for text in labels.chain([&mut diagnostic.message]).chain(&mut diagnostic.help) {
        *text = mask(text);
    }
}

/// Masks the known values alone in a line of JSON. Data and responses may well look like secrets.
pub fn mask_known_in_json(line: &str) -> String {
    let mask_known = |text: &str| replaced(text, known_in(text), |_| MASK.into());
    let known = KNOWN.read().unwrap_or_else(PoisonError::into_inner).clone();
    let has_any = known.iter().any(|secret| line.contains(secret));
    match has_any.then(|| serde_json::from_str(line)) {
        Some(Ok(value)) => format!("{}\n", in_strings(value, &mask_known)),
        _ => line.into(),
    }
}

/// [`mask`] for a setting that is published. Its URLs also lose their user and their query, either of which may be a key.
pub fn without_credentials(text: &str) -> String {
    let bare = |url: &str| {
        let rest = &url[recognize::user_info(url).map_or(0, |user| user.len() + 1)..];
        rest.split(['?', '#']).next().unwrap_or_default().into()
    };
    mask(&replaced(text, recognize::urls(text).collect(), bare))
}

/// Whether two values of a param differ at most in what is surely a credential, or in a secret that cannot be unsealed.
pub fn is_same_setting(name: &str, stored: &str, given: &str) -> bool {
    let public = |text: &str| replaced(text, recognize::find(text), |_| MASK.into());
    recognize::is_unambiguous(name)
        || public(stored) == public(given)
        || is_sealed(stored) && mask(stored) == mask(given)
}

/// Encrypts the secrets in a text that is stored.
pub fn seal(text: &str) -> String {
    replaced(text, all_in(text), |secret| if is_sealed(secret) { secret.into() } else { sealed::encrypt(secret) })
}

/// The inverse of [`seal`]. Secrets that were sealed with another key stay so.
pub fn unseal(text: &str) -> String {
    replaced(text, sealed::find(text), |sealed| {
        let secret = sealed::decrypt(sealed);
        secret.iter().filter(|secret| is_distinct(secret)).for_each(|secret| remember(secret));
        secret.unwrap_or_else(|| sealed.into())
    })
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
    in_strings(value, &|text| replaced(text, known_in(text), sealed::encrypt))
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

fn remember(secret: &str) {
    if !is_sealed(secret) {
        KNOWN.write().unwrap_or_else(PoisonError::into_inner).extend(spellings(secret));
    }
}

/// A secret as it is, and as URLs and quoted strings have it.
fn spellings(secret: &str) -> [String; 5] {
    const IN_URLS: percent_encoding::AsciiSet = NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~');
    let quoted = Value::from(secret).to_string();
    [
        secret.into(),
        secret.replace('\\', "\\\\").replace('\'', "\\'"),
        quoted[1..quoted.len() - 1].into(),
        utf8_percent_encode(secret, &IN_URLS).collect(),
        percent_decode_str(secret).decode_utf8_lossy().into(),
    ]
}

fn is_distinct(value: &str) -> bool {
    value.trim().len() >= MIN_KEY_BYTES && !is_placeholder(value)
}

/// The secrets that a text shows, apart from those that are common words elsewhere.
fn shown_in(text: &str) -> impl Iterator<Item = &str> {
    let secrets = recognize::find(text).into_iter().map(|range| &text[range]);
    secrets.flat_map(|secret| secret.splitn(2, ':').chain([secret])).filter(|secret| is_distinct(secret))
}

fn all_in(text: &str) -> Vec<Range<usize>> {
    [recognize::find(text), known_in(text), sealed::find(text)].concat()
}

/// The places of known values, also where a message has truncated them. Short ones count only as whole words.
fn known_in(text: &str) -> Vec<Range<usize>> {
    let mut found = vec![];
    for secret in KNOWN.read().unwrap_or_else(PoisonError::into_inner).iter() {
        let is_word = |place: &Range<usize>| {
            !text[..place.start].ends_with(char::is_alphanumeric)
                && !text[place.end..].starts_with(char::is_alphanumeric)
        };
        let whole = text.match_indices(secret).map(|(at, _)| at..at + secret.len());
        found.extend(whole.filter(|place| secret.len() >= MIN_KEY_BYTES || is_word(place)));
        for (end, _) in text.match_indices("...").chain(text.match_indices('…')) {
            let mut prefixes = (SHORTEST_PREFIX..secret.len()).rev().filter_map(|length| secret.get(..length));
            found.extend(prefixes.find(|prefix| text[..end].ends_with(prefix)).map(|prefix| end - prefix.len()..end));
        }
    }
    found
}

/// Replaces ranges of a text. Those that overlap count as one.
fn replaced(text: &str, mut ranges: Vec<Range<usize>>, with: impl Fn(&str) -> String) -> String {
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
        result += &with(&text[range]);
    }
    result + &text[copied..]
}
