//! Whole chat templates against transformers, by `tests/reference/template_cases.py`. Those in `fixtures/templates` have one
//! form of tool calls each; `RLHF_TEMPLATES` names a folder of others, such as those that makers publish.

use std::fs;
use std::process::Command;
use std::sync::LazyLock;

use rlhf_inputs::{Conversation, Message, Tokens, Turn};
use serde::Deserialize;
use serde_json::{Map, Value};

#[derive(Deserialize)]
struct Case {
    messages: Vec<Message>,
    variables: Map<String, Value>,
    /// None where the template refuses.
    text: Option<String>,
}

impl Case {
    fn chat(&self) -> Conversation {
        Conversation::new(self.messages.clone()).given(self.variables.clone())
    }
}

static TEMPLATES: LazyLock<Vec<(String, Tokens, Vec<Case>)>> = LazyLock::new(|| {
    let python = std::env::var("RLHF_PYTHON").expect("./test sets it");
    let own = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/templates");
    let templates = std::env::var("RLHF_TEMPLATES").unwrap_or(own.into());
    let out = tempfile::tempdir().unwrap();
    let script = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../../tests/reference/template_cases.py"
    );
    let made = Command::new(python)
        .args([script, &templates])
        .arg(out.path())
        .status();
    assert!(made.unwrap().success());
    let read = |entry: fs::DirEntry| {
        let name = entry.file_name().into_string().unwrap();
        let tokens = Tokens::load(&entry.path()).expect(&name);
        let cases = fs::read(entry.path().join("cases.json")).unwrap();
        (name, tokens, serde_json::from_slice(&cases).unwrap())
    };
    fs::read_dir(&out).unwrap().flatten().map(read).collect()
});

/// Some templates write today's date, which may change between two renderings.
fn undated(text: Option<&str>) -> Option<String> {
    let date =
        regex::Regex::new(r"[0-9]{2} [A-Za-z]+ [0-9]{4}|[0-9]{4}-[0-9]{2}-[0-9]{2}").unwrap();
    Some(date.replace_all(text?, "DATE").into())
}

#[test]
fn templates_write_what_they_write_in_transformers() {
    assert!(TEMPLATES.len() >= 5);
    let mut unlike = vec![];
    for (name, tokens, cases) in &*TEMPLATES {
        for (i, case) in cases.iter().enumerate() {
            let ours = tokens.render(&case.chat(), Turn::Open);
            if undated(ours.as_deref().ok()) != undated(case.text.as_deref()) {
                unlike.push(format!("{name} {i}: {ours:?}\n{:?}", case.text));
            }
        }
    }
    assert!(unlike.is_empty(), "{}", unlike.join("\n"));
}

#[test]
fn a_reply_has_the_tokens_that_end_the_whole_conversation() {
    for (name, tokens, cases) in &*TEMPLATES {
        // A user's reply with thinking unset, on and off; a tool's likewise.
        let with_tools = if tokens.call_form().is_ok() {
            &cases[12..]
        } else {
            &[]
        };
        for case in cases[6..9].iter().chain(with_tools) {
            let (chat, end) = (case.chat(), tokens.end_of_turn().unwrap().id);
            let last = &chat.messages[chat.messages.len() - 1..];
            let reply = [vec![end], tokens.reply(&chat, &[5, end], last).expect(name)].concat();
            assert!(tokens.chat(&chat).unwrap().ends_with(&reply), "{name}");
            assert!(tokens.decode(&reply).contains(&*last[0].text()), "{name}");
            // A turn that a stop string ended gets its end token.
            assert!(
                tokens.reply(&chat, &[5], last).unwrap().ends_with(&reply),
                "{name}"
            );
        }
    }
}

#[test]
fn a_call_that_a_template_writes_is_read_back_and_a_broken_one_is_told() {
    for (name, tokens, cases) in &*TEMPLATES {
        let shows = cases[9]
            .text
            .as_ref()
            .is_some_and(|text| text.contains("A forecast."));
        let form = tokens.call_form();
        assert_eq!(form.is_ok(), shows, "{name}: {form:?}");
        let chat = cases[12].chat();
        let text = |count, turn| {
            tokens
                .render(&chat.with(&chat.messages[..count]), turn)
                .unwrap()
        };
        let Ok(form) = form else { continue };
        let (asked, called) = (text(2, Turn::Open), text(3, Turn::Closed));
        let turn = called
            .strip_prefix(&asked)
            .unwrap_or(called.split_once("<Zürich>?").unwrap().1);
        let Some(cut) = turn.find("days") else {
            assert_eq!(name, "smollm3", "it alone writes no calls");
            continue;
        };
        let tools = cases[12].variables["tools"].as_array().unwrap();
        let read =
            |text: &str| tokens.read_calls(form, &tokens.encode(text, false).unwrap(), tools);
        assert_eq!(
            read(turn).0.get("tool_calls"),
            chat.messages[2].get("tool_calls"),
            "{name}: {turn}"
        );
        assert!(
            matches!(&read(&turn[..cut]).1[..], [Err(why)] if why.contains("does not parse")),
            "{name}"
        );
        let thought = format!("{}</think>No.", turn.replace("</think>", ""));
        assert_eq!(read(&thought).1, [], "{name}");
    }
}
