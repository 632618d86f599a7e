//! Parser of Python literals: lists and dicts as pandas saves them in CSV, and arguments of tool calls.

use serde_json::{Map, Number, Value as Json};

use crate::big_integers;

/// Maximum nesting depth.
const MAX_DEPTH: usize = 64;

/// Parses a whole text: the JSON-like subset of `ast.literal_eval`, JSON's `true`, `false` and `null`, and NumPy's arrays of dicts,
/// which have no commas. `None` for any other text.
pub fn literal(text: &str) -> Option<Json> {
    let (value, rest) = leading(text)?;
    rest.trim().is_empty().then_some(value)
}

/// Parses a NumPy array of numbers: `[44 19 35]`.
pub fn array_of_numbers(text: &str) -> Option<Json> {
    let words = text.trim().strip_prefix('[')?.strip_suffix(']')?.split_whitespace();
    words.map(|word| literal(word).filter(Json::is_number)).collect()
}

/// Parses a leading literal, and returns the rest of the text.
pub fn leading(text: &str) -> Option<(Json, &str)> {
    let mut reader = Reader(text);
    Some((reader.value(MAX_DEPTH)?, reader.0))
}

/// The remaining input.
struct Reader<'a>(&'a str);

impl<'a> Reader<'a> {
    /// Skips whitespace and checks whether `text` follows.
    fn peek(&mut self, text: &str) -> bool {
        self.0 = self.0.trim_start();
        self.0.starts_with(text)
    }

    /// Skips whitespace and consumes `text` if it follows.
    fn eat(&mut self, text: &str) -> bool {
        self.peek(text) && self.take(text.len()).is_some()
    }

    fn take(&mut self, bytes: usize) -> Option<&'a str> {
        let taken;
        (taken, self.0) = self.0.split_at_checked(bytes)?;
        Some(taken)
    }

    fn next(&mut self) -> Option<char> {
        let c = self.0.chars().next()?;
        self.take(c.len_utf8()).map(|_| c)
    }

    fn value(&mut self, depth: usize) -> Option<Json> {
        let depth = depth.checked_sub(1)?;
        match self.0.trim_start().chars().next()? {
            '[' if self.eat("[") => self.list("]", depth),
            '(' if self.eat("(") => self.list(")", depth),
            '{' if self.eat("{") => self.dictionary(depth),
            '\'' | '"' => self.string().map(Json::String),
            _ => self.word(depth),
        }
    }

    fn list(&mut self, end: &str, depth: usize) -> Option<Json> {
        let mut items = vec![];
        while !self.eat(end) {
            items.push(self.value(depth)?);
            // A comma may be missing between dicts; two adjacent strings would be one.
            let is_dictionary = items.last().is_some_and(Json::is_object);
            let is_delimited = self.eat(",") || self.peek(end) || is_dictionary && self.peek("{");
            if !is_delimited {
                return None;
            }
        }
        Some(Json::Array(items))
    }

    fn dictionary(&mut self, depth: usize) -> Option<Json> {
        let mut items = Map::new();
        while !self.eat("}") {
            let key = self.string()?;
            if !self.eat(":") {
                return None;
            }
            items.insert(key, self.value(depth)?);
            if !self.eat(",") && !self.peek("}") {
                return None;
            }
        }
        Some(Json::Object(items))
    }

    fn string(&mut self) -> Option<String> {
        let quotes = ["'''", "\"\"\"", "'", "\""];
        let quote = quotes.into_iter().find(|quote| self.eat(quote))?;
        let mut text = String::new();
        while !self.0.starts_with(quote) {
            match self.next()? {
                '\\' => self.escape(&mut text)?,
                c => text.push(c),
            }
        }
        self.take(quote.len()).map(|_| text)
    }

    fn escape(&mut self, text: &mut String) -> Option<()> {
        let escaped = match self.next()? {
            '\n' => return Some(()),
            'a' => '\x07',
            'b' => '\x08',
            'f' => '\x0c',
            'n' => '\n',
            'r' => '\r',
            't' => '\t',
            'v' => '\x0b',
            'x' => self.hex_char(2)?,
            'u' => self.hex_char(4)?,
            'U' => self.hex_char(8)?,
            c @ ('\\' | '\'' | '"') => c,
            // Octal and named escapes are not supported.
            '0'..='7' | 'N' => return None,
            // Python keeps the backslash of an unknown escape.
            c => {
                text.push('\\');
                c
            }
        };
        text.push(escaped);
        Some(())
    }

    fn hex_char(&mut self, digits: usize) -> Option<char> {
        char::from_u32(u32::from_str_radix(self.take(digits)?, 16).ok()?)
    }

    fn word(&mut self, depth: usize) -> Option<Json> {
        self.0 = self.0.trim_start();
        let end = self.0.find(|c: char| !c.is_alphanumeric() && !"+-._".contains(c));
        match self.take(end.unwrap_or(self.0.len()))? {
            "None" | "nan" | "null" => Some(Json::Null),
            "True" | "true" => Some(Json::Bool(true)),
            "False" | "false" => Some(Json::Bool(false)),
            // `array([…], dtype=object)`, as NumPy prints an array inside a dict.
            "array" if self.eat("(") => {
                let list = self.value(depth)?;
                if self.eat(",") {
                    self.take(self.0.find(')')?)?;
                }
                self.eat(")").then_some(list)
            }
            number => {
                let real = || number.parse().ok().and_then(Number::from_f64);
                big_integers::parse(number).or_else(|| real().map(Json::Number))
            }
        }
    }
}
