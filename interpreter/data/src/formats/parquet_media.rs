//! Finds the columns of a Parquet file that hold media, without decoding them.
//!
//! Each row gets a small stand-in cell for such a column, so that the check for unread media (D326) sees it. A leaf is
//! a column of primitive values; a nested column has several leaves.

use parquet::column::reader::ColumnReader;
use parquet::errors::Result;
use parquet::file::reader::FileReader;
use parquet::schema::types::{ColumnDescriptor, SchemaDescriptor};
use rlhf_image::Format;
use serde_json::{Map, Value as Json};

use crate::media::{has_media, is_media_column};
use crate::media_value::{self, MediaValue};

/// Rows of a column that are judged by their values.
const SAMPLED_ROWS: usize = 64;

/// The stand-in for media in a row.
const UNDECODED: &str = "data:image/undecoded";

/// A stand-in cell for each column with media, except those that are `read` anyway.
pub(super) fn stand_ins(file: &dyn FileReader, read: &[&str]) -> Map<String, Json> {
    let mut cells = Map::new();
    for (index, leaf) in file.metadata().file_metadata().schema_descr().columns().iter().enumerate() {
        let name = &leaf.path().parts()[0];
        // Damage in a column that is not read does not matter.
        if !read.contains(&name.as_str())
            && !cells.contains_key(name)
            && let Ok(Some(cell)) = stand_in(file, index)
        {
            cells.insert(name.clone(), cell);
        }
    }
    cells
}

/// A stand-in cell for a leaf column with media, judged by its first row group that is not all null.
fn stand_in(file: &dyn FileReader, leaf_index: usize) -> Result<Option<Json>> {
    let schema = file.metadata().file_metadata().schema_descr();
    let leaf = schema.column(leaf_index);
    let name = &leaf.path().parts()[0];
    let is_null_type = leaf.logical_type_ref() == Some(&parquet::basic::LogicalType::Unknown);
    if is_null_type {
        return Ok(None);
    }

    let first_group = file.metadata().row_groups().iter().map(|group| group.column(leaf_index)).position(|chunk| {
        chunk.statistics().and_then(|statistics| statistics.null_count_opt()) != Some(chunk.num_values() as u64)
    });
    let Some(group) = first_group else { return Ok(None) };
    if is_in_media_feature(schema, &leaf) {
        return Ok(Some(UNDECODED.into()));
    }

    let ColumnReader::ByteArrayColumnReader(mut column) = file.get_row_group(group)?.get_column_reader(leaf_index)?
    else {
        // Only its name tells a list of pixels or sound samples from other numbers.
        let is_list = leaf.max_rep_level() > 0;
        return Ok((is_media_column(name) && is_list).then(|| UNDECODED.into()));
    };
    let mut values = vec![];
    while values.is_empty() {
        let (records, ..) = column.read_records(SAMPLED_ROWS, Some(&mut vec![]), Some(&mut vec![]), &mut values)?;
        if records == 0 {
            break;
        }
    }

    Ok(values.iter().find_map(|value| {
        if Format::of(value.data()).is_some() {
            return Some(Json::from(UNDECODED));
        }
        let Ok(text) = value.as_utf8().map(Json::from) else {
            return is_media_column(name).then(|| UNDECODED.into());
        };
        match media_value::find(&text) {
            Some(MediaValue::File(file)) => Some(file.into()),
            Some(MediaValue::Embedded) => Some(UNDECODED.into()),
            None => has_media(name, &text).then(|| UNDECODED.into()),
        }
    }))
}

/// Whether a leaf is in a struct of `bytes` and `path`, as which `datasets` stores its features `Image`, `Audio` and `Video`.
fn is_in_media_feature(schema: &SchemaDescriptor, leaf: &ColumnDescriptor) -> bool {
    let [parent @ .., _] = leaf.path().parts() else { return false };
    let fields = schema.columns().iter().filter(|other| other.path().parts().starts_with(parent));
    matches!(Vec::from_iter(fields.map(|field| field.name()))[..], ["bytes", "path"] | ["path", "bytes"])
}
