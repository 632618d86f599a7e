//! Streaming a dataset in batches.

use std::ops::ControlFlow;
use std::path::Path;

use rlhf_data::{DataFile, Extent, Row, data_files, read_files, stream};
use rlhf_graph::source::Span;
use rlhf_graph::{Column, Data, DataFormat, Elem};

fn dataset(format: &str, path: &str) -> Data {
    Data {
        name: "d".into(),
        format: DataFormat::named(format).expect("a format"),
        path: path.into(),
        split: None,
        config: None,
        columns: vec![Column {
            name: "i".into(),
            source: "i".into(),
            elem: Elem::Int,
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

/// 10,000 rows in each format; the directory `many` has them in two files.
fn files(folder: &Path) -> Vec<Vec<DataFile>> {
    let numbers = 1..=10_000;
    let lines: Vec<String> = numbers.clone().map(|i| format!("{{\"i\": {i}}}")).collect();
    let write = |name: &str, text: String| std::fs::write(folder.join(name), text).unwrap();
    write("d.jsonl", lines.join("\n"));
    write("d.json", format!("[{}]", lines.join(",")));
    let table: Vec<String> = numbers.map(|i| i.to_string()).collect();
    write("d.csv", format!("i\n{}\n", table.join("\n")));
    std::fs::create_dir(folder.join("many")).unwrap();
    write("many/train-00000-of-00002.jsonl", lines[..4000].join("\n"));
    write("many/train-00001-of-00002.jsonl", lines[4000..].join("\n"));

    let datasets = ["jsonl", "json", "csv"].map(|format| dataset(format, &format!("d.{format}")));
    let datasets = datasets.iter().chain([&dataset("hf", "many")]).cloned().collect::<Vec<_>>();
    datasets.iter().map(|data| data_files(data, folder).unwrap()).collect()
}

#[test]
fn stream_gives_the_same_rows_as_read_files() {
    let dir = tempfile::tempdir().unwrap();
    for parts in files(dir.path()) {
        for extent in [Extent::Head, Extent::First(3000), Extent::All] {
            let expected = read_files(&parts, extent).unwrap();
            let mut rows: Vec<Row> = vec![];
            let mut batches = 0;
            let complete = stream(&parts, extent, &mut |batch| {
                rows.extend_from_slice(batch);
                batches += 1;
                ControlFlow::Continue(())
            });

            assert_eq!(complete.unwrap(), expected.complete);
            assert_eq!(rows, expected.rows);
            assert_eq!(batches > 1, extent != Extent::Head);
        }
    }
}

#[test]
fn stream_stops_when_the_consumer_breaks() {
    let dir = tempfile::tempdir().unwrap();
    for parts in files(dir.path()) {
        let mut seen = 0;
        let complete = stream(&parts, Extent::All, &mut |batch| {
            seen += batch.len();
            ControlFlow::Break(())
        });
        assert!(!complete.unwrap());
        assert!(seen < 10_000);
    }
}

#[test]
fn stream_reports_an_error_in_a_later_batch() {
    let dir = tempfile::tempdir().unwrap();
    let lines = "{\"i\": 1}\n".repeat(5000) + "{\"i\": \n";
    std::fs::write(dir.path().join("d.jsonl"), lines).unwrap();
    let parts = data_files(&dataset("jsonl", "d.jsonl"), dir.path()).unwrap();

    let read = stream(&parts, Extent::All, &mut |_| ControlFlow::Continue(()));
    let (_, unreadable) = *read.unwrap_err();
    let message = unreadable.into_diagnostic().message;
    assert!(message.starts_with("line 5001 of `d.jsonl` is not a JSON object"), "{message}");
}
