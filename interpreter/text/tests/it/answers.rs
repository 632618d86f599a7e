//! Prompts and responses as tokens, against transformers: `tests/reference/answers.py` and
//! `assistant_masks.py` wrote the fixtures.

use std::collections::HashMap;
use std::path::{Path, PathBuf};

use rlhf_data::conversation;
use rlhf_text::{Conversation, EncodedExample, Message, TextOrChatRef, Tokenizer};
use serde::Deserialize;
use serde_json::{Map, Value, json};

#[derive(Deserialize)]
struct Answers {
    templates: HashMap<String, String>,
    chats: Vec<Chat>,
    texts: Vec<Text>,
}

#[derive(Deserialize)]
struct Chat {
    tokenizer: String,
    template: String,
    /// The template whose text has the answers as they are to be learnt.
    right: String,
    messages: Value,
    /// Messages of the prompt.
    opening: usize,
    given: Map<String, Value>,
    prompt: Vec<u32>,
    response: Vec<u32>,
    mask: Vec<u8>,
}

#[derive(Deserialize)]
struct Text {
    tokenizer: String,
    asked: String,
    answer: String,
    prompt: Vec<u32>,
    response: Vec<u32>,
}

fn fixture() -> Answers {
    serde_json::from_str(include_str!("../fixtures/answers.json")).unwrap()
}

fn folder(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures").join(name)
}

/// One of the small tokenizers with a chat template.
fn with_template(name: &str, template: &str) -> Tokenizer {
    let dir = tempfile::tempdir().unwrap();
    for entry in std::fs::read_dir(folder(name)).unwrap() {
        let entry = entry.unwrap();
        std::fs::copy(entry.path(), dir.path().join(entry.file_name())).unwrap();
    }
    std::fs::write(dir.path().join("chat_template.jinja"), template).unwrap();
    Tokenizer::load(dir.path()).unwrap()
}

/// A template without its marks, which is asked turn by turn.
fn without_marks(template: &str) -> String {
    let marks = regex::Regex::new(r"\{%(-?)\s*(end)?generation\s*(-?)%\}").unwrap();
    let nothing = "{%$1 if true %}{% endif $3%}";
    marks.replace_all(template, nothing).into_owned()
}

fn chat(messages: &Value, given: &Map<String, Value>) -> Conversation {
    let mut row = Map::new();
    let mut others = given.clone();
    row.extend(others.remove("tools").map(|tools| ("tools".to_string(), tools)));
    row.insert("chat_template_kwargs".into(), others.into());
    conversation(messages, &row).unwrap()
}

fn halves(whole: &Conversation, opening: usize) -> (Conversation, Conversation) {
    let (prompt, rest) = whole.messages.split_at(opening);
    (whole.with(prompt), whole.with(rest))
}

fn answer(tokens: &Tokenizer, prompt: &Conversation, response: &Conversation) -> EncodedExample {
    tokens.encode_example(TextOrChatRef::Chat(prompt), TextOrChatRef::Chat(response)).unwrap()
}

#[test]
fn messages_have_the_tokens_that_they_have_in_the_whole_conversation() {
    let Answers { templates, chats, .. } = fixture();
    assert_eq!(chats.len(), 10);
    let rewrites = |chat: &Chat| chat.template == "think" && chat.messages[3].is_object();
    for case in chats {
        let template = &templates[&case.template];
        let about = format!("{} {}", case.tokenizer, case.template);
        let (prompt, rest) = halves(&chat(&case.messages, &case.given), case.opening);
        let mask: Vec<bool> = case.mask.iter().map(|m| *m == 1).collect();
        let bare = without_marks(template);
        let templates = match (rewrites(&case), case.right == case.template) {
            (false, _) => vec![template, &bare],
            (true, true) => vec![template],
            (true, false) => vec![&bare],
        };
        for template in templates {
            let tokens = with_template(&case.tokenizer, template);
            let made = answer(&tokens, &prompt, &rest);
            assert_eq!(made.prompt, case.prompt, "{about}");
            assert_eq!(made.response, case.response, "{about}");
            assert_eq!(made.assistant, mask, "{about}");
        }
    }
}

#[test]
fn texts_have_the_tokens_of_prompt_and_answer_together() {
    for case in fixture().texts {
        let tokens = Tokenizer::load(&folder(&case.tokenizer)).unwrap();
        let about = format!("{}: {:?}", case.tokenizer, case.asked);
        let made = tokens.encode_example(TextOrChatRef::Text(&case.asked), TextOrChatRef::Text(&case.answer)).unwrap();
        assert_eq!(made.prompt, case.prompt, "{about}");
        assert_eq!(made.response, case.response, "{about}");
        assert_eq!(made.text, case.answer);
        assert_eq!(tokens.prompt(TextOrChatRef::Text(&case.asked)).unwrap(), case.prompt, "{about}");
    }
}

