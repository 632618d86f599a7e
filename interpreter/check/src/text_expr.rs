//! How a text is made from a row: what can be told of an expression without a model.

use std::cell::Cell;
use std::collections::HashMap;

use rlhf_data::{Row, conversation};
use rlhf_lang::display::number::in_prompt;
use rlhf_lang::graph::{Column, Elem, ExprRef, Graph, NodeKind, Op, TextOp, ValueId};
use rlhf_text::{Conversation, Message, as_text, prefix};
use serde::Serialize;
use serde_json::Value as Json;

/// Larger expressions are left alone: a text joined with itself doubles with every line.
const PARTS: usize = 64;

/// An expression over the columns of one data set.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub enum Recipe {
    /// The same for every row.
    Constant(String),
    /// A column.
    Column {
        /// The data set.
        data: usize,
        /// The name in the program.
        name: String,
        /// The name in the file.
        source: String,
        /// A conversation rather than a text.
        chat: bool,
    },
    /// A column of numbers, lists or `json` as text.
    Written {
        /// The column.
        of: Box<Recipe>,
        elem: Elem,
        /// Of `text(x, decimals: n)`.
        decimals: Option<usize>,
        /// Of `join(x, separator)`.
        separator: Option<String>,
    },
    /// One text after the other.
    Join(Box<Recipe>, Box<Recipe>),
    /// Without surrounding white space.
    Trim(Box<Recipe>),
    /// Lower case.
    Lower(Box<Recipe>),
    /// Upper case.
    Upper(Box<Recipe>),
    /// What two texts or conversations begin with alike.
    Shared(Box<Recipe>, Box<Recipe>),
    /// The first without the second in front.
    Rest(Box<Recipe>, Box<Recipe>),
    /// The messages before the first of the assistant.
    Opening(Box<Recipe>),
    /// A system message, and what follows it.
    Told(Box<Recipe>, Box<Recipe>),
    /// Options of the template as a JSON object, and the conversation that has them.
    Options(Box<Recipe>, Box<Recipe>),
}

/// What a recipe gives for a row.
#[derive(Clone, Debug, PartialEq)]
pub enum Made {
    /// A text.
    Text(String),
    /// A conversation.
    Chat(Conversation),
}

impl Made {
    fn chat(self) -> Conversation {
        match self {
            Made::Text(text) => Conversation::user(text),
            Made::Chat(chat) => chat,
        }
    }
}

/// Values that stand for a column or for an expression.
pub struct Names<'g> {
    graph: &'g Graph,
    columns: HashMap<ValueId, (usize, usize)>,
    maps: HashMap<ValueId, ExprRef>,
}

