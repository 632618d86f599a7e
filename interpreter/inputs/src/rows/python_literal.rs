//! Lists and dictionaries as Python prints them, which is how pandas saves them in a csv file.

use std::iter::Peekable;
use std::str::Chars;

use serde_json::{Map, Number, Value as Json};

/// Deeper values are not read.
const DEEPEST: usize = 64;

/// The value that Python printed as this text: what `ast.literal_eval` reads of JSON's kinds, and arrays of
/// dictionaries as numpy prints them, without commas. None for any other text.
pub(super) fn literal(text: &str) -> Option<Json> {
    let mut reader = Reader(text.trim().chars().peekable());
    let value = reader.value(DEEPEST)?;
    reader.skip();
    reader.0.next().is_none().then_some(value)
}

struct Reader<'a>(Peekable<Chars<'a>>);

impl Reader<'_> {
    fn skip(&mut self) {
        while self.0.next_if(|c| c.is_whitespace()).is_some() {}
    }

    /// Takes a character behind white space, if it is there.
    fn takes(&mut self, c: char) -> bool {
        self.skip();
        self.0.next_if_eq(&c).is_some()
    }

    fn value(&mut self, depth: usize) -> Option<Json> {
        let depth = depth.checked_sub(1)?;
        self.skip();
        match *self.0.peek()? {
            '[' => self.list(']', depth),
            '(' => self.list(')', depth),
            '{' => self.dictionary(depth),
            '\'' | '"' => self.string().map(Json::String),
            _ => self.word(depth),
        }
    }

    fn list(&mut self, end: char, depth: usize) -> Option<Json> {
        self.0.next();
        let mut items = vec![];
        while !self.takes(end) {
            items.push(self.value(depth)?);
            // Between dictionaries a comma can be told to be missing; two texts would be one.
            let next = self.takes(',') || {
                let dictionary = items.last().is_some_and(Json::is_object);
                self.0.peek() == Some(&end) || dictionary && self.0.peek() == Some(&'{')
            };
            next.then_some(())?;
        }
        Some(Json::Array(items))
    }

    fn dictionary(&mut self, depth: usize) -> Option<Json> {
        self.0.next();
        let mut items = Map::new();
        while !self.takes('}') {
            self.skip();
            let key = self.string()?;
            self.takes(':').then_some(())?;
            items.insert(key, self.value(depth)?);
            (self.takes(',') || self.0.peek() == Some(&'}')).then_some(())?;
        }
        Some(Json::Object(items))
    }

    fn string(&mut self) -> Option<String> {
        let quote = self.0.next_if(|c| matches!(c, '\'' | '"'))?;
        let mut text = String::new();
        loop {
            match self.0.next()? {
                c if c == quote => return Some(text),
                '\\' => text.push(self.escape()?),
                c => text.push(c),
            }
        }
    }

    fn escape(&mut self) -> Option<char> {
        Some(match self.0.next()? {
            'n' => '\n',
            'r' => '\r',
            't' => '\t',
            'x' => self.code(2)?,
            'u' => self.code(4)?,
            'U' => self.code(8)?,
            c @ ('\\' | '\'' | '"') => c,
            _ => return None,
        })
    }

    fn code(&mut self, digits: usize) -> Option<char> {
        let digits: String = self.0.by_ref().take(digits).collect();
        char::from_u32(u32::from_str_radix(&digits, 16).ok()?)
    }

    fn word(&mut self, depth: usize) -> Option<Json> {
        let mut word = String::new();
        while let Some(c) = self
            .0
            .next_if(|c| c.is_alphanumeric() || "+-._".contains(*c))
        {
            word.push(c);
        }
        match word.as_str() {
            "None" | "nan" => Some(Json::Null),
            "True" => Some(Json::Bool(true)),
            "False" => Some(Json::Bool(false)),
            // `array([…], dtype=object)`, as numpy prints an array in a dictionary.
            "array" if self.takes('(') => {
                let list = self.value(depth)?;
                if self.takes(',') {
                    while self.0.next_if(|c| *c != ')').is_some() {}
                }
                self.takes(')').then_some(list)
            }
            number => {
                let whole = number.parse::<i64>().ok().map(Number::from);
                let real = || number.parse().ok().and_then(Number::from_f64);
                whole.or_else(real).map(Json::Number)
            }
        }
    }
}
