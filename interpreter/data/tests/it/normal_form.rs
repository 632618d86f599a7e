//! The forms of a row, and the account of what they leave out.

use rlhf_data::{Column as Cells, DataUse, load};
use rlhf_graph::{Elem, TextPrompts};
use rlhf_text::Conversation;
use serde_json::{Value as Json, json};

use crate::common::{all, declared};

const DEMOS: &[&str] = &["prompt", "completion"];
const PAIRS: &[&str] = &["prompt", "chosen", "rejected"];
const LABELS: &[&str] = &["prompt", "completion", "label"];

/// The only row of a file.
struct ReadRow {
    chats: Vec<Conversation>,
    usage: DataUse,
    for_rewards: Json,
}

impl ReadRow {
    /// Each column as `user: Hi, assistant: Hello`.
    fn turns(&self) -> Vec<String> {
        let turns =
            |chat: &Conversation| Vec::from_iter(chat.messages.iter().map(|m| format!("{}: {}", m.role(), m.text())));
        self.chats.iter().map(|chat| turns(chat).join(", ")).collect()
    }
}

fn read_file(format: &str, text: &str, columns: &[&str]) -> rlhf_base::Result<ReadRow> {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("rows"), text).unwrap();
    let columns =
        Vec::from_iter(columns.iter().map(|name| (*name, if *name == "label" { Elem::Bool } else { Elem::Chat })));
    let mut data = declared(format, "rows", &columns);
    data.options.trl = Some(TextPrompts::Chat);
    data.options.reads_all_columns = columns.len() == 1;

    let table = load(&data, dir.path(), dir.path())?;
    let chats = all(&table).into_iter().flat_map(|cells| if let Cells::Chat(chats) = cells { chats } else { vec![] });
    Ok(ReadRow {
        chats: chats.collect(),
        usage: table.account.summary(&data, None),
        for_rewards: table.for_rewards(0)?.into(),
    })
}

/// Reads a row in place, and through a scratch file.
fn read(row: &Json, columns: &[&str]) -> ReadRow {
    let in_place = read_file("jsonl", &row.to_string(), columns).unwrap();
    assert_eq!(read_file("json", &format!("[{row}]"), columns).unwrap().chats, in_place.chats);
    in_place
}

/// Messages of the user and of the assistant in turn.
fn dialogue(texts: &[&str]) -> Json {
    let roles = ["user", "assistant"].into_iter().cycle();
    roles.zip(texts).map(|(role, text)| json!({"role": role, "content": text})).collect()
}

#[test]
fn forms_of_a_demonstration_give_one_conversation() {
    let parts = |text: &str| json!([{"type": "text", "value": text}]);
    for row in [
        json!({"system": "S", "messages": dialogue(&["Add\n1 2", "3"])}),
        json!({"system": "S", "prompt": "Add\n1 2", "messages": dialogue(&["Add\n1 2", "3"])}),
        json!({"system": "S", "messages": dialogue(&["Add\n1 2"]), "response": "3"}),
        json!({"system": "S", "conversations": [{"from": "human", "value": "Add\n1 2"}, {"from": "gpt", "value": "3"}]}),
        json!({"System": "S", "Instruction": "Add", " Input": "1 2", "OUTPUT": 3}),
        json!({"system_prompt": "S", "question": "Add\n1 2", "response": "3"}),
        json!({"system": "S", "Prompt": dialogue(&["Add\n1 2"]), "Completion": [{"role": "assistant", "content": "3"}]}),
        json!({"system": "S", "messages": [{"role": "user", "content": parts("Add\n1 2")}, {"role": "assistant", "content": parts("3")}]}),
    ] {
        let read = read(&row, DEMOS);
        assert_eq!(read.turns(), ["system: S, user: Add\n1 2", "assistant: 3"], "{row}");
        assert_eq!(read.usage.ignored, [""; 0], "{row}");
    }
}

#[test]
fn forms_of_a_pair_give_one_prompt_and_two_answers() {
    let answer = |text: &str| json!([{"role": "assistant", "content": text}]);
    let gpt = |text: &str| json!({"from": "gpt", "value": text});
    for row in [
        json!({"instruction": "Sky?", "input": "", "chosen": "It is blue", "rejected": "It is red"}),
        json!({"messages": dialogue(&["Sky?"]), "chosen": "It is blue", "rejected": "It is red"}),
        json!({"conversations": [{"from": "human", "value": "Sky?"}], "chosen": gpt("It is blue"), "rejected": gpt("It is red")}),
        json!({"input": {"messages": dialogue(&["Sky?"])}, "preferred_output": answer("It is blue"), "non_preferred_output": answer("It is red")}),
        json!({"chosen_messages": dialogue(&["Sky?", "It is blue"]), "rejected_messages": dialogue(&["Sky?", "It is red"])}),
    ] {
        assert_eq!(read(&row, PAIRS).turns(), ["user: Sky?", "assistant: It is blue", "assistant: It is red"], "{row}");
    }
}

#[test]
fn completion_is_the_last_answer_and_earlier_ones_are_trained_unless_it_is_labelled() {
    for row in [
        json!({"messages": dialogue(&["a", "b", "c", "d"]), "label": false}),
        json!({"history": [["a", "b"]], "instruction": "c", "output": "d", "kto_tag": false}),
    ] {
        for (columns, trained_messages) in [(LABELS, None), (DEMOS, Some(3))] {
            let read = read(&row, columns);
            assert_eq!(read.turns(), ["user: a, assistant: b, user: c", "assistant: d"]);

            let trained = read.chats[1].with_earlier_turns(&read.chats[0]);
            assert_eq!(trained.map(|(_, response)| response.messages.len()), trained_messages);
        }
    }
}