impl<'g> Names<'g> {
    /// The columns and the plain expressions of a graph.
    pub fn of(graph: &'g Graph) -> Names<'g> {
        let (mut columns, mut maps) = (HashMap::new(), HashMap::new());
        for id in graph.dag.order() {
            match &graph.dag.node(id).kind {
                NodeKind::Load {
                    data,
                    columns: taken,
                    ..
                } => columns.extend(taken.iter().map(|(c, v)| (*v, (data.0 as usize, *c)))),
                NodeKind::Map { expr, value } => {
                    maps.insert(*value, *expr);
                }
                _ => {}
            }
        }
        Names {
            graph,
            columns,
            maps,
        }
    }

    /// The data set and the column that an expression is.
    pub fn plain(&self, e: ExprRef) -> Option<(usize, &'g Column)> {
        let Op::Value(value) = &self.graph.expr(e).op else {
            return None;
        };
        let (data, column) = *self.columns.get(value)?;
        Some((data, self.graph.data.get(data)?.columns.get(column)?))
    }

    /// The recipe of an expression, where it has one.
    pub fn recipe(&self, e: ExprRef) -> Option<Recipe> {
        self.at(e, &Cell::new(PARTS))
    }

    fn at(&self, e: ExprRef, left: &Cell<usize>) -> Option<Recipe> {
        left.set(left.get().checked_sub(1)?);
        let expr = self.graph.expr(e);
        let part = |i: usize| {
            let recipe = self.at(*expr.args.get(i)?, left)?;
            Some(Box::new(recipe))
        };
        match &expr.op {
            Op::Text(text) => Some(Recipe::Constant(text.clone())),
            Op::Value(value) => match self.columns.get(value) {
                Some((data, column)) => self.column(*data, *column),
                None => self.at(*self.maps.get(value)?, left),
            },
            Op::OnText(
                op
                @ (TextOp::Concat | TextOp::CommonPrefix | TextOp::RemovePrefix | TextOp::System),
            ) => {
                let (left, right) = (part(0)?, part(1)?);
                let one = match (left.data(), right.data()) {
                    (Some(a), Some(b)) => a == b,
                    _ => true,
                };
                one.then_some(match op {
                    TextOp::CommonPrefix => Recipe::Shared(left, right),
                    TextOp::RemovePrefix => Recipe::Rest(left, right),
                    TextOp::System => Recipe::Told(left, right),
                    _ => Recipe::Join(left, right),
                })
            }
            Op::OnText(TextOp::Text | TextOp::Join) => {
                let (data, column) = self.plain(expr.args[0])?;
                let (decimals, separator) = match expr.args.get(1).map(|e| &self.graph.expr(*e).op)
                {
                    None => (None, None),
                    Some(Op::Number(n)) => (Some(*n as usize), None),
                    Some(Op::Text(separator)) => (None, Some(separator.clone())),
                    Some(_) => return None,
                };
                let (name, source) = (column.name.clone(), column.source.clone());
                let of = Box::new(Recipe::Column {
                    data,
                    name,
                    source,
                    chat: false,
                });
                Some(Recipe::Written {
                    of,
                    elem: column.elem,
                    decimals,
                    separator,
                })
            }
            Op::OnText(TextOp::Options) => Some(Recipe::Options(part(1)?, part(0)?)),
            Op::OnText(TextOp::Opening) => Some(Recipe::Opening(part(0)?)),
            Op::OnText(TextOp::Trim) => Some(Recipe::Trim(part(0)?)),
            Op::OnText(TextOp::Lower) => Some(Recipe::Lower(part(0)?)),
            Op::OnText(TextOp::Upper) => Some(Recipe::Upper(part(0)?)),
            _ => None,
        }
    }

    fn column(&self, data: usize, column: usize) -> Option<Recipe> {
        let declared = self.graph.data.get(data)?.columns.get(column)?;
        matches!(declared.elem, Elem::Text | Elem::Chat).then(|| Recipe::Column {
            data,
            name: declared.name.clone(),
            source: declared.source.clone(),
            chat: declared.elem == Elem::Chat,
        })
    }
}

impl Recipe {
    /// The data set it reads, if any.
    pub fn data(&self) -> Option<usize> {
        match self {
            Recipe::Constant(_) => None,
            Recipe::Column { data, .. } => Some(*data),
            Recipe::Join(a, b)
            | Recipe::Shared(a, b)
            | Recipe::Rest(a, b)
            | Recipe::Told(a, b)
            | Recipe::Options(a, b) => a.data().or_else(|| b.data()),
            Recipe::Trim(a)
            | Recipe::Lower(a)
            | Recipe::Upper(a)
            | Recipe::Opening(a)
            | Recipe::Written { of: a, .. } => a.data(),
        }
    }

    /// Whether it gives conversations rather than texts.
    pub fn is_chat(&self) -> bool {
        match self {
            Recipe::Column { chat, .. } => *chat,
            Recipe::Shared(a, _) | Recipe::Rest(a, _) => a.is_chat(),
            Recipe::Opening(_) | Recipe::Told(..) | Recipe::Options(..) => true,
            _ => false,
        }
    }

    /// What messages call it: the column, or `what`.
    pub fn named(&self, what: &str) -> String {
        match self {
            Recipe::Column { name, .. } => format!("`{name}`"),
            Recipe::Trim(a)
            | Recipe::Lower(a)
            | Recipe::Upper(a)
            | Recipe::Opening(a)
            | Recipe::Written { of: a, .. }
            | Recipe::Rest(a, _)
            | Recipe::Told(_, a)
            | Recipe::Options(_, a) => a.named(what),
            Recipe::Constant(_) | Recipe::Join(..) | Recipe::Shared(..) => what.into(),
        }
    }

