//! Alternative spellings of values: each file gives the cells of the clean one, or an error with the cause and a declaration that
//! works.

use rlhf_data::Column as Cells;
use rlhf_graph::Elem;

use crate::common;
use crate::common::{cells, load_error, loaded, texts};

const QA: [(&str, Elem); 2] = [("question", Elem::Text), ("answer", Elem::Text)];

fn qa(rows: &[[&str; 2]]) -> Vec<Cells> {
    let column = |i: usize| Cells::Text(rows.iter().map(|row| Some(row[i].into())).collect());
    vec![column(0), column(1)]
}

#[test]
fn csv_dialects_give_the_same_cells() {
    let clean = qa(&[["1, 2?", "3"], ["say \"x\"", "x"]]);
    for (dialect, text) in [
        ("commas", "question,answer\n\"1, 2?\",3\n\"say \"\"x\"\"\",x\n"),
        ("semicolons", "question;answer\n1, 2?;3\n\"say \"\"x\"\"\";x\n"),
        ("tabs", "question\tanswer\r\n1, 2?\t3\r\n\"say \"\"x\"\"\"\tx\r\n"),
        ("bars", "question|answer\n1, 2?|3\n\"say \"\"x\"\"\"|x\n"),
        ("spaces", "question, answer\n\"1, 2?\", 3\n\"say \"\"x\"\"\", \"x\"\n"),
        ("names with spaces", "question , answer \n\"1, 2?\",3\n\"say \"\"x\"\"\",x\n"),
        ("Excel's hint", "sep=;\r\nquestion;answer\r\n1, 2?;3\r\n\"say \"\"x\"\"\";x\r\n"),
        ("a title", "Sums of 2024,\n,\nquestion,answer\n\"1, 2?\",3\n\"say \"\"x\"\"\",x\n"),
        ("a note", "# exported, by hand\nquestion,answer\n\"1, 2?\",3\n\"say \"\"x\"\"\",x\n"),
        ("an index", ",question,answer\n0,\"1, 2?\",3\n1,\"say \"\"x\"\"\",x\n"),
        ("R's index", "question,answer\n\"1\",\"1, 2?\",3\n\"2\",\"say \"\"x\"\"\",x\n"),
        ("empty rows", "question,answer\n\"1, 2?\",3\n,\n\"say \"\"x\"\"\",x\n,\n , \n\n"),
        ("trailing commas", "question,answer,\n\"1, 2?\",3,\n\"say \"\"x\"\"\",x,\n"),
        ("Spark's quotes", "question,answer\n\"1, 2?\",3\n\"say \\\"x\\\"\",x\n"),
        ("a note in the margin", "question,answer,\n\"1, 2?\",3,check\n\"say \"\"x\"\"\",x,\n"),
        ("quotes in an unread cell", "question,answer,n\n\"1, 2?\",3,\"a\" b\n\"say \"\"x\"\"\",x,\n"),
        ("joined files", "question,answer\n\"1, 2?\",3\n\u{feff}question,answer\n\"say \"\"x\"\"\",x\n"),
        ("old Mac lines", "question,answer\r\"1, 2?\",3\r\"say \"\"x\"\"\",x"),
    ] {
        assert_eq!(cells("csv", text, &QA), clean, "{dialect}");
    }
}

#[test]
fn csv_reports_missing_and_duplicate_columns() {
    let [code, message, help] = load_error("csv", "frage;antwort\n1 + 1;2\n", &QA);
    assert_eq!(code, "D301");
    assert!(message.ends_with("has `frage`, `antwort`)"), "{message}");
    assert!(help.contains("from"), "{help}");

    let [code, message, _] = load_error("csv", "answer,question,answer\n1,2,3\n", &QA);
    assert_eq!(code, "D300");
    assert_eq!(message, "`train.csv` has 2 columns `answer`");

    // A cell that happens to equal a declared name does not make its row the header.
    let [code, ..] = load_error("csv", "a,b\nanswer,c\n", &[("answer", Elem::Text)]);
    assert_eq!(code, "D301");
}

