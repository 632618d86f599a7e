//! Typed access to the entries of a `config.json`.
//!
//! A null entry counts as absent. An entry of the wrong type is an error that names its key and value.
//!
//! A [`Ledger`] records which entries were read, so that the user can be told of the settings that had no effect.

use std::cell::RefCell;
use std::collections::HashSet;

use serde_json::{Map, Value};

use crate::{Activation, Error, Result};

/// A boolean option of a family, such as whether a projection has a bias.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Flag {
    /// Fixed to false.
    Never,
    /// Fixed to true.
    Always,
    /// A key of `config.json`, and its default.
    Config(&'static str, bool),
}

/// A size in `config.json`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Size {
    /// Alternative keys; the first one present is used.
    pub names: &'static [&'static str],
    /// The value if no key is present.
    pub default: usize,
}

/// The entries of a JSON object, and the ledger in which reading marks them, if there is one.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Fields<'a>(pub(crate) &'a Value, Option<&'a Ledger<'a>>);

/// A JSON object with a record of the entries that were read.
#[derive(Debug)]
pub(crate) struct Ledger<'a> {
    json: &'a Value,
    /// The addresses of the values that were read, at any depth.
    read: RefCell<HashSet<*const Value>>,
}

impl<'a> Ledger<'a> {
    pub(crate) fn new(json: &'a Value) -> Self {
        Ledger { json, read: RefCell::default() }
    }

    pub(crate) fn fields(&self) -> Fields<'_> {
        Fields(self.json, Some(self))
    }

    /// The entries that nothing has read, as `key: value`, except those that are switched off or have a `harmless` key.
    pub(crate) fn unread(&self, harmless: &[&str]) -> Vec<String> {
        self.unread_in(self.json, harmless)
    }

    fn unread_in(&self, object: &Value, harmless: &[&str]) -> Vec<String> {
        let mut unread = vec![];
        for (key, value) in object.as_object().into_iter().flatten() {
            if is_off(value)
                || harmless.contains(&key.as_str())
                || self.read.borrow().contains(&std::ptr::from_ref(value))
            {
                continue;
            }

            if value.is_object() {
                unread.extend(self.unread_in(value, harmless).iter().map(|inner| format!("{key}.{inner}")));
            } else {
                unread.push(format!("{key}: {}", short(value)));
            }
        }
        unread
    }
}

/// Whether an option is null, false or empty.
pub(crate) fn is_off(value: &Value) -> bool {
    match value {
        Value::Null | Value::Bool(false) => true,
        Value::Array(list) => list.is_empty(),
        Value::Object(entries) => entries.is_empty(),
        _ => false,
    }
}

/// Exclusive upper bound of sizes.
const MAX_SIZE: u64 = 1 << 31;
/// Sanity limit of sizes whose products must fit in 64 bits.
const MAX_SMALL_SIZE: usize = 1 << 12;

impl<'a> Fields<'a> {
    pub(crate) fn new(json: &'a Value) -> Self {
        Fields(json, None)
    }

