//! `strftime_now`, for chat templates that put the date into the system prompt.

use std::fmt::Write;
use std::sync::LazyLock;

use chrono::format::{Item, StrftimeItems};
use chrono::{DateTime, Local};
use regex::Regex;

/// The time on the local clock, in seconds since that clock showed 1970. It gives the same date in every time zone.
pub fn local_time() -> i64 {
    Local::now().naive_local().and_utc().timestamp()
}

/// Python's `datetime.strftime` for a [`local_time`]. Unknown codes stay as they are.
pub(super) fn at(time: i64, format: &str) -> String {
    static CODE: LazyLock<Regex> = LazyLock::new(|| crate::pattern("%[-_0]?."));
    let time = DateTime::from_timestamp(time, 0).unwrap_or_default().naive_utc();

    let expand = |captures: &regex::Captures| {
        let code = &captures[0];
        let mut out = String::new();
        let is_known = StrftimeItems::new(code).all(|item| item != Item::Error);
        match code {
            "%z" | "%Z" => String::new(),
            "%f" => time.format("%6f").to_string(),
            _ if is_known && write!(out, "{}", time.format(code)).is_ok() => out,
            _ => code.to_string(),
        }
    };
    CODE.replace_all(format, expand).into_owned()
}
