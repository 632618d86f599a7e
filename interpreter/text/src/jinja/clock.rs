//! `strftime_now`, for chat templates that put the date into the system prompt.

use std::fmt::Write;
use std::sync::LazyLock;

use chrono::format::{Item, StrftimeItems};
use chrono::{Local, NaiveDateTime};
use regex::Regex;

/// The current local time in a `strftime` format.
pub(crate) fn now(format: &str) -> String {
    at(Local::now().naive_local(), format)
}

/// Python's `datetime.strftime` for a naive time. Unknown codes stay as they are.
fn at(time: NaiveDateTime, format: &str) -> String {
    static CODE: LazyLock<Regex> = LazyLock::new(|| crate::pattern("%[-_0]?."));
    let write = |found: &regex::Captures| {
        let code = &found[0];
        let mut out = String::new();
        let is_known = StrftimeItems::new(code).all(|item| item != Item::Error);
        match code {
            "%z" | "%Z" => String::new(),
            "%f" => time.format("%6f").to_string(),
            _ if is_known && write!(out, "{}", time.format(code)).is_ok() => out,
            _ => code.to_string(),
        }
    };
    CODE.replace_all(format, write).into_owned()
}

#[cfg(test)]
mod tests {
    use chrono::DateTime;

    use super::at;

    #[test]
    fn dates_are_written_as_strftime_writes_them() {
        let at = |seconds, format| {
            let time = DateTime::from_timestamp(seconds, 0).unwrap();
            at(time.naive_utc(), format)
        };
        assert_eq!(at(0, "%A %d %B %Y, %H:%M:%S"), "Thursday 01 January 1970, 00:00:00");
        assert_eq!(at(951_782_400, "%d %b %Y"), "29 Feb 2000");
        assert_eq!(at(1_735_689_599, "%-d/%m/%y day %j at 100%%, %I %p%Z"), "31/12/24 day 366 at 100%, 11 PM");
        assert_eq!(at(1_735_689_600, "%a %Y-%m-%d %Q"), "Wed 2025-01-01 %Q");
    }
}
