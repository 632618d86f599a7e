//! The table of data formats.

use std::fmt;

use serde::{Deserialize, Serialize};

/// Each entry is `Variant "name" ("further options")? "paragraph in the reference"`. The name is also the file extension.
macro_rules! formats {
    ($($variant:ident $name:literal $(($options:literal))? $doc:literal,)*) => {
        /// The source format of a `data` item.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
        pub enum DataFormat {
            $(#[doc = $doc] #[serde(rename = $name)] $variant,)*
            /// A Hugging Face dataset: a directory of files in the other formats.
            #[serde(rename = "hf")]
            Hf,
            /// Numbered rows without a file; the path is `start..stop`.
            #[serde(rename = "range")]
            Range,
            /// Rows that the run appends; see [`super::Pool`].
            #[serde(rename = "pool")]
            Pool,
            /// A `.txt` file that replaces a source, with one row per line.
            #[serde(rename = "txt")]
            Lines,
            /// No source: the training rows of several tasks (see [`super::Mixture`]), or a dataset that the run does not read.
            #[serde(rename = "mixture")]
            Mixture,
        }

        impl DataFormat {
            /// The formats of single files.
            pub const FILES: &[DataFormat] = &[$(DataFormat::$variant),*];

            /// The reference sections of the file formats.
            pub const REFERENCE: &str = concat!($(
                "\n## ", $name, "\n\n    ", $name, "(path: path, ", $($options, ", ",)? "trl?: chat | plain)\n\n", $doc,
                "\n\n    data m = ", $name, "(\"more.", $name, "\") { question: text }\n",
            )*);

            /// The format's name in programs.
            pub fn name(self) -> &'static str {
                match self {
                    $(DataFormat::$variant => $name,)*
                    DataFormat::Hf => "hf",
                    DataFormat::Range => "range",
                    DataFormat::Pool => "pool",
                    DataFormat::Lines => "txt",
                    DataFormat::Mixture => "mixture",
                }
            }
        }
    };
}

formats! {
    Jsonl "jsonl" "Reads a JSON Lines file, with one object per line. It also accepts every file that `json` \
        reads.\n\n\
        The following holds for every file format. The path is relative to the program's directory, and `~` is the \
        home directory. A list of paths or a glob such as `\"part-*.jsonl\"` is read as one dataset, and the \
        matches of a glob are read in alphabetical order. After `from`, `\"a.b\"` means the field `b` of the \
        column `a`, unless the file has a column that is named `a.b`.\n\n\
        With `trl:`, the `chat` columns `prompt`, `completion`, `chosen` and `rejected` are read from any known \
        dataset format, such as TRL's, Alpaca or ShareGPT. A prompt that is text becomes a user's message with \
        `trl: chat`, and is continued as it is with `trl: plain`. A pair may also be in `chosen_response` and \
        `rejected_response`, or in `chosen_messages` and `rejected_messages`. `kto_tag` is read if there is no \
        `label`. The label of a conversation rates only its last answer.",
    Json "json" "Reads a JSON file. The file may contain a list of objects, a sequence of objects, an object that \
        holds one list of objects, or a table in pandas' column format.\n\n\
        `json` is also the type of a column that holds any value for your Python code. From a JSON file, Python \
        receives what `json.loads` returns, including integers of any length. From a CSV file, it receives the \
        parsed cell if that contains JSON, or a list or a dict in Python's syntax. From a Parquet file, it \
        receives what the `datasets` library returns, except that times (in UTC) and decimals become strings, and \
        maps become dicts. Bytes become a string if they are valid UTF-8, and numbers otherwise.",
    Csv "csv" "Reads a CSV file with a header row. The separator can be a comma, a semicolon, a tab or `|`. The \
        declared column names are used to find the separator and the header, so the file may have a title above \
        the header. If the separator is a semicolon or a tab, the comma in `12,5` is a decimal comma. Every line \
        below the header is a row, even a line of totals.",
    Parquet "parquet" "Reads a Parquet file, and decodes only the fields that may be used. A list of structs with \
        the fields `role` and `content` is read as a `chat`.\n\n\
        For a large dataset of images, store their paths instead of their bytes. Each rank copies embedded images \
        to a temporary file, and holds a few of the file's pages in memory. pyarrow writes up to 1,024 images into \
        one page.",
    Xlsx "xlsx" ("sheet?: text") "Reads one sheet of an Excel workbook, by default the first visible one that has \
        values. The first line holds the column names. Empty lines are skipped, and hidden rows are read.\n\n\
        A number is read without its formatting, so `50%` is 0.5. A boolean in a text column is `True` or `False`. \
        A date or a time becomes text, such as `2024-02-29 13:30:05`, and a formula gives its saved result. Text \
        stays text, even if it is `NA` or `None`. Write lists and conversations as JSON. An empty cell or an error \
        such as `#REF!` is none. In a column from which `trl:` takes prompts or responses, it is the empty string \
        instead, as an empty cell of a CSV file is.\n\n\
        Uncompressed, each sheet may take up to 512 MB. The strings of all sheets may take up to 256 MB, because \
        they are held in memory. Save a larger workbook as CSV, and save `.xls`, `.xlsb` and `.ods` files as \
        `.xlsx`.",
}

impl DataFormat {
    pub fn all() -> impl Iterator<Item = DataFormat> {
        DataFormat::FILES.iter().copied().chain([DataFormat::Hf, DataFormat::Range, DataFormat::Pool])
    }

    pub fn named(name: &str) -> Option<DataFormat> {
        DataFormat::all().find(|format| format.name() == name)
    }

    /// The format for any of its usual file extensions. A compression suffix such as `.gz` is ignored.
    pub fn of_file(path: &str) -> Option<DataFormat> {
        let (stem, extension) = path.rsplit_once('.')?;
        match &*extension.to_lowercase() {
            "gz" | "bz2" | "xz" | "zst" | "zip" => DataFormat::of_file(stem),
            "tsv" => Some(DataFormat::Csv),
            "ndjson" => Some(DataFormat::Jsonl),
            // The reader says how to convert the workbooks that it cannot read.
            "xlsm" | "xlsb" | "xls" | "ods" => Some(DataFormat::Xlsx),
            "pq" => Some(DataFormat::Parquet),
            name => DataFormat::named(name).filter(|format| DataFormat::FILES.contains(format)),
        }
    }

    /// The format whose name is exactly the path's extension.
    pub fn of_path(path: &str) -> Option<DataFormat> {
        DataFormat::named(path.rsplit_once('.')?.1).filter(|format| DataFormat::FILES.contains(format))
    }
}

/// Splits a list such as `a.jsonl,b/*.csv`. File names may contain commas, so a comma is a separator only after a known
/// extension or a `*`.
pub fn listed_paths(list: &str) -> Vec<&str> {
    let mut paths = vec![];
    let mut start = 0;
    for (comma, _) in list.match_indices(',') {
        let path = &list[start..comma];
        if DataFormat::of_file(path).is_some() || path.ends_with('*') {
            paths.push(path);
            start = comma + 1;
        }
    }

    paths.push(&list[start..]);
    paths
}

impl fmt::Display for DataFormat {
    fn fmt(&self, f: &mut fmt::Formatter) -> fmt::Result {
        f.write_str(self.name())
    }
}
