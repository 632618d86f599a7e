//! Parquet files and shards: the rows that stay in memory, and the errors for bad rows.

use std::path::{Path, PathBuf};

use proptest::prelude::*;
use rlhf_data::{Column as Cells, Extent, load};
use rlhf_graph::diag::Diagnostic;
use rlhf_graph::source::Span;
use rlhf_graph::{Column, Data, DataFormat, Elem};

const ALL: [(&str, Elem); 6] = [
    ("t", Elem::Text),
    ("i", Elem::Int),
    ("f", Elem::Float),
    ("b", Elem::Bool),
    ("l", Elem::TextList),
    ("c", Elem::Chat),
];

fn declared(format: &str, path: &str, columns: &[(&str, Elem)]) -> Data {
    let column = |(name, elem): &(&str, Elem)| Column {
        name: (*name).into(),
        source: (*name).into(),
        elem: *elem,
        span: Span::default(),
        is_added: false,
    };
    Data {
        name: "train".into(),
        format: DataFormat::named(format).expect("a format"),
        path: path.into(),
        split: None,
        config: None,
        columns: columns.iter().map(column).collect(),
        span: Span::default(),
        pool: None,
        has_python_reward: false,
        options: Default::default(),
        path_span: Span::default(),
    }
}

fn split(path: &str, split: &str) -> Data {
    Data { split: Some(split.into()), ..declared("hf", path, &ALL[..1]) }
}

fn fixtures() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures")
}

fn scratch() -> PathBuf {
    std::env::temp_dir()
}

fn texts(data: &Data, folder: &Path) -> Vec<String> {
    let table = load(data, folder, &scratch()).unwrap();
    let rows: Vec<usize> = (0..table.rows()).collect();
    let Cells::Text(texts) = table.take(&[0], &rows).unwrap().remove(0) else {
        panic!("a column of texts");
    };
    let texts = texts.into_iter();
    texts.map(|t| t.map_or("none".into(), |t| t.to_string())).collect()
}

fn refused(data: &Data, folder: &Path) -> Diagnostic {
    let error = *load(data, folder, &scratch()).unwrap_err();
    assert!(error.help.is_some() && error.labels.len() == 1, "{error:?}");
    error
}

/// A directory with these files, each with one row that holds its name.
fn directory(files: &[&str]) -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    for file in files {
        let path = dir.path().join("set").join(file);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, format!("{{\"t\": \"{file}\"}}\n")).unwrap();
    }
    dir
}

#[test]
fn parquet_reads_every_type_and_codec_in_any_order() {
    for codec in ["none", "snappy", "zstd", "gzip"] {
        let data = declared("parquet", &format!("{codec}.parquet"), &ALL);
        let table = load(&data, &fixtures(), &scratch()).unwrap();
        assert_eq!(table.rows(), 10, "{codec}");

        // The rows come from different row groups, and one is read twice.
        let cells = table.take(&[0, 1, 2, 3, 4, 5], &[9, 0, 3, 0, 2]).unwrap();
        let [Cells::Text(t), Cells::Int(i), Cells::Float(f), b, l, Cells::Chat(c)] = &cells[..] else {
            panic!("six columns of the declared types");
        };

        let some = |text: &str| Some(text.into());
        assert_eq!(*t, [None, some("é0"), some("é3"), some("é0"), some("é2")]);
        assert_eq!((i[0], i[1]), (9.0, 0.0));
        assert!(i[2].is_nan() && f[4].is_nan());
        assert_eq!((f[0], f[2]), (2.25, 0.75));
        assert_eq!(*b, Cells::Bool(vec![false, true, false, true, true]));
        let Cells::Json(l) = l else {
            panic!("lists of texts");
        };
        assert_eq!((l[0].to_string(), l[4].to_string()), ("[]".into(), r#"["w0","w1"]"#.into()));
        assert_eq!((c[0].messages[1].role(), &*c[0].messages[1].text()), ("assistant", "a9"));
    }
}

#[test]
fn parquet_reports_mistyped_and_missing_columns() {
    let error = refused(&declared("parquet", "none.parquet", &[("b", Elem::Text)]), &fixtures());
    assert_eq!(error.code, "D302");
    assert_eq!(error.message, "row 1 of `none.parquet`: `b` is true or false, the program declares `text`");

    let columns = [("t", Elem::Text), ("extr", Elem::Text)];
    let error = refused(&declared("parquet", "none.parquet", &columns), &fixtures());
    assert_eq!(error.code, "D301");
    assert_eq!(error.message, "`none.parquet` has no column `extr` (row 1 has `t`, `i`, `f`, `b`, `l`, `c`, `extra`)");
    assert!(error.help.unwrap().contains("`extra`"));
}

#[test]
fn parquet_head_of_a_small_file_is_complete() {
    let path = fixtures().join("none.parquet");
    let data = declared("parquet", "none.parquet", &ALL);
    let read = rlhf_data::read(&data, &path, Extent::Head).unwrap();
    assert_eq!((read.rows.len(), read.complete), (10, true));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]
    /// A file with changed bytes or a truncated end gives rows or a diagnostic.
    #[test]
    fn load_never_panics_on_damaged_parquet(
        changes in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 1..6),
        end in prop::option::of(any::<prop::sample::Index>()),
    ) {
        let dir = tempfile::tempdir().unwrap();
        let mut bytes = std::fs::read(fixtures().join("snappy.parquet")).unwrap();
        for (at, byte) in changes {
            let at = at.index(bytes.len());
            bytes[at] = byte;
        }
        if let Some(end) = end {
            bytes.truncate(end.index(bytes.len()));
        }
        std::fs::write(dir.path().join("d.parquet"), bytes).unwrap();
        if let Err(error) = load(&declared("parquet", "d.parquet", &ALL), dir.path(), dir.path()) {
            prop_assert!(error.code.starts_with("D3") && error.help.is_some(), "{error:?}");
        }
    }
}

