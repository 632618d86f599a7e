//! Tokens and chat templates against transformers: `tests/reference/chat_template.py` wrote the
//! fixtures.

use std::path::{Path, PathBuf};

use rlhf_text::{Conversation, Message, Tokenizer, Turn};
use serde::Deserialize;
use serde_json::json;

#[derive(Deserialize)]
struct Fixture {
    plain: Vec<Plain>,
    templates: Vec<Chats>,
}

#[derive(Deserialize)]
struct Plain {
    text: String,
    bare: Vec<u32>,
    special: Vec<u32>,
}

#[derive(Deserialize)]
struct Chats {
    template: String,
    cases: Vec<Case>,
}

#[derive(Deserialize)]
struct Case {
    #[serde(deserialize_with = "chat")]
    messages: Conversation,
    text: String,
    ids: Vec<u32>,
    /// Without the generation prompt.
    closed: String,
}

fn chat<'de, D: serde::Deserializer<'de>>(json: D) -> Result<Conversation, D::Error> {
    Ok(Conversation::new(Vec::<Message>::deserialize(json)?))
}

fn fixture() -> Fixture {
    serde_json::from_str(include_str!("../fixtures/chat_template.json")).unwrap()
}

fn small_tokenizer_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures/tokenizer")
}

/// A copy of the small tokenizer that a test may change.
fn copy() -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    for entry in std::fs::read_dir(small_tokenizer_dir()).unwrap() {
        let entry = entry.unwrap();
        std::fs::copy(entry.path(), dir.path().join(entry.file_name())).unwrap();
    }
    dir
}

fn hello() -> Conversation {
    Conversation::user("Hello")
}

#[test]
fn encode_matches_transformers_and_decode_inverts_it() {
    let tokenizer = Tokenizer::load(&small_tokenizer_dir()).unwrap();
    for case in fixture().plain {
        assert_eq!(tokenizer.encode(&case.text, false).unwrap(), case.bare, "{:?}", case.text);
        assert_eq!(tokenizer.encode(&case.text, true).unwrap(), case.special, "{:?}", case.text);
        let without = case.text.replace("<|end|>", "");
        assert_eq!(tokenizer.decode(&case.special), without);
    }
    assert!(tokenizer.vocab() >= 259);
}

#[test]
fn chat_matches_the_text_and_ids_of_transformers() {
    for chats in fixture().templates {
        let dir = copy();
        std::fs::write(dir.path().join("chat_template.jinja"), &chats.template).unwrap();
        let tokenizer = Tokenizer::load(dir.path()).unwrap();
        for case in chats.cases {
            assert_eq!(tokenizer.render(&case.messages, Turn::Open).unwrap(), case.text);
            assert_eq!(tokenizer.chat(&case.messages).unwrap(), case.ids);
            let closed = tokenizer.render(&case.messages, Turn::Closed).unwrap();
            assert_eq!(closed, case.closed);
        }
    }
}

#[test]
fn load_reads_single_and_named_templates_from_the_config() {
    let template = "{{ eos_token }}{{ messages[0].content }}";
    let forms = [
        json!(template),
        json!([{"name": "tool_use", "template": "{{ tools[0] }}"}, {"name": "default", "template": template}]),
    ];

    for form in forms {
        let dir = copy();
        let config = json!({
            "eos_token": {"content": "<|end|>", "lstrip": false},
            "chat_template": &form,
        });
        std::fs::write(dir.path().join("tokenizer_config.json"), config.to_string()).unwrap();
        let tokenizer = Tokenizer::load(dir.path()).unwrap();
        assert_eq!(tokenizer.render(&hello(), Turn::Open).unwrap(), "<|end|>Hello");

        let tools = json!({"tools": ["weather"]}).as_object().cloned().unwrap();
        let written = tokenizer.render(&hello().with_variables(tools), Turn::Open).unwrap();
        let expected = if form.is_array() { "weather" } else { "<|end|>Hello" };
        assert_eq!(written, expected);
    }
}

