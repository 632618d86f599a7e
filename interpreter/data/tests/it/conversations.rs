//! The formats of conversations in `chat` columns.

use rlhf_data::{CellError, conversation};
use rlhf_text::{Conversation, Message};
use serde::Deserialize;
use serde_json::{Map, Value, json};

fn read(cell: Value) -> Result<Conversation, CellError> {
    conversation(&cell, &Map::new())
}

fn problem_and_help(cell: Value) -> (String, String) {
    match read(cell) {
        Err(CellError::Part(problem, help)) => (problem, help),
        other => panic!("{other:?}"),
    }
}

#[test]
fn conversation_keeps_all_keys_in_order() {
    let messages = json!([
        {"name": "Ann", "role": "user", "content": "Hi"},
        {"role": "assistant", "reasoning_content": "A greeting.", "tool_calls": [{"id": "1"}], "weight": 0},
        {"role": "tool", "tool_call_id": "1", "content": [{"type": "text", "text": "18 "}, {"type": "text", "text": "C"}]},
    ]);
    let chat = read(messages.clone()).unwrap();
    assert_eq!(json!(chat).to_string(), messages.to_string());
    assert_eq!(chat.messages[2].text(), "18 C");
    assert!(!chat.messages[1].is_trained());
}

#[test]
fn message_equality_ignores_nulls_and_key_order() {
    let one = read(json!([{"role": "user", "content": "Hi", "tool_calls": null}])).unwrap();
    let other = read(json!([{"content": "Hi", "role": "user"}])).unwrap();
    assert_eq!(one, other);
    assert_ne!(one, Conversation::user("Ho"));
}

#[test]
fn conversation_converts_sharegpt_messages() {
    let call = json!({"name": "weather", "arguments": {"city": "Oslo"}});
    let chat = read(json!([
        {"from": "system", "value": "Be brief."},
        {"from": "human", "value": "Weather?"},
        {"from": "function_call", "value": call.to_string()},
        {"from": "observation", "value": "18"},
        {"from": "gpt", "value": "18 C", "weight": 1},
    ]));

    let calls = json!([{"type": "function", "function": call}]);
    let expected = [
        Message::new("system", "Be brief."),
        Message::new("user", "Weather?"),
        Message::new("assistant", "").with("tool_calls", calls),
        Message::new("tool", "18"),
        Message::new("assistant", "18 C").with("weight", 1),
    ];
    assert_eq!(chat.unwrap(), Conversation::new(expected));

    let one = read(json!({"from": "gpt", "value": "Hello"})).unwrap();
    assert_eq!(one, Conversation::new([Message::new("assistant", "Hello")]));
}

#[derive(Deserialize)]
struct Printed {
    text: String,
    messages: Value,
}

/// `tests/reference/printed_chats.py` wrote the fixture.
#[test]
fn conversation_parses_json_and_python_literals_in_text() {
    let printed: Vec<Printed> = serde_json::from_str(include_str!("../fixtures/printed_chats.json")).unwrap();
    assert_eq!(printed.len(), 21);
    for Printed { text, messages } in printed {
        let expected = read(messages.clone()).unwrap();
        assert_eq!(read(json!(messages.to_string())).unwrap(), expected);
        assert_eq!(read(json!(text)), Ok(expected), "{text}");
    }

    assert_eq!(read(json!("What is [1, 2]?")), Err(CellError::Kind));
    let (problem, help) = problem_and_help(json!("[{'role': 'user', 'content': 'Hi'}, ...]"));
    assert!(problem.contains("neither JSON nor a Python literal"), "{problem}");
    assert!(help.contains("json.dumps"), "{help}");
    assert!(read(json!("[".repeat(100_000))).is_err());
}

#[test]
fn conversation_takes_tools_and_variables_from_its_row() {
    let tools = json!([{"type": "function", "function": {"name": "weather"}}]);
    let variables = |row: Value| {
        let chat = conversation(&json!([{"role": "user", "content": "Hi"}]), row.as_object().unwrap());
        let chat = chat.unwrap();
        let entries = chat.variables().map(|(name, json)| (name.clone(), json.clone()));
        Value::Object(entries.collect())
    };

    let both = json!({"tools": tools, "enable_thinking": false});
    let kwargs = json!({"enable_thinking": false});
    assert_eq!(variables(json!({"tools": tools, "chat_template_kwargs": kwargs})), both);
    let texts = json!({"tools": tools.to_string(), "chat_template_kwargs": kwargs.to_string()});
    assert_eq!(variables(texts), both);

    for none in [json!(null), json!([]), json!("[]"), json!("")] {
        assert_eq!(variables(json!({"tools": none, "other": 1})), json!({}));
    }

    let invalid = conversation(&json!([]), json!({"tools": "a hammer"}).as_object().unwrap());
    assert!(matches!(invalid, Err(CellError::Part(problem, _)) if problem.starts_with("`tools` is text")));
}

#[test]
fn conversation_errors_name_the_message_and_its_field() {
    let user = json!({"role": "user", "content": "hi"});
    for (chat, expected) in [
        (json!([user, {"role": "assistant"}]), "message 2 has no `content` (it has `role`)"),
        (json!([{"text": "hi"}]), "message 1 has no `role` (it has `text`)"),
        (json!([{"role": 3, "content": "hi"}]), "`role` of message 1 is a number, not text"),
        (json!([user, {"role": "user", "content": null}]), "`content` of message 2 is null"),
        (json!([user, {"role": "assistant", "content": 5}]), "`content` of message 2 is a number, not text"),
        (json!(["hi"]), "message 1 is text, not an object"),
        (
            json!([{"role": "user", "content": [{"type": "text", "text": "?"}, {"type": "video", "video": "a.mp4"}]}]),
            "`content` of message 1 contains a video; only text and images are supported",
        ),
    ] {
        let (problem, help) = problem_and_help(chat);
        assert_eq!(problem, expected);
        assert!(!help.is_empty());
    }
}