#[test]
fn a_text_behind_a_chat_ends_as_the_template_ends_an_answer() {
    let template = "{% for m in messages %}{{ m.role }}: {{ m.content }}<|start|>\n{% endfor %}";
    let tokens = with_template("tokenizer", template);
    let id = |text: &str| tokens.encode(text, false).unwrap()[0];
    let (end, turn) = (id("<|end|>"), id("<|start|>"));
    let last = |prompt: TextOrChatRef, text: &str| {
        let made = tokens.encode_example(prompt, TextOrChatRef::Text(text)).unwrap();
        made.response[made.response.len() - 2..].to_vec()
    };
    let asked = Conversation::user("Hello");
    let nine = id("9");
    assert_eq!(last(TextOrChatRef::Chat(&asked), "19"), [nine, turn]);
    assert_eq!(last(TextOrChatRef::Text("Hello"), "19"), [nine, end]);
    // One that is there is not doubled, and what stands behind it is no part of the response.
    assert_eq!(last(TextOrChatRef::Chat(&asked), "19<|start|>\n"), [nine, turn]);
    assert_eq!(last(TextOrChatRef::Text("Hello"), "19<|end|>"), [nine, end]);
    assert_eq!(tokens.eos(), [end, 0, turn]);
    assert_eq!(tokens.unlisted_end().unwrap().text, "<|start|>");
}

#[test]
fn a_text_gets_the_rest_of_the_header_that_the_generation_prompt_leaves_open() {
    // As gpt-oss's: the prompt ends after the role, and the channel is the model's to write.
    let template = "{% for m in messages %}<|start|>{{ m.role }}<|none|>final<|start|>{{ m.content }}<|end|>\
                    {% endfor %}{% if add_generation_prompt %}<|start|>assistant{% endif %}";
    let (tokens, prompt) = (with_template("tokenizer", template), Conversation::user("2+2?"));
    let expected = answer(&tokens, &prompt, &prompt.with([Message::new("assistant", "4")]));
    for text in ["4", "<|none|>final<|start|>4"] {
        let found = tokens.encode_example(TextOrChatRef::Chat(&prompt), text.into()).unwrap();
        assert_eq!((&found.prompt, &found.response), (&expected.prompt, &expected.response), "{text}");
    }
}

