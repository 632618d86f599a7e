//! Each message of a row reaches the normal form once, in its order and under its own role, or the row is refused.

use rlhf_data::{Column as Cells, Table, load};
use rlhf_graph::source::FileId;
use rlhf_graph::{Data, Elem, TextPrompts};
use serde_json::{Value as Json, json};

use crate::common::{all, declared};

const PROMPTS: &str = "prompt";
const DEMOS: &str = "prompt completion";
const PAIRS: &str = "prompt chosen rejected";
const LABELS: &str = "prompt completion label";

/// Messages from words such as `S:rules U:hi A:hello T:result`.
fn chat(words: &str) -> Json {
    let message = |word: &str| {
        let (letter, text) = word.split_once(':').unwrap();
        let role = ["system", "user", "assistant", "tool"]["SUAT".find(letter).unwrap()];
        json!({"role": role, "content": text})
    };
    words.split(' ').map(message).collect()
}

/// A dataset with `trl: chat`. A column `chosen=messages` is mapped as by a setting.
fn dataset(format: &str, columns: &str) -> Data {
    let names = columns.split(' ').map(|column| column.split('=').next().unwrap());
    let types = Vec::from_iter(names.map(|name| (name, if name == "label" { Elem::Bool } else { Elem::Chat })));
    let mut data = declared(format, "rows", &types);
    data.options.trl = Some(TextPrompts::Chat);

    for (column, written) in data.columns.iter_mut().zip(columns.split(' ')) {
        if let Some((name, source)) = written.split_once('=') {
            column.source = source.into();
            column.span.file = FileId(1);
            column.elem = if ["system", "history"].contains(&name) { Elem::Json } else { column.elem };
        }
    }
    data
}

fn table(data: &Data, rows: &[Json]) -> Result<Table, String> {
    let dir = tempfile::tempdir().unwrap();
    let lines = Vec::from_iter(rows.iter().map(Json::to_string));
    let is_list = data.format == rlhf_graph::DataFormat::Json;
    std::fs::write(dir.path().join("rows"), if is_list { json!(rows).to_string() } else { lines.join("\n") }).unwrap();
    load(data, dir.path(), dir.path()).map_err(|error| format!("{}; {}", error.message, error.help.unwrap()))
}

/// The chats of a row in the words of [`chat`], read in place and through a scratch file.
fn read(columns: &str, row: &Json) -> Result<String, String> {
    let [in_place, copied] = ["jsonl", "json"].map(|format| {
        let cells = all(&table(&dataset(format, columns), std::slice::from_ref(row))?);
        let chats = cells.into_iter().flat_map(|cells| if let Cells::Chat(chats) = cells { chats } else { vec![] });
        let words = chats.map(|chat| {
            let words = chat.messages.iter().map(|message| {
                let calls =
                    message.calls().iter().map(|call| format!("+{}", call["function"]["name"].as_str().unwrap()));
                format!("{}:{}{}", message.role()[..1].to_uppercase(), message.text(), String::from_iter(calls))
            });
            Vec::from_iter(words).join(" ")
        });
        Ok(Vec::from_iter(words).join(" | "))
    });
    assert_eq!(in_place.as_ref().ok(), copied.as_ref().ok(), "{row}");
    in_place
}

fn assert_refused(columns: &str, row: &Json, cause: &str) {
    let result = read(columns, row);
    assert!(result.as_ref().is_err_and(|message| message.contains(cause)), "{row}: {result:?}");
}

