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
            /// The training rows of several tasks; see [`super::Mixture`].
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
    Jsonl "jsonl" "Reads a JSON Lines file, with one object per line. It also accepts every file that `json` reads. The path is relative to the program's directory. In every format, a list of paths or a glob such as `\"part-*.jsonl\"` is read as one dataset. With `trl:`, the `chat` columns `prompt`, `completion`, `chosen` and `rejected` are read from any known form, such as TRL's, Alpaca or ShareGPT; a prompt that is text becomes a user's message (`chat`) or is continued as it is (`plain`).",
    Json "json" "Reads a JSON file that contains a list of objects, or a table as written by pandas.",
    Csv "csv" "Reads a CSV file with a header row. The delimiter can be a comma, a semicolon, a tab or `|`.",
    Parquet "parquet" "Reads a Parquet file, decoding only the columns that may be used. A list of structs with `role` and `content` fields is read as a `chat`.",
    Xlsx "xlsx" ("sheet?: text") "Reads one sheet of an Excel workbook, by default the first visible one that has cells. A formula gives its stored result, and a date gives text in ISO 8601.",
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