#[test]
fn a_text_without_anything_before_it_is_read_from_its_first_token() {
    let dir = tempfile::tempdir().unwrap();
    let file = std::fs::read_to_string(folder("tokenizer").join("tokenizer.json")).unwrap();
    let mut file: Value = serde_json::from_str(&file).unwrap();
    file["post_processor"] = Value::Null;
    std::fs::write(dir.path().join("tokenizer.json"), file.to_string()).unwrap();
    std::fs::write(dir.path().join("tokenizer_config.json"), r#"{"eos_token": "<|end|>"}"#).unwrap();
    let tokens = Tokenizer::load(dir.path()).unwrap();
    let made = tokens.encode_example(TextOrChatRef::Text(""), TextOrChatRef::Text("12 plus 7")).unwrap();
    let whole = tokens.encode("12 plus 7<|end|>", false).unwrap();
    assert_eq!([made.prompt, made.response].concat(), whole);
    let empty = tokens.encode_example(TextOrChatRef::Text(""), TextOrChatRef::Text("")).unwrap_err();
    assert!(empty.help.is_some(), "{}", empty.message);
}

#[test]
fn an_answer_of_weight_0_is_context() {
    let template = &fixture().templates["lines"];
    let say = |weight: Value| {
        let messages = json!([
            {"role": "user", "content": "Capital?"},
            {"role": "assistant", "content": "Paris", "weight": weight},
            {"role": "user", "content": "Really?"},
            {"role": "assistant", "content": "Paris, of course"},
        ]);
        halves(&conversation(&messages, &Map::new()).unwrap(), 1)
    };
    for template in [template.clone(), without_marks(template)] {
        let tokens = with_template("tokenizer", &template);
        let made = |weight: Value| {
            let (prompt, rest) = say(weight);
            answer(&tokens, &prompt, &rest)
        };
        let (all, one) = (made(json!(1)), made(json!(0)));
        assert_eq!(all.response, one.response);
        let first = tokens.encode("Paris<|end|>", false).unwrap().len();
        assert!(all.assistant[..first].iter().all(|said| *said));
        assert!(!one.assistant[..first].iter().any(|said| *said));
        assert_eq!(all.assistant[first..], one.assistant[first..]);
        assert!(one.assistant[first..].iter().any(|said| *said));
    }
}

#[test]
fn what_the_template_leaves_out_is_said() {
    let plain = "{% for m in messages %}<|start|>{{ m.role }}\n{{ m.content }}<|end|>\n{% endfor %}";
    let tokens = with_template("tokenizer", plain);
    let call = json!([{"type": "function", "function": {"name": "weather", "arguments": {}}}]);
    let messages = json!([
        {"role": "user", "content": "Weather?"},
        {"role": "assistant", "content": null, "tool_calls": call},
        {"role": "tool", "content": "18"},
        {"role": "assistant", "content": "18 C", "reasoning_content": "It is warm."},
    ]);
    let row = json!({"tools": [{"name": "weather"}]});
    let whole = conversation(&messages, row.as_object().unwrap()).unwrap();
    let (prompt, rest) = halves(&whole, 1);
    let said = answer(&tokens, &prompt, &rest).warnings;
    let messages: Vec<&str> = said.iter().map(|d| d.message.as_str()).collect();
    assert_eq!(
        messages,
        [
            "the chat template drops `tool_calls` of message 2, and its answer is trained as an empty one",
            "the chat template drops `reasoning_content` of message 4",
            "the chat template drops the row's `tools`",
        ]
    );
    let all = with_template("tokenizer", &fixture().templates["all"]);
    let thoughts = json!({"tools": [{"name": "weather"}], "chat_template_kwargs": {"thoughts": true}});
    let whole = conversation(&json!(whole), thoughts.as_object().unwrap()).unwrap();
    let (prompt, rest) = halves(&whole, 1);
    assert_eq!(answer(&all, &prompt, &rest).warnings, []);
}

#[test]
fn a_content_in_parts_is_one_text_where_the_template_reads_no_parts() {
    let plain = with_template("tokenizer", "{{ messages[0].content + '<|end|>' }}");
    let template = "{% for p in messages[0].content %}{{ p.text }}/{% endfor %}";
    let knowing = with_template(
        "tokenizer",
        &format!(
            "{{% if messages[0].content is string %}}{{{{ messages[0].content }}}}/{{% else %}}{template}{{% endif %}}"
        ),
    );
    let parts =
        json!([{"role": "user", "content": [{"type": "text", "text": "12 "}, {"type": "text", "text": "plus 7"}]}]);
    let chat = conversation(&parts, &Map::new()).unwrap();
    assert_eq!(plain.render(&chat, rlhf_text::Turn::Closed).unwrap(), "12 plus 7<|end|>");
    assert_eq!(knowing.render(&chat, rlhf_text::Turn::Closed).unwrap(), "12 /plus 7/");
}

#[derive(Deserialize)]
struct Masks {
    templates: HashMap<String, String>,
    cases: Vec<Masked>,
}

#[derive(Deserialize)]
struct Masked {
    template: String,
    messages: Vec<Message>,
    opening: usize,
    prompt: Vec<u32>,
    response: Vec<u32>,
    mask: Vec<u8>,
}

/// `tests/reference/assistant_masks.py` wrote the fixture.
#[test]
fn the_assistants_tokens_are_those_of_transformers() {
    let masks: Masks = serde_json::from_str(include_str!("../fixtures/assistant_masks.json")).unwrap();
    for (name, template) in &masks.templates {
        let tokens = with_template("tokenizer", template);
        let unmarked = with_template("tokenizer", &without_marks(template));
        for case in masks.cases.iter().filter(|c| c.template == *name) {
            let (prompt, messages) = halves(&Conversation::new(case.messages.clone()), case.opening);
            let made = answer(&tokens, &prompt, &messages);
            assert_eq!(made.prompt, case.prompt, "{name}");
            assert_eq!(made.response, case.response, "{name}");
            let mask: Vec<bool> = case.mask.iter().map(|m| *m == 1).collect();
            assert_eq!(made.assistant, mask, "{name}");
            assert_eq!(answer(&unmarked, &prompt, &messages), made, "{name}");
        }
    }
}

/// A model that thinks is asked with the begin of a thought, and its template leaves the thoughts out.
#[test]
fn words_that_no_answer_follows_are_no_part_of_the_prompt() {
    let template = "{% for m in messages %}<|start|>{{ m.role }}\n\
         {{ m.content.split('</think>')[-1] }}<|end|>{% endfor %}\
         {% if add_generation_prompt %}<|start|>assistant\n<think>{% endif %}";
    let tokens = with_template("tokenizer", template);
    let asked = Conversation::user("12 plus 7?");
    let said = Conversation::new([Message::new("assistant", "<think>Well</think>19")]);
    let made = answer(&tokens, &asked, &said);
    let ids = |text: &str| tokens.encode(text, false).unwrap();
    assert_eq!(made.prompt, ids("<|start|>user\n12 plus 7?<|end|><|start|>assistant\n"));
    assert_eq!(made.response, ids("19<|end|>"));
    let messages: Vec<&str> = made.warnings.iter().map(|d| d.message.as_str()).collect();
    assert_eq!(
        messages,
        [
            "the chat template drops the reasoning in message 2",
            "the template's generation prompt has \"<think>\", which this answer lacks",
        ]
    );
}

#[test]
fn a_template_that_rewrites_the_prompt_gives_no_response() {
    let template = "{{ messages | length }}{{ messages[-1].content }}";
    let tokens = with_template("tokenizer", template);
    let hello = Conversation::user("Hello");
    let refused = |response: &Conversation| {
        tokens.encode_example(TextOrChatRef::Chat(&hello), TextOrChatRef::Chat(response)).unwrap_err()
    };
    let d = refused(&hello);
    assert_eq!(d.message, "the chat template drops a message with the role `user`: \"Hello\"");
    assert_eq!(d.code, "D311");
    let d = refused(&Conversation::new([]));
    assert_eq!(d.message, "the response has no messages; the messages before it have the roles `user`");
    assert!(d.help.is_some());
}
