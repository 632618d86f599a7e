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