#[test]
fn side_that_repeats_its_prompt_loses_it() {
    let named = json!([{"role": "system", "content": "s"}, {"role": "user", "content": "q", "name": "Ann"}]);
    for row in [
        json!({"prompt": chat("S:s U:q"), "chosen": chat("U:q A:x"), "rejected": chat("U:q A:y")}),
        json!({"prompt": chat("U:q"), "chosen": chat("S:s U:q A:x"), "rejected": chat("S:s U:q A:y")}),
        json!({"prompt": chat("S:s"), "chosen": chat("U:q A:x"), "rejected": chat("U:q A:y")}),
        json!({"prompt": named, "chosen": chat("S:s U:q A:x"), "rejected": chat("S:s U:q A:y")}),
        json!({"prompt": chat("S:s U:q"), "chosen": chat("S:s U:q\n A:x"), "rejected": chat("S:s U:q A:y")}),
        json!({"prompt": chat("S:s U:q"), "chosen": chat("A:x"), "rejected": chat("S:s U:q A:y")}),
        json!({"prompt": "q", "chosen": chat("S:s U:q A:x"), "rejected": "y"}),
        json!({"system": "s", "question": "q", "chosen": chat("U:q A:x"), "rejected": "y"}),
        json!({"chosen": chat("S:s U:q A:x"), "rejected": chat("A:y")}),
    ] {
        assert_eq!(read(PAIRS, &row).unwrap(), "S:s U:q | A:x | A:y", "{row}");
    }

    for (prompt, side) in [("U:a A:b U:q", "U:q"), ("U:q", "U:a A:b U:q"), ("U:a A:b", "U:q")] {
        let row = json!({"prompt": chat(prompt), "chosen": chat(&format!("{side} A:x")), "rejected": chat(&format!("{side} A:y"))});
        assert_eq!(read(PAIRS, &row).unwrap(), "U:a A:b U:q | A:x | A:y", "{row}");
    }
}

#[test]
fn completion_and_prompt_share_no_message() {
    for row in [
        json!({"prompt": chat("S:s U:q"), "completion": chat("U:q A:x"), "label": true}),
        json!({"system": "s", "question": "q", "output": chat("U:q A:x"), "label": true}),
        json!({"prompt": chat("S:s U:q A:x"), "completion": chat("A:x"), "label": true}),
        json!({"text": chat("S:s U:q A:x"), "label": true}),
    ] {
        for columns in [DEMOS, LABELS] {
            assert_eq!(read(columns, &row).unwrap(), "S:s U:q | A:x", "{row}");
        }
    }
}

#[test]
fn separate_answer_follows_a_tool_result_except_in_an_older_run() {
    let row = json!({"messages": chat("U:q A:f T:r"), "response": "x"});
    assert_eq!(read(DEMOS, &row).unwrap(), "U:q A:f T:r | A:x");

    let mut stored = dataset("jsonl", DEMOS);
    stored.options.predates_message_check = true;
    assert_eq!(table(&stored, &[row]).unwrap().cells(0).unwrap()["prompt"], chat("U:q"));
}

#[test]
fn prompt_for_sampling_omits_the_last_answer_unless_it_is_a_prefill() {
    assert_eq!(read("prompt=dialog", &json!({"dialog": chat("U:q A:x")})).unwrap(), "U:q");
    assert_eq!(read(PROMPTS, &json!({"messages": chat("U:q A:x A:y")})).unwrap(), "U:q");
    assert_eq!(read(PROMPTS, &json!({"prompt": chat("U:q A:x")})).unwrap(), "U:q A:x");
}

#[test]
fn pairs_of_ms_swift_are_read_with_and_without_a_mapping() {
    let messages = chat("S:s U:a A:b U:q A:x");
    for row in [
        json!({"messages": messages, "rejected_response": "y"}),
        json!({"messages": messages, "rejected_response": chat("A:y")}),
        json!({"messages": messages, "rejected_messages": chat("S:s U:a A:b U:q A:y")}),
    ] {
        for columns in [PAIRS, "prompt chosen=messages rejected"] {
            assert_eq!(read(columns, &row).unwrap(), "S:s U:a A:b U:q | A:x | A:y", "{row}");
        }
        assert_eq!(read(LABELS, &row).unwrap(), "S:s U:a A:b U:q | S:s U:a A:b U:q | A:x | A:y", "{row}");

        let data = dataset("jsonl", PAIRS);
        let usage = table(&data, &[row]).unwrap().account.summary(&data, None);
        assert!(usage.ignored.is_empty() && usage.ignored_parts.is_empty(), "{usage:?}");
    }

    let other_role = json!([{"role": "customer", "content": "q"}, {"role": "assistant", "content": "x"}]);
    assert_eq!(read(PAIRS, &json!({"messages": other_role, "rejected_response": "y"})).unwrap(), "C:q | A:x | A:y");

    let with_tool = json!({"messages": chat("U:q A:f T:r A:x"), "rejected_response": "y"});
    assert_eq!(read(PAIRS, &with_tool).unwrap(), "U:q | A:f T:r A:x | A:y");
}

