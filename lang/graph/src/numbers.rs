//! Parses numbers in text written by people and models. docs/language/values.md has the rules.

/// Minus signs: the hyphen, its variants, and the dashes that word processors substitute. The em dash is punctuation.
const MINUS: [char; 8] = ['-', '\u{2010}', '\u{2011}', '\u{2012}', '\u{2013}', '\u{2212}', '\u{fe63}', '\u{ff0d}'];

/// Thousands separators, including LaTeX's and non-breaking spaces. A plain space counts only before a zero, where no new number
/// can start: `1 000`.
const THOUSANDS: [&str; 8] = [",\\!", ",", "{,}", "\\,", "\u{a0}", "\u{202f}", "\u{2009}", " "];

/// Parses the whole trimmed text as a number. A currency sign, a percent sign and a full stop are allowed: `"1,234.5"`, `"-$3"`,
/// `"+2e3"`, `".5"`, `"12%"`, `"1/2"`; not `"12 apples"`.
pub fn parse_number(text: &str) -> Option<f64> {
    let text = text.trim();
    let number = NumberMatch::first(text, 0)?;

    let rest = text[number.end..].trim_start();
    let rest = rest.strip_suffix('.').unwrap_or(rest);
    let unit = rest.strip_prefix('\\').unwrap_or(rest);
    let is_unit = |c: char| c == '%' || is_currency(c);
    let mut unit_chars = unit.chars();
    let has_only_unit = unit_chars.next().is_some_and(is_unit) && unit_chars.next().is_none();
    if number.start == 0 && (rest.is_empty() || has_only_unit) { number.value } else { None }
}

/// The last number in the text, or none. A full stop, a unit or a letter after the digits ends it:
/// the last number of `"so 7 + 5 = 12."` and of `"$12."` is 12, of `"x-3"` 3, of `"= −3"` −3, of
/// `"-$1,250.50"` −1250.5.
pub fn last_number(text: &str) -> Option<f64> {
    let mut last = None;
    let mut at = 0;
    while let Some(number) = NumberMatch::first(text, at) {
        last = number.value;
        at = number.end;
    }
    last
}

/// A number in a text.
struct NumberMatch {
    /// First byte, including sign and currency.
    start: usize,
    end: usize,
    /// `None` beyond the range of f64.
    value: Option<f64>,
}

impl NumberMatch {
    /// The first number at or after the byte `from`.
    fn first(text: &str, from: usize) -> Option<NumberMatch> {
        let first = from + text[from..].find(|c: char| c.is_ascii_digit())?;
        let before = &text[from..first];

        // The point begins the number in `.5`, but not in `v1.5` or `no.5`.
        let has_leading_point = before.ends_with('.') && !is_joined(&text[..first - 1]);
        let before_point = if has_leading_point { before.strip_suffix('.') } else { None };
        let (start, is_negative) = sign(text, from, from + before_point.unwrap_or(before).len());
        let (mut magnitude, mut end) = match before_point {
            Some(_) => fraction(text, first - 1),
            None => parse_unsigned(text, first),
        };

        let is_date = before.ends_with('/') && text[..first - 1].ends_with(|c: char| c.is_ascii_digit());
        if !is_date && let Some((denominator, after)) = parse_denominator(text, end) {
            (magnitude, end) = (magnitude.map(|magnitude| magnitude / denominator), after);
        } else if let Some((part, after)) = rest_of_mixed(text, first, end) {
            (magnitude, end) = (magnitude.map(|magnitude| magnitude + part), after);
        }

        let value = magnitude.map(|magnitude| if is_negative { -magnitude } else { magnitude });
        Some(NumberMatch { start, end, value: value.filter(|x| x.is_finite()) })
    }
}

/// The start of the number whose first digit is at `digits`, and whether it is negative: `-5`, `$-5`, `-$5`. A sign counts unless
/// it joins the number to the preceding text: `5-3`, `x-3`, `10–12`, `GPT-4`.
fn sign(text: &str, from: usize, digits: usize) -> (usize, bool) {
    let is_sign = |c: char| c == '+' || MINUS.contains(&c);
    let before = &text[from..digits];
    let before_currency = without_currency(before);

    // The currency comes after the sign or before it.
    for (prefix, currency_follows) in [(before, false), (before_currency.unwrap_or(before), true)] {
        let Some(sign) = prefix.chars().next_back().filter(|c| is_sign(*c)) else {
            continue;
        };
        let rest = &prefix[..prefix.len() - sign.len_utf8()];
        let currency = if currency_follows { None } else { without_currency(rest) };
        // In `5€–10€` the currency belongs to the previous number.
        let left = currency.unwrap_or(rest);
        if !is_joined(&text[..from + left.len()]) && !left.ends_with(MINUS) {
            return (from + left.len(), sign != '+');
        }
        return (from + prefix.len(), false);
    }
    (from + before_currency.unwrap_or(before).len(), false)
}