#[test]
fn csv_reads_decimal_commas_unless_they_are_ambiguous() {
    let numbers = [("x", Elem::Float), ("t", Elem::Text)];
    let text = "x;t\n5,5;5,5\n-0,125;a\n1234,567;b\n1e3;c\n";
    let read = cells("csv", text, &numbers);
    assert_eq!(read[0], Cells::Float(vec![5.5, -0.125, 1234.567, 1000.0]));
    assert!(matches!(&read[1], Cells::Text(t) if t[0].as_deref() == Some("5,5")));

    for (format, text) in
        [("csv", "x;t\n1,250;a\n"), ("csv", "x,t\n\"1,250\",a\n"), ("jsonl", "{\"x\": \"1,250\", \"t\": \"\"}")]
    {
        let [code, message, help] = load_error(format, text, &numbers);
        assert_eq!(code, "D302");
        assert!(message.contains("`x` is the text `1,250`"), "{message}");
        assert!(help.contains("`x: text`") && help.contains("`number(x)`"), "{help}");
    }
}

#[test]
fn numeric_column_parses_only_unambiguous_text() {
    let text = "{\"n\": 8}\n{\"n\": \"5\"}\n{\"n\": \" 7 \"}\n{\"n\": \"5.0\"}\n{\"n\": \"1e3\"}\n{\"n\": \"−2\"}\n\
                {\"n\": true}\n{\"n\": \"\"}\n{\"n\": \"N/A\"}\n{}\n";
    for elem in [Elem::Int, Elem::Float] {
        let (Cells::Int(n) | Cells::Float(n)) = &cells("jsonl", text, &[("n", elem)])[0] else {
            panic!("a column of numbers");
        };
        assert_eq!(n[..7], [8.0, 5.0, 7.0, 5.0, 1000.0, -2.0, 1.0]);
        assert!(n[7..].iter().all(|x| x.is_nan()));
    }

    for (value, hint) in [
        ("5,5", "a decimal point"),
        ("$5", "`number(n)`, which is 5 here"),
        ("12 apples", "`last_number(n)`"),
        ("1.234,5", "a decimal point"),
        ("many", "`n: text`"),
    ] {
        let row = format!("{{\"n\": 1}}\n{{\"n\": \"{value}\"}}");
        let [code, message, help] = load_error("jsonl", row, &[("n", Elem::Float)]);
        assert_eq!(code, "D302");
        assert_eq!(message, format!("row 2 of `train.jsonl`: `n` is the text `{value}`, the program declares `float`"));
        assert!(help.contains(hint), "{value}: {help}");
    }

    let [_, _, help] = load_error("jsonl", "{\"n\": 9007199254740993}", &[("n", Elem::Int)]);
    assert_eq!(help, "declare `n: text`, which keeps every digit");
}

#[test]
fn text_column_keeps_numbers_verbatim() {
    let text = "{\"a\": 8}\n{\"a\": \"8\"}\n{\"a\": 1.50}\n{\"a\": 12345678901234567890123}\n{\"a\": 1e3, \"b\": NaN}\n{\"b\": 1}\n";
    let expected = ["8", "8", "1.50", "12345678901234567890123", "1e3"];
    let mut expected: Vec<Option<String>> = expected.iter().map(|t| Some((*t).into())).collect();
    expected.push(None);
    assert_eq!(texts("jsonl", text, "a"), expected);
    let list = format!("[{}]", text.trim_end().replace('\n', ",\n"));
    assert_eq!(texts("json", list, "a"), expected);

    let lists = cells("jsonl", "{\"l\": [1.50, \"x\"]}\n{\"l\": null}\n{}\n", &[("l", Elem::TextList)]);
    assert_eq!(
        lists,
        [Cells::Json(vec![
            serde_json::json!(["1.50", "x"]).into(),
            serde_json::json!([]).into(),
            serde_json::json!([]).into()
        ])]
    );
}

#[test]
fn bool_column_accepts_common_spellings() {
    let good = [("good", Elem::Bool)];
    for (no, yes) in [
        ("false", "true"),
        ("False", "True"),
        ("FALSE", "TRUE"),
        ("0", "1"),
        ("0.0", "1.0"),
        ("no", "yes"),
        ("N", "Y"),
        ("f", "t"),
    ] {
        let expected = [Cells::Bool(vec![false, true])];
        assert_eq!(cells("csv", format!("good\n{no}\n{yes}\n"), &good), expected, "{yes}");
        let rows = format!("{{\"good\": \"{no}\"}}\n{{\"good\": \"{yes}\"}}\n");
        assert_eq!(cells("jsonl", rows, &good), expected, "{yes}");
    }
    assert_eq!(cells("jsonl", "{\"good\": 0}\n{\"good\": 1.0}\n", &good), [Cells::Bool(vec![false, true])]);

    for (cell, hint) in [
        ("\"bad\"", "declare `good: text` and compare it: `good == \"bad\"`"),
        ("2", "declare `good: int` and compare it: `good == 2`"),
        ("null", "leave such rows out of the file, or declare `good: int`, which may be none, and write `good == 1`"),
    ] {
        let [code, _, help] = load_error("jsonl", format!("{{\"good\": {cell}}}"), &good);
        assert_eq!((code.as_str(), help.as_str()), ("D302", hint));
    }
}

