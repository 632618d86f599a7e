//! One table in every layout that pandas and pyarrow write; `tests/reference/table_forms.py` writes the files and the expected
//! cells.

use rlhf_data::{Column as Cells, load};
use rlhf_graph::{Data, Elem};
use serde_json::Value as Json;

use crate::common::{all, declared};

fn folder() -> std::path::PathBuf {
    std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures/forms")
}

/// Every cell of a file.
fn read(data: &Data) -> Vec<Cells> {
    let scratch = tempfile::tempdir().unwrap();
    let table = load(data, &folder(), scratch.path());
    all(&table.unwrap_or_else(|error| panic!("{}: {} ({:?})", data.path, error.message, error.help)))
}

/// The cells of column `name` as pandas and pyarrow read them.
fn expected(part: &str, name: &str) -> Vec<Json> {
    let text = std::fs::read_to_string(folder().join("cells.json")).unwrap();
    let cells: Json = serde_json::from_str(&text).unwrap();
    let rows = cells[part].as_array().unwrap();
    rows.iter().map(|row| row[name].clone()).collect()
}

fn texts(part: &str, name: &str) -> Cells {
    let cells = expected(part, name);
    Cells::Text(cells.iter().map(|c| c.as_str().map(Into::into)).collect())
}

#[test]
fn load_gives_the_same_cells_in_every_pandas_layout() {
    let columns = [("question", Elem::Text), ("level", Elem::Int), ("weight", Elem::Float), ("good", Elem::Bool)];
    let numbers = |name: &str| -> Vec<Option<f64>> { expected("rows", name).iter().map(Json::as_f64).collect() };
    let good = expected("rows", "good");
    let good: Vec<bool> = good.iter().filter_map(Json::as_bool).collect();

    let mut forms = 0;
    for entry in std::fs::read_dir(folder()).unwrap() {
        let name = entry.unwrap().file_name().into_string().unwrap();
        let format = match name.rsplit('.').next() {
            Some("tsv") => "csv",
            Some(format) if name != "cells.json" && format != "parquet" => format,
            _ => continue,
        };
        let cells = read(&declared(format, &name, &columns));
        let [question, Cells::Int(level), Cells::Float(weight), Cells::Bool(labels)] = &cells[..] else {
            panic!("four columns of the declared types");
        };

        let with_nones =
            |cells: &[f64]| -> Vec<Option<f64>> { cells.iter().map(|x| (!x.is_nan()).then_some(*x)).collect() };
        assert_eq!(*question, texts("rows", "question"), "{name}");
        assert_eq!(with_nones(level), numbers("level"), "{name}");
        assert_eq!(with_nones(weight), numbers("weight"), "{name}");
        assert_eq!(*labels, good, "{name}");
        forms += 1;
    }
    assert!(forms >= 19, "{forms} forms");
}

#[test]
fn parquet_reads_nested_fields_with_every_codec() {
    let columns = [
        ("reward_model.ground_truth", Elem::Text),
        ("answers.text", Elem::TextList),
        ("answers.text.0", Elem::Text),
        ("answers.start.1", Elem::Int),
        ("id", Elem::Text),
    ];
    for codec in ["snappy", "gzip", "brotli", "lz4", "zstd"] {
        let cells = read(&declared("parquet", &format!("{codec}.parquet"), &columns));
        let [truth, Cells::Json(lists), Cells::Text(first), Cells::Int(second), Cells::Text(id)] = &cells[..] else {
            panic!("five columns of the declared types");
        };
        assert_eq!(*truth, texts("nested", "reward_model.ground_truth"), "{codec}");

        let texts = expected("nested", "answers.text");
        for (row, list) in texts.iter().enumerate() {
            let list: Vec<&str> = list.as_array().unwrap().iter().filter_map(Json::as_str).collect();
            assert_eq!(*lists[row], serde_json::json!(list), "{codec}");
            assert_eq!(first[row].as_deref(), list.first().copied(), "{codec}");
            assert_eq!(second[row].is_nan(), list.len() < 2, "{codec}");
        }

        let numbers = expected("nested", "id");
        let digits: Vec<String> = numbers.iter().map(Json::to_string).collect();
        assert_eq!(id.iter().flatten().map(|t| t.to_string()).collect::<Vec<_>>(), digits, "{codec}");
    }
}
