//! Whole chat templates against transformers, by `tests/reference/template_cases.py`. Those in `fixtures/templates` have one
//! form of tool calls each; `RLHF_TEMPLATES` names a folder of those that the makers of models publish.

use std::fs;
use std::process::Command;

use rlhf_test_support::variable;
use rlhf_text::{Conversation, Message, TextOrChatRef, Tokenizer, Turn, big_integers};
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
fn a_reply_has_the_tokens_that_end_the_whole_conversation() {
    check_replies(&own_templates());
}

fn check_replies(templates: &[Template]) {
    for (name, tokens, cases, _) in templates {
        // A user's reply with thinking unset, on and off; a tool's likewise.
        let with_tools = if tokens.call_format().is_ok() { &cases[12..] } else { &[] };
        for case in cases[6..9].iter().chain(with_tools) {
            let chat = case.chat();
            let last = &chat.messages[chat.messages.len() - 1..];
            let behind = tokens.reply(&chat, &[5], last).expect(name);
            let end = *behind.iter().find(|id| tokens.eos().contains(id)).expect(name);
            let reply = [vec![end], tokens.reply(&chat, &[5, end], last).expect(name)].concat();
            assert!(tokens.chat(&chat).unwrap().ends_with(&reply), "{name}");
            assert!(tokens.decode(&reply).contains(&*last[0].text()), "{name}");
            // A turn that a stop string ended gets its end token.
            assert!(tokens.reply(&chat, &[5], last).unwrap().ends_with(&reply), "{name}");
        }
    }
}

#[test]
fn a_call_that_a_template_writes_is_read_back_and_a_broken_one_is_told() {
    check_written_calls(&own_templates());
}

fn check_written_calls(templates: &[Template]) {
    for (name, tokens, cases, _) in templates {
        let shows = cases[9].text.as_ref().is_some_and(|text| text.contains("A forecast."));
        let form = tokens.call_format();
        assert_eq!(form.is_ok(), shows, "{name}: {form:?}");
        let chat = cases[12].chat();
        let text = |count, turn| tokens.render(&chat.with(&chat.messages[..count]), turn).unwrap();
        let Ok(form) = form else { continue };
        let (asked, called) = (text(2, Turn::Open), text(3, Turn::Closed));
        let turn = called.strip_prefix(&asked).unwrap_or(called.split_once("<Zürich>?").unwrap().1);
        let Some(cut) = turn.find("days") else {
            assert_eq!(name, "smollm3", "it alone writes no calls");
            continue;
        };
        let tools = cases[12].variables["tools"].as_array().unwrap();
        let read = |text: &str| tokens.read_calls(form, &[], &tokens.encode(text, false).unwrap(), tools);
        assert_eq!(read(turn.trim_end()).0.get("tool_calls"), chat.messages[2].get("tool_calls"), "{name}: {turn}");
        assert!(matches!(&read(&turn[..cut]).1[..], [Err(why)] if why.contains("does not parse")), "{name}");
        let thought = format!("{}</think>No.", turn.replace("</think>", ""));
        assert_eq!(read(&thought).1, [], "{name}");
    }
}

#[test]
fn random_calls_are_read_back_as_they_were() {
    check_random_calls(&own_templates());
}

fn check_random_calls(templates: &[Template]) {
    let mut forms = vec![];
    for (name, tokens, _, (tools, turns)) in templates {
        // SmolLM3's template writes no calls.
        let Some(form) = tokens.call_format().ok().filter(|_| name != "smollm3") else {
            continue;
        };
        assert!(turns.len() >= 40, "{name}");
        for (asked, turn, calls) in turns {
            let ids = |text| tokens.encode(text, false).unwrap();
            let (_, attempts) = tokens.read_calls(form, &ids(asked), &ids(turn), tools);
            let read: Result<Vec<_>, _> = attempts.into_iter().collect();
            let expected: Value = serde_json::from_str(&big_integers::wrap(calls)).unwrap();
            assert_eq!(read.map(|read| json!(read)), Ok(expected), "{name}: {turn}");
        }
        println!("{name}: {} turns in the form {form:?}", turns.len());
        forms.extend((!forms.contains(&form)).then_some(form));
    }
    assert_eq!(forms.len(), 6);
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
        assert_eq!(learnt.filter(|(id, _)| tokens.eos().contains(id)).count(), 2, "{name}");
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
            let reply = tokens.reply(&Conversation::user("?"), &[*end], std::slice::from_ref(&user)).unwrap();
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
    check_random_calls(&templates);
    check_end_tokens(&templates);
    check_role_marks(&templates);
}