#[test]
fn missing_key_is_none_if_other_rows_have_it() {
    let rows = "{\"q\": \"a\"}\n{\"q\": \"b\", \"input\": \"c\", \"n\": 2}\n";
    assert_eq!(texts("jsonl", rows, "input"), [None, Some("c".into())]);
    assert_eq!(texts("json", format!("[{}]", rows.trim().replace('\n', ",")), "input"), [None, Some("c".into())]);
    let Cells::Int(n) = &cells("jsonl", rows, &[("n", Elem::Int)])[0] else {
        panic!("a column of numbers");
    };
    assert!(n[0].is_nan() && n[1] == 2.0);

    let [code, message, _] = load_error("jsonl", rows, &[("inputs", Elem::Text)]);
    assert_eq!(code, "D301");
    assert_eq!(message, "`train.jsonl` has no column `inputs` (row 1 has `q`)");

    // A boolean cannot be none.
    let rows = "{\"q\": 1}\n{\"q\": 1, \"b\": true}\n";
    let [code, message, _] = load_error("jsonl", rows, &[("q", Elem::Int), ("b", Elem::Bool)]);
    assert_eq!(code, "D302");
    assert_eq!(message, "row 1 of `train.jsonl`: `b` has no value, the program declares `bool`");
}

#[test]
fn read_head_looks_ahead_for_a_late_column() {
    use rlhf_data::{Extent, HEAD, read};
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("late.jsonl");
    std::fs::write(&path, "{\"q\": 1}\n".repeat(2 * HEAD) + "{\"q\": 1, \"a\": 2}\n").unwrap();
    let data = common::declared("jsonl", "late.jsonl", &[("a", Elem::Int)]);

    let head = read(&data, &path, Extent::Head).unwrap();
    assert_eq!((head.rows.len(), head.complete), (HEAD, false));
    assert!(head.rows.iter().all(|row| row.object["a"].is_null()));
}

#[test]
fn nested_fields_are_read_by_their_path() {
    let row = "{\"reward_model\": {\"ground_truth\": \"72\", \"style\": \"rule\"}, \"answers\": {\"text\": [\"x\", \"y\"]}, \
               \"a.b\": 1, \"a\": {\"b\": 2, \"c.d\": 3}, \"extra\": \"{\\\"n\\\": 4.50}\"}";
    for (path, expected) in [
        ("reward_model.ground_truth", "72"),
        ("answers.text.1", "y"),
        ("a.b", "1"),
        ("a.c.d", "3"),
        ("extra.n", "4.50"),
    ] {
        for text in [row.to_string(), format!("{row}\n{row}")] {
            assert_eq!(texts("jsonl", text, path)[0].as_deref(), Some(expected), "{path}");
        }
        assert_eq!(texts("json", format!("[{row}]"), path)[0].as_deref(), Some(expected), "{path}");
    }

    let table = "question,reward_model\na,\"{\"\"ground_truth\"\": 7}\"\n";
    assert_eq!(texts("csv", table, "reward_model.ground_truth"), [Some("7".into())]);

    for wanted in ["ground_truth", "truth"] {
        let [code, message, help] = load_error("jsonl", row, &[(wanted, Elem::Text)]);
        assert_eq!(code, "D301");
        assert!(message.contains("`reward_model.ground_truth`"), "{message}");
        assert!(help.contains("from \"reward_model.ground_truth\""), "{help}");
    }
    let [code, _, help] = load_error("jsonl", row, &[("reward_model", Elem::Text)]);
    assert_eq!(code, "D302");
    assert!(help.ends_with("`reward_model: text from \"reward_model.ground_truth\"`"), "{help}");
}

