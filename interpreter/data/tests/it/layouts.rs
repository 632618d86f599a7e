//! The splits of Hugging Face datasets, against the files that `datasets` reads.

use std::path::{Path, PathBuf};

use rlhf_data::{Column as Cells, load};
use rlhf_graph::diag::Diagnostic;
use rlhf_graph::source::Span;
use rlhf_graph::{Column, Data, DataFormat, Elem};
use serde_json::{Value, json};

fn dataset(split: Option<&str>, config: Option<&str>) -> Data {
    Data {
        name: "rows".into(),
        format: DataFormat::Hf,
        path: "set".into(),
        split: split.map(String::from),
        config: config.map(String::from),
        columns: vec![Column {
            name: "t".into(),
            source: "t".into(),
            elem: Elem::Text,
            span: Span::default(),
            is_added: false,
        }],
        span: Span::default(),
        pool: None,
        has_python_reward: false,
        options: Default::default(),
        path_span: Span::default(),
    }
}

/// A directory with these files, each with one row that holds its own path.
fn directory(files: &[&str], card: Option<&str>) -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    let write = |file: &str, text: String| {
        let path = dir.path().join("set").join(file);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, text).unwrap();
    };
    for file in files {
        let text =
            if file.ends_with(".csv") { format!("t\n{file}\n") } else { json!({ "t": file }).to_string() + "\n" };
        write(file, text);
    }
    if let Some(card) = card {
        write("README.md", card.into());
    }
    dir
}

fn rows(folder: &Path, data: &Data) -> Result<Vec<String>, Box<Diagnostic>> {
    let table = load(data, folder, folder)?;
    let indices: Vec<usize> = (0..table.rows()).collect();
    let Cells::Text(texts) = table.take(&[0], &indices)?.remove(0) else {
        panic!("a column of texts");
    };
    Ok(texts.into_iter().flatten().map(|t| t.to_string()).collect())
}

fn refused(files: &[&str], card: Option<&str>, data: Data) -> String {
    let dir = directory(files, card);
    let error = rows(dir.path(), &data).unwrap_err();
    assert_eq!(error.code, "D300");
    format!("{}; {}", error.message, error.help.unwrap())
}

/// The layouts and their rows are written by `tests/reference/data_sets.py`, half of them at random.
#[test]
fn splits_match_the_datasets_library() {
    let path = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures/layouts.json");
    let cases: Vec<Value> = serde_json::from_slice(&std::fs::read(path).unwrap()).unwrap();
    let texts = |value: &Value| -> Vec<String> { serde_json::from_value(value.clone()).unwrap() };

    let mut compared = 0;
    for case in cases {
        let files = texts(&case["files"]);
        let files: Vec<&str> = files.iter().map(String::as_str).collect();
        let dir = directory(&files, case["card"].as_str());
        // A set that `datasets` refuses may be read, or refused as well.
        for (split, expected) in case["splits"].as_object().into_iter().flatten() {
            let data = dataset(Some(split), case["config"].as_str());
            let rows = rows(dir.path(), &data);
            assert_eq!(rows.as_ref().ok(), Some(&texts(expected)), "{split} of {case}: {rows:?}");
            compared += 1;
        }
    }
    assert!(compared > 200, "{compared}");
}

#[test]
fn split_is_selected_by_synonym_shard_name_or_folder() {
    let sharded = ["train_sft-00000-of-00001.jsonl", "test_sft-00000-of-00001.jsonl"];
    let parts = ["main/train.jsonl", "socratic/train.jsonl", "socratic/test.jsonl"];
    for (files, split, config, expected) in [
        (&sharded[..], Some("train_sft"), None, &sharded[..1]),
        (&["dev.jsonl", "test.jsonl"], Some("dev"), None, &["dev.jsonl"]),
        (&["only_test.jsonl"], None, None, &["only_test.jsonl"]),
        (&parts, None, Some("socratic"), &parts[1..2]),
        (&parts, Some("test"), Some("socratic"), &parts[2..]),
        (&["x.jsonl"], None, Some("default"), &["x.jsonl"]),
    ] {
        let dir = directory(files, None);
        let actual = rows(dir.path(), &dataset(split, config));
        assert_eq!(actual.unwrap(), expected, "{files:?} {split:?} {config:?}");
    }
}

#[test]
fn selection_errors_list_the_available_names() {
    let plain = |files: &[&str], split, config| refused(files, None, dataset(split, config));
    assert_eq!(
        plain(&["train.jsonl", "test.jsonl"], Some("trian"), None),
        "`set` has no split `trian`; it has `test`, `train`"
    );
    assert!(plain(&["train.jsonl"], Some("train[:10%]"), None).starts_with(
        "`train[:10%]` is a slice or a combination of splits, and `hf` reads one whole split; in Python, "
    ));
    assert_eq!(
        plain(&["dev.jsonl", "test.jsonl"], None, None),
        "`set` has the splits `test`, `validation`, and none was chosen; as in `hf(\"set\", split: \"test\")`"
    );
    assert_eq!(
        plain(&["main/train.jsonl", "other/train.jsonl"], None, Some("mian")),
        "`set` has no configuration `mian`; it has the folders `main`, `other`"
    );
    assert_eq!(
        plain(&["notes.txt"], None, None),
        "`set` has no file with rows; supported files end in .jsonl, .json, .csv, .parquet, .xlsx"
    );
    assert!(
        plain(&["data-00000-of-00001.arrow", "state.json"], None, None)
            .starts_with("`set` holds Arrow files of `save_to_disk`, which are not supported")
    );

    let card = "---\nconfigs:\n- config_name: a\n  data_files: a.jsonl\n- config_name: b\n  data_files: b.jsonl\n---\n";
    let files = ["a.jsonl", "b.jsonl"];
    assert_eq!(
        refused(&files, Some(card), dataset(None, None)),
        "`set` has the configurations `a`, `b`, and none was chosen; as in `hf(\"set\", config: \"a\")`"
    );
    assert_eq!(
        refused(&files, Some(card), dataset(None, Some("c"))),
        "`set` has no configuration `c`; it has `a`, `b`"
    );
    assert!(
        refused(&files, Some("---\nconfigs: [\n---\n"), dataset(None, None))
            .starts_with("`set` cannot be read: README.md has invalid metadata: ")
    );
}

