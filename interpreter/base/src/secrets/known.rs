//! The secret values that this process knows, and the search for them in a text.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{LazyLock, PoisonError, RwLock};

use percent_encoding::{NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use serde_json::Value;

use super::recognize::{self, MIN_KEY_BYTES, is_placeholder, is_secret_value};
use super::{Secret, is_sealed};

/// Bytes from which the beginning of a truncated secret is recognized.
const SHORTEST_PREFIX: usize = 4;

/// Every spelling of every known value. It starts with the secrets of the environment.
static KNOWN: LazyLock<RwLock<BTreeMap<Secret, Certainty>>> = LazyLock::new(|| {
    let mut known = BTreeMap::new();
    for (name, value) in std::env::vars_os() {
        let value = value.to_string_lossy();
        let is_path = value.starts_with(['/', '.', '~']);
        let is_whole_secret = is_secret_value(&name.to_string_lossy(), value.trim()) && is_distinct(&value) && !is_path;

        let mut secrets = Vec::from_iter(recognized_in(&value));
        if is_whole_secret {
            secrets.push(value.trim());
        }
        known.extend(secrets.into_iter().flat_map(spellings).map(|spelling| (spelling, Certainty::Certain)));
    }
    known.into()
});

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Certainty {
    /// A secret until a program declares the value public.
    Guessed,
    Certain,
}

/// Records the secrets that can be recognized in a text by their surroundings, as in `password=…` or in a URL.
pub fn learn(text: &str) {
    for secret in recognized_in(text) {
        insert(secret, Certainty::Certain);
    }
}

pub(super) fn insert(secret: &str, certainty: Certainty) {
    if secret.trim().is_empty() || is_sealed(secret) {
        return;
    }

    let mut known = KNOWN.write().unwrap_or_else(PoisonError::into_inner);
    for spelling in spellings(secret) {
        let recorded = known.entry(spelling).or_insert(certainty);
        *recorded = certainty.max(*recorded);
    }
}

/// Forgets a value if it was only guessed to be a secret.
pub(super) fn remove_guess(value: &str) {
    let mut known = KNOWN.write().unwrap_or_else(PoisonError::into_inner);
    for spelling in spellings(value) {
        if known.get(&spelling) == Some(&Certainty::Guessed) {
            known.remove(&spelling);
        }
    }
}

/// Whether a text contains a whole known value.
pub(super) fn occurs_in(text: &str) -> bool {
    KNOWN.read().unwrap_or_else(PoisonError::into_inner).keys().any(|secret| text.contains(secret.expose()))
}

/// The byte ranges of known values, also where a message has truncated them. A short value counts only as a whole word.
pub(super) fn find(text: &str) -> Vec<Range<usize>> {
    let is_word = |range: &Range<usize>| {
        !text[..range.start].ends_with(char::is_alphanumeric) && !text[range.end..].starts_with(char::is_alphanumeric)
    };

    let mut ranges = vec![];
    for secret in KNOWN.read().unwrap_or_else(PoisonError::into_inner).keys().map(Secret::expose) {
        let matches = text.match_indices(secret).map(|(start, _)| start..start + secret.len());
        ranges.extend(matches.filter(|range| secret.len() >= MIN_KEY_BYTES || is_word(range)));

        for (ellipsis, _) in text.match_indices("...").chain(text.match_indices('…')) {
            let mut prefixes = (SHORTEST_PREFIX..secret.len()).rev().filter_map(|length| secret.get(..length));
            if let Some(prefix) = prefixes.find(|prefix| text[..ellipsis].ends_with(prefix)) {
                ranges.push(ellipsis - prefix.len()..ellipsis);
            }
        }
    }
    ranges
}

/// A secret as it is, and as URLs and quoted strings have it.
fn spellings(secret: &str) -> [Secret; 5] {
    const IN_URLS: percent_encoding::AsciiSet = NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~');
    let quoted = Value::from(secret).to_string();
    [
        secret.to_string(),
        secret.replace('\\', "\\\\").replace('\'', "\\'"),
        quoted[1..quoted.len() - 1].into(),
        utf8_percent_encode(secret, &IN_URLS).collect(),
        percent_decode_str(secret).decode_utf8_lossy().into(),
    ]
    .map(Secret::new)
}

/// Whether a value is unlikely to occur in other texts by chance.
pub(super) fn is_distinct(value: &str) -> bool {
    value.trim().len() >= MIN_KEY_BYTES && !is_placeholder(value)
}

/// The secrets that are recognized in a text. For `user:password`, each half is returned too. Short values and
/// placeholders are left out, since masking them everywhere would hide ordinary words.
fn recognized_in(text: &str) -> impl Iterator<Item = &str> {
    let secrets = recognize::find(text).into_iter().map(|range| &text[range]);
    secrets.flat_map(|secret| secret.splitn(2, ':').chain([secret])).filter(|secret| is_distinct(secret))
}
