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
    /// The number of messages in the prompt.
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

/// Removes the `{% generation %}` blocks of a template, so that its mask must be found turn by turn.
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

fn split_chat(whole: &Conversation, opening: usize) -> (Conversation, Conversation) {
    let (prompt, rest) = whole.messages.split_at(opening);
    (whole.with(prompt), whole.with(rest))
}

fn answer(tokenizer: &Tokenizer, prompt: &Conversation, response: &Conversation) -> EncodedExample {
    tokenizer.encode_example(TextOrChatRef::Chat(prompt), TextOrChatRef::Chat(response)).unwrap()
}

#[test]
fn encode_example_matches_transformers_on_chats() {
    let Answers { templates, chats, .. } = fixture();
    assert_eq!(chats.len(), 10);
    let rewrites = |chat: &Chat| chat.template == "think" && chat.messages[3].is_object();

    for case in chats {
        let template = &templates[&case.template];
        let label = format!("{} {}", case.tokenizer, case.template);
        let (prompt, rest) = split_chat(&chat(&case.messages, &case.given), case.opening);
        let mask: Vec<bool> = case.mask.iter().map(|m| *m == 1).collect();
        let bare = without_marks(template);
        let templates = match (rewrites(&case), case.right == case.template) {
            (false, _) => vec![template, &bare],
            (true, true) => vec![template],
            (true, false) => vec![&bare],
        };

        for template in templates {
            let tokenizer = with_template(&case.tokenizer, template);
            let example = answer(&tokenizer, &prompt, &rest);
            assert_eq!(example.prompt, case.prompt, "{label}");
            assert_eq!(example.response, case.response, "{label}");
            assert_eq!(example.assistant, mask, "{label}");
        }
    }
}

#[test]
fn encode_example_matches_transformers_on_texts() {
    for case in fixture().texts {
        let tokenizer = Tokenizer::load(&folder(&case.tokenizer)).unwrap();
        let label = format!("{}: {:?}", case.tokenizer, case.asked);
        let example =
            tokenizer.encode_example(TextOrChatRef::Text(&case.asked), TextOrChatRef::Text(&case.answer)).unwrap();
        assert_eq!(example.prompt, case.prompt, "{label}");
        assert_eq!(example.response, case.response, "{label}");
        assert_eq!(example.text, case.answer);
        assert_eq!(tokenizer.prompt(TextOrChatRef::Text(&case.asked)).unwrap(), case.prompt, "{label}");
    }
}

#[test]
fn text_response_to_a_chat_ends_with_the_end_of_turn_token() {
    let template = "{% for m in messages %}{{ m.role }}: {{ m.content }}<|start|>\n{% endfor %}";
    let tokenizer = with_template("tokenizer", template);
    let id = |text: &str| tokenizer.encode(text, false).unwrap()[0];
    let end = id("<|end|>");
    let turn = id("<|start|>");
    let last_two = |prompt: TextOrChatRef, text: &str| {
        let example = tokenizer.encode_example(prompt, TextOrChatRef::Text(text)).unwrap();
        example.response[example.response.len() - 2..].to_vec()
    };
    let asked = Conversation::user("Hello");
    let nine = id("9");

    assert_eq!(last_two(TextOrChatRef::Chat(&asked), "19"), [nine, turn]);
    assert_eq!(last_two(TextOrChatRef::Text("Hello"), "19"), [nine, end]);
    // An end token in the text is not doubled, and the whitespace after it is dropped.
    assert_eq!(last_two(TextOrChatRef::Chat(&asked), "19<|start|>\n"), [nine, turn]);
    assert_eq!(last_two(TextOrChatRef::Text("Hello"), "19<|end|>"), [nine, end]);

    assert_eq!(tokenizer.eos(), [end, 0, turn]);
    assert_eq!(tokenizer.unlisted_end().unwrap().text, "<|start|>");
}

