//! Small files as datasets.

use rlhf_data::{Column as Cells, Table, load};
use rlhf_graph::diag::Diagnostic;
use rlhf_graph::source::Span;
use rlhf_graph::{Column, Data, DataFormat, Elem};

/// A dataset with columns whose names in the program are those of the file.
pub fn declared(format: &str, file: &str, columns: &[(&str, Elem)]) -> Data {
    Data {
        name: "train".into(),
        format: DataFormat::named(format).expect("a format"),
        path: file.into(),
        split: None,
        config: None,
        columns: columns
            .iter()
            .map(|(name, elem)| Column {
                name: (*name).into(),
                source: (*name).into(),
                elem: *elem,
                span: Span::default(),
                is_added: false,
            })
            .collect(),
        span: Span::default(),
        pool: None,
        has_python_reward: false,
        options: Default::default(),
        path_span: Span::default(),
    }
}

/// Loads a file `train.FORMAT` with this text.
pub fn loaded(format: &str, text: impl AsRef<[u8]>, columns: &[(&str, Elem)]) -> rlhf_base::Result<Table> {
    let dir = tempfile::tempdir().unwrap();
    let file = format!("train.{format}");
    std::fs::write(dir.path().join(&file), text).unwrap();
    load(&declared(format, &file, columns), dir.path(), dir.path())
}

/// Every cell of a table.
pub fn all(table: &Table) -> Vec<Cells> {
    let columns: Vec<usize> = (0..table.width()).collect();
    let rows: Vec<usize> = (0..table.rows()).collect();
    table.take(&columns, &rows).unwrap()
}

/// Every cell of a file that can be read.
pub fn cells(format: &str, text: impl AsRef<[u8]>, columns: &[(&str, Elem)]) -> Vec<Cells> {
    let table = loaded(format, text, columns);
    all(&table.unwrap_or_else(|error| panic!("{} ({:?})", error.message, error.help)))
}

/// The only column of a file as texts.
pub fn texts(format: &str, text: impl AsRef<[u8]>, column: &str) -> Vec<Option<String>> {
    match &cells(format, text, &[(column, Elem::Text)])[..] {
        [Cells::Text(cells)] => cells.iter().map(|c| c.as_deref().map(String::from)).collect(),
        _ => panic!("one column of texts"),
    }
}

pub fn refused(format: &str, text: impl AsRef<[u8]>, columns: &[(&str, Elem)]) -> Diagnostic {
    *loaded(format, text, columns).unwrap_err()
}

/// The code, the message and the help text of the error for a file.
pub fn load_error(format: &str, text: impl AsRef<[u8]>, columns: &[(&str, Elem)]) -> [String; 3] {
    let error = refused(format, text, columns);
    assert_eq!(error.labels.len(), 1, "it points at the program");
    [error.code, error.message, error.help.unwrap()]
}

/// A folder with the files that a script of `tests/reference` writes. `python` is the variable that names its interpreter.
pub fn written_by(python: &str, script: &str) -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    let mut command = std::process::Command::new(rlhf_test_support::variable(python));
    command.arg(rlhf_test_support::root().join("tests/reference").join(script));
    let output = command.current_dir(dir.path()).env("HF_HUB_OFFLINE", "1").output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    dir
}
