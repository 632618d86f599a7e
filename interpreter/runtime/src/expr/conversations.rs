//! Operations on conversations, element by element.

use rlhf_lang::graph::{AxisId, TextOp};
use rlhf_text::{Conversation, Message, prefix};

use crate::fault::{Fault, Result};
use crate::value::{Data, Shapes, Value, align};

/// An operation on conversations over `axes`.
pub(super) fn apply(
    op: TextOp,
    args: &[&Value],
    axes: &[AxisId],
    shapes: &Shapes,
) -> Result<Value> {
    let full = args
        .iter()
        .map(|a| align(a, axes, shapes))
        .collect::<Result<Vec<_>>>()?;
    let operand = |i: usize| full.get(i).ok_or_else(|| super::missing_operand(i));
    let chats: Vec<Conversation> = match op {
        TextOp::CommonPrefix => both(operand(0)?, operand(1)?, &|x, y| {
            prefix::common_messages(x, y)
        })?,
        TextOp::RemovePrefix => both(operand(0)?, operand(1)?, &|x, prefix| {
            x.strip_prefix(prefix).unwrap_or(x)
        })?,
        TextOp::Opening => {
            let opening = |chat: &Conversation| chat.with(prefix::opening(&chat.messages));
            operand(0)?.chats()?.iter().map(opening).collect()
        }
        TextOp::System => {
            let rest = spoken(operand(1)?)?;
            let systems = operand(0)?.texts()?.iter();
            let whole = systems.zip(rest).map(|(system, rest)| {
                let system = Message::new("system", system.as_deref().unwrap_or_default());
                rest.with([&[system], &rest.messages[..]].concat())
            });
            whole.collect()
        }
        TextOp::Reply => {
            let pairs = operand(0)?.chats()?.iter().zip(spoken(operand(1)?)?);
            pairs
                .map(|(chat, reply)| chat.followed_by(&reply.messages))
                .collect()
        }
        TextOp::Options => {
            let pairs = spoken(operand(0)?)?.into_iter().zip(operand(1)?.texts()?);
            pairs
                .map(|(chat, options)| chat.with_options(options.as_deref().unwrap_or_default()))
                .collect()
        }
        _ => return Err(Fault::new("text is expected and a chat is found")),
    };
    Ok(Value {
        axes: axes.to_vec(),
        data: Data::Chat(chats),
    })
}

type Cut<'f> = &'f dyn for<'a> Fn(&'a [Message], &[Message]) -> &'a [Message];

/// Messages of the first operands, with what the rows of these give the template.
fn both(x: &Value, y: &Value, cut: Cut) -> Result<Vec<Conversation>> {
    let pairs = x.chats()?.iter().zip(y.chats()?);
    let cut = |(x, y): (&Conversation, &Conversation)| x.with(cut(&x.messages, &y.messages));
    Ok(pairs.map(cut).collect())
}

/// Conversations, or texts as what the user says.
fn spoken(value: &Value) -> Result<Vec<Conversation>> {
    Ok(match &value.data {
        Data::Chat(chats) => chats.clone(),
        _ => {
            let texts = value.texts()?.iter();
            texts
                .map(|t| Conversation::user(t.as_deref().unwrap_or_default()))
                .collect()
        }
    })
}