#[test]
fn responses_to_other_prompts_are_refused() {
    for (row, cause) in [
        (json!({"prompt": chat("U:p"), "chosen": chat("U:q A:x"), "rejected": chat("U:q A:y")}), "does not repeat"),
        (json!({"prompt": chat("S:s U:q"), "chosen": chat("S:t U:q A:x"), "rejected": "y"}), "does not repeat"),
        (json!({"chosen": chat("U:p A:x"), "rejected": chat("U:q A:y")}), "the role `user`"),
        (json!({"chosen": chat("U:a A:b U:p A:x"), "rejected": chat("U:a A:b U:q A:y")}), "the role `user`"),
        (json!({"prompt": "q", "chosen": chat("S:s U:q A:x"), "rejected": chat("U:q A:y")}), "the role `system`"),
        (
            json!({"prompt": "a", "chosen": chat("U:a A:b U:q A:x"), "rejected": "y"}),
            "which of them `rejected` answers",
        ),
        (json!({"messages": chat("U:q"), "rejected_response": "y"}), "has no answer"),
        (json!({"messages": chat("U:q A:x"), "rejected_response": "y", "rejected_images": ["a.png"]}), "one prompt"),
        (json!({"messages": chat("U:q A:x")}), "has no column `chosen`"),
        (json!({"chosen": chat("U:q A:x")}), "has no column"),
    ] {
        assert_refused(PAIRS, &row, cause);
    }
    for columns in ["prompt=messages completion=messages", "prompt=messages chosen=messages rejected"] {
        assert_refused(columns, &json!({"messages": chat("U:q A:x"), "rejected": "y"}), "is both the prompt");
    }
}

#[test]
fn messages_that_would_be_lost_or_doubled_are_refused() {
    let call = json!([{"role": "user", "content": "q"}, {"role": "tool_call", "content": "{}"}]);
    for (row, cause) in [
        (json!({"system": "t", "messages": chat("S:s U:q A:x")}), "`train.system=none` ignores"),
        (json!({"system": "s", "system_prompt": "t", "prompt": "q", "completion": "x"}), "`system_prompt` would not"),
        (json!({"system": chat("S:s"), "prompt": "q", "completion": "x"}), "it is not a text"),
        (json!({"history": [{"user": "a", "bot": "b"}], "query": "q", "response": "x"}), "`history` would not"),
        (json!({"history": [["a", "b"]], "messages": chat("U:q A:x")}), "`history` would not"),
        (json!({"history": chat("U:a A:b U:q"), "query": "q", "response": "x"}), "twice"),
        (json!({"history": [["q", "x"]], "query": "q", "response": "x"}), "twice"),
        (json!({"prompt": chat("S:s U:q"), "messages": chat("U:q A:x")}), "`prompt` would not"),
        (json!({"prompt": "q", "messages": chat("S:s U:q"), "response": "x"}), "message 1 of `messages`"),
        (json!({"messages": chat("U:q A:x"), "conversation": chat("U:p A:x")}), "message 1 of `conversation`"),
        (json!({"messages": call}), "the role `tool_call`"),
        (json!({"messages": chat("A:x")}), "only an answer"),
        (json!({"question": "q", "text": "x"}), "`train.completion=text` trains on `text` as its answer"),
    ] {
        assert_refused(DEMOS, &row, cause);
    }
    let mut misnamed = chat("U:a A:b U:q A:x");
    misnamed[3]["role"] = "bot".into();
    assert_refused(LABELS, &json!({"messages": misnamed, "label": true}), "the role `bot`");
    assert_refused(PROMPTS, &json!({"history": chat("U:a A:b U:q"), "query": "q"}), "twice");
    assert_refused("prompt=title completion", &json!({"title": "t", "messages": chat("U:q A:x")}), "`title` would not");

    let pair = json!({"messages": chat("S:s U:q"), "chosen": chat("U:q A:x"), "rejected": chat("U:q A:y")});
    assert_refused(PAIRS, &pair, "message 1 of `messages`");
}