    /// The text or the conversation of a row; nothing for a cell that is none or has another type.
    pub fn make(&self, row: &Row) -> Option<Made> {
        let text = |part: &Recipe| match part.make(row) {
            Some(Made::Text(text)) => Some(text),
            _ => None,
        };
        Some(match self {
            Recipe::Constant(text) => Made::Text(text.clone()),
            Recipe::Column { source, chat, .. } => match (row.object.get(source)?, chat) {
                (Json::String(text), false) => Made::Text(text.clone()),
                (cell, true) => Made::Chat(conversation(cell, &row.object).ok()?),
                _ => return None,
            },
            Recipe::Written {
                of,
                elem,
                decimals,
                separator,
            } => {
                let cell = row.object.get(*of.columns().first()?)?;
                Made::Text(match (separator, elem) {
                    (Some(separator), _) => as_text::join(cell, separator)?,
                    (_, Elem::Int | Elem::Float) => in_prompt(cell.as_f64()?, *elem, *decimals)?,
                    _ => as_text::text(cell)?,
                })
            }
            Recipe::Join(a, b) => Made::Text(text(a)? + &text(b)?),
            Recipe::Trim(a) => Made::Text(text(a)?.trim().into()),
            Recipe::Lower(a) => Made::Text(text(a)?.to_lowercase()),
            Recipe::Upper(a) => Made::Text(text(a)?.to_uppercase()),
            Recipe::Shared(a, b) => match (a.make(row)?, b.make(row)?) {
                (Made::Text(a), Made::Text(b)) => Made::Text(prefix::common_text(&a, &b).into()),
                (Made::Chat(a), Made::Chat(b)) => {
                    Made::Chat(a.with(prefix::common_messages(&a.messages, &b.messages)))
                }
                _ => return None,
            },
            Recipe::Rest(a, b) => match (a.make(row)?, b.make(row)?) {
                (Made::Text(a), Made::Text(b)) => {
                    Made::Text(a.strip_prefix(b.as_str()).unwrap_or(&a).into())
                }
                (Made::Chat(a), Made::Chat(b)) => {
                    let rest = a.messages.strip_prefix(&b.messages[..]);
                    Made::Chat(a.with(rest.unwrap_or(&a.messages)))
                }
                _ => return None,
            },
            Recipe::Opening(a) => match a.make(row)? {
                Made::Chat(a) => Made::Chat(a.with(prefix::opening(&a.messages))),
                Made::Text(_) => return None,
            },
            Recipe::Options(options, a) => {
                Made::Chat(a.make(row)?.chat().with_options(&text(options)?))
            }
            Recipe::Told(system, a) => {
                let rest = a.make(row)?.chat();
                let system = Message::new("system", text(system)?);
                Made::Chat(rest.with([&[system], &rest.messages[..]].concat()))
            }
        })
    }

    /// The same, with an empty text for a cell that is none, as a rank reads responses and arguments.
    pub fn whole(&self, row: &Row) -> Option<Made> {
        let none = || (!self.is_chat() && self.is_none(row)).then(|| Made::Text(String::new()));
        self.make(row).or_else(none)
    }

    /// The text of a row; empty for a cell that is none. Nothing for a cell that is missing or of another type.
    pub fn text(&self, row: &Row) -> Option<String> {
        match self.whole(row)? {
            Made::Text(text) => Some(text),
            Made::Chat(_) => None,
        }
    }

    /// Whether a cell that it reads is none.
    pub fn is_none(&self, row: &Row) -> bool {
        match self {
            Recipe::Constant(_) => false,
            Recipe::Column { source, .. } => row.object.get(source).is_some_and(Json::is_null),
            Recipe::Join(a, b)
            | Recipe::Shared(a, b)
            | Recipe::Rest(a, b)
            | Recipe::Told(a, b)
            | Recipe::Options(a, b) => a.is_none(row) || b.is_none(row),
            Recipe::Trim(a)
            | Recipe::Lower(a)
            | Recipe::Upper(a)
            | Recipe::Opening(a)
            | Recipe::Written { of: a, .. } => a.is_none(row),
        }
    }

    /// The columns of the file that it reads.
    pub fn columns(&self) -> Vec<&str> {
        match self {
            Recipe::Constant(_) => vec![],
            Recipe::Column { source, .. } => vec![source],
            Recipe::Join(a, b)
            | Recipe::Shared(a, b)
            | Recipe::Rest(a, b)
            | Recipe::Told(a, b)
            | Recipe::Options(a, b) => [a.columns(), b.columns()].concat(),
            Recipe::Trim(a)
            | Recipe::Lower(a)
            | Recipe::Upper(a)
            | Recipe::Opening(a)
            | Recipe::Written { of: a, .. } => a.columns(),
        }
    }
}
