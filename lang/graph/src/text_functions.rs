//! The built-in functions on texts, for constant folding, `check` and the ranks alike.

use std::borrow::Cow;

use regex::Regex;

use super::TextOp;
use crate::numbers::{last_number, parse_number};

/// A number, a boolean or a text.
#[derive(Clone, Debug, PartialEq)]
pub enum Primitive<'a> {
    /// A number; NaN is none.
    Number(f64),
    Bool(bool),
    /// A text; `None` is none.
    Text(Option<Cow<'a, str>>),
}

impl TextOp {
    /// Applies a function to the text `a`, and to `b` if it takes two. `regex` is the compiled `b` of `matches` and
    /// `extract`. `None` if the operation reads or makes anything but primitives, or does not read a text.
    pub fn apply<'a>(self, a: Option<&'a str>, b: Option<&str>, regex: Option<&Regex>) -> Option<Primitive<'a>> {
        use Primitive::{Bool, Number, Text};
        let both = a.zip(b);
        let slice = |text: Option<&'a str>| Text(text.map(Cow::from));
        let owned = |text: Option<String>| Text(text.map(Cow::from));
        let number = |x: Option<f64>| Number(x.unwrap_or(f64::NAN));

        Some(match self {
            TextOp::Contains => Bool(both.is_some_and(|(a, b)| a.contains(b))),
            TextOp::StartsWith => Bool(both.is_some_and(|(a, b)| a.starts_with(b))),
            TextOp::EndsWith => Bool(both.is_some_and(|(a, b)| a.ends_with(b))),
            TextOp::Matches => Bool(a.is_some() && regex?.is_match(a?)),
            TextOp::Extract if a.is_none() => Text(None),
            TextOp::Extract => {
                // The first capture group, or the whole match if the pattern has none.
                let capture = regex?.captures(a?).and_then(|groups| groups.get(usize::from(groups.len() > 1)));
                slice(capture.map(|capture| capture.as_str()))
            }
            TextOp::Number => number(a.and_then(parse_number)),
            TextOp::LastNumber => number(a.and_then(last_number)),
            TextOp::Words => number(a.map(|a| a.split_whitespace().count() as f64)),
            TextOp::Chars => number(a.map(|a| a.chars().count() as f64)),
            TextOp::Trim => slice(a.map(str::trim)),
            TextOp::Lower => owned(a.map(str::to_lowercase)),
            TextOp::Upper => owned(a.map(str::to_uppercase)),
            TextOp::Concat => owned(both.map(|(a, b)| [a, b].concat())),
            TextOp::CommonPrefix => slice(both.map(|(a, b)| common_text(a, b))),
            TextOp::RemovePrefix => slice(both.map(|(a, b)| a.strip_prefix(b).unwrap_or(a))),
            TextOp::Text | TextOp::Join | TextOp::Tokens | TextOp::Plain => return None,
            TextOp::Opening | TextOp::System | TextOp::Reply | TextOp::Options | TextOp::Images => return None,
        })
    }
}

/// The common prefix of two texts: `The sky is` for `The sky is blue` and `The sky is green`.
///
/// The space before the first difference is left out, because tokenizers merge it with the next word. If one text is a
/// prefix of the other, its last character is left out, so that both responses are non-empty.
pub fn common_text<'a>(a: &'a str, b: &str) -> &'a str {
    let mut end = 0;
    for ((at, x), y) in a.char_indices().zip(b.chars()) {
        end = at;
        if x != y {
            return a[..end].strip_suffix(' ').unwrap_or(&a[..end]);
        }
    }
    &a[..end]
}