#[test]
fn card_with_exponential_aliases_is_refused() {
    let card = |doublings: usize| {
        let aliases: String = (1..=doublings).map(|i| format!("a{i}: &a{i} [*a{0}, *a{0}]\n", i - 1)).collect();
        format!("---\na0: &a0 x\n{aliases}configs:\n- config_name: a\n  data_files: a.jsonl\n---\n")
    };

    let dir = directory(&["a.jsonl"], Some(&card(5)));
    assert_eq!(rows(dir.path(), &dataset(None, None)).unwrap(), ["a.jsonl"]);

    let message = refused(&["a.jsonl"], Some(&card(40)), dataset(None, None));
    assert!(message.contains("README.md has invalid metadata: "), "{message}");
}

#[test]
fn card_keeps_names_that_look_like_other_types() {
    for name in ["no", "true", "007", "2024", "2024_10", "2.0", "nan", "inf"] {
        let card = format!(
            "---\r\nlicense: a\r\nlicense: b\r\nconfigs:\r\n- config_name: other\r\n- config_name: {name}\r\n  data_dir:\r\n  \
             data_files:\r\n  - split: {name} # a comment\r\n    path: a.jsonl\r\ndataset_info:\r\n  config_name: {name}\r\n  \
             features: [{{class_label: {{names: {{0: a, 1: b}}}}}}]\r\n---\r\n"
        );
        let dir = directory(&["a.jsonl", "b.jsonl"], Some(&card));
        for config in [Some(name), None] {
            assert_eq!(rows(dir.path(), &dataset(Some(name), config)).unwrap(), ["a.jsonl"], "{name}");
        }
    }
}

#[test]
fn card_is_read_with_any_line_ends_and_a_byte_order_mark() {
    for end in ["\n", "\r\n", "\r"] {
        let yaml = ["configs:", "- config_name: default", "  data_files: a.jsonl", ""].join(end);
        for (name, text) in [("README.md", format!("---{end}{yaml}---{end}")), (".huggingface.yaml", yaml.clone())] {
            let dir = directory(&["a.jsonl", "b.jsonl"], None);
            std::fs::write(dir.path().join("set").join(name), format!("\u{feff}{text}")).unwrap();
            assert_eq!(rows(dir.path(), &dataset(None, None)).unwrap(), ["a.jsonl"], "{text:?}");
        }
    }
}

#[test]
fn card_may_repeat_one_anchor_in_many_configurations() {
    let configs = String::from_iter((1..500).map(|index| format!("- config_name: c{index}\n  data_files: *files\n")));
    let card = format!("---\nconfigs:\n- config_name: c0\n  data_files: &files [a.jsonl]\n{configs}---\n");
    let dir = directory(&["a.jsonl", "b.jsonl"], Some(&card));
    assert_eq!(rows(dir.path(), &dataset(None, Some("c499"))).unwrap(), ["a.jsonl"]);
}

#[test]
fn split_with_a_missing_file_is_refused() {
    let two = ["data/train-00000-of-00003.jsonl", "data/train-00002-of-00003.jsonl"];
    assert_eq!(
        refused(&two, None, dataset(None, None)),
        "`set` is missing files of the split `train`: `data/train-00001-of-00003.jsonl` is missing; its card or the \
         names of its other files refer to them: download or copy the dataset again"
    );
    let one = ["x/part-00007-of-00100.jsonl"];
    assert!(
        refused(&one, None, dataset(None, None)).contains("99 files are missing, `x/part-00000-of-00100.jsonl` first")
    );

    let card = |path: &str| format!("---\nconfigs:\n- config_name: a\n  data_files: {path}\n---\n");
    let message = refused(&["a.jsonl"], Some(&card("[a.jsonl, b.jsonl]")), dataset(None, None));
    assert!(message.contains("`b.jsonl` is missing"), "{message}");

    // A card may name some of the shards, and some count from 1.
    let dir = directory(&two, Some(&card("data/train-00000-*")));
    assert_eq!(rows(dir.path(), &dataset(None, None)).unwrap(), two[..1]);
    let from_one = ["a-00001-of-00002.jsonl", "a-00002-of-00002.jsonl"];
    let dir = directory(&from_one, None);
    assert_eq!(rows(dir.path(), &dataset(None, None)).unwrap(), from_one);
}
