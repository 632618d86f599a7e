//! The value of a workbook's cell, as pandas reads it.

use calamine::{DataRef, ExcelDateTime};
use serde_json::Value as Json;

const MILLISECONDS_PER_DAY: f64 = 86_400_000.0;
/// The serial number of the year 10000.
const END_OF_DATES: f64 = 2_958_466.0;

/// `None` for an empty cell or an error.
pub fn of(cell: &DataRef) -> Option<Json> {
    let value: Json = match cell {
        DataRef::Empty | DataRef::Error(_) => return None,
        DataRef::Bool(truth) => (*truth).into(),
        DataRef::Int(number) => (*number).into(),
        // A workbook stores every number as a float.
        DataRef::Float(number) if number.fract() == 0.0 && number.abs() < i64::MAX as f64 => (*number as i64).into(),
        DataRef::Float(number) => (*number).into(),
        DataRef::SharedString(text) => (*text).into(),
        DataRef::String(text) | DataRef::DurationIso(text) => text.as_str().into(),
        DataRef::DateTimeIso(text) => text.trim_end_matches("T00:00:00").replace('T', " ").into(),
        DataRef::DateTime(moment) => date_or_time(moment),
    };
    Some(value).filter(|value| *value != "")
}

/// A value as Python's `str` writes it.
pub fn as_text(value: &Json) -> String {
    match value {
        Json::String(text) => text.clone(),
        Json::Bool(true) => "True".into(),
        Json::Bool(false) => "False".into(),
        number => number.to_string(),
    }
}

fn date_or_time(moment: &ExcelDateTime) -> Json {
    let days = moment.as_f64();
    if moment.is_duration() || (0.0..1.0).contains(&days) {
        let sign = if days < 0.0 { "-" } else { "" };
        return format!("{sign}{}", clock((days.abs() * MILLISECONDS_PER_DAY).round() as u64)).into();
    }
    if !(1.0..END_OF_DATES).contains(&days) {
        return days.into();
    }

    let (year, month, day, hour, minute, second, millisecond) = moment.to_ymd_hms_milli();
    let date = format!("{year:04}-{month:02}-{day:02}");
    let seconds = (u64::from(hour) * 60 + u64::from(minute)) * 60 + u64::from(second);
    match seconds * 1000 + u64::from(millisecond) {
        0 => date.into(),
        milliseconds => format!("{date} {}", clock(milliseconds)).into(),
    }
}

fn clock(milliseconds: u64) -> String {
    let seconds = milliseconds / 1000;
    let time = format!("{:02}:{:02}:{:02}", seconds / 3600, seconds / 60 % 60, seconds % 60);
    match milliseconds % 1000 {
        0 => time,
        fraction => format!("{time}.{fraction:03}000"),
    }
}
