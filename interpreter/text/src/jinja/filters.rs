//! Jinja filters that minijinja lacks or implements differently.

use std::sync::LazyLock;

use minijinja::value::{ArgType, Kwargs, Value, ValueKind};
use minijinja::{Environment, State, filters};
use regex::Regex;

use super::python::{JsonOptions, joined, text};
use super::{JinjaResult, invalid, limits, methods};

pub(super) fn add(environment: &mut Environment) {
    environment
        .add_filter("center", |v: &Value, width: Option<usize>| methods::center(&text(v), width.unwrap_or(80), ' '));
    environment.add_filter("count", length);
    let escape_once = |v: &Value| if v.is_safe() { v.clone() } else { escape(v) };
    environment.add_filter("e", escape_once);
    environment.add_filter("escape", escape_once);
    environment.add_filter("first", first);
    environment.add_filter("float", float);
    environment.add_filter("forceescape", escape);
    environment.add_filter("indent", indent);
    environment.add_filter("int", int);
    environment.add_filter("items", items);
    environment.add_filter("join", join);
    environment.add_filter("last", last);
    environment.add_filter("length", length);
    environment.add_filter("max", |state: &State, v: Value, by: Kwargs| last(&filters::sort(state, v, by)?));
    environment.add_filter("min", |state: &State, v: Value, by: Kwargs| first(&filters::sort(state, v, by)?));
    environment.add_filter("replace", replace);
    environment.add_filter("round", round);
    environment.add_filter("string", |v: &Value| match v.as_str() {
        Some(_) => v.clone(),
        None => text(v).into(),
    });
    environment.add_filter("sum", sum);
    environment.add_filter("title", title);
    environment.add_filter("tojson", to_json);
    environment
        .add_filter("trim", |v: &Value, set: Option<String>| methods::stripped(&text(v), set.as_deref()).to_string());
    environment.add_filter("truncate", truncate);
    environment.add_filter("wordcount", |v: &Value| words(&text(v)));
}

/// An argument given by position or by keyword.
fn named<'a, T>(given: Option<T>, named: &'a Kwargs, name: &'a str) -> JinjaResult<Option<T>>
where
    Option<T>: ArgType<'a, Output = Option<T>>,
{
    match given {
        Some(given) => Ok(Some(given)),
        None if named.has(name) => named.get(name),
        None => Ok(None),
    }
}

/// A number, or a boolean as 1 or 0.
fn number(value: &Value) -> Option<f64> {
    match value.kind() {
        ValueKind::Bool => Some(f64::from(u8::from(value.is_true()))),
        _ => f64::try_from(value.clone()).ok(),
    }
}

fn first(value: &Value) -> JinjaResult<Value> {
    Ok(value.try_iter()?.next().unwrap_or_default())
}

fn last(value: &Value) -> JinjaResult<Value> {
    Ok(value.try_iter()?.last().unwrap_or_default())
}

fn length(value: &Value) -> JinjaResult<usize> {
    match value.len() {
        Some(length) => Ok(length),
        None if value.is_undefined() => Ok(0),
        None => Err(invalid(format!("a value of type {} has no length", value.kind()))),
    }
}

fn escape(value: &Value) -> Value {
    let mut out = String::new();
    for c in text(value).chars() {
        match c {
            '&' => out.push_str("&amp;"),
            '<' => out.push_str("&lt;"),
            '>' => out.push_str("&gt;"),
            '"' => out.push_str("&#34;"),
            '\'' => out.push_str("&#39;"),
            c => out.push(c),
        }
    }
    Value::from_safe_string(out)
}

/// A number or a numeric string, truncated to an integer; otherwise `default` (0).
fn int(value: &Value, default: Option<Value>, base: Option<u32>, by_name: Kwargs) -> JinjaResult<Value> {
    let default = named(default, &by_name, "default")?.unwrap_or_else(|| 0.into());
    let base = named(base, &by_name, "base")?.unwrap_or(10);
    by_name.assert_all_used()?;
    let whole = match value.as_str().map(|t| t.trim().replace('_', "")) {
        None => number(value).map(|x| x as i64),
        Some(text) => {
            let digits = match base {
                16 => text.trim_start_matches("0x"),
                8 => text.trim_start_matches("0o"),
                2 => text.trim_start_matches("0b"),
                _ => &*text,
            };
            let whole = i64::from_str_radix(digits, base.clamp(2, 36)).ok();
            let real = || text.parse::<f64>().ok().filter(|x| x.is_finite());
            whole.or_else(|| real().map(|x| x as i64))
        }
    };
    Ok(whole.map_or(default, Value::from))
}

