//! Datasets from files: the cells that are read, and the errors for files that do not match.

use std::path::Path;

use proptest::prelude::*;
use rlhf_data::{Column as Cells, Extent, load};
use rlhf_graph::source::Sources;
use rlhf_graph::{DataFormat, Elem};
use serde_json::{Value as Json, json};

use crate::common::{all, declared, load_error, loaded};

const QA: [(&str, Elem); 2] = [("question", Elem::Text), ("answer", Elem::Text)];
const ALL: [(&str, Elem); 6] = [
    ("t", Elem::Text),
    ("i", Elem::Int),
    ("f", Elem::Float),
    ("b", Elem::Bool),
    ("l", Elem::TextList),
    ("c", Elem::Chat),
];

#[test]
fn jsonl_reads_every_type_and_skips_blank_lines_and_bom() {
    let text = "\u{feff}{\"t\": \"é\", \"i\": 3, \"f\": 1.5, \"b\": true, \"l\": [\"a\"], \
                \"c\": [{\"role\": \"user\", \"content\": \"hi\"}], \"unused\": 0}\n\n   \n\
                {\"t\": null, \"i\": null, \"f\": -2, \"b\": false, \"l\": [], \"c\": []}\r\n";
    let table = loaded("jsonl", text, &ALL).unwrap();
    assert_eq!(table.rows(), 2);
    let [t, Cells::Int(i), f, b, l, Cells::Chat(c)] = &all(&table)[..] else {
        panic!("six columns of the declared types");
    };

    assert_eq!(*t, Cells::Text(vec![Some("é".into()), None]));
    assert!(i[0] == 3.0 && i[1].is_nan());
    assert_eq!(*f, Cells::Float(vec![1.5, -2.0]));
    assert_eq!(*b, Cells::Bool(vec![true, false]));
    assert_eq!(*l, Cells::Json(vec![serde_json::json!(["a"]).into(), serde_json::json!([]).into()]));
    assert_eq!(c[0].messages[0].text(), "hi");
}

#[test]
fn json_requires_a_list_of_objects() {
    let x = [("x", Elem::Int)];
    let table = loaded("json", "[{\"x\": 1},\n {\"x\": 2}]", &x).unwrap();
    assert_eq!(all(&table)[0], Cells::Int(vec![1.0, 2.0]));

    for (text, expected) in [
        ("[{\"x\": 1},\n {\"x\" 2}]", "line 2 of `train.json` is not JSON: expected `:` at column 7"),
        ("[{\"x\": 1}, 2]", "row 2 of `train.json` is a number, not an object"),
        ("3", "`train.json` is a number, and a dataset is a list of objects"),
    ] {
        let [code, message, _] = load_error("json", text, &x);
        assert_eq!((code.as_str(), message.as_str()), ("D300", expected));
    }

    let [_, message, _] = load_error("json", "[{\"x\": 1}]\n[{\"x\": 2}]", &x);
    assert_eq!(message, "line 2 of `train.json` is not JSON: trailing characters at column 1");
}

#[test]
fn csv_reads_every_type() {
    let text = "\u{feff}t,i,f,b,l,c,unused\n\
                \"a, \"\"b\"\"\nc\",3,1.5,True,\"[\"\"x\"\"]\",\"[{\"\"role\"\": \"\"user\"\", \"\"content\"\": \"\"hi\"\"}]\",\n\
                ,,2,false,[],[],9\n";
    let table = loaded("csv", text, &ALL).unwrap();
    let [t, Cells::Int(i), f, b, l, Cells::Chat(c)] = &all(&table)[..] else {
        panic!("six columns of the declared types");
    };

    assert_eq!(*t, Cells::Text(vec![Some("a, \"b\"\nc".into()), Some("".into())]));
    assert!(i[0] == 3.0 && i[1].is_nan());
    assert_eq!(*f, Cells::Float(vec![1.5, 2.0]));
    assert_eq!(*b, Cells::Bool(vec![true, false]));
    assert_eq!(*l, Cells::Json(vec![serde_json::json!(["x"]).into(), serde_json::json!([]).into()]));
    assert_eq!(c[0].messages[0].text(), "hi");
}

