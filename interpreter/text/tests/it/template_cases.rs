//! Whole chat templates against transformers, by `tests/reference/template_cases.py`. Those in `fixtures/templates` have one
//! form of tool calls each; `RLHF_TEMPLATES` names a folder of those that the makers of models publish.

use std::fs;
use std::process::Command;

use rlhf_test_support::variable;
use rlhf_text::tool_calls::CallFormat;
use rlhf_text::{Conversation, Message, TextOrChatRef, Tokenizer, Tools, Turn, big_integers};
use serde::Deserialize;
use serde_json::{Map, Value, json};

#[derive(Deserialize)]
struct Case {
    messages: Vec<Message>,
    variables: Map<String, Value>,
    /// None where the template refuses.
    text: Option<String>,
}

impl Case {
    fn chat(&self) -> Conversation {
        Conversation::new(self.messages.clone()).with_variables(self.variables.clone())
    }
}

/// The schemas of tools; prompts, turns, and the calls in these as JSON.
type Calls = (Vec<Value>, Vec<(String, String, String)>);
type Template = (String, Tokenizer, Vec<Case>, Calls);

fn own_templates() -> Vec<Template> {
    templates_in(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/templates"))
}

fn templates_in(folder: &str) -> Vec<Template> {
    let out = tempfile::tempdir().unwrap();
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/reference/template_cases.py");
    let made = Command::new(variable("RLHF_PYTHON")).args([script, folder]).arg(out.path()).status();
    assert!(made.unwrap().success());
    let read = |entry: fs::DirEntry| {
        let name = entry.file_name().into_string().unwrap();
        let tokens = Tokenizer::load(&entry.path()).expect(&name);
        let cases = fs::read(entry.path().join("cases.json")).unwrap();
        let calls = fs::read(entry.path().join("calls.json")).unwrap();
        (name, tokens, serde_json::from_slice(&cases).unwrap(), serde_json::from_slice(&calls).unwrap())
    };
    let templates: Vec<Template> = fs::read_dir(&out).unwrap().flatten().map(read).collect();
    assert!(templates.len() >= 7, "{folder} has {} templates", templates.len());
    templates
}

/// Some templates write today's date, which may change between two renderings.
fn undated(text: Option<&str>) -> Option<String> {
    let date = regex::Regex::new(r"[0-9]{2} [A-Za-z]+ [0-9]{4}|[0-9]{4}-[0-9]{2}-[0-9]{2}").unwrap();
    Some(date.replace_all(text?, "DATE").into())
}

#[test]
fn templates_write_what_they_write_in_transformers() {
    check_rendering(&own_templates());
}

fn check_rendering(templates: &[Template]) {
    let mut unlike = vec![];
    for (name, tokens, cases, _) in templates {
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
fn a_turn_that_a_stop_string_ended_gets_its_end_token() {
    check_replies(&own_templates());
}

fn check_replies(templates: &[Template]) {
    for (name, tokens, cases, _) in templates {
        // A user's reply with thinking unset, on and off.
        for chat in cases[6..9].iter().map(Case::chat) {
            let (history, last) = chat.messages.split_at(2);
            let reply = |written: &[u32]| tokens.reply(&chat.with(history), written, last, Turn::Open).expect(name);
            let stopped = reply(&[5]);
            let ended = reply(&[5, tokens.end_of_turn().unwrap().id]);
            assert!(tokens.chat(&chat).unwrap().ends_with(&stopped), "{name}");
            assert!(stopped.ends_with(&ended) && stopped.len() > ended.len(), "{name}");
        }
    }
}

#[test]
fn a_call_that_a_template_writes_is_read_back_and_a_broken_one_is_told() {
    check_written_calls(&own_templates());
}

/// SmolLM3's template writes no calls. DeepSeek's first ones do only beside a null `content`, which transformers removes.
fn writes_calls(name: &str) -> bool {
    !["smollm3", "deepseekv3_v3", "deepseek_r1_distill", "deepseek_r1_distill_v2"].contains(&name)
}

fn check_written_calls(templates: &[Template]) {
    for (name, tokens, cases, (schemas, turns)) in templates {
        let shows = cases[9].text.as_ref().is_some_and(|text| text.contains("A forecast."));
        let format = tokens.call_format();
        assert_eq!(format.is_ok(), shows || name.contains("deepseek"), "{name}: {format:?}");
        assert_eq!(tokens.unlisted_tools().is_none(), shows, "{name}");
        let Some(format) = format.ok().filter(|_| writes_calls(name)) else { continue };
        let is_simple =
            |calls: &str| calls.matches("store").count() == 1 && calls.contains("count") && !calls.contains(['<', '_']);
        let (asked, turn, _) = turns.iter().find(|(.., calls)| is_simple(calls)).expect(name);
        let ids = |text: &str| tokens.encode(text, false).unwrap();
        let read = |text: &str| tokens.split(&ids(asked), &ids(text), Some(Tools { format, schemas })).calls;
        assert!(matches!(read(turn)[..], [Ok(_)]), "{name}: {turn}");
        assert!(
            matches!(&read(&turn[..turn.find("count").unwrap()])[..], [Err(why)] if why.contains("does not parse")),
            "{name}"
        );
        if format != CallFormat::Harmony {
            assert_eq!(read(&format!("{}</think>No.", turn.replace("</think>", ""))), [], "{name}");
        }
    }
}

#[test]
fn random_calls_are_read_back_as_they_were() {
    assert_eq!(check_random_calls(&own_templates()), 9);
}

/// Returns the number of formats.
fn check_random_calls(templates: &[Template]) -> usize {
    let mut forms = vec![];
    for (name, tokens, _, (tools, turns)) in templates {
        let Some(form) = tokens.call_format().ok().filter(|_| writes_calls(name)) else {
            continue;
        };
        assert!(turns.len() >= 40, "{name}");
        for (asked, turn, calls) in turns {
            let ids = |text| tokens.encode(text, false).unwrap();
            let attempts = tokens.split(&ids(asked), &ids(turn), Some(Tools { format: form, schemas: tools })).calls;
            let read: Result<Vec<_>, _> = attempts.into_iter().collect();
            let expected: Value = serde_json::from_str(&big_integers::wrap(calls)).unwrap();
            assert_eq!(read.map(|read| json!(read)), Ok(expected), "{name}: {turn}");
        }
        println!("{name}: {} turns in the form {form:?}", turns.len());
        forms.extend((!forms.contains(&form)).then_some(form));
    }
    forms.len()
}

#[test]
fn every_answer_is_learnt_with_an_end_token() {
    check_end_tokens(&own_templates());
}

fn check_end_tokens(templates: &[Template]) {
    for (name, tokens, ..) in templates {
        let asked = Conversation::user("Who?");
        let said = [("assistant", "I."), ("user", "Why?"), ("assistant", "So.")];
        let said = Conversation::new(said.map(|(role, text)| Message::new(role, text)));
        let answer = tokens.encode_example(TextOrChatRef::Chat(&asked), TextOrChatRef::Chat(&said)).expect(name);
        let learnt = answer.response.iter().zip(&answer.assistant).filter(|(_, is_trained)| **is_trained);
        // These end an earlier answer with a token that is no EOS.
        let ends = if ["own-channels", "gptoss", "olmo"].iter().any(|family| name.starts_with(family)) { 1 } else { 2 };
        assert_eq!(learnt.filter(|(id, _)| tokens.eos().contains(id)).count(), ends, "{name}");
    }
}

#[test]
fn the_next_roles_mark_ends_a_turn_and_no_token_is_cut() {
    check_role_marks(&own_templates());
}

fn check_role_marks(templates: &[Template]) {
    for (name, tokens, cases, _) in
        templates.iter().filter(|(name, ..)| ["own-keyed", "glm4_7"].contains(&name.as_str()))
    {
        let text =
            |ids: &mut dyn Iterator<Item = &u32>| Vec::from_iter(ids.filter_map(|id| tokens.text_of(*id))).join(" ");
        let learnt = |messages: &[Message]| {
            let (asked, said) = (Conversation::user("?"), Conversation::new(messages));
            let answer = tokens.encode_example(TextOrChatRef::Chat(&asked), TextOrChatRef::Chat(&said)).unwrap();
            let pairs = answer.response.iter().zip(&answer.assistant);
            text(&mut pairs.filter(|(_, is_trained)| **is_trained).map(|(id, _)| id))
        };
        let (plain, user) = (Message::new("assistant", "a"), Message::new("user", "b"));
        assert_eq!(learnt(std::slice::from_ref(&plain)), "</think> a <|user|>", "{name}");
        let thinking = plain.with("reasoning_content", "t");
        assert_eq!(learnt(&[thinking, user.clone(), plain]), "t </think> a <|user|> </think> a <|user|>", "{name}");
        assert!(learnt(&cases[12].messages[2..3]).ends_with("> <|observation|>"), "{name}");
        // The user's words have their role, whichever end the model wrote.
        for end in tokens.eos() {
            let reply =
                tokens.reply(&Conversation::user("?"), &[*end], std::slice::from_ref(&user), Turn::Open).unwrap();
            let whole = text(&mut [*end].iter().chain(&reply));
            assert!(
                whole.ends_with("<|user|> b <|assistant|> <think>") && whole.matches("<|user|>").count() == 1,
                "{whole}"
            );
        }
    }
}

#[test]
fn slow_published_templates_pass_every_check() {
    let templates = templates_in(&variable("RLHF_TEMPLATES"));
    check_rendering(&templates);
    check_replies(&templates);
    check_written_calls(&templates);
    // No package installs Kimi's template.
    assert_eq!(check_random_calls(&templates), 8);
    check_end_tokens(&templates);
    check_role_marks(&templates);
}
