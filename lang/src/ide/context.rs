//! The completion context at the cursor, from the tokens before it.
//!
//! The text at the cursor is rarely complete, so this uses tokens rather than the tree.
//!
//! Throughout, `head` is the index of the first token of the top-level item around the cursor, and `item` is that
//! token's text, such as `step`. The innermost bracket that is still open decides which rules apply.

use crate::source::FileId;
use crate::syntax::tokens::{Token, TokenKind, Tokens};

/// Words that begin items.
pub(super) const ITEMS: &[&str] =
    &["use", "param", "data", "model", "reward", "env", "state", "fn", "step", "eval", "place"];

/// Words that begin statements.
const STATEMENTS: &[&str] = &["train", "minimize", "log", "next", "rows", "assert", "return"];

/// The syntax expected at the cursor.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Context {
    /// No completions: a comment, a string or a new name.
    Nothing,
    /// A member of the expression that ends at this offset.
    Member(u32),
    /// A module's path.
    Module,
    /// A function of a module or file.
    Import(String),
    /// An item.
    Item,
    /// A statement, in a body that begins with this word.
    Statement(&'static str),
    /// A type.
    Type,
    /// The axes of a type.
    TypeAxes,
    /// A dataset.
    Data,
    /// A model.
    Model,
    /// A `state` or a model.
    Next,
    /// A model kind or a source, after the `=` of this kind of item.
    Kind(&'static str),
    /// The default of an enum param.
    Choice,
    /// One of a few words, such as `f32`.
    Words(&'static [&'static str]),
    /// A call's placement or its settings.
    Plan,
    /// A value, with the enclosing call if there is one.
    Value(Option<Call>),
}

/// The innermost call around the cursor.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Call {
    /// The called name.
    pub callee: String,
    /// The offset of the called name.
    pub at: u32,
    /// The index of the argument at the cursor.
    pub index: usize,
    /// The label before the cursor, if its argument has one.
    pub label: Option<String>,
    /// The labels given.
    pub given: Vec<String>,
    /// The first argument, from its first to its last byte.
    pub first: Option<(u32, u32)>,
    /// The names in the list, if the cursor is inside one.
    pub list: Option<Vec<String>>,
    /// Whether the cursor is at the start of an argument, where a label is allowed.
    pub allows_label: bool,
}

/// The cursor in a text.
pub(super) struct Cursor {
    /// The word being typed, from its start to the cursor.
    pub word: (u32, u32),
    /// The syntax expected at the cursor.
    pub context: Context,
}

impl Cursor {
    pub fn at(text: &str, offset: u32) -> Cursor {
        // Tokenising only the item around the cursor is enough.
        let (base, end) = item_around(text, offset as usize);
        let text = &text[base..end];
        let tokens = Tokens::scan(FileId(0), text);
        let at = offset as usize - base;

        let touching = |t: &Token| t.lo < at && at <= t.hi;
        let current = tokens.code.iter().position(touching);
        let word = current.filter(|i| tokens.is_word(*i));
        let before = match word {
            Some(i) => i,
            None => tokens.code.partition_point(|t| t.hi <= at && t.lo < at),
        };
        let lo = word.map_or(at, |i| tokens.code[i].lo);

        // A comment extends to the end of its line, white space included.
        let line_start = text[..at].rfind('\n').map_or(0, |n| n + 1);
        let in_comment = tokens.comments.iter().any(|c| (line_start..at).contains(&(c.span.lo as usize)));
        let in_text = current.is_some_and(|i| match tokens.code[i].kind {
            TokenKind::Text => at < tokens.code[i].hi,
            TokenKind::OpenText => true,
            TokenKind::Number | TokenKind::BadNumber => true,
            _ => false,
        });

        let reader = Reader { tokens: &tokens, before, lo };
        let mut context = match (in_comment, in_text) {
            (true, _) => Context::Nothing,
            (false, true) => reader.in_text(),
            (false, false) => reader.context(),
        };
        context.shift(base as u32);
        Cursor { word: ((lo + base) as u32, offset), context }
    }
}

/// The byte range from the start of the item around an offset to the start of the next item.
fn item_around(text: &str, at: usize) -> (usize, usize) {
    let begins_item = |line: &str| ITEMS.contains(&super::first_word(line));
    let mut item_start = 0;
    let mut line_start = 0;
    for line in text.split_inclusive('\n') {
        if begins_item(line) {
            if line_start > at {
                return (item_start, line_start);
            }
            item_start = line_start;
        }
        line_start += line.len();
    }
    (item_start, text.len())
}