#[test]
fn csv_errors_name_the_line() {
    let [code, message, help] = load_error("csv", "question,answer\n1,250 apples,3\n", &QA);
    assert_eq!(code, "D300");
    assert_eq!(message, "line 2 of `train.csv` has 3 cells, and the header line has 2");
    assert!(help.contains("quotes"), "{help}");

    let [code, message, _] = load_error("csv", "question,answer\na,b\n\nc,d\n", &[("n", Elem::Int)]);
    assert_eq!(code, "D301");
    assert!(message.ends_with("(row 1 (line 2) has `question`, `answer`)"), "{message}");

    let [code, message, help] = load_error("csv", "n\n1\nmany\n", &[("n", Elem::Int)]);
    assert_eq!(code, "D302");
    assert_eq!(message, "row 2 (line 3) of `train.csv`: `n` is the text `many`, the program declares `int`");
    assert!(help.contains("`n: text`"), "{help}");

    assert_eq!(load_error("csv", b"question,answer\n\xe9,b\n", &QA)[0], "D300");
    assert_eq!(load_error("csv", "question,answer\n", &QA)[0], "D314");
    assert_eq!(load_error("csv", "", &QA)[0], "D314");
}

#[test]
fn missing_file_error_suggests_a_similar_name() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::create_dir(dir.path().join("data")).unwrap();
    std::fs::write(dir.path().join("data/sums.jsonl"), "").unwrap();

    let error = load(&declared("jsonl", "data/sum.jsonl", &QA), dir.path(), Path::new(".")).unwrap_err();
    assert_eq!(error.code, "D300");
    assert_eq!(error.message, "there is no file `data/sum.jsonl`");
    assert!(error.help.unwrap().ends_with("data/sums.jsonl`"));
    assert_eq!(error.labels.len(), 1);
}

#[test]
fn folder_error_suggests_a_file_inside() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::create_dir(dir.path().join("data")).unwrap();
    std::fs::write(dir.path().join("data/sums.jsonl"), "").unwrap();

    let error = load(&declared("jsonl", "data", &QA), dir.path(), Path::new(".")).unwrap_err();
    assert_eq!(error.code, "D300");
    assert_eq!(error.message, "`data` is a folder, not a file");
    assert_eq!(error.help.unwrap(), "name a file, such as `data/sums.jsonl`, or several by a glob");
}

#[test]
fn load_finds_absolute_paths_and_paths_in_the_working_directory() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("d.jsonl");
    std::fs::write(&path, "{\"x\": 1}").unwrap();
    let absolute = path.to_str().unwrap();
    let data = declared("jsonl", absolute, &[("x", Elem::Int)]);
    assert_eq!(load(&data, Path::new("/nowhere"), Path::new(".")).unwrap().rows(), 1);

    // Tests run in the crate's folder.
    let file = "../text/tests/fixtures/chat_smollm2.json";
    let data = declared("json", file, &[("text", Elem::Text)]);
    assert_eq!(load(&data, Path::new("/nowhere"), Path::new(".")).unwrap().rows(), 3);
}

#[test]
fn jsonl_error_quotes_the_malformed_line() {
    let good = "{\"question\": \"a\", \"answer\": \"b\"}\n\n";
    let [code, message, help] = load_error("jsonl", format!("{good}{{\"question\": \"a\" \"answer\"}}\n"), &QA);
    assert_eq!(code, "D300");
    assert_eq!(message, "line 3 of `train.jsonl` is not a JSON object: expected `,` or `}` at column 18");
    assert!(help.starts_with("the line is `{\"question\": \"a\" \"answer\"}`; one JSON object per line"), "{help}");

    let [_, message, _] = load_error("jsonl", "[1, 2]\n", &QA);
    assert_eq!(message, "row 1 of `train.jsonl` is a number, not an object");
    let [_, message, _] = load_error("jsonl", format!("{good}7\n"), &QA);
    assert_eq!(message, "line 3 of `train.jsonl` is a number, not a JSON object");
}

#[test]
fn with_excerpt_points_into_the_data_file() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("d.jsonl");
    std::fs::write(&path, "{\"é\": 1}\n{\"é\" 1}\n").unwrap();
    let data = declared("jsonl", "d.jsonl", &QA);

    let mut sources = Sources::default();
    let unreadable = rlhf_data::read(&data, &path, Extent::Head).unwrap_err();
    let error = unreadable.with_excerpt(&data, &mut sources);

    let span = error.span().unwrap();
    let source = sources.get(span.file);
    assert_eq!(source.name, "d.jsonl");
    assert_eq!(source.slice(span), "1");
    assert_eq!(source.line_column(span.lo).0, 2);
    assert_eq!(error.labels[1].text, "declared here");
}