    /// The entries of the object at a key. The key itself is not marked as read, so its unread entries are still reported.
    pub(crate) fn nested(&self, key: &str) -> Fields<'a> {
        Fields(&self.0[key], self.1)
    }

    /// Marks an entry as read if its value is `known`. An entry with another value stays unread, and so is reported.
    pub(crate) fn confirm(&self, key: &str, known: usize) {
        if self.0[key] == known {
            self.get(key);
        }
    }

    /// The non-null value of a key.
    pub(crate) fn get(&self, key: &str) -> Option<&'a Value> {
        let value = self.0.get(key).filter(|value| !value.is_null())?;
        if let Some(ledger) = self.1 {
            ledger.read.borrow_mut().insert(std::ptr::from_ref(value));
        }
        Some(value)
    }

    /// Whether a key is present, even as null.
    pub(crate) fn has_key(&self, key: &str) -> bool {
        self.0.get(key).is_some()
    }

    /// The first of `keys` with a non-null value.
    pub(crate) fn first(&self, keys: &[&'static str]) -> Option<&'static str> {
        keys.iter().copied().find(|key| self.get(key).is_some())
    }

    /// A non-negative number.
    pub(crate) fn number(&self, key: &str) -> Result<Option<f64>> {
        let fits = |n: f64| n.is_finite() && n >= 0.0;
        self.of_kind(key, "a number", |v| v.as_f64().filter(|n| fits(*n)))
    }

    /// A positive number.
    pub(crate) fn positive(&self, key: &str) -> Result<Option<f64>> {
        let fits = |n: f64| n.is_finite() && n > 0.0;
        self.of_kind(key, "a positive number", |v| v.as_f64().filter(|n| fits(*n)))
    }

    /// A positive integer.
    pub(crate) fn count(&self, key: &str) -> Result<Option<usize>> {
        let count = self.get(key).and_then(Value::as_u64);
        let kind = match count {
            Some(n) if n >= MAX_SIZE => format!("less than {MAX_SIZE}"),
            _ => "a positive number".into(),
        };
        self.of_kind(key, &kind, |_| {
            let count = count.filter(|n| (1..MAX_SIZE).contains(n))?;
            Some(count as usize)
        })
    }

    /// A non-negative integer, or its default.
    pub(crate) fn count_or_zero(&self, key: &str, default: usize) -> Result<usize> {
        match self.get(key) {
            Some(value) if *value == 0 => Ok(0),
            _ => Ok(self.count(key)?.unwrap_or(default)),
        }
    }

    /// A size of at most [`MAX_SMALL_SIZE`], or its default.
    pub(crate) fn small_size(&self, key: &str, default: usize) -> Result<usize> {
        match self.count(key)?.unwrap_or(default) {
            size @ ..=MAX_SMALL_SIZE => Ok(size),
            size => Err(Error::new(format!("`{key}` should be at most {MAX_SMALL_SIZE}; it is {size}"))),
        }
    }

    /// A size, or its default.
    pub(crate) fn size(&self, size: &Size) -> Result<usize> {
        match self.first(size.names) {
            Some(key) => Ok(self.count(key)?.unwrap_or(size.default)),
            None => Ok(size.default),
        }
    }

    pub(crate) fn bool_or(&self, key: &str, default: bool) -> Result<bool> {
        let value = self.of_kind(key, "true or false", Value::as_bool)?;
        Ok(value.unwrap_or(default))
    }

    pub(crate) fn flag(&self, flag: Flag) -> Result<bool> {
        match flag {
            Flag::Never => Ok(false),
            Flag::Always => Ok(true),
            Flag::Config(key, default) => self.bool_or(key, default),
        }
    }

    pub(crate) fn text(&self, key: &str) -> Result<Option<&'a str>> {
        self.of_kind(key, "a text", Value::as_str)
    }

    pub(crate) fn list(&self, key: &str) -> Result<Option<&'a Vec<Value>>> {
        self.of_kind(key, "a list", Value::as_array)
    }

    pub(crate) fn object(&self, key: &str) -> Result<Option<&'a Map<String, Value>>> {
        self.of_kind(key, "an object", Value::as_object)
    }

    /// Rejects unimplemented options that would change the computation, unless they are absent, null, false or 0.
    pub(crate) fn refuse(&self, unsupported: &[&str]) -> Result<()> {
        let is_on = |value: &&Value| match value {
            Value::Bool(false) => false,
            Value::Number(n) => n.as_f64() != Some(0.0),
            _ => true,
        };
        for key in unsupported {
            if let Some(value) = self.get(key).filter(is_on) {
                let shown = match value {
                    Value::Array(_) | Value::Object(_) => "there".to_string(),
                    simple => simple.to_string(),
                };
                let error = Error::new(format!("`{key}` is {shown}, which is not supported"));
                return Err(error.help("supported: the checkpoint without this option"));
            }
        }
        Ok(())
    }

    fn of_kind<T>(&self, key: &str, kind: &str, read: impl Fn(&'a Value) -> Option<T>) -> Result<Option<T>> {
        let Some(value) = self.get(key) else {
            return Ok(None);
        };
        read(value).map(Some).ok_or_else(|| Error::new(format!("`{key}` should be {kind}; it is {}", short(value))))
    }
}

/// Formats a value as JSON, truncated if long.
pub(crate) fn short(value: &Value) -> String {
    const MAX_CHARS: usize = 60;
    let text = value.to_string();
    match text.char_indices().nth(MAX_CHARS) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text,
    }
}

/// The activation function that a key names.
pub(crate) fn named_activation(fields: &Fields, key: &str) -> Result<Option<Activation>> {
    match fields.text(key)? {
        None => Ok(None),
        Some("silu" | "swish") => Ok(Some(Activation::Silu)),
        Some("gelu") => Ok(Some(Activation::Gelu)),
        Some("gelu_new" | "gelu_fast" | "gelu_pytorch_tanh") => Ok(Some(Activation::GeluTanh)),
        Some(other) => {
            let error = Error::new(format!("`{key}`: activation `{other}` is not supported"));
            Err(error.help("supported: silu, gelu, gelu_new, gelu_pytorch_tanh"))
        }
    }
}

/// Parses `layer_types`: whether each layer is of type `other` rather than `full`, the family's name for full attention.
pub(crate) fn layer_types(types: &[Value], layers: usize, full: &str, other: &str) -> Result<Vec<bool>> {
    if types.len() != layers {
        return Err(Error::new(format!("`layer_types` lists {} layers; the model has {layers}", types.len())));
    }

    types
        .iter()
        .map(|kind| match kind.as_str() {
            Some(kind) if kind == full || kind == "full_attention" => Ok(false),
            Some(kind) if kind == other => Ok(true),
            _ => {
                let message = format!("`layer_types`: {} is not supported", short(kind));
                Err(Error::new(message).help(format!("supported: {full}, {other}")))
            }
        })
        .collect()
}