#[test]
fn text_response_completes_the_header_of_the_generation_prompt() {
    // As gpt-oss's: the prompt ends after the role, and the channel is the model's to write.
    let template = "{% for m in messages %}<|start|>{{ m.role }}<|none|>final<|start|>{{ m.content }}<|end|>\
                    {% endfor %}{% if add_generation_prompt %}<|start|>assistant{% endif %}";
    let tokenizer = with_template("tokenizer", template);
    let prompt = Conversation::user("2+2?");
    let expected = answer(&tokenizer, &prompt, &prompt.with([Message::new("assistant", "4")]));

    for text in ["4", "<|none|>final<|start|>4"] {
        let actual = tokenizer.encode_example(TextOrChatRef::Chat(&prompt), text.into()).unwrap();
        assert_eq!((&actual.prompt, &actual.response), (&expected.prompt, &expected.response), "{text}");
    }
}

#[test]
fn empty_prompt_takes_the_first_token_of_the_response() {
    let dir = tempfile::tempdir().unwrap();
    let file = std::fs::read_to_string(folder("tokenizer").join("tokenizer.json")).unwrap();
    let mut file: Value = serde_json::from_str(&file).unwrap();
    file["post_processor"] = Value::Null;
    std::fs::write(dir.path().join("tokenizer.json"), file.to_string()).unwrap();
    std::fs::write(dir.path().join("tokenizer_config.json"), r#"{"eos_token": "<|end|>"}"#).unwrap();
    let tokenizer = Tokenizer::load(dir.path()).unwrap();

    let example = tokenizer.encode_example(TextOrChatRef::Text(""), TextOrChatRef::Text("12 plus 7")).unwrap();
    let whole = tokenizer.encode("12 plus 7<|end|>", false).unwrap();
    assert_eq!([example.prompt, example.response].concat(), whole);

    let empty = tokenizer.encode_example(TextOrChatRef::Text(""), TextOrChatRef::Text("")).unwrap_err();
    assert!(empty.help.is_some(), "{}", empty.message);
}

#[test]
fn assistant_mask_excludes_answers_of_weight_zero() {
    let template = &fixture().templates["lines"];
    let chat_with_weight = |weight: Value| {
        let messages = json!([
            {"role": "user", "content": "Capital?"},
            {"role": "assistant", "content": "Paris", "weight": weight},
            {"role": "user", "content": "Really?"},
            {"role": "assistant", "content": "Paris, of course"},
        ]);
        split_chat(&conversation(&messages, &Map::new()).unwrap(), 1)
    };

    for template in [template.clone(), without_marks(template)] {
        let tokenizer = with_template("tokenizer", &template);
        let encode = |weight: Value| {
            let (prompt, rest) = chat_with_weight(weight);
            answer(&tokenizer, &prompt, &rest)
        };
        let weight_one = encode(json!(1));
        let weight_zero = encode(json!(0));
        assert_eq!(weight_one.response, weight_zero.response);

        let first = tokenizer.encode("Paris<|end|>", false).unwrap().len();
        assert!(weight_one.assistant[..first].iter().all(|is_trained| *is_trained));
        assert!(!weight_zero.assistant[..first].iter().any(|is_trained| *is_trained));
        assert_eq!(weight_one.assistant[first..], weight_zero.assistant[first..]);
        assert!(weight_zero.assistant[first..].iter().any(|is_trained| *is_trained));
    }
}

#[test]
fn encode_example_reports_fields_that_the_template_drops() {
    let plain = "{% for m in messages %}<|start|>{{ m.role }}\n{{ m.content }}<|end|>\n{% endfor %}";
    let tokenizer = with_template("tokenizer", plain);
    let call = json!([{"type": "function", "function": {"name": "weather", "arguments": {}}}]);
    let messages = json!([
        {"role": "user", "content": "Weather?"},
        {"role": "assistant", "content": null, "tool_calls": call},
        {"role": "tool", "content": "18"},
        {"role": "assistant", "content": "18 C", "reasoning_content": "It is warm."},
    ]);
    let row = json!({"tools": [{"name": "weather"}]});
    let whole = conversation(&messages, row.as_object().unwrap()).unwrap();
    let (prompt, rest) = split_chat(&whole, 1);

    let mut warnings = answer(&tokenizer, &prompt, &rest).warnings;
    warnings.extend(tokenizer.row_faults((&prompt).into(), Some((&rest).into())));
    let messages: Vec<&str> = warnings.iter().map(|d| d.message.as_str()).collect();
    assert_eq!(
        messages,
        [
            "the chat template drops `tool_calls` of message 2",
            "the chat template drops the reasoning in message 4",
            "the chat template drops the row's `tools`",
        ]
    );

    let complete = with_template("tokenizer", &fixture().templates["all"]);
    let thoughts = json!({"tools": [{"name": "weather"}], "chat_template_kwargs": {"thoughts": true}});
    let whole = conversation(&json!(whole), thoughts.as_object().unwrap()).unwrap();
    let (prompt, rest) = split_chat(&whole, 1);
    assert_eq!(answer(&complete, &prompt, &rest).warnings, []);
}

#[test]
fn prompt_that_begins_with_bos_gets_no_second_one() {
    let tokenizer = Tokenizer::load(&folder("tokenizer")).unwrap();
    let ids = tokenizer.prompt("red".into()).unwrap();
    assert_eq!(ids.first().copied(), tokenizer.bos());
    assert_eq!(tokenizer.prompt(tokenizer.decode_all(&ids).as_str().into()).unwrap(), ids);
}

#[test]
fn row_faults_include_two_bos_tokens() {
    let plain = with_template("tokenizer", "{{ bos_token }}{{ messages[0].content }}");
    let doubling = with_template("tokenizer", "{{ bos_token }}{{ bos_token }}{{ messages[0].content }}");
    let bos = plain.text_of(plain.bos().unwrap()).unwrap();
    let is_refused = |tokenizer: &Tokenizer, prompt: TextOrChatRef| {
        tokenizer.row_faults(prompt, None).iter().any(|fault| fault.code == "D306")
    };

    for count in 0..3 {
        let text = format!("{}red", bos.repeat(count));
        assert_eq!(is_refused(&plain, TextOrChatRef::Text(&text)), count == 2, "{text}");
        assert_eq!(is_refused(&plain, TextOrChatRef::Chat(&Conversation::user(text.as_str()))), count > 0, "{text}");
    }
    assert!(!is_refused(&doubling, TextOrChatRef::Chat(&Conversation::user("red"))));
}

#[test]
fn row_faults_include_an_answer_under_another_role() {
    let any_role = "{% for m in messages %}{{ m.role }}: {{ m.content }}{% endfor %}";
    let gemma = format!("{{% set own = 'model' %}}{any_role}");
    for (template, roles, is_refused) in [
        (any_role, "user model", true),
        (any_role, "user ChatGPT user", true),
        (any_role, "user narrator", false),
        (&gemma, "user model", true),
        (&gemma, "user model user", false),
    ] {
        let prompt = Conversation::new(Vec::from_iter(roles.split(' ').map(|role| Message::new(role, "red"))));
        let faults = with_template("tokenizer", template).row_faults((&prompt).into(), None);
        assert_eq!(faults.iter().any(|fault| fault.code == "D311"), is_refused, "{roles}: {faults:?}");
    }
}

#[test]
fn answer_with_only_metadata_is_blank() {
    let tokenizer = Tokenizer::load(&folder("tokenizer")).unwrap();
    let is_blank = |key: &str, value: Value| {
        let response = Conversation::new([Message::new("assistant", "").with(key, value)]);
        rlhf_text::is_blank(
            &tokenizer,
            TextOrChatRef::Text("q"),
            TextOrChatRef::Chat(&response),
            rlhf_text::Ending::Closed,
        )
    };
    assert!(is_blank("language", json!("English")));
    assert!(is_blank("toxic", json!(false)));
    assert!(is_blank("turn_identifier", json!(101)));
    assert!(is_blank("tool_calls", json!([])));

    let end = tokenizer.text_of(tokenizer.eos()[0]).unwrap();
    for nothing in ["\u{200b} \u{feff}", "<think>\n\n</think>\n\n", &end, &format!("<think></think> {end}\n")] {
        assert!(is_blank("content", json!(nothing)), "{nothing:?}");
        assert!(!is_blank("content", json!(format!("{nothing}?"))), "{nothing:?}");
    }

    assert!(!is_blank("content", json!("5")));
    assert!(!is_blank("content", json!("<think>Add them.</think>")));
    assert!(!is_blank("refusal", json!("No.")));
    assert!(!is_blank("thinking", json!("Add them.")));
    assert!(!is_blank("function_call", json!({"name": "add"})));
    assert!(!is_blank("tool_calls", json!([{"function": {"name": "add"}}])));
}

#[test]
fn render_joins_content_parts_unless_the_template_reads_them() {
    let plain = with_template("tokenizer", "{{ messages[0].content + '<|end|>' }}");
    let template = "{% for p in messages[0].content %}{{ p.text }}/{% endfor %}";
    let reads_parts = with_template(
        "tokenizer",
        &format!(
            "{{% if messages[0].content is string %}}{{{{ messages[0].content }}}}/{{% else %}}{template}{{% endif %}}"
        ),
    );

    let parts =
        json!([{"role": "user", "content": [{"type": "text", "text": "12 "}, {"type": "text", "text": "plus 7"}]}]);
    let chat = conversation(&parts, &Map::new()).unwrap();
    assert_eq!(plain.render(&chat, rlhf_text::Turn::Closed).unwrap(), "12 plus 7<|end|>");
    assert_eq!(reads_parts.render(&chat, rlhf_text::Turn::Closed).unwrap(), "12 /plus 7/");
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
fn assistant_mask_matches_transformers() {
    let masks: Masks = serde_json::from_str(include_str!("../fixtures/assistant_masks.json")).unwrap();
    for (name, template) in &masks.templates {
        let tokenizer = with_template("tokenizer", template);
        let unmarked = with_template("tokenizer", &without_marks(template));
        for case in masks.cases.iter().filter(|c| c.template == *name) {
            let (prompt, messages) = split_chat(&Conversation::new(case.messages.clone()), case.opening);
            let example = answer(&tokenizer, &prompt, &messages);
            assert_eq!(example.prompt, case.prompt, "{name}");
            assert_eq!(example.response, case.response, "{name}");
            let mask: Vec<bool> = case.mask.iter().map(|m| *m == 1).collect();
            assert_eq!(example.assistant, mask, "{name}");
            assert_eq!(answer(&unmarked, &prompt, &messages), example, "{name}");
        }
    }
}

/// The generation prompt opens a thought, and the template strips thoughts from answers.
#[test]
fn encode_example_drops_a_think_tag_that_the_rendered_answer_lacks() {
    let template = "{% for m in messages %}<|start|>{{ m.role }}\n\
         {{ m.content.split('</think>')[-1] }}<|end|>{% endfor %}\
         {% if add_generation_prompt %}<|start|>assistant\n<think>{% endif %}";
    let tokenizer = with_template("tokenizer", template);
    let prompt = Conversation::user("12 plus 7?");
    let response = Conversation::new([Message::new("assistant", "<think>Well</think>19")]);

    let example = answer(&tokenizer, &prompt, &response);
    let ids = |text: &str| tokenizer.encode(text, false).unwrap();
    assert_eq!(example.prompt, ids("<|start|>user\n12 plus 7?<|end|><|start|>assistant\n"));
    assert_eq!(example.response, ids("19<|end|>"));

    let messages: Vec<&str> = example.warnings.iter().map(|d| d.message.as_str()).collect();
    assert_eq!(
        messages,
        [
            "the chat template drops the reasoning in message 2",
            "the template's generation prompt has \"<think>\", which this answer lacks",
        ]
    );
}

#[test]
fn encode_example_rejects_dropped_messages_and_empty_responses() {
    let template = "{{ messages | length }}{{ messages[-1].content }}";
    let tokenizer = with_template("tokenizer", template);
    let hello = Conversation::user("Hello");
    let refused = |response: &Conversation| {
        tokenizer.encode_example(TextOrChatRef::Chat(&hello), TextOrChatRef::Chat(response)).unwrap_err()
    };

    let error = refused(&hello);
    assert_eq!(error.message, "the chat template drops a message with the role `user`: \"Hello\"");
    assert_eq!(error.code, "D311");

    let error = refused(&Conversation::new([]));
    assert_eq!(error.message, "the response has no messages; the messages before it have the roles `user`");
    assert!(error.help.is_some());
}
