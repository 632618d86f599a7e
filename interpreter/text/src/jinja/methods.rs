//! Methods of Python's texts and lists that `minijinja_contrib` lacks or reads otherwise.

use minijinja::value::{Kwargs, Value, ValueKind, from_args};
use minijinja::{Error, ErrorKind, State};
use minijinja_contrib::pycompat;

use super::python::{joined, text};
use super::{Made, limits, refused};

/// Calls a method of a value that is no function of the template.
pub(super) fn call(state: &State, value: &Value, method: &str, args: &[Value]) -> Made<Value> {
    limits::count(value)?;
    if let ("replace", Some(whole), [old, new, ..]) = (method, value.as_str(), args) {
        limits::replacing(whole, &text(old), &text(new))?;
    }
    let made = match value.as_str() {
        Some(text) => text_method(text, method, args),
        None => list_method(value, method, args),
    };
    match made {
        Err(e) if e.kind() == ErrorKind::UnknownMethod => {
            pycompat::unknown_method_callback(state, value, method, args)
        }
        made => made,
    }
}

fn list_method(value: &Value, method: &str, args: &[Value]) -> Made<Value> {
    let is_list = matches!(value.kind(), ValueKind::Seq | ValueKind::Iterable);
    match method {
        REVERSED => {
            from_args::<()>(args)?;
            let mut items: Vec<Value> = value.try_iter()?.collect();
            items.reverse();
            Ok(items.into())
        }
        "copy" if is_list || value.kind() == ValueKind::Map => {
            from_args::<()>(args)?;
            Ok(value.clone())
        }
        "count" if is_list => {
            let (item,): (&Value,) = from_args(args)?;
            Ok(value.try_iter()?.filter(|i| i == item).count().into())
        }
        "index" if is_list => {
            let (item,): (&Value,) = from_args(args)?;
            let place = value.try_iter()?.position(|i| i == *item);
            let place = place.ok_or_else(|| refused(format!("{item} is not in the list")))?;
            Ok(place.into())
        }
        _ => Err(Error::from(ErrorKind::UnknownMethod)),
    }
}

/// What stands for `x[::-1]`.
pub(super) const REVERSED: &str = "__reversed__";

