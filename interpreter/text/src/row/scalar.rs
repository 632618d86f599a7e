//! One element of a value, and the element-wise operations on it.
//!
//! The ranks map [`text_op`] and [`compare`] over their elements. Their arithmetic runs in libtorch, for the gradients;
//! the runtime's test `row_evaluator` holds [`unary`] and [`binary`] to it.

use std::sync::Arc;

use regex::Regex;
use rlhf_graph::display::number::in_prompt;
use rlhf_graph::{Binary, Elem, Primitive, TextOp, Unary};
use serde_json::Value as Json;

use crate::{Conversation, Message, as_text, images, prefix};

/// One element of a value.
#[derive(Clone, Debug, PartialEq)]
pub enum Scalar {
    /// A number; NaN is none.
    Num(f64),
    /// A boolean.
    Bool(bool),
    /// A text; `None` is none.
    Text(Option<Arc<str>>),
    /// A conversation.
    Chat(Conversation),
    /// A list, a `json` value, or the reference to an image; null is none.
    Json(Arc<Json>),
}

impl Scalar {
    /// The number, or a boolean as 0 or 1.
    pub fn number(&self) -> Option<f64> {
        match self {
            Scalar::Num(x) => Some(*x),
            Scalar::Bool(b) => Some(f64::from(*b)),
            _ => None,
        }
    }

    /// The text, unless it is none.
    pub fn text(&self) -> Option<&str> {
        match self {
            Scalar::Text(text) => text.as_deref(),
            _ => None,
        }
    }

    /// Whether it is the language's `none`.
    pub fn is_none(&self) -> bool {
        matches!(self, Scalar::Text(None)) || self.number().is_some_and(f64::is_nan)
    }

    /// The conversation, or a text as the user's message; none is an empty message.
    fn chat(&self) -> Conversation {
        match self {
            Scalar::Chat(chat) => chat.clone(),
            text => Conversation::user(text.text().unwrap_or_default()),
        }
    }
}

/// Applies a function on texts or conversations to `x`, whose type is `elem`, and to a second operand `y` if it has one.
/// `regex` is the compiled `y` of `matches` and `extract`. `None` for operands of the wrong type.
pub fn text_op(op: TextOp, (x, elem): (&Scalar, Elem), y: Option<&Scalar>, regex: Option<&Regex>) -> Option<Scalar> {
    use Scalar::{Bool, Chat, Num, Text};
    let a = x.text();
    let b = y.and_then(Scalar::text);
    let owned = |text: Option<String>| Text(text.map(Arc::from));

    Some(match (op, x, y) {
        (TextOp::Concat, Chat(x), _) => Chat(x.around_question("", b.unwrap_or_default())),
        (TextOp::Concat, _, Some(Chat(y))) => Chat(y.around_question(a.unwrap_or_default(), "")),
        (TextOp::Text, Num(x), _) => {
            let decimals = y.and_then(Scalar::number).map(|n| n as usize);
            owned(in_prompt(*x, elem, decimals))
        }
        (TextOp::Text, Chat(x), _) => owned(Some(x.question().into())),
        (TextOp::Text, Bool(x), _) => owned(Some(x.to_string())),
        (TextOp::Text, Scalar::Json(x), _) => owned(as_text::text(x)),
        (TextOp::Join, Scalar::Json(list), _) => owned(b.and_then(|b| as_text::join(list, b))),
        (TextOp::CommonPrefix, Chat(x), Some(Chat(y))) => {
            Chat(x.with(prefix::common_messages(&x.messages, &y.messages)))
        }
        (TextOp::RemovePrefix, Chat(x), Some(Chat(y))) => {
            let rest = x.messages.strip_prefix(&y.messages[..]);
            Chat(x.with(rest.unwrap_or(&x.messages)))
        }
        (TextOp::Opening, Chat(x), _) => Chat(x.with(prefix::opening(&x.messages))),
        (TextOp::System, ..) => {
            let system = Message::new("system", a.unwrap_or_default());
            let rest = y?.chat();
            let rest = rest.plain_text().map(|text| rest.with([Message::new("user", text)])).unwrap_or(rest);
            Chat(rest.with([&[system], &rest.messages[..]].concat()))
        }
        (TextOp::Reply, Chat(x), _) => Chat(x.followed_by(&y?.chat().messages)),
        (TextOp::Images, _, Some(Scalar::Json(references))) => Chat(images::insert(&x.chat(), references)),
        (TextOp::Plain, ..) => Chat(Conversation::new([Message::new(crate::PLAIN_TEXT, a.unwrap_or_default())])),
        (TextOp::Options, ..) => Chat(x.chat().with_options(b.unwrap_or_default())),
        (_, Text(_), _) => match op.apply(a, b, regex)? {
            Primitive::Number(x) => Num(x),
            Primitive::Bool(holds) => Bool(holds),
            Primitive::Text(text) => Text(text.map(Arc::from)),
        },
        _ => return None,
    })
}

/// Compares two numbers or two texts. A comparison with none is false, `!=` included.
pub fn compare(op: Binary, a: &Scalar, b: &Scalar) -> bool {
    let texts = a.text().zip(b.text()).map(|(a, b)| a.cmp(b));
    let order = texts.or_else(|| a.number()?.partial_cmp(&b.number()?));
    order.is_some_and(|order| match op {
        Binary::Eq => order.is_eq(),
        Binary::Ne => order.is_ne(),
        Binary::Lt => order.is_lt(),
        Binary::Le => order.is_le(),
        Binary::Gt => order.is_gt(),
        Binary::Ge => order.is_ge(),
        _ => false,
    })
}

/// Applies an operator or a function of one number.
pub(super) fn unary(op: Unary, x: f64) -> Scalar {
    match op {
        Unary::Not => Scalar::Bool(x == 0.0),
        _ => Scalar::Num(op.apply(x)),
    }
}

/// Applies a binary operator, `min` or `max`. Texts can only be compared.
pub(super) fn binary(op: Binary, a: &Scalar, b: &Scalar) -> Scalar {
    use Binary::*;
    let Some((x, y)) = a.number().zip(b.number()) else {
        return Scalar::Bool(compare(op, a, b));
    };
    Scalar::Num(match op {
        Eq | Ne | Lt | Le | Gt | Ge => return Scalar::Bool(compare(op, a, b)),
        And => return Scalar::Bool(x != 0.0 && y != 0.0),
        Or => return Scalar::Bool(x != 0.0 || y != 0.0),
        _ => op.apply(x, y),
    })
}