proptest! {
    /// Any bytes give a table, or a diagnostic with help text.
    #[test]
    fn load_never_panics_on_random_bytes(bytes in prop::collection::vec(any::<u8>(), 0..80)) {
        let dir = tempfile::tempdir().unwrap();
        for format in DataFormat::FILES.iter().map(|f| f.name()) {
            std::fs::write(dir.path().join("train"), &bytes).unwrap();
            if let Err(error) = load(&declared(format, "train", &ALL), dir.path(), dir.path()) {
                prop_assert!(error.code.starts_with("D3") && error.help.is_some(), "{error:?}");
            }
        }
    }
}

#[test]
fn split_reads_its_shards_in_order() {
    assert_eq!(
        texts(&split("hub", "train"), &fixtures()),
        ["é0", "é1", "é2", "é3", "none", "é5", "é6", "é7", "é8", "none"]
    );
    assert_eq!(texts(&split("hub", "test"), &fixtures()), ["x", "y"]);
}

#[test]
fn row_error_names_the_shard() {
    let dir = directory(&["train-00000-of-00002.jsonl", "train-00001-of-00002.jsonl"]);
    let path = dir.path().join("set/train-00001-of-00002.jsonl");
    std::fs::write(path, "{\"t\": \"a\"}\n{\"t\": true}\n").unwrap();
    let error = refused(&split("set", "train"), dir.path());
    assert_eq!(
        error.message,
        "row 2 of `set/train-00001-of-00002.jsonl`: `t` is true or false, the program declares `text`"
    );
}

#[test]
fn load_decompresses_gzip() {
    use std::io::Write;
    let dir = tempfile::tempdir().unwrap();
    let file = std::fs::File::create(dir.path().join("t.jsonl")).unwrap();
    let mut gzip = flate2::write::GzEncoder::new(file, flate2::Compression::fast());
    gzip.write_all(b"{\"t\": \"a\"}\n\n{\"t\": \"b\"}\n").unwrap();
    gzip.finish().unwrap();

    assert_eq!(texts(&declared("jsonl", "t.jsonl", &ALL[..1]), dir.path()), ["a", "b"]);
}

#[test]
fn reading_rows_detects_changed_rows_and_ignores_appended_ones() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("t.jsonl");
    std::fs::write(&path, "{\"t\": \"a\"}\n{\"t\": \"b\"}\n").unwrap();
    let table = load(&declared("jsonl", "t.jsonl", &ALL[..1]), dir.path(), dir.path()).unwrap();

    std::fs::write(&path, "{\"t\": \"a\"}\n{\"t\": \"c\"}\n{\"t\": \"d\"}\n").unwrap();
    assert_eq!(table.take(&[0], &[0]).unwrap(), [Cells::Text(vec![Some("a".into())])]);
    let error = table.take(&[0], &[1]).unwrap_err();
    assert_eq!(error.message, "`t.jsonl` changed while being read: row 2 is different");
}
