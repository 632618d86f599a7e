//! The source of each row: its `data_source`, or else its file.

use std::collections::HashMap;
use std::path::Path;
use std::sync::LazyLock;

use indexmap::IndexMap;
use regex::Regex;
use rlhf_base::secrets;
use rlhf_graph::display::abridged;
use rlhf_graph::{DATA_SOURCE, Data, DataFormat};
use rlhf_text::as_text;

use crate::reading::is_blank;
use crate::{DataFile, Row};

/// Sources that are told apart. All later ones count as [`OTHERS`], so that a row's source fits in a byte.
const MAX_SOURCES: usize = 255;
const OTHERS: &str = "(all further sources)";
const MAX_NAME_CHARS: usize = 200;

/// The number of a shard, as in `train-00003-of-00012`, `part-7` and `0003`.
static SHARD: LazyLock<Regex> = LazyLock::new(|| {
    Regex::new(r"(part|shard|chunk)[-_]?\d[^/]*$|(^|[-_/])0\d\d+(-of-\d[^/]*)?$").expect("the pattern is a constant")
});

/// The sources of a dataset's rows.
#[derive(Clone, Debug, Default)]
pub struct RowSources {
    /// Each name as it is written, and as it is shown.
    names: IndexMap<String, String>,
    of_rows: Vec<u8>,
}

impl RowSources {
    /// The number of sources.
    pub fn count(&self) -> usize {
        self.names.len()
    }

    /// The source of a row; `None` if all rows have the same.
    pub fn of(&self, row: usize) -> Option<&str> {
        let source = self.of_rows.get(row).filter(|_| self.count() > 1)?;
        Some(&self.names[usize::from(*source)])
    }

    /// Draws `size` of the `candidates`, ascending: one of each source, and the others in proportion. Distinct rows come before copies.
    ///
    /// The `digests` serve as random numbers, so the sample depends on neither a seed nor the order of the rows.
    pub fn sample(&self, candidates: impl Iterator<Item = usize>, digests: &[u64], size: usize) -> Vec<usize> {
        let mut copies = HashMap::<(u8, u64), usize>::new();
        let mut by_source = vec![vec![]; self.count()];
        for row in candidates {
            let source = self.of_rows[row];
            let copy = copies.entry((source, digests[row])).or_default();
            by_source[usize::from(source)].push((*copy, digests[row], row));
            *copy += 1;
        }

        let mut by_quantile = vec![];
        for mut rows in by_source {
            rows.sort_unstable();
            let distinct = rows.partition_point(|(copy, ..)| *copy == 0) as f64;
            let ranked = rows.iter().enumerate();
            by_quantile.extend(ranked.map(|(rank, (_, digest, row))| (rank as f64 / distinct, *digest, *row)));
        }
        by_quantile.sort_by(|a, b| a.0.total_cmp(&b.0).then(a.1.cmp(&b.1)));

        let mut sample = Vec::from_iter(by_quantile.into_iter().take(size).map(|(.., row)| row));
        sample.sort_unstable();
        sample
    }

    /// The sources of a mixture, given the name and the number of rows of each task.
    pub(crate) fn of_tasks<'t>(tasks: impl Iterator<Item = (&'t str, usize)>) -> RowSources {
        let mut sources = RowSources::default();
        for (index, (name, rows)) in tasks.enumerate() {
            sources.names.insert(name.into(), name.into());
            sources.of_rows.extend(std::iter::repeat_n(index as u8, rows));
        }
        sources
    }

    /// Adds the next row, which is in the `file` of that name.
    pub(crate) fn add(&mut self, data: &Data, file: &str, row: &Row) {
        let declared = data.columns.iter().find(|column| column.name == DATA_SOURCE);
        let cell = row.object.get(declared.map_or(DATA_SOURCE, |column| &column.source));
        let written = cell.filter(|cell| !is_blank(cell)).and_then(as_text::text);
        let name = written.as_deref().unwrap_or(file);

        let index = self.names.get_index_of(name).unwrap_or_else(|| {
            let name = if self.count() < MAX_SOURCES { name } else { OTHERS };
            self.names.entry(name.into()).or_insert_with(|| abridged(&secrets::mask(name), MAX_NAME_CHARS));
            self.count() - 1
        });
        self.of_rows.push(index as u8);
    }
}

/// The name of each file as a source: its path below the common folder, without its extension. Shards share a name.
pub(crate) fn file_names(data: &Data, files: &[DataFile]) -> Vec<String> {
    if data.format == DataFormat::Hf || files.len() == 1 {
        return vec![data.name.clone(); files.len()];
    }

    let paths = Vec::from_iter(files.iter().map(|file| std::path::absolute(&file.path).unwrap_or(file.path.clone())));
    let mut folders = paths.iter().take(1).flat_map(|path| path.ancestors().skip(1));
    let common = folders.find(|folder| paths.iter().all(|path| path.starts_with(folder))).unwrap_or(Path::new(""));
    let stems = paths.iter().map(|path| path.strip_prefix(common).unwrap_or(path).with_extension(""));
    // A compressed file has two extensions.
    let stems = stems.map(|stem| match DataFormat::of_path(&stem.to_string_lossy()) {
        Some(_) => stem.with_extension(""),
        None => stem,
    });
    let names = stems.map(|stem| SHARD.replace(&stem.to_string_lossy(), "$1").into_owned());
    names.map(|name| if name.is_empty() { data.name.clone() } else { name }).collect()
}