#[test]
fn encoding_error_names_the_invalid_byte() {
    for (bytes, message, hint) in [
        (
            &b"{\"question\": \"caf\xe9\"}\n"[..],
            "line 1 of `train.jsonl` is not UTF-8 text (byte 0xe9 at column 18)",
            "iconv -f WINDOWS-1252",
        ),
        (&b"\n\n\x1f\x8b\x08"[..], "line 3 of `train.jsonl` is not UTF-8 text (byte 0x8b at column 2)", "UTF-8"),
    ] {
        let [code, actual, help] = load_error("jsonl", bytes, &QA);
        assert_eq!((code.as_str(), actual.as_str()), ("D300", message));
        assert!(help.contains(hint), "{help}");
    }

    let [_, message, _] = load_error("json", b"[\n{\"x\": \"\xe9\"}]", &QA);
    assert_eq!(message, "line 2 of `train.json` is not UTF-8 text (byte 0xe9 at column 8)");
}

#[test]
fn missing_column_error_lists_the_existing_columns() {
    let columns = [("question", Elem::Text), ("anwser", Elem::Text)];
    let [code, message, help] = load_error("jsonl", "{\"question\": \"a\", \"answer\": \"b\"}\n", &columns);
    assert_eq!(code, "D301");
    assert_eq!(message, "`train.jsonl` has no column `anwser` (row 1 has `question`, `answer`)");
    assert!(help.starts_with("a similar one: `answer`;") && help.ends_with("`anwser: text from \"answer\"`"), "{help}");

    let many: Json = (0..20).map(|i| (format!("k{i}"), json!(i))).collect();
    let [_, message, _] = load_error("jsonl", many.to_string(), &QA);
    assert!(message.ends_with("`k7`, 12 more)"), "{message}");
}

#[test]
fn type_error_names_the_row() {
    let good = "{\"question\": \"a\", \"answer\": \"b\"}\n\n";
    let text = format!("{good}{{\"question\": \"a\", \"answer\": true}}\n");
    let [code, message, _] = load_error("jsonl", text, &QA);
    assert_eq!(code, "D302");
    assert_eq!(message, "row 2 (line 3) of `train.jsonl`: `answer` is true or false, the program declares `text`");

    for (text, column, expected) in [
        ("{\"n\": 1.5}", ("n", Elem::Int), "`n` is `1.5`, the program declares `int`"),
        ("{\"b\": null}", ("b", Elem::Bool), "`b` has no value, the program declares `bool`"),
        ("{\"l\": [\"a\", null]}", ("l", Elem::TextList), "item 2 of the list is null, not text"),
    ] {
        let [code, message, _] = load_error("jsonl", text, &[column]);
        assert_eq!(code, "D302");
        assert_eq!(message, format!("row 1 of `train.jsonl`: {expected}"));
    }
}

#[test]
fn chat_column_rejects_other_values() {
    for (chat, expected) in [
        (json!(["hi"]), "message 1 is text, not an object"),
        (json!("hi"), "`c` is the text `hi`, the program declares `chat`"),
    ] {
        let text = json!({ "c": chat }).to_string();
        let [code, message, help] = load_error("jsonl", text, &[("c", Elem::Chat)]);
        assert_eq!(code, "D302");
        assert_eq!(message, format!("row 1 of `train.jsonl`: {expected}"));
        assert!(!help.is_empty());
    }
}

#[test]
fn chat_column_gets_the_tools_of_its_row_in_every_format() {
    let row = r#"{"c": [{"role": "user", "content": "hi"}], "tools": [{"name": "weather"}]}"#;
    let csv = "c,tools\n\"[{'role': 'user', 'content': 'hi'}]\",\"[{'name': 'weather'}]\"\n";
    for (format, text) in [("jsonl", row), ("json", &format!("[{row}]")), ("csv", csv)] {
        let table = loaded(format, text, &[("c", Elem::Chat)]).unwrap();
        let [Cells::Chat(chats)] = &all(&table)[..] else {
            panic!("a column of conversations");
        };
        let tools: Vec<_> = chats[0].variables().collect();
        assert_eq!(json!(tools), json!([["tools", [{"name": "weather"}]]]), "{format}");
    }
}