/// Strips a trailing currency sign, also `\$` and `€ `.
fn without_currency(text: &str) -> Option<&str> {
    let text = text.strip_suffix(' ').unwrap_or(text);
    let rest = text.strip_suffix(is_currency)?;
    Some(rest.strip_suffix('\\').unwrap_or(rest))
}

fn is_currency(c: char) -> bool {
    matches!(c, '$' | '¢' | '£' | '¥' | '₿' | '\u{20a0}'..='\u{20c0}' | '＄' | '￡' | '￥')
}

/// Whether `before` ends with a word or an operand, so that a sign or a point directly after it cannot begin a number.
fn is_joined(before: &str) -> bool {
    let last = before.chars().next_back();
    last.is_some_and(|c| c.is_alphanumeric() || matches!(c, ')' | ']' | '}' | '.' | '%' | '°'))
}

/// The end of a run of digits.
fn digits_end(text: &str, from: usize) -> usize {
    let digits = text.as_bytes()[from..].iter();
    from + digits.take_while(|b| b.is_ascii_digit()).count()
}

/// Parses digits with optional thousands separators, decimals and exponent; also returns their end.
fn parse_unsigned(text: &str, first: usize) -> (Option<f64>, usize) {
    let mut end = digits_end(text, first);
    let mut digits = text[first..end].to_string();

    // The start of the group of three digits after a separator at `end`.
    let next_group = |end: usize| {
        THOUSANDS.iter().find_map(|&separator| {
            let group = text[end..].strip_prefix(separator)?;
            let is_group = digits_end(group, 0) == 3 && (separator != " " || group.starts_with('0'));
            is_group.then_some(end + separator.len())
        })
    };
    if digits.len() <= 3 {
        while let Some(start) = next_group(end) {
            end = start + 3;
            digits += &text[start..end];
        }
    }

    let (rest, end) = decimals(text, end);
    (format!("{digits}{rest}").parse().ok(), end)
}

/// Parses a number without an integer part, such as `.5`; also returns its end.
fn fraction(text: &str, point: usize) -> (Option<f64>, usize) {
    let (digits, end) = decimals(text, point);
    (format!("0{digits}").parse().ok(), end)
}

/// The decimals and the exponent at `from`, if any, and their end.
fn decimals(text: &str, from: usize) -> (&str, usize) {
    let mut end = from;
    if text[end..].starts_with('.') && digits_end(text, end + 1) > end + 1 {
        end = digits_end(text, end + 1);
    }
    if text[end..].starts_with(['e', 'E']) {
        let sign = usize::from(text[end + 1..].starts_with(['-', '+']));
        let digits = end + 1 + sign;
        if digits_end(text, digits) > digits {
            end = digits_end(text, digits);
        }
    }
    (&text[from..end], end)
}

/// The denominator after a number that ends at `end`, as in `1/2`. A date such as `5/12/2024` has none.
fn parse_denominator(text: &str, end: usize) -> Option<(f64, usize)> {
    let first = end + 1;
    if !text[end..].starts_with('/') || digits_end(text, first) == first {
        return None;
    }

    let (denominator, after) = parse_unsigned(text, first);
    let is_date = text[after..].starts_with('/') && digits_end(text, after + 1) > after + 1;
    let denominator = denominator.filter(|denominator| *denominator != 0.0 && !is_date)?;
    Some((denominator, after))
}

/// The `1/2` of `2 1/2`, whose integer part spans `first..end`.
fn rest_of_mixed(text: &str, first: usize, end: usize) -> Option<(f64, usize)> {
    let start = end + 1;
    if digits_end(text, first) != end || !text[end..].starts_with(' ') || digits_end(text, start) == start {
        return None;
    }

    let slash = digits_end(text, start);
    let (denominator, after) = parse_denominator(text, slash)?;
    let numerator: f64 = text[start..slash].parse().ok()?;
    (numerator < denominator && denominator.fract() == 0.0).then_some((numerator / denominator, after))
}