#[test]
fn eos_merges_the_ids_of_config_and_tokenizer() {
    assert_eq!(Tokenizer::load(&small_tokenizer_dir()).unwrap().eos(), [2, 0]);

    let dir = copy();
    std::fs::remove_file(dir.path().join("generation_config.json")).unwrap();
    std::fs::write(dir.path().join("config.json"), r#"{"eos_token_id": 7}"#).unwrap();
    assert_eq!(Tokenizer::load(dir.path()).unwrap().eos(), [7, 2]);
}

#[test]
fn chat_fails_without_a_template() {
    let tokenizer = Tokenizer::load(&small_tokenizer_dir()).unwrap();
    assert!(!tokenizer.has_template());
    let error = tokenizer.chat(&hello()).unwrap_err();
    assert_eq!(error.code, "D310");
    assert!(error.help.is_some());
    assert_eq!(error.message, "`chat(…)` needs a chat template and this checkpoint has none");
}

#[test]
fn template_errors_give_their_cause() {
    let dir = copy();
    let write = |text: &str| std::fs::write(dir.path().join("chat_template.jinja"), text).unwrap();

    write("a\n{{ raise_exception('system first') }}");
    let tokenizer = Tokenizer::load(dir.path()).unwrap();
    assert_eq!(
        tokenizer.chat(&hello()).unwrap_err().message,
        "the chat template refused this conversation: system first (line 2 of the template)"
    );

    write("{% for m in messages %}");
    let error = Tokenizer::load(dir.path()).unwrap_err().message;
    assert!(error.starts_with("the chat template does not parse: "), "{error}");
}

#[test]
fn load_reports_a_missing_or_malformed_tokenizer() {
    let dir = tempfile::tempdir().unwrap();
    let error = Tokenizer::load(dir.path()).unwrap_err();
    assert!(error.message.ends_with("has no tokenizer.json"));
    assert!(error.help.is_some());

    std::fs::write(dir.path().join("tokenizer.json"), "{").unwrap();
    let error = Tokenizer::load(dir.path()).unwrap_err();
    assert!(error.message.contains("cannot be read"));
}

#[test]
fn smollm2_tokenizer_matches_transformers() {
    let cases: Vec<Case> = serde_json::from_str(include_str!("../fixtures/chat_smollm2.json")).unwrap();
    assert_eq!(cases.len(), 3);
    let dir = rlhf_test_support::variable("RLHF_SMOLLM2");
    let tokenizer = Tokenizer::load(Path::new(&dir)).unwrap();
    for case in cases {
        assert_eq!(tokenizer.render(&case.messages, Turn::Open).unwrap(), case.text);
        assert_eq!(tokenizer.chat(&case.messages).unwrap(), case.ids);
        let closed = tokenizer.render(&case.messages, Turn::Closed).unwrap();
        assert_eq!(closed, case.closed);
    }
    assert_eq!(tokenizer.eos(), [2]);
    assert_eq!(tokenizer.vocab(), 49_152);
}

#[test]
fn huge_text_is_refused_as_a_prompt_and_truncated_as_a_response() {
    let fixture = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/tokenizer");
    let tokenizer = Tokenizer::load(fixture.as_ref()).unwrap().with_context_length(512);
    let long = "wörd ".repeat(4 << 20);
    assert_eq!(tokenizer.prompt(long.as_str().into()).unwrap_err().code, "M119");
    let response = tokenizer.encode_example("?".into(), long.as_str().into()).unwrap().response;
    assert!((513..1 << 19).contains(&response.len()), "{}", response.len());
}

#[test]
fn padding_ids_are_those_beyond_the_vocabulary() {
    let tokenizer = Tokenizer::load(&small_tokenizer_dir()).unwrap();
    let count = tokenizer.vocab();
    assert!(tokenizer.padding_ids(count).is_empty());
    let padding: Vec<u32> = (count as u32..count as u32 + 5).collect();
    assert_eq!(tokenizer.padding_ids(count + 5), padding);
}