#[test]
fn unread_column_is_accepted_if_it_is_a_copy_or_is_turned_off() {
    let copies = json!({"system": "s ", "history": [["a", "b"]], "messages": chat("S:s U:a A:b U:q A:x")});
    assert!(read(DEMOS, &copies).is_ok());

    let row = json!({"system": "t", "history": [["a", "b"]], "messages": chat("S:s U:q A:x")});
    assert_eq!(read("prompt completion system=none history=none", &row).unwrap(), "S:s U:q | A:x");

    let question = json!({"question": "q", "text": "x"});
    assert_eq!(read("prompt completion=text", &question).unwrap(), "U:q | A:x");
    assert_eq!(read("prompt=none completion", &question).unwrap(), "P: | P:x");

    let mut stored = dataset("jsonl", DEMOS);
    stored.options.predates_message_check = true;
    assert_eq!(table(&stored, &[row]).unwrap().rows(), 1);
}

#[test]
fn prompt_text_that_would_be_dropped_is_refused() {
    let input = json!({"prompt": "Translate:", "input": "Hund", "output": "dog"});
    assert_refused(DEMOS, &input, "`train.input=input` appends it");
    assert!(read(DEMOS, &json!({"prompt": "Translate: Hund", "input": "Hund", "output": "dog"})).is_ok());
    assert!(read(PROMPTS, &input).is_ok());

    let pair = |prompt: &str| json!({"prompt": prompt, "chosen": chat("U:Why? A:x"), "rejected": chat("U:Why? A:y")});
    assert_refused(PAIRS, &pair("How?"), "`prompt` would not");
    for (columns, prompt) in [(PAIRS, "User: Why?"), (PAIRS, "WHY"), ("prompt=none chosen rejected", "How?")] {
        assert_eq!(read(columns, &pair(prompt)).unwrap(), "U:Why? | A:x | A:y");
    }

    let mut plain = dataset("jsonl", DEMOS);
    plain.options.trl = Some(TextPrompts::Plain);
    for (name, cell) in [("system", json!("s")), ("history", json!([["a", "b"]]))] {
        let error = table(&plain, &[json!({"instruction": "q", "output": "x", name: cell})]).unwrap_err();
        assert!(error.contains(&format!("`train.{name}=none` ignores")), "{error}");
    }
}

#[test]
fn common_beginning_of_a_pair_does_not_replace_its_question() {
    let pair = |name: &str, question: &str, start: &str| json!({name: question, "chosen": format!("{start} x"), "rejected": format!("{start} y")});
    let restated = pair("question", "Nile", "Nile is");
    assert_eq!(read(PAIRS, &restated).unwrap(), "U:Nile | A:Nile is x | A:Nile is y");
    assert_eq!(read(PAIRS, &pair("question", "Nile", "Q: Nile A:")).unwrap(), "P:Q: Nile A: | P: x | P: y");

    assert_refused(PAIRS, &pair("ask", "Name a pet.", "It is"), "`train.prompt=ask` reads it");
    assert!(read(PAIRS, &pair("note", "It is true.", "Q: Nile A:")).is_ok());
    assert!(read(PAIRS, &pair("source", "web crawl", "It is")).is_ok());

    let mut stored = dataset("jsonl", PAIRS);
    stored.options.predates_message_check = true;
    assert_eq!(table(&stored, &[restated]).unwrap().cells(0).unwrap()["prompt"], "Nile is");
}

#[test]
fn answer_without_a_value_is_blank() {
    let messages = json!([{"role": "user", "content": "q"}, {"role": "assistant", "content": null}]);
    for (columns, row, expected) in [
        (DEMOS, json!({"instruction": "q", "output": null}), "U:q | A:"),
        (DEMOS, json!({"messages": messages}), "U:q | A:"),
        (PAIRS, json!({"chosen": chat("U:q A:x"), "rejected": null}), "U:q | A:x | A:"),
        (PAIRS, json!({"messages": chat("U:q A:x"), "rejected_response": null}), "U:q | A:x | A:"),
    ] {
        assert_eq!(read(columns, &row).unwrap(), expected, "{row}");
    }

    let rows = [json!({"prompt": "p"}), json!({"prompt": "q", "completion": "x"})];
    let [_, Cells::Chat(answers)] = &all(&table(&dataset("jsonl", DEMOS), &rows).unwrap())[..] else { panic!() };
    assert_eq!(answers[0].plain_text(), Some(""));
    assert_refused(DEMOS, &rows[0], "has no column `completion`");
}

fn with_call(value: &str) -> Json {
    json!([{"from": "human", "value": "q"}, {"from": "function_call", "value": value}])
}

