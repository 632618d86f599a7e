//! Human-readable formatting of numbers.

use crate::Elem;

/// Placeholder for a missing or non-finite number.
const NONE: &str = "–";

/// The value of a metric: four significant digits, and three below 0.01, so that it fits a column.
pub fn metric(x: impl Into<Option<f64>>) -> String {
    significant(x.into().unwrap_or(f64::NAN), 4)
}

/// A time or a size, without its unit: three significant digits.
pub fn number(x: f64) -> String {
    significant(x, 3)
}

/// Whole numbers are written in full, very small and very large ones with an exponent.
fn significant(x: f64, digits: i32) -> String {
    let magnitude = x.abs();
    if !x.is_finite() {
        return NONE.into();
    }
    if x == 0.0 {
        return "0".into();
    }

    if !(1e-3..1e7).contains(&magnitude) {
        let text = format!("{x:.2e}");
        let (digits, exponent) = text.split_once('e').unwrap_or((&text, "0"));
        return format!("{}e{exponent}", trim_trailing_zeros(digits));
    }

    let decimals = (digits - 1 - magnitude.log10().floor() as i32).clamp(0, 5);
    trim_trailing_zeros(&format!("{x:.*}", decimals as usize)).into()
}

/// Removes trailing zeros after the decimal point.
fn trim_trailing_zeros(digits: &str) -> &str {
    if digits.contains('.') { digits.trim_end_matches('0').trim_end_matches('.') } else { digits }
}

/// A number as `text(x)` formats it, like Python's f-strings; `None` unless it is finite.
pub fn in_prompt(x: f64, elem: Elem, decimals: Option<usize>) -> Option<String> {
    x.is_finite().then(|| match (decimals, format!("{x:?}")) {
        (Some(decimals), _) => format!("{x:.decimals$}"),
        // Adding 0 turns −0 into 0.
        _ if elem == Elem::Int => format!("{:.0}", x + 0.0),
        (_, shortest) => match shortest.split_once('e') {
            Some((digits, power)) => format!("{digits}e{:+03}", power.parse().unwrap_or(0)),
            None => shortest,
        },
    })
}

/// `1.7 ms`, `0.128 s`, `19.8 s`, `8 min 12 s`, `3 h 5 min`.
pub fn duration(seconds: f64) -> String {
    match seconds {
        0.0 => return "0 s".into(),
        s if s.abs() < 5e-5 => return "0 ms".into(),
        s if s.abs() < 0.1 => return format!("{} ms", number((s * 1e4).round() / 10.0)),
        _ => (),
    }

    // 59.96 would round to 60 s.
    if !seconds.is_finite() || seconds < 59.95 {
        return format!("{} s", number(seconds));
    }

    let total_seconds = seconds.round() as u64;
    match total_seconds {
        0..3600 => format!("{} min {} s", total_seconds / 60, total_seconds % 60),
        _ => format!("{} h {} min", total_seconds / 3600, total_seconds % 3600 / 60),
    }
}

/// A fraction between 0 and 1 as a percentage: `83 %`, `0.4 %`.
pub fn percent(part: f64) -> String {
    let percent = part * 100.0;
    match percent {
        p if !p.is_finite() => NONE.into(),
        p if p.abs() >= 0.95 => format!("{p:.0} %"),
        p if p.abs() < 0.05 => "0 %".into(),
        p => format!("{p:.1} %"),
    }
}

/// `71.2 GB`, `520 MB`; a gigabyte is 10⁹ bytes.
pub fn bytes(n: u64) -> String {
    match n {
        0..1_000_000_000 => format!("{} MB", n / 1_000_000),
        _ => format!("{} GB", number(n as f64 / 1e9)),
    }
}

/// `71 of 80 GB`; in megabytes where the whole is small.
pub fn bytes_of(part: u64, whole: u64) -> String {
    let unit = if whole < 1_000_000_000 { 1e6 } else { 1e9 };
    format!("{} of {}", number(part as f64 / unit), bytes(whole))
}

/// `135M`, `1.7B`.
pub fn parameters(n: u64) -> String {
    match n {
        0..1_000_000 => format!("{:.0}k", n as f64 / 1e3),
        1_000_000..1_000_000_000 => format!("{:.0}M", n as f64 / 1e6),
        _ => format!("{:.1}B", n as f64 / 1e9),
    }
}

/// `devices 0–3`, `device 7`.
pub fn devices(first: usize, count: usize) -> String {
    match count {
        0 | 1 => format!("device {first}"),
        _ => format!("devices {}", range(first, count)),
    }
}

/// `0–3`, `7`.
pub fn range(first: usize, count: usize) -> String {
    match count {
        0 | 1 => format!("{first}"),
        _ => format!("{first}–{}", first + count - 1),
    }
}

/// `1 call`, `2 calls`.
pub fn count(n: usize, word: &str) -> String {
    match n {
        1 => format!("1 {word}"),
        n => format!("{n} {word}s"),
    }
}