fn text_method(s: &str, method: &str, args: &[Value]) -> Made<Value> {
    let no_args = || from_args::<()>(args);
    let all = |is: fn(char) -> bool| -> Made<Value> {
        no_args()?;
        Ok((!s.is_empty() && s.chars().all(is)).into())
    };
    let is = |yes: bool| -> Made<Value> { no_args().map(|()| yes.into()) };
    Ok(match method {
        REVERSED => s.chars().rev().collect::<String>().into(),
        "casefold" => {
            no_args()?;
            s.to_lowercase().replace('ß', "ss").into()
        }
        "center" | "ljust" | "rjust" => {
            let (width, fill): (usize, Option<char>) = from_args(args)?;
            let fill = fill.unwrap_or(' ');
            let missing = width.saturating_sub(s.chars().count());
            let space = fill.to_string().repeat(missing.min(MOST));
            match method {
                "center" => centred(s, width, fill),
                "ljust" => format!("{s}{space}"),
                _ => format!("{space}{s}"),
            }
            .into()
        }
        "count" | "find" | "index" | "rfind" | "rindex" => {
            let (part, start, stop): (&str, Option<i64>, Option<i64>) = from_args(args)?;
            let (before, within) = between(s, start, stop);
            if method == "count" {
                // Between two characters and at both ends is room for an empty text.
                return Ok(within.matches(part).count().into());
            }
            let found = if method.starts_with('r') {
                within.rfind(part)
            } else {
                within.find(part)
            };
            match found {
                Some(at) => (before + within[..at].chars().count()).into(),
                None if method.ends_with("find") => (-1).into(),
                None => return Err(refused("substring not found")),
            }
        }
        "endswith" | "startswith" => {
            let (part, start, stop): (&Value, Option<i64>, Option<i64>) = from_args(args)?;
            let (_, within) = between(s, start, stop);
            let fits = |part: &Value| {
                let part = part
                    .as_str()
                    .ok_or_else(|| refused(format!("{method} takes texts")))?;
                Made::Ok(match method {
                    "endswith" => within.ends_with(part),
                    _ => within.starts_with(part),
                })
            };
            match part.as_str() {
                Some(_) => fits(part)?.into(),
                None => {
                    let each = part.try_iter()?.map(|part| fits(&part));
                    each.collect::<Made<Vec<bool>>>()?.contains(&true).into()
                }
            }
        }
        "isalnum" => return all(char::is_alphanumeric),
        "isalpha" => return all(char::is_alphabetic),
        "isdecimal" | "isdigit" | "isnumeric" => return all(char::is_numeric),
        "isspace" => return all(is_space),
        "islower" => return is(is_lower(s)),
        "isupper" => return is(is_upper(s)),
        "join" => {
            let (parts,): (&Value,) = from_args(args)?;
            joined(parts.try_iter()?.map(Ok), s)?.into()
        }
        "lstrip" | "rstrip" | "strip" => {
            let (set,): (Option<&str>,) = from_args(args)?;
            let goes = |c: char| set.map_or_else(|| is_space(c), |set| set.contains(c));
            match method {
                "lstrip" => s.trim_start_matches(goes),
                "rstrip" => s.trim_end_matches(goes),
                _ => s.trim_matches(goes),
            }
            .into()
        }
        "partition" | "rpartition" => {
            let (mark,): (&str,) = from_args(args)?;
            let parts = match method {
                "partition" => s
                    .split_once(mark)
                    .map_or([s, "", ""], |(a, b)| [a, mark, b]),
                _ => s
                    .rsplit_once(mark)
                    .map_or(["", "", s], |(a, b)| [a, mark, b]),
            };
            parts.map(Value::from).to_vec().into()
        }
        "removeprefix" => {
            let (part,): (&str,) = from_args(args)?;
            s.strip_prefix(part).unwrap_or(s).into()
        }
        "removesuffix" => {
            let (part,): (&str,) = from_args(args)?;
            s.strip_suffix(part).unwrap_or(s).into()
        }
        "rsplit" | "split" => {
            let (mark, most, by_name): (Option<Value>, Option<i64>, Kwargs) = from_args(args)?;
            let mark = mark.or(by_name.get("sep")?).filter(|mark| !mark.is_none());
            let most = most.or(by_name.get("maxsplit")?).unwrap_or(-1);
            by_name.assert_all_used()?;
            let most = usize::try_from(most).unwrap_or(usize::MAX);
            let parts = split(
                s,
                mark.as_ref().map(text).as_deref(),
                most,
                method == "rsplit",
            )?;
            parts
                .into_iter()
                .map(Value::from)
                .collect::<Vec<_>>()
                .into()
        }
        "splitlines" => {
            let (keep, by_name): (Option<bool>, Kwargs) = from_args(args)?;
            let keep = keep.or(by_name.get("keepends")?).unwrap_or(false);
            let lines = lines(s, keep).into_iter();
            lines.map(Value::from).collect::<Vec<_>>().into()
        }
        "swapcase" => {
            no_args()?;
            let mut out = String::new();
            for c in s.chars() {
                if c.is_uppercase() {
                    out.extend(c.to_lowercase())
                } else {
                    out.extend(c.to_uppercase())
                }
            }
            out.into()
        }
        "zfill" => {
            let (width,): (usize,) = from_args(args)?;
            let zeros = "0".repeat(width.saturating_sub(s.chars().count()).min(MOST));
            match s.strip_prefix(['+', '-']) {
                Some(rest) => format!("{}{zeros}{rest}", &s[..1]),
                None => format!("{zeros}{s}"),
            }
            .into()
        }
        _ => return Err(Error::from(ErrorKind::UnknownMethod)),
    })
}

/// The most characters by which a text is filled up, so that a template's slip takes no memory without end.
const MOST: usize = 1 << 20;