#[test]
fn load_rejects_a_file_without_rows() {
    let [code, message, _] = load_error("jsonl", "\n  \n", &QA);
    assert_eq!(code, "D314");
    assert_eq!(message, "`train.jsonl` has no rows");

    for (format, text) in [("json", "[]"), ("json", ""), ("json", "\u{feff}\n"), ("csv", "\u{feff}")] {
        let [code, message, _] = load_error(format, text, &QA);
        assert_eq!(code, "D314", "{format} {text:?}");
        assert_eq!(message, format!("`train.{format}` has no rows"));
    }
}

#[test]
fn load_rejects_devices_and_sockets() {
    for format in DataFormat::FILES.iter().map(|f| f.name()) {
        let error = load(&declared(format, "/dev/zero", &QA), Path::new("/"), Path::new(".")).unwrap_err();
        assert_eq!(error.code, "D300");
        assert_eq!(error.message, "`/dev/zero` is not a regular file");
    }

    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("rows.jsonl");
    let _open = std::os::unix::net::UnixListener::bind(&socket).unwrap();
    let error = load(&declared("jsonl", "rows.jsonl", &QA), dir.path(), Path::new(".")).unwrap_err();
    assert_eq!(error.message, "`rows.jsonl` is not a regular file");
}

#[test]
fn read_stops_at_the_row_size_limit() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("train");
    let long = "a".repeat(65 << 20);
    for (format, row_start, after_one_row, message) in [
        ("jsonl", "{\"t\": \"", "{\"t\": 1}\n", "line 1 of `train` is longer than 64 MB"),
        ("json", "[{\"t\": \"", "[{\"t\": 1}, {\"t\": \"", "the first row of `train` is longer than 64 MB"),
        ("csv", "t\n\"", "t\n1\n\"", "the first row of `train` is longer than 64 MB"),
    ] {
        let data = declared(format, "train", &[("t", Elem::Text)]);
        std::fs::write(&path, format!("{row_start}{long}")).unwrap();
        let error = rlhf_data::read(&data, &path, Extent::Head).unwrap_err().into_diagnostic();
        assert_eq!((error.code.as_str(), error.message.as_str()), ("D300", message));

        std::fs::write(&path, format!("{after_one_row}{long}")).unwrap();
        match rlhf_data::read(&data, &path, Extent::Head) {
            Ok(rows) => assert_eq!((rows.rows.len(), rows.complete), (1, false), "{format}"),
            Err(error) => assert_eq!(error.into_diagnostic().message, "line 2 of `train` is longer than 64 MB"),
        }
    }
}

#[test]
fn with_excerpt_quotes_the_line_if_it_is_far_into_the_file() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("d.jsonl");
    let data = declared("jsonl", "d.jsonl", &QA);
    for (text, has_excerpt) in [("{}\n".repeat(999), true), (format!("{{}}{}\n", " ".repeat(2 << 20)), false)] {
        let number = text.lines().count() + 1;
        std::fs::write(&path, format!("{text}{{\"é\" 1}}\n")).unwrap();

        let mut sources = Sources::default();
        let error = rlhf_data::read(&data, &path, Extent::All).unwrap_err().with_excerpt(&data, &mut sources);
        assert!(error.message.starts_with(&format!("line {number} of `d.jsonl`")), "{}", error.message);
        if has_excerpt {
            let span = error.span().unwrap();
            assert_eq!(sources.get(span.file).line_column(span.lo).0, number);
        } else {
            assert!(error.help.unwrap().starts_with("the line is `{\"é\" 1}`"))
        }
    }
}

#[test]
fn csv_refuses_rows_that_would_lose_text() {
    for (rows, cause) in [
        ("a,\"b,\nc,d,\ne,\"f\",\n", "a cell begins with a quote"),
        ("a,b,\"c\nd,e,\n", "begins with a quote"),
        ("\"Hi\" he said,b,\n", "would be read as \"Hi he said\""),
        ("a,b, and c\n", "cut before \" and c\""),
        ("answer,question,\nb,a,\n", "in another order"),
        ("a,b,c,d\n", "has 4 cells"),
    ] {
        for ending in ["\n", "\r\n"] {
            let text = format!("question,answer,\n\nq,a,\n{rows}").replace('\n', ending);
            let [_, message, _] = load_error("csv", text, &QA);
            assert!(message.starts_with("line 4 of") && message.contains(cause), "{message}");
        }
    }
    assert!(load_error("csv", "question,answer\r\n\r\n\"a\r\nb\"\r\n", &QA)[1].starts_with("line 3 of"));
}

