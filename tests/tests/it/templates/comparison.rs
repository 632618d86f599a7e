//! One conversation through one template, as SFT and as sampled turns, against transformers.

use rlhf_lang::diag::Diagnostic;
use rlhf_text::{EncodedExample, Message, ThoughtMarks, Tokenizer, Tools, Turn};
use serde_json::json;

use super::cases::{Case, outline, undated, words};

/// The reason why a conversation does not pass.
#[derive(Debug)]
pub enum Failure {
    /// The code of a diagnostic that refuses it.
    Refused(String),
    /// A silent difference.
    Differs(String),
}

pub type Outcome = Result<(), Failure>;

impl From<Box<Diagnostic>> for Failure {
    fn from(diagnostic: Box<Diagnostic>) -> Failure {
        // `check` gives this code to a template's own exception.
        Failure::Refused(if diagnostic.code.is_empty() { "D311".into() } else { diagnostic.code })
    }
}

/// Checks the text and the trained tokens of a conversation that is encoded as an SFT example.
pub fn sft(tokens: &Tokenizer, case: &Case) -> Outcome {
    let first = case.messages.iter().position(|message| message.role() == "assistant").unwrap();
    let prompt = case.chat(&case.messages[..first]);
    let example = tokens.encode_example((&prompt).into(), (&case.chat(&case.messages[first..])).into())?;
    let decoded = tokens.decode_all(&[&example.prompt[..], &example.response].concat());
    let whole = case.whole.as_deref().unwrap_or("refused");
    let has_warning = |text: &str| example.warnings.iter().any(|warning| warning.message.contains(text));

    // Where a template writes no end after the last answer, the model still learns one.
    let end = &tokens.end_of_turn().unwrap().text;
    let rendered = decoded.strip_suffix(end).filter(|_| !whole.ends_with(end)).unwrap_or(&decoded);
    let is_joined = has_warning("removes text from earlier turns");
    if is_joined {
        // A later system message removes the default one.
        let start = if case.shape == "uasua" { &case.messages[0].text()[..8] } else { "" };
        let [rendered, whole] = [rendered, whole].map(|text| outline(text.split_once(start).unwrap().1));
        compare_texts("the joined turns", &rendered, &whole)?;
    } else {
        compare_texts("the text", rendered, whole)?;
    }

    let trained = trained_text(tokens, &example);
    let masked = case.trained.as_ref().filter(|_| !is_joined).unwrap_or(&decoded);
    let is_from_assistant = |word: &&str| ["answer", "thought", "argument"].iter().any(|kind| word.starts_with(kind));
    compare_texts(
        "the trained words",
        &words(&trained).join(" "),
        &Vec::from_iter(words(masked).into_iter().filter(is_from_assistant)).join(" "),
    )?;

    let is_reported = |word: &str| {
        word.starts_with("thought") && has_warning("reasoning") || word.starts_with("argument") && has_warning("calls")
    };
    let given = json!(case.messages).to_string();
    if let Some(lost) = words(&given).into_iter().find(|word| !decoded.contains(word) && !is_reported(word)) {
        return Err(Failure::Differs(format!("{lost} is dropped")));
    }

    if case.shape == "ua" {
        let text = tokens.encode_example((&prompt).into(), (&*case.messages[1].text()).into())?;
        let mut helps = text.warnings.iter().filter_map(|warning| warning.help.as_ref());
        if helps.any(|help| help.contains("after the generation prompt")) {
            return compare_texts(
                "the prompt of a text",
                &tokens.decode_all(&text.prompt),
                &tokens.render(&prompt, Turn::Open)?,
            );
        }
        let text = tokens.decode_all(&[text.prompt, text.response].concat());
        let text = text.strip_suffix(end).unwrap();
        compare_texts("an answer as text", text, whole.get(..text.len()).unwrap_or(whole))?;
    }

    if has_warning("drops `tool_calls`") { Err(Failure::Refused("D311".into())) } else { Ok(()) }
}