/// A text in the middle of `width` characters, as Python puts it there.
pub(super) fn centred(s: &str, width: usize, fill: char) -> String {
    let missing = width.saturating_sub(s.chars().count()).min(MOST);
    let left = missing / 2 + (missing & width & 1);
    let space = |n: usize| fill.to_string().repeat(n);
    format!("{}{s}{}", space(left), space(missing - left))
}

/// Without white space, or the characters of a set, at both ends.
pub(super) fn stripped<'s>(s: &'s str, set: Option<&str>) -> &'s str {
    s.trim_matches(|c| set.map_or_else(|| is_space(c), |set| set.contains(c)))
}

/// Whether Python's `str.isspace` is true.
fn is_space(c: char) -> bool {
    c.is_whitespace() || ('\x1c'..='\x1f').contains(&c)
}

/// Whether there are letters with a case, and these are small.
pub(super) fn is_lower(s: &str) -> bool {
    s.contains(char::is_lowercase) && !s.contains(char::is_uppercase)
}

/// Whether there are letters with a case, and these are capitals.
pub(super) fn is_upper(s: &str) -> bool {
    s.contains(char::is_uppercase) && !s.contains(char::is_lowercase)
}

/// `s[start:stop]`, and how many characters stand before it.
fn between(s: &str, start: Option<i64>, stop: Option<i64>) -> (usize, &str) {
    let length = s.chars().count();
    let place = |at: i64| match usize::try_from(at) {
        Ok(at) => at.min(length),
        Err(_) => length.saturating_sub(at.unsigned_abs() as usize),
    };
    let start = start.map_or(0, place);
    let stop = stop.map_or(length, place).max(start);
    let byte = |at: usize| s.char_indices().nth(at).map_or(s.len(), |(byte, _)| byte);
    (start, &s[byte(start)..byte(stop)])
}

/// `s.split(mark, most)`, or from the right.
fn split<'s>(s: &'s str, mark: Option<&str>, most: usize, right: bool) -> Made<Vec<&'s str>> {
    let limit = most.saturating_add(1);
    let mut parts: Vec<&str> = match (mark, right) {
        (Some(""), _) => return Err(refused("empty separator")),
        (Some(mark), false) => s.splitn(limit, mark).collect(),
        (Some(mark), true) => s.rsplitn(limit, mark).collect(),
        (None, _) => words(s, most, right),
    };
    if right {
        parts.reverse();
    }
    Ok(parts)
}

/// The parts of a text between white space, the last first where they are cut from the right.
fn words(s: &str, most: usize, right: bool) -> Vec<&str> {
    let mut parts = vec![];
    let mut rest = if right {
        s.trim_end_matches(is_space)
    } else {
        s.trim_start_matches(is_space)
    };
    while !rest.is_empty() {
        let cut = match right {
            _ if parts.len() == most => None,
            true => rest.rfind(is_space),
            false => rest.find(is_space),
        };
        let Some(cut) = cut else {
            parts.push(rest);
            break;
        };
        let (left, after) = rest.split_at(cut);
        if right {
            parts.push(after.trim_start_matches(is_space));
            rest = left.trim_end_matches(is_space);
        } else {
            parts.push(left);
            rest = after.trim_start_matches(is_space);
        }
    }
    parts
}

/// The lines of a text, with their breaks or without; a break at the end begins none.
pub(super) fn lines(s: &str, keep: bool) -> Vec<&str> {
    let breaks = |c: char| {
        matches!(
            c,
            '\n' | '\r' | '\x0b' | '\x0c' | '\x1c'..='\x1e' | '\u{85}' | '\u{2028}' | '\u{2029}'
        )
    };
    let (mut lines, mut rest) = (vec![], s);
    while !rest.is_empty() {
        let Some((at, c)) = rest.char_indices().find(|(_, c)| breaks(*c)) else {
            lines.push(rest);
            break;
        };
        let behind = if rest[at..].starts_with("\r\n") {
            at + 2
        } else {
            at + c.len_utf8()
        };
        lines.push(&rest[..if keep { behind } else { at }]);
        rest = &rest[behind..];
    }
    lines
}