#[test]
fn jsonl_reads_joined_files_with_byte_order_marks() {
    let text = "\u{feff}{\"question\": \"a\", \"answer\": \"b\"}\n".repeat(2);
    let clean = text.replace('\u{feff}', "");
    assert_eq!(all(&loaded("jsonl", text, &QA).unwrap()), all(&loaded("jsonl", clean, &QA).unwrap()));
}

#[test]
fn csv_errors_count_the_lines_inside_quotes() {
    let [_, message, help] = load_error("csv", "question,answer\n\"a,b\nc,d\n", &QA);
    assert_eq!(message, "line 2 of `train.csv` has 1 cell, and the header line has 2");
    assert!(help.contains("quote"), "{help}");

    let text = "\u{feff}\"question\",n\n\"a\nb \"\"c\"\"\",1\nd,many\n";
    let [_, message, _] = load_error("csv", text, &[("question", Elem::Text), ("n", Elem::Int)]);
    assert_eq!(message, "row 2 (line 4) of `train.csv`: `n` is the text `many`, the program declares `int`");
}

#[test]
fn read_head_does_not_parse_later_rows() {
    let row = json!({"question": "a", "answer": "b"});
    let lines = format!("{row}\n").repeat(300);
    let list = vec![row; 300];
    let dir = tempfile::tempdir().unwrap();
    let csv = format!("question,answer\n{}", "a,b\n".repeat(300));

    // Text after the head is not even parsed.
    for (format, text, broken) in [
        ("jsonl", lines.clone(), format!("{lines}{{")),
        ("json", json!(list).to_string(), json!(list).to_string().replace("}]", "}")),
        ("csv", csv.clone(), format!("{csv}a,b,c\n")),
    ] {
        let path = dir.path().join("train");
        let data = declared(format, "train", &QA);
        std::fs::write(&path, text).unwrap();
        let all = rlhf_data::read(&data, &path, Extent::All).unwrap();
        assert_eq!((all.rows.len(), all.complete), (300, true));

        std::fs::write(&path, broken).unwrap();
        let head = rlhf_data::read(&data, &path, Extent::Head).unwrap();
        assert_eq!((head.rows.len(), head.complete), (rlhf_data::HEAD, false));
        assert!(rlhf_data::read(&data, &path, Extent::All).is_err());
        assert_eq!(head.rows, all.rows[..rlhf_data::HEAD]);
    }
}

fn text() -> impl Strategy<Value = String> {
    prop_oneof!["[a-z ,\"\n\r\u{e9}]{0,12}", any::<String>()]
}

proptest! {
    /// The three formats hold the same rows.
    #[test]
    fn load_gives_the_same_rows_in_every_format(
        cells in prop::collection::vec((text(), any::<i32>(), any::<bool>()), 1..20)
    ) {
        let columns = [("t", Elem::Text), ("i", Elem::Int), ("b", Elem::Bool)];
        let objects: Vec<Json> = cells
            .iter()
            .map(|(t, i, b)| json!({"t": t, "i": i, "b": b}))
            .collect();
        let lines: String = objects.iter().map(|o| format!("{o}\n")).collect();
        let quoted = |(t, i, b): &(String, i32, bool)| {
            format!("\"{}\",{i},{b}\n", t.replace('"', "\"\""))
        };
        let csv: String = cells.iter().map(quoted).collect();
        let from_lines = loaded("jsonl", lines, &columns).unwrap();
        let from_list = loaded("json", json!(objects).to_string(), &columns).unwrap();
        let from_csv = loaded("csv", format!("t,i,b\n{csv}"), &columns).unwrap();
        prop_assert_eq!(all(&from_lines), all(&from_list));
        prop_assert_eq!(all(&from_lines), all(&from_csv));
        prop_assert_eq!(from_lines.rows(), cells.len());
    }
}