#[test]
fn function_call_is_split_from_the_text_before_it() {
    let call = r#"{"name": "f", "arguments": {"x": 1}}"#;
    for (value, answer) in [
        (format!("<think>\nhm\n</think>\n\n{call}"), "<think>\nhm\n</think>+f"),
        (format!("[THINK]{call}[/THINK][{call}, {call}]"), &format!("[THINK]{call}[/THINK]+f+f")),
        (format!("Wait.<tool_call>\n{call}\n</tool_call>\n<tool_call>{call}</tool_call>\n"), "Wait.+f+f"),
    ] {
        let messages = with_call(&value);
        let separate = json!({"prompt": "q", "completion": messages[1]});
        for row in [json!({"conversations": messages}), separate] {
            assert_eq!(read(DEMOS, &row).unwrap(), format!("U:q | A:{answer}"));
        }
    }

    for value in [
        "f(x=1)",
        "[]",
        &call[1..],
        &format!("<think>{call}"),
        &format!("{call} Done."),
        &call.replace("arguments", "args"),
    ] {
        assert_refused(DEMOS, &json!({"conversations": with_call(value)}), "message 2 is a `function_call`");
    }
}

#[test]
fn calls_of_one_turn_are_joined_and_their_results_follow_in_order() {
    let call =
        |name: &str| json!({"from": "function_call", "value": json!({"name": name, "arguments": {}}).to_string()});
    let observation = |text: &str| json!({"from": "observation", "value": text});
    let calls = ["f", "g"].map(|name| json!({"id": name, "function": {"name": name, "arguments": {}}}));
    let result = |id: &str, text: &str| json!({"role": "tool", "tool_call_id": id, "content": text});

    for completion in [
        json!([call("f"), call("g"), observation("1"), observation("2")]),
        json!([{"role": "assistant", "content": "", "tool_calls": calls}, result("g", "2"), result("f", "1")]),
        json!([{"role": "assistant", "tool_calls": calls}, result("g", "2"), result("f", "1")]),
    ] {
        assert_eq!(read(DEMOS, &json!({"prompt": "q", "completion": completion})).unwrap(), "U:q | A:+f+g T:1 T:2");
    }
}

#[test]
fn bare_functions_become_tools_in_any_form() {
    let row = json!({"messages": chat("U:q A:x"), "tools": [{"name": "f"}]});
    for format in ["jsonl", "json"] {
        let cells = table(&dataset(format, DEMOS), std::slice::from_ref(&row)).unwrap().cells(0).unwrap();
        assert_eq!(cells["tools"], json!([{"type": "function", "function": {"name": "f"}}]));
    }
}

#[test]
fn tokenized_rows_are_refused() {
    let ids = json!({"input_ids": [5, 6], "attention_mask": [1, 1]});
    for columns in [PROMPTS, DEMOS, PAIRS, "prompt=input_ids completion"] {
        assert_refused(columns, &ids, "`input_ids` has token ids");
    }
    assert_refused("prompt=input_ids", &json!({"input_ids": "[5, 6]"}), "has token ids");
    assert_refused(DEMOS, &json!({"prompt": "q", "completion": [5, 6]}), "`completion` has token ids");

    for (name, mask) in
        [("labels", json!([-100, 6])), ("Labels", json!("[-100, 6]")), ("completion_mask", json!([0, 1]))]
    {
        assert_refused(DEMOS, &json!({"text": "q x", "input_ids": [5, 6], name: mask}), "masks token ids");
    }
    let unmasked = json!({"text": "q x", "input_ids": [5, 6], "labels": [5, 6], "attention_mask": [0, 1]});
    assert_eq!(read(DEMOS, &unmasked).unwrap(), "P: | P:q x");
}

#[test]
fn help_suggests_only_a_column_that_can_be_meant() {
    for (name, cell, suggestion) in [
        ("promt", json!("q"), "promt"),
        ("user_prompt", json!("q"), "user_prompt"),
        ("system_prompt", json!("s"), "NAME"),
        ("prompt_id", json!("a7"), "NAME"),
        ("n_prompt", json!("7"), "NAME"),
    ] {
        assert_refused(PROMPTS, &json!({name: cell}), &format!("pass `train.prompt={suggestion}`"));
    }

    let turns = read(PAIRS, &json!({"prompt": "q", "chosen": ["q", "x"], "rejected": "y"})).unwrap_err();
    assert!(turns.contains("need roles") && !turns.contains("chosen.0"), "{turns}");
}