fn float(value: &Value, default: Option<Value>, by_name: Kwargs) -> JinjaResult<Value> {
    let default = named(default, &by_name, "default")?.unwrap_or_else(|| 0.0.into());
    by_name.assert_all_used()?;
    let found = match value.as_str() {
        Some(text) => text.trim().replace('_', "").parse().ok(),
        None => number(value),
    };
    Ok(found.map_or(default, Value::from))
}

fn indent(
    value: &Value,
    width: Option<Value>,
    first: Option<bool>,
    blank: Option<bool>,
    by_name: Kwargs,
) -> JinjaResult<String> {
    let width = named(width, &by_name, "width")?.unwrap_or_else(|| 4.into());
    let first = named(first, &by_name, "first")?.unwrap_or(false);
    let blank = named(blank, &by_name, "blank")?.unwrap_or(false);
    by_name.assert_all_used()?;
    let space = match width.as_usize() {
        Some(width) => limits::spend(width).map(|()| " ".repeat(width))?,
        None => text(&width),
    };
    // A trailing newline is kept and starts an empty line.
    let whole = text(value) + "\n";
    let mut out = String::new();
    for (i, line) in methods::lines(&whole, false).into_iter().enumerate() {
        if i > 0 {
            out.push('\n');
        }
        if (i == 0 && first) || (i > 0 && (blank || !line.is_empty())) {
            limits::spend(space.len())?;
            out.push_str(&space);
        }
        out.push_str(line);
    }
    Ok(out)
}

fn items(value: &Value) -> JinjaResult<Value> {
    match value.kind() {
        ValueKind::Undefined => Ok(Vec::<Value>::new().into()),
        _ => filters::items(value),
    }
}

fn join(value: &Value, between: Option<String>, by: Option<String>, by_name: Kwargs) -> JinjaResult<String> {
    let between = named(between, &by_name, "d")?.unwrap_or_default();
    let by = named(by, &by_name, "attribute")?;
    by_name.assert_all_used()?;
    joined(value.try_iter()?.map(|item| attribute(item, by.as_deref())), &between)
}

/// The attribute of an item at a path such as `function.name`, or the item itself.
fn attribute(item: Value, path: Option<&str>) -> JinjaResult<Value> {
    let parts = path.into_iter().flat_map(|path| path.split('.'));
    let mut found = item;
    for part in parts {
        found = match part.parse::<usize>() {
            Ok(index) => found.get_item_by_index(index)?,
            Err(_) => found.get_attr(part)?,
        };
    }
    Ok(found)
}

fn replace(value: &Value, old: &Value, new: &Value, count: Option<usize>) -> JinjaResult<String> {
    let (value, old, new) = (text(value), text(old), text(new));
    limits::replacing(&value, &old, &new)?;
    Ok(match count {
        Some(count) => value.replacen(&old, &new, count),
        None => value.replace(&old, &new),
    })
}

/// Rounds half to even, as Python does.
fn round(value: &Value, precision: Option<i32>, method: Option<String>, by_name: Kwargs) -> JinjaResult<Value> {
    let precision = named(precision, &by_name, "precision")?.unwrap_or(0);
    let method = named(method, &by_name, "method")?;
    by_name.assert_all_used()?;
    let x = f64::try_from(value.clone())?;
    let scale = 10f64.powi(precision);
    Ok(Value::from(match method.as_deref() {
        Some("ceil") => (x * scale).ceil() / scale,
        Some("floor") => (x * scale).floor() / scale,
        None | Some("common") if value.is_integer() && precision >= 0 => return Ok(value.clone()),
        None | Some("common") if precision >= 0 => {
            // Formatting uses the exact binary value, so 2.675 rounds down.
            let written = format!("{x:.*}", precision.min(400) as usize);
            written.parse().unwrap_or(x)
        }
        None | Some("common") => (x * scale).round_ties_even() / scale,
        Some(_) => return Err(invalid("method must be common, ceil or floor")),
    }))
}

