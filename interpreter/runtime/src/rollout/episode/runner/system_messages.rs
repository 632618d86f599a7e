//! Moves the text of an agent's system messages, for chat templates that read only a first one, or none.

use rlhf_text::Message;

/// The messages with the leading system messages joined into one, and without later ones.
pub(super) fn with_one(messages: &[Message]) -> Vec<Message> {
    let (leading, rest) = messages.split_at(messages.iter().take_while(|message| message.role() == "system").count());
    let first = leading.iter().cloned().reduce(|first, next| joined(&first, &first, &next));
    first.into_iter().chain(without_any(rest)).collect()
}

/// The messages without system messages. The text of each joins the user's or tool's message before it, or else the one
/// after it, since many templates require that roles alternate. Between two answers it becomes a user's message.
pub(super) fn without_any(messages: &[Message]) -> Vec<Message> {
    let mut moved: Vec<Message> = vec![];
    for message in messages {
        match (moved.last_mut(), message.role()) {
            (Some(last), "system") if last.role() != "assistant" => *last = joined(last, last, message),
            (Some(last), "user" | "tool") if last.role() == "system" => *last = joined(message, last, message),
            _ => moved.push(message.clone()),
        }
    }

    let as_user = |message: Message| if message.role() == "system" { message.with("role", "user") } else { message };
    moved.into_iter().map(as_user).collect()
}

/// A copy of `message` whose content is the texts of two messages.
fn joined(message: &Message, first: &Message, second: &Message) -> Message {
    let texts = Vec::from_iter([first.text(), second.text()].into_iter().filter(|text| !text.is_empty()));
    message.with("content", texts.join("\n\n"))
}
