//! Peak memory of a large dataset, counted by the allocator.

use std::fmt::Write;

use peak_alloc::PeakAlloc;
use rlhf_data::{Column as Cells, load};
use rlhf_graph::source::Span;
use rlhf_graph::{Column, Data, DataFormat, Elem};

#[global_allocator]
static MEMORY: PeakAlloc = PeakAlloc;

const ROWS: usize = 20_000;

#[test]
fn load_keeps_rows_on_disk() {
    // The allocator counts for every test of this binary, so this one has a process of its own.
    if !rlhf_test_support::child::is_alone() {
        return;
    }

    let dir = tempfile::tempdir().unwrap();
    let mut lines = String::new();
    let mut table = String::from("t,i\n");
    for i in 0..ROWS {
        let long = "x".repeat(1000 + i % 7);
        writeln!(lines, "{{\"t\": \"{i} {long}\", \"i\": {i}}}").unwrap();
        writeln!(table, "{i} {long},{i}").unwrap();
    }
    let size = lines.len();
    std::fs::write(dir.path().join("d.jsonl"), lines).unwrap();
    std::fs::write(dir.path().join("d.csv"), table).unwrap();

    for format in ["jsonl", "csv"] {
        let column = |(name, elem): (&str, Elem)| Column {
            name: name.into(),
            source: name.into(),
            elem,
            span: Span::default(),
            is_added: false,
        };
        let data = Data {
            name: "d".into(),
            format: DataFormat::named(format).expect("a format"),
            path: format!("d.{format}"),
            split: None,
            config: None,
            columns: [("t", Elem::Text), ("i", Elem::Int)].map(column).into(),
            span: Span::default(),
            pool: None,
            has_python_reward: false,
            options: Default::default(),
            path_span: Span::default(),
        };

        let before = MEMORY.current_usage();
        MEMORY.reset_peak_usage();
        let rows = load(&data, dir.path(), dir.path()).unwrap();
        let peak = MEMORY.peak_usage() - before;
        let held = MEMORY.current_usage() - before;

        println!("{format}: {size} bytes, {peak} at the peak, {held} held");
        assert!(held < ROWS * 32, "{format}: {held} of {size} bytes are held");
        assert!(peak < size / 5, "{format}: {peak} of {size} bytes at the peak");
        assert_eq!(rows.index_bytes(), ROWS * 25);
        let taken = rows.take(&[1], &[ROWS - 1, 0, 77]).unwrap();
        assert_eq!(taken, [Cells::Int(vec![(ROWS - 1) as f64, 0.0, 77.0])]);
    }
}