/// Adds a remark to each message with tool calls, and checks that an SFT example trains on each once and repeats none.
pub fn sft_with_remarks(tokens: &Tokenizer, case: &Case) -> Outcome {
    let mut messages = case.messages.clone();
    let mut remarks = vec![];
    for message in messages.iter_mut().filter(|message| !message.calls().is_empty()) {
        let remark = format!("remark{:04}", remarks.len());
        *message = message.with("content", &*remark);
        remarks.push(remark);
    }

    let first = messages.iter().position(|message| message.role() == "assistant").unwrap();
    let (prompt, response) = messages.split_at(first);
    let example = tokens.encode_example((&case.chat(prompt)).into(), (&case.chat(response)).into())?;
    let texts = [tokens.decode_all(&example.response), trained_text(tokens, &example)];
    match texts.into_iter().find(|text| remarks.iter().any(|remark| text.matches(remark).count() != 1)) {
        Some(text) => Err(Failure::Differs(format!("not every remark is once in {text:?}"))),
        None => Ok(()),
    }
}

fn trained_text(tokens: &Tokenizer, example: &EncodedExample) -> String {
    let trained =
        example.response.iter().zip(&example.assistant).filter_map(|(id, is_trained)| is_trained.then_some(*id));
    tokens.decode_all(&Vec::from_iter(trained))
}

/// Replays a conversation turn by turn, and checks each prompt, thought, answer and tool call.
pub fn rollout(tokens: &Tokenizer, case: &Case) -> Outcome {
    tokens.check_reply(&Message::new("user", ""))?;
    if tokens.thought_marks() == ThoughtMarks::Unknown {
        return Err(Failure::Refused("D325".into()));
    }
    if let Some(warning) = tokens.missing_end() {
        return Err(Failure::Refused(warning.code));
    }
    let tools = match case.variables.get("tools") {
        Some(schemas) => Some(Tools { format: tokens.call_format()?, schemas: schemas.as_array().unwrap() }),
        None => None,
    };

    let mut context = vec![];
    let mut messages_read = 0;
    for turn in case.turns.iter().map_while(Option::as_ref) {
        let new = &case.messages[messages_read..turn.index];
        let added = match messages_read {
            0 => tokens.chat(&case.chat(new))?,
            _ => tokens.reply(&case.chat(&case.messages[..messages_read]), &context, new, Turn::Open)?,
        };
        context.extend(&added);
        compare_texts("a prompt", &outline(&tokens.decode_all(&context)), &outline(&turn.prompt))?;
        let added = tokens.decode_all(&added);
        compare_texts(
            "the end of a prompt",
            &added,
            turn.prompt.get(turn.prompt.len().saturating_sub(added.len())..).unwrap_or_default(),
        )?;

        let sampled = tokens.encode(&turn.text, false)?;
        let split = tokens.split(&context, &sampled, tools);
        let message = &case.messages[turn.index];
        let thought = message
            .get("reasoning_content")
            .and_then(|reasoning| reasoning.as_str())
            .filter(|reasoning| turn.text.contains(reasoning));
        compare_texts("a thought", &split.thought, thought.unwrap_or_default())?;
        // ShieldGemma's template renders every message as a question about it.
        if !turn.text.contains("You are a policy expert") {
            compare_texts("an answer", split.answer.trim(), &message.text())?;
        }

        let calls = message.calls().iter().map(|call| &call["function"]);
        let calls = calls.filter(|call| turn.text.contains(call["arguments"]["shelf"].as_str().unwrap()));
        let parsed = json!(Vec::from_iter(split.calls.iter().flatten()));
        let expected = json!(Vec::from_iter(calls));
        // Values are compared, not texts: Gemma 4's templates sort the arguments.
        if parsed != expected {
            return Err(Failure::Differs(format!("the calls: {parsed}, not {expected}")));
        }

        context.extend(sampled);
        messages_read = turn.index + 1;
    }

    let whole = case.chat(&case.messages);
    match &case.continued {
        Some(continued) => compare_texts("a continued prompt", &tokens.decode_all(&tokens.chat(&whole)?), continued),
        None => Ok(tokens.render(&whole, Turn::Closed).map(drop)?),
    }
}

/// Compares two texts, and shows them from shortly before their first difference.
pub fn compare_texts(what: &str, ours: &str, theirs: &str) -> Outcome {
    let [ours, theirs] = [ours, theirs].map(undated);
    let shared = ours.chars().zip(theirs.chars()).take_while(|(a, b)| a == b).count();
    let excerpt = |text: &str| String::from_iter(text.chars().skip(shared.saturating_sub(30)).take(100));
    if ours == theirs {
        Ok(())
    } else {
        Err(Failure::Differs(format!("{what}: {:?}, not {:?}", excerpt(&ours), excerpt(&theirs))))
    }
}