impl Context {
    /// Converts offsets within an item to offsets in the whole text.
    fn shift(&mut self, base: u32) {
        match self {
            Context::Member(at) => *at += base,
            Context::Value(Some(call)) => {
                call.at += base;
                if let Some((lo, hi)) = &mut call.first {
                    *lo += base;
                    *hi += base;
                }
            }
            _ => {}
        }
    }
}

/// An open bracket before the cursor.
#[derive(Clone, Copy)]
struct OpenBracket {
    /// The bracket's token index.
    open: usize,
    /// The bracket itself: `(`, `[` or `{`.
    mark: u8,
}

/// Classifies the cursor's position from the tokens before it.
struct Reader<'a, 't> {
    tokens: &'a Tokens<'t>,
    /// The number of tokens before the cursor's word.
    before: usize,
    /// The start of the cursor's word.
    lo: usize,
}

impl<'t> Reader<'_, 't> {
    /// The text of the `n`th token before the cursor's word; empty if there is none.
    fn token_before(&self, n: usize) -> &'t str {
        match self.before.checked_sub(n) {
            Some(i) => self.tokens.at(i),
            None => "",
        }
    }

    /// The context inside a string: only a param's default has completions.
    fn in_text(&self) -> Context {
        match self.item() {
            Some(head) if self.tokens.at(head) == "param" && self.after_equals(head) => Context::Choice,
            _ => Context::Nothing,
        }
    }

    /// The first token of the item that the cursor is in.
    fn item(&self) -> Option<usize> {
        let begins = |i: &usize| {
            let t = self.tokens.code[*i];
            t.line_start && t.indent == 0 && ITEMS.contains(&self.tokens.at(*i))
        };
        (0..self.before).rev().find(begins)
    }

    /// Whether a single `=` occurs between an item's start and the cursor, outside brackets.
    fn after_equals(&self, head: usize) -> bool {
        let mut depth = 0i32;
        for i in head..self.before {
            match self.tokens.at(i) {
                "(" | "[" | "{" => depth += 1,
                ")" | "]" | "}" => depth -= 1,
                "=" if depth == 0 => return true,
                _ => {}
            }
        }
        false
    }

    /// Whether the cursor's word is the first on its line.
    fn is_line_start(&self) -> bool {
        let Some(last) = self.before.checked_sub(1) else {
            return true;
        };
        let from = self.tokens.code[last].hi.min(self.lo);
        self.tokens.text[from..self.lo].contains('\n')
    }

    /// The brackets between the item's first token and the cursor that are still open, outermost first.
    fn brackets(&self, head: usize) -> Vec<OpenBracket> {
        let mut brackets: Vec<OpenBracket> = vec![];
        for i in head..self.before {
            // An unclosed bracket does not extend over the following statements.
            if self.tokens.code[i].line_start && self.begins_statement(i) {
                let brace = brackets.iter().rposition(|f| f.mark == b'{');
                brackets.truncate(brace.map_or(0, |b| b + 1));
            }
            let mark = self.tokens.at(i);
            match mark {
                "(" | "[" | "{" => brackets.push(OpenBracket { open: i, mark: mark.as_bytes()[0] }),
                ")" | "]" | "}" => {
                    let opener = match mark {
                        ")" => b'(',
                        "]" => b'[',
                        _ => b'{',
                    };
                    if let Some(at) = brackets.iter().rposition(|f| f.mark == opener) {
                        brackets.truncate(at);
                    }
                }
                _ => {}
            }
        }
        brackets
    }

    fn begins_statement(&self, i: usize) -> bool {
        let word = self.tokens.at(i);
        let bind = self.tokens.is_name(i) && self.tokens.at(i + 1) == "=";
        let keyword = STATEMENTS.contains(&word) && self.tokens.is_word(i + 1);
        bind || keyword
    }

    fn context(&self) -> Context {
        if self.token_before(1) == "." && self.token_before(2) != "." {
            return self.member();
        }
        let Some(head) = self.item() else {
            return if self.is_line_start() { Context::Item } else { Context::Nothing };
        };

        let brackets = self.brackets(head);
        let item = self.tokens.at(head);
        match brackets.last() {
            None if self.is_line_start() && self.is_item_complete(head) => Context::Item,
            None => self.in_head(item, head),
            Some(f) if f.mark == b'{' => self.in_braces(item, head, &brackets),
            Some(_) => self.in_brackets(item, head, &brackets),
        }
    }

    /// Whether the text before the cursor's line can be a complete item.
    fn is_item_complete(&self, head: usize) -> bool {
        self.before > head + 1
            && !matches!(
                self.token_before(1),
                "=" | "," | ":" | "->" | "+" | "-" | "*" | "/" | "^" | "then" | "else" | "if" | "in"
            )
    }

    fn member(&self) -> Context {
        let Some(dot) = self.before.checked_sub(1) else {
            return Context::Nothing;
        };
        if let Some(head) = self.item()
            && self.tokens.at(head) == "use"
            && self.brackets(head).is_empty()
        {
            return Context::Module;
        }
        Context::Member(self.tokens.code[dot].lo as u32)
    }

    /// The context outside all brackets.
    fn in_head(&self, item: &str, head: usize) -> Context {
        let last = self.token_before(1);
        match item {
            "use" => Context::Module,
            "param" | "state" if last == ":" => Context::Type,
            "param" if last == "=" => Context::Choice,
            "data" | "model" | "reward" | "env" if last == "=" => Context::Kind(match item {
                "data" => "data",
                "model" => "model",
                "env" => "env",
                _ => "reward",
            }),
            "fn" | "reward" if last == "->" => Context::Type,
            "step" | "eval" if last == "over" => Context::Data,
            "step" if last == "," => Context::Words(&["iterations", "epochs", "shuffle"]),
            "step" if self.before == head + 1 => Context::Words(&["over"]),
            "eval" if self.before == head + 1 => Context::Words(&["every"]),
            "eval" if last != "every" && self.before > head + 2 => Context::Words(&["over"]),
            "place" => Context::Plan,
            "param" | "data" | "model" | "fn" | "reward" | "env" | "state" if !self.after_equals(head) => {
                Context::Nothing
            }
            _ => Context::Value(None),
        }
    }

    /// The context directly inside `{ … }`: an import list, columns, a plan or a block of statements.
    fn in_braces(&self, item: &str, head: usize, brackets: &[OpenBracket]) -> Context {
        let last = self.token_before(1);
        let braces = brackets.iter().filter(|f| f.mark == b'{').count();
        let open = brackets.last().map_or(head, |f| f.open);
        match item {
            "use" => Context::Import(self.path(head, open)),
            "data" if last == ":" => Context::Type,
            "data" => Context::Nothing,
            "place" => Context::Plan,
            "step" | "eval" | "fn" => {
                // A record as an argument, as in `lora: { rank: 8 }`.
                if self.tokens.at(open.saturating_sub(1)) == ":" {
                    return Context::Nothing;
                }
                let body = match (item, braces) {
                    ("step", 1) => "step",
                    ("step", _) => "train",
                    ("eval", _) => "eval",
                    _ => "fn",
                };
                self.in_body(body)
            }
            _ => Context::Value(None),
        }
    }

    /// The context within a block of statements; `body` is the block's keyword.
    fn in_body(&self, body: &'static str) -> Context {
        let last = self.token_before(1);
        if (self.is_line_start() && !self.continues_line()) || matches!(last, "{" | ";") {
            return Context::Statement(body);
        }

        // The words of the statement before the cursor.
        let begins = |i: &usize| self.tokens.code[*i].line_start && self.begins_or_opens(*i);
        let from = (0..self.before).rev().find(begins).unwrap_or(self.before);
        let words: Vec<&str> = (from..self.before).map(|i| self.tokens.at(i)).collect();
        match words.as_slice() {
            ["train"] => Context::Model,
            ["train", _, .., ","] => Context::Words(&["minibatch", "epochs", "shuffle"]),
            ["train", .., "shuffle", ":"] => Context::Words(&["true", "false"]),
            ["next"] => Context::Next,
            ["log"] | ["log", .., ","] => Context::Nothing,
            ["rows"] => Context::Nothing,
            ["rows", _, "=", _] => Context::Words(&["where"]),
            [_] if !matches!(last, "minimize" | "assert" | "return") => Context::Nothing,
            _ => Context::Value(None),
        }
    }

    /// Like `begins_statement`, but also accepts a keyword after which no word has been typed yet.
    fn begins_or_opens(&self, i: usize) -> bool {
        self.begins_statement(i) || STATEMENTS.contains(&self.tokens.at(i))
    }

    /// Whether the previous line ends in the middle of an expression.
    fn continues_line(&self) -> bool {
        matches!(
            self.token_before(1),
            "=" | "+"
                | "-"
                | "*"
                | "/"
                | "^"
                | "%"
                | "=="
                | "!="
                | "<"
                | ">"
                | "<="
                | ">="
                | "and"
                | "or"
                | "not"
                | "if"
                | "then"
                | "else"
                | ","
                | ":"
                | "minimize"
                | "assert"
                | "return"
        )
    }

    /// The path between `use` and the `{` at token `open`, without quotes.
    fn path(&self, head: usize, open: usize) -> String {
        let mut path = String::new();
        for i in head + 1..open {
            path.push_str(self.tokens.at(i));
        }
        path.trim_matches('"').to_string()
    }

    /// The context directly inside `( … )` or `[ … ]`: a signature, a list of axes or a call's arguments.
    fn in_brackets(&self, item: &str, head: usize, brackets: &[OpenBracket]) -> Context {
        let last = self.token_before(1);
        let Some(bracket) = brackets.last() else {
            return Context::Value(None);
        };

        let is_outermost = brackets.len() < 2;
        let in_signature = matches!(item, "fn" | "reward" | "env") && !self.after_equals(head);
        if in_signature && brackets.first().is_some_and(|f| f.mark == b'(') {
            return match (bracket.mark, last) {
                (b'[', _) => Context::TypeAxes,
                (_, ":") => Context::Type,
                (_, "=") => Context::Value(None),
                _ => Context::Nothing,
            };
        }
        if in_signature && bracket.mark == b'[' {
            return Context::TypeAxes;
        }

        // The axes that a step or a verb introduces.
        let binds_axes = bracket.mark == b'['
            && (self.tokens.at(bracket.open.saturating_sub(1)) == ")"
                || (is_outermost && matches!(item, "step" | "eval")));
        if binds_axes {
            return match last {
                "[" | "," => Context::TypeAxes,
                _ => Context::Value(None),
            };
        }

        let call = self.call(brackets);
        match call.as_ref().and_then(|c| c.label.as_deref()) {
            Some("dtype") => Context::Words(&["f32", "bf16"]),
            Some("per") => Context::Words(&["token", "response"]),
            Some("biased" | "shuffle" | "f32_residual" | "replay_routing") => Context::Words(&["true", "false"]),
            Some("rounding") => Context::Words(&["stochastic", "nearest"]),
            Some("thoughts") => Context::Words(&["inline", "separate"]),
            Some("optim") => Context::Words(&["adamw"]),
            _ => Context::Value(call),
        }
    }

    /// Describes the innermost call around the cursor, by scanning its arguments up to the cursor.
    fn call(&self, brackets: &[OpenBracket]) -> Option<Call> {
        let at = brackets.iter().rposition(|f| f.mark == b'(')?;
        // Only a list may be open between the call and the cursor.
        let list = match brackets.len() - at {
            1 => None,
            2 if brackets[at + 1].mark == b'[' => Some(brackets[at + 1].open),
            _ => return None,
        };

        let open = brackets[at].open;
        let callee = open.checked_sub(1).filter(|i| self.tokens.is_name(*i))?;
        let mut call = Call {
            callee: self.tokens.at(callee).to_string(),
            at: self.tokens.code[callee].lo as u32,
            index: 0,
            label: None,
            given: vec![],
            first: None,
            list: None,
            allows_label: matches!(self.token_before(1), "(" | ","),
        };

        let end = list.unwrap_or(self.before);
        let mut depth = 0usize;
        let mut argument_start = open + 1;
        for i in open + 1..end {
            match self.tokens.at(i) {
                "(" | "[" | "{" => depth += 1,
                ")" | "]" | "}" => depth = depth.saturating_sub(1),
                "," if depth == 0 => {
                    if call.index == 0 && argument_start < i {
                        let span = self.tokens.span(argument_start, i);
                        call.first = Some((span.lo, span.hi));
                    }
                    call.index += 1;
                    call.label = None;
                    argument_start = i + 1;
                }
                ":" if depth == 0 && i == argument_start + 1 => {
                    let label = self.tokens.at(argument_start).to_string();
                    call.given.push(label.clone());
                    call.label = Some(label);
                }
                _ => {}
            }
        }

        // Labels after the cursor also count as given.
        call.given.extend(self.labels_after());
        if let Some(open) = list {
            let words = (open + 1..self.before).filter(|i| self.tokens.is_word(*i));
            call.list = Some(words.map(|i| self.tokens.at(i).to_string()).collect());
            call.allows_label = false;
        }
        Some(call)
    }

    /// The labels of the call's arguments that follow the cursor.
    fn labels_after(&self) -> Vec<String> {
        let mut labels = vec![];
        let mut depth = 0usize;
        for i in self.before..self.tokens.code.len() {
            match self.tokens.at(i) {
                "(" | "[" => depth += 1,
                ")" | "]" if depth == 0 => break,
                ")" | "]" => depth -= 1,
                "{" | "}" | "=" => break,
                ":" if depth == 0 && i > self.before => {
                    labels.push(self.tokens.at(i - 1).to_string());
                }
                _ => {}
            }
        }
        labels
    }
}