#[test]
fn columns_that_a_data_form_ignores_are_listed() {
    for (row, ignored) in [
        (json!({"id": 1, "prompt": "a", "completion": "b", "Prompt": "c", "note": null}), &["id", "Prompt"][..]),
        (json!({"prompt": "why not", "messages": dialogue(&["Why, not?", "b"])}), &["prompt"]),
        (json!({"system": "S", "text": "a", "tools": [{"name": "f"}]}), &["system", "tools"]),
        (json!({"question": "a", "context": "c", "history": "of Rome", "answer": "b"}), &["context", "history"]),
    ] {
        assert_eq!(read(&row, DEMOS).usage.ignored, ignored, "{row}");
    }
}

#[test]
fn ambiguous_columns_are_named_with_the_choices() {
    let error = read_file("csv", "Problem,Solution,Answer\na,b,c\n", DEMOS).err().unwrap();
    assert_eq!(error.message, "row 1 (line 2) of `rows`: `completion` could be `Solution` or `Answer`");
    assert_eq!(error.help.unwrap(), "choose one: `train.completion=Solution` or `train.completion=Answer`");

    let both = read(&json!({"instruction": "a", "output": "b", "text": "a b"}), DEMOS);
    assert_eq!(both.usage.other_form.unwrap(), "`train.completion=output` reads it as Alpaca");
}

#[test]
fn null_in_a_declared_column_is_not_filled_from_another() {
    let read = read(&json!({"prompt": "a", "completion": null, "answer": "b"}), DEMOS);
    assert_eq!(read.turns(), ["user: a", "plain text: "]);
}

#[test]
fn spreadsheet_error_is_a_blank_answer_and_other_damage_is_refused() {
    for (cell, answer) in [("#NAME?", ""), ("#N/A", ""), ("N/A", "N/A"), ("None", "None"), ("#1", "#1")] {
        let read = read_file("csv", &format!("question,answer\na,{cell}\n"), DEMOS).unwrap();
        assert_eq!(read.turns()[1], format!("assistant: {answer}"));
    }
    for (row, cause) in [("#NAME?,b", "a spreadsheet's error"), ("a,[{'role': 'assis", "a broken list of messages")] {
        let error = read_file("csv", &format!("prompt,completion\n{row}\n"), DEMOS).err().unwrap();
        assert!(error.message.contains(cause), "{}", error.message);
    }
}

#[test]
fn rewards_get_a_text_prompt_as_text_and_headers_in_lower_case() {
    let read = read(&json!({"system": "S", "Prompt": "a", "Answer": 1.5}), &["prompt"]);
    assert_eq!(read.turns(), ["system: S, user: a"]);
    assert_eq!(read.for_rewards, json!({"system": "S", "prompt": "a", "Answer": 1.5, "answer": 1.5}));
}

#[test]
fn null_arguments_are_removed_only_from_padded_rows() {
    let arguments = |word: Json| {
        let tool = json!({"function": {"name": "f", "strict": null, "parameters": {"properties": {"city": {}, "word": word}}}});
        let call = json!({"function": {"name": "f", "arguments": {"city": "Oslo", "word": null}}});
        let row = json!({"prompt": "a", "completion": [{"role": "assistant", "tool_calls": [call]}], "tools": [tool]});
        read(&row, DEMOS).chats[1].messages[0].calls()[0]["function"]["arguments"].clone()
    };
    assert_eq!(arguments(Json::Null), json!({"city": "Oslo"}));
    assert_eq!(arguments(json!({"default": null})), json!({"city": "Oslo", "word": null}));
}

#[test]
fn pair_is_split_after_its_padding_is_removed() {
    let side = |arguments: Json, answer: &str| {
        json!([
            {"role": "user", "content": "a", "tool_calls": null},
            {"role": "assistant", "tool_calls": [{"function": {"name": "f", "arguments": arguments}}]},
            {"role": "tool", "content": "b"},
            {"role": "assistant", "content": answer},
        ])
    };
    let row = json!({"chosen": side(json!({"x": 1}), "c"), "rejected": side(json!({"y": null, "x": 1}), "d")});
    assert_eq!(read(&row, PAIRS).turns()[1..], ["assistant: c", "assistant: d"]);
}

#[test]
fn form_is_not_decided_by_a_blank_cell_or_by_an_answer_in_json() {
    let text = "text,instruction,output\n,a,\"{\"\"from\"\": \"\"USD\"\", \"\"value\"\": 5}\"\n";
    let read = read_file("csv", text, DEMOS).unwrap();
    assert_eq!(read.turns(), ["user: a", r#"assistant: {"from": "USD", "value": 5}"#]);
}

#[test]
fn completion_that_repeats_its_prompt_may_open_with_a_developer_message() {
    let mut completion = dialogue(&["a", "b"]);
    completion.as_array_mut().unwrap().insert(0, json!({"role": "developer", "content": "S"}));
    assert_eq!(
        read(&json!({"prompt": "a", "completion": completion}), DEMOS).turns(),
        ["developer: S, user: a", "assistant: b"]
    );
}
