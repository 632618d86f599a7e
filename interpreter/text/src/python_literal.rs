//! Python's literals: lists and dictionaries as pandas saves them in a csv file, and arguments of tool calls.

use serde_json::{Map, Number, Value as Json};

use crate::big_integers;

/// Deeper values are not read.
const DEEPEST: usize = 64;

/// The value that Python printed as this text: what `ast.literal_eval` reads of JSON's kinds, JSON's own three words, and
/// arrays of dictionaries as numpy prints them, without commas. None for any other text.
pub fn literal(text: &str) -> Option<Json> {
    let (value, rest) = leading(text)?;
    rest.trim().is_empty().then_some(value)
}

/// `[44 19 35]`, as numpy prints numbers.
pub fn array_of_numbers(text: &str) -> Option<Json> {
    let words = text
        .trim()
        .strip_prefix('[')?
        .strip_suffix(']')?
        .split_whitespace();
    words
        .map(|word| literal(word).filter(Json::is_number))
        .collect()
}

/// The literal that a text begins with, and the rest of the text.
pub fn leading(text: &str) -> Option<(Json, &str)> {
    let mut reader = Reader(text);
    Some((reader.value(DEEPEST)?, reader.0))
}

/// The text that is still to be read.
struct Reader<'a>(&'a str);

impl<'a> Reader<'a> {
    /// Whether a text follows, behind white space.
    fn sees(&mut self, text: &str) -> bool {
        self.0 = self.0.trim_start();
        self.0.starts_with(text)
    }

    /// Takes a text behind white space, if it is there.
    fn takes(&mut self, text: &str) -> bool {
        self.sees(text) && self.take(text.len()).is_some()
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
            '[' if self.takes("[") => self.list("]", depth),
            '(' if self.takes("(") => self.list(")", depth),
            '{' if self.takes("{") => self.dictionary(depth),
            '\'' | '"' => self.string().map(Json::String),
            _ => self.word(depth),
        }
    }

    fn list(&mut self, end: &str, depth: usize) -> Option<Json> {
        let mut items = vec![];
        while !self.takes(end) {
            items.push(self.value(depth)?);
            // Between dictionaries a comma can be told to be missing; two texts would be one.
            let is_dictionary = items.last().is_some_and(Json::is_object);
            (self.takes(",") || self.sees(end) || is_dictionary && self.sees("{")).then_some(())?;
        }
        Some(Json::Array(items))
    }

    fn dictionary(&mut self, depth: usize) -> Option<Json> {
        let mut items = Map::new();
        while !self.takes("}") {
            let key = self.string()?;
            self.takes(":").then_some(())?;
            items.insert(key, self.value(depth)?);
            (self.takes(",") || self.sees("}")).then_some(())?;
        }
        Some(Json::Object(items))
    }

    fn string(&mut self) -> Option<String> {
        let quotes = ["'''", "\"\"\"", "'", "\""];
        let quote = quotes.into_iter().find(|quote| self.takes(quote))?;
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
            'x' => self.code(2)?,
            'u' => self.code(4)?,
            'U' => self.code(8)?,
            c @ ('\\' | '\'' | '"') => c,
            // Octal numbers and names of characters are not read.
            '0'..='7' | 'N' => return None,
            // Python keeps the backslash of what is no escape.
            c => {
                text.push('\\');
                c
            }
        };
        text.push(escaped);
        Some(())
    }

    fn code(&mut self, digits: usize) -> Option<char> {
        char::from_u32(u32::from_str_radix(self.take(digits)?, 16).ok()?)
    }

    fn word(&mut self, depth: usize) -> Option<Json> {
        self.0 = self.0.trim_start();
        let end = self
            .0
            .find(|c: char| !c.is_alphanumeric() && !"+-._".contains(c));
        match self.take(end.unwrap_or(self.0.len()))? {
            "None" | "nan" | "null" => Some(Json::Null),
            "True" | "true" => Some(Json::Bool(true)),
            "False" | "false" => Some(Json::Bool(false)),
            // `array([…], dtype=object)`, as numpy prints an array in a dictionary.
            "array" if self.takes("(") => {
                let list = self.value(depth)?;
                if self.takes(",") {
                    self.take(self.0.find(')')?)?;
                }
                self.takes(")").then_some(list)
            }
            number => {
                let real = || number.parse().ok().and_then(Number::from_f64);
                big_integers::parse(number).or_else(|| real().map(Json::Number))
            }
        }
    }
}
