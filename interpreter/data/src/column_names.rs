//! The names of all columns of a dataset, for rewards that take columns by name.

use std::collections::BTreeSet;

use rlhf_graph::Data;
use serde_json::{Map, Value as Json};

use crate::{Row, media};

/// Names beyond this many are not recorded: rows may use ids as keys.
const MAX_NAMES: usize = 1024;

/// The columns that any row so far has had.
#[derive(Clone, Debug, Default)]
pub struct ColumnNames {
    pub all: BTreeSet<String>,
    /// Each file's path, with the columns of its own rows.
    files: Vec<(String, BTreeSet<String>)>,
}

impl ColumnNames {
    /// Records the columns of the next row of `data`.
    ///
    /// A column is also recorded under its aliases: the name to which a setting maps it, and its lower-case name.
    /// Columns of media are left out, unless the program reads them as images.
    pub fn add(&mut self, data: &Data, row: &Row) {
        // Rows arrive file by file, so this row belongs to the last entry or starts a new one.
        let path = row.file(&data.path);
        let (path, mut in_file) =
            self.files.pop_if(|(last, _)| last == path).unwrap_or_else(|| (path.into(), BTreeSet::new()));

        for (name, cell) in &row.object {
            if in_file.len() < MAX_NAMES
                && !in_file.contains(name)
                && (!media::has_media(name, cell) || row.image_columns(data).contains(&name.as_str()))
            {
                let aliases =
                    crate::mapped_columns(data).filter(|column| column.source == *name).map(|column| &column.name);
                for name in aliases.chain([name]).chain(&crate::headers::parameter_name(name)) {
                    in_file.insert(name.clone());
                    self.all.insert(name.clone());
                }
            }
        }

        self.files.push((path, in_file));
    }

    /// The sets of columns, each with a label for messages. First come all columns, under the dataset's `name`. Then
    /// comes each file that lacks some of them, under its path.
    pub fn by_source<'a>(&'a self, name: &'a str) -> impl Iterator<Item = (&'a str, &'a BTreeSet<String>)> {
        let lacking = self.files.iter().filter(|(_, names)| names.len() < self.all.len());
        [(name, &self.all)].into_iter().chain(lacking.map(|(path, names)| (&**path, names)))
    }

    /// Adds null for the columns that a row lacks, as `datasets` does.
    pub fn filled(&self, mut cells: Map<String, Json>) -> Map<String, Json> {
        for name in &self.all {
            cells.entry(name).or_insert(Json::Null);
        }
        cells
    }
}