fn sum(value: &Value, by: Option<String>, start: Option<f64>, by_name: Kwargs) -> JinjaResult<Value> {
    let by = named(by, &by_name, "attribute")?;
    let start = named(start, &by_name, "start")?.unwrap_or(0.0);
    by_name.assert_all_used()?;
    let (mut total, mut whole) = (start, start.fract() == 0.0);
    for item in value.try_iter()? {
        let item = attribute(item, by.as_deref())?;
        whole &= !item.is_number() || item.is_integer();
        total += f64::try_from(item)?;
    }
    Ok(if whole { Value::from(total as i64) } else { Value::from(total) })
}

/// Capitalizes each word; a word starts after a space, a hyphen or an opening bracket.
fn title(value: &Value) -> String {
    let mut begins = true;
    let mut out = String::new();
    for c in text(value).chars() {
        if begins {
            out.extend(c.to_uppercase())
        } else {
            out.extend(c.to_lowercase())
        }
        begins = c.is_whitespace() || "-({[<".contains(c);
    }
    out
}

/// Truncates a text longer than `length` plus `leeway`, at a space unless `killwords` is set.
fn truncate(
    value: &Value,
    length: Option<usize>,
    killwords: Option<bool>,
    end: Option<String>,
    by_name: Kwargs,
) -> JinjaResult<String> {
    let length = named(length, &by_name, "length")?.unwrap_or(255);
    let killwords = named(killwords, &by_name, "killwords")?.unwrap_or(false);
    let end = named(end, &by_name, "end")?.unwrap_or_else(|| "...".to_string());
    let leeway = by_name.get::<Option<usize>>("leeway")?.unwrap_or(5);
    by_name.assert_all_used()?;
    let whole = text(value);
    if whole.chars().count() <= length.saturating_add(leeway) {
        return Ok(whole);
    }
    let available = length.checked_sub(end.chars().count());
    let available = available.ok_or_else(|| invalid("length is less than that of the end"))?;
    let start: String = whole.chars().take(available).collect();
    let kept = match start.rsplit_once(' ') {
        Some((words, _)) if !killwords => words,
        _ => &start,
    };
    Ok(format!("{kept}{end}"))
}

fn words(text: &str) -> usize {
    static WORD: LazyLock<Regex> = LazyLock::new(|| crate::pattern(r"\w+"));
    WORD.find_iter(text).count()
}

/// `json.dumps` with the arguments of `transformers`; Jinja's own filter would escape HTML.
fn to_json(
    value: &Value,
    ascii: Option<bool>,
    indent: Option<Value>,
    separators: Option<Vec<String>>,
    by_name: Kwargs,
) -> JinjaResult<String> {
    let indent = named(indent, &by_name, "indent")?.filter(|indent| !indent.is_none());
    limits::spend(indent.as_ref().and_then(Value::as_usize).unwrap_or(0))?;
    let indent = indent.map(|indent| match indent.as_str() {
        Some(text) => text.to_string(),
        None => " ".repeat(indent.as_usize().unwrap_or(0)),
    });
    let separators = match named(separators, &by_name, "separators")?.as_deref() {
        Some([items, keys]) => (items.clone(), keys.clone()),
        Some(_) => {
            return Err(invalid("two separators are needed: between items, and after a key"));
        }
        None if indent.is_some() => (",".to_string(), ": ".to_string()),
        None => (", ".to_string(), ": ".to_string()),
    };
    let json = JsonOptions {
        indent,
        separators,
        ascii: named(ascii, &by_name, "ensure_ascii")?.unwrap_or(false),
        sorted: by_name.get::<Option<bool>>("sort_keys")?.unwrap_or(false),
    };
    by_name.assert_all_used()?;
    json.write(value)
}