#[test]
fn json_reads_every_table_layout() {
    let x = [("x", Elem::Int), ("t", Elem::Text)];
    let clean = [Cells::Int(vec![1.0, 2.0]), Cells::Text(vec![Some("a".into()), Some("b".into())])];
    for text in [
        "[{\"x\": 1, \"t\": \"a\"}, {\"x\": 2, \"t\": \"b\"}]",
        "{\"x\": 1, \"t\": \"a\"}\n{\"x\": 2, \"t\": \"b\"}\n",
        "{\"x\": 1, \"t\": \"a\"}{\"x\": 2, \"t\": \"b\"}",
        "{\n  \"x\": 1,\n  \"t\": \"a\"\n}\n{\n  \"x\": 2,\n  \"t\": \"b\"\n}\n",
        "{\"version\": 1, \"data\": [{\"x\": 1, \"t\": \"a\"},\n {\"x\": 2, \"t\": \"b\"}]}",
        "{\"x\": {\"0\": 1, \"1\": 2}, \"t\": {\"0\": \"a\", \"1\": \"b\"}}",
        "{\"x\": [1, 2], \"t\": [\"a\", \"b\"]}",
        "{\"columns\": [\"x\", \"t\"], \"index\": [0, 1], \"data\": [[1, \"a\"], [2, \"b\"]]}",
        "{\"0\": {\"x\": 1, \"t\": \"a\"}, \"1\": {\"x\": 2, \"t\": \"b\"}}",
    ] {
        for format in ["json", "jsonl"] {
            assert_eq!(cells(format, text, &x), clean, "{format}: {text}");
        }
    }
    assert_eq!(cells("json", "{\"x\": 1, \"t\": \"a\"}", &x)[0], Cells::Int(vec![1.0]));

    let [code, message, _] = load_error("json", "{\"train\": [{\"x\": 1}], \"test\": [{\"x\": 2}]}", &x);
    assert_eq!(code, "D300");
    assert_eq!(message, "`train.json` is an object with the lists `train`, `test`");

    for (text, hint) in [
        ("[{\"x\": 1}, {\"x\": 2},]", "no comma"),
        ("{\"x\": 1},\n{\"x\": 2},\n", "no comma"),
        ("{'x': 1}\n{'x': 2}\n", "json.dumps"),
        ("[{\"x\": None}]", "json.dumps"),
        ("// sums\n{\"x\": 1}\n", "no comments"),
    ] {
        for format in ["json", "jsonl"] {
            let [code, _, help] = load_error(format, text, &x);
            assert_eq!(code, "D300");
            assert!(help.contains(hint), "{format} {text}: {help}");
        }
    }
}

#[test]
fn load_decodes_utf_16_only_with_a_byte_order_mark() {
    let rows = "{\"t\": \"é\"}\r\n{\"t\": \"漢\"}\r\n";
    let little = |text: &str| text.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<u8>>();
    let big = |text: &str| text.encode_utf16().flat_map(u16::to_be_bytes).collect::<Vec<u8>>();
    let marked = format!("\u{feff}{rows}");
    for bytes in [little(&marked), big(&marked)] {
        assert_eq!(texts("jsonl", bytes, "t"), [Some("é".into()), Some("漢".into())]);
    }
    for bytes in [little(rows), big(rows)] {
        for format in ["jsonl", "json", "csv"] {
            let [_, message, _] = load_error(format, &bytes, &[("t", Elem::Text)]);
            assert!(message.contains("UTF-16 without a byte order mark"), "{message}");
        }
    }
}

#[test]
fn zip_of_several_files_is_refused_with_their_names() {
    // Two empty files, as `zip` stores them.
    let entry = |signature: &[u8], more: &[u8], name: &str| {
        let mut bytes = signature.to_vec();
        bytes.extend(more);
        bytes.extend(name.as_bytes());
        bytes
    };
    let local = |name: &str| {
        let mut fields = vec![0; 26];
        fields[22] = name.len() as u8;
        entry(b"PK\x03\x04", &fields, name)
    };
    let central = |name: &str, at: usize| {
        let mut fields = vec![0; 42];
        fields[24] = name.len() as u8;
        fields[38] = at as u8;
        entry(b"PK\x01\x02", &fields, name)
    };

    let files = [local("a.csv"), local("b.csv")].concat();
    let index = [central("a.csv", 0), central("b.csv", local("a.csv").len())].concat();
    let mut end = vec![0; 18];
    (end[4], end[6], end[8], end[12]) = (2, 2, index.len() as u8, files.len() as u8);
    let archive = [files, index, entry(b"PK\x05\x06", &end, "")].concat();

    let [code, message, _] = load_error("csv", archive, &QA);
    assert_eq!(code, "D300");
    assert_eq!(message, "`train.csv` cannot be read: it is an archive of 2 files, such as `a.csv` and `b.csv`");
    assert!(loaded("csv", b"\x1f\x8b\x08 damaged", &QA).is_err());
}
