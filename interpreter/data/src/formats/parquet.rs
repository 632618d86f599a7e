//! Parquet reader: decodes only the declared columns, one page of each at a time.

use std::fs::File;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;

use parquet::basic::{ConvertedType, Repetition};
use parquet::errors::ParquetError;
use parquet::file::reader::{FileReader, SerializedFileReader};
use parquet::record::Field;
use parquet::record::reader::RowIter;
use parquet::schema::types::{SchemaDescriptor, Type, TypePtr};
use rlhf_graph::{Data, Elem};
use rlhf_text::big_integers;
use serde_json::{Map, Value as Json};

use super::jsonl;
use crate::conversation::implicit_columns;
use crate::images::{self, is_image_column};
use crate::media::is_media_column;
use crate::read_error::ReadError;
use crate::{Row, Sink, coerce, for_rewards, path, trl_forms};

const HELP: &str = "`pyarrow.parquet.read_table(path)` checks whether the file is intact";

/// Values of a column that are decoded at a time. Each may be an image.
const BATCH_VALUES: usize = 64;

/// Name of the decoding thread. The decoder may panic on a damaged file; such a panic becomes a diagnostic.
pub const DECODER: &str = "parquet";

/// Feeds rows to `sink` until it is full. Returns whether the file was read to its end.
pub(crate) fn read(data: &Data, path: &Path, sink: &mut (dyn Sink + Send)) -> Result<bool, Box<ReadError>> {
    let decode = || catch_unwind(AssertUnwindSafe(|| decode(data, path, sink)));
    let decoded = std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().name(DECODER.into());
        // Panics are caught inside the thread.
        let running = thread.spawn_scoped(scope, decode);
        running.map(|thread| thread.join().unwrap_or_else(Err))
    });
    match decoded {
        Ok(Ok(read)) => read,
        Ok(Err(_)) => {
            let message = format!("`{}` is damaged and cannot be decoded", data.path);
            Err(ReadError::new(data, message, HELP))
        }
        Err(error) => Err(jsonl::not_opened(data, &error)),
    }
}

fn decode(data: &Data, path: &Path, sink: &mut dyn Sink) -> Result<bool, Box<ReadError>> {
    let file = File::open(path).map_err(|e| jsonl::not_opened(data, &e))?;
    let reader = SerializedFileReader::new(file).map_err(|e| failed(data, &e))?;
    let schema = reader.metadata().file_metadata().schema();
    let fields = schema.get_fields();
    let paths: Vec<&str> = data.columns.iter().map(|c| c.source.as_str()).collect();
    let all =
        fields.iter().map(|field| field.name()).filter(|name| data.options.reads_all_columns && !is_media_column(name));
    let read =
        [&paths[..], &Vec::from_iter(all), &implicit_columns(data), trl_forms::other_columns(data), for_rewards(data)]
            .concat();
    let wanted = needed(fields, &read).map_err(|e| failed(data, &e))?;
    let there = |path: &&str| reaches(fields, path);
    let (there, lacking): (Vec<&str>, Vec<&str>) = paths.into_iter().partition(there);
    // The file's column names, for the message about a missing column.
    let mut names = if lacking.is_empty() { Map::new() } else { outline(fields) };
    // Media are not decoded, but the checks must know of them.
    for chunk in reader.metadata().row_groups().iter().flat_map(|group| group.columns()) {
        let name = &chunk.column_path().parts()[0];
        let nulls = chunk.statistics().and_then(|statistics| statistics.null_count_opt());
        let has_type = chunk.column_descr().logical_type_ref() != Some(&parquet::basic::LogicalType::Unknown);
        if is_media_column(name) && has_type && nulls != Some(chunk.num_values() as u64) {
            names.insert(name.clone(), true.into());
        }
    }
    let encoded = json_fields(data, reader.metadata().file_metadata().schema_descr());
    let mut count = 0;
    let mut take = |mut cells: Map<String, Json>| {
        count += 1;
        for path in &encoded {
            if let Some(cell) = cells.get_mut(&path[0]) {
                decode_json(cell, &path[1..]);
            }
        }
        let mut object = names.clone();
        object.extend(cells);
        coerce::fit(data, &mut object, None);
        // A field of a null struct is null.
        for path in &there {
            object.entry(*path).or_insert(Json::Null);
        }
        sink.take(Row::new(count, None, object), None);
        sink.full()
    };
    if wanted.is_empty() {
        let rows = reader.metadata().file_metadata().num_rows();
        return Ok(!(0..rows).any(|_| take(Map::new())));
    }
    let projection = Type::group_type_builder(schema.name()).with_fields(wanted);
    let projection = projection.build().map_err(|e| failed(data, &e))?;
    let mut rows =
        RowIter::from_file(Some(projection), &reader).map_err(|e| failed(data, &e))?.with_batch_size(BATCH_VALUES);
    let cell = |(name, cell): (String, Field)| {
        let value = json(&cell, if is_image_column(data, &name) { images::from_bytes } else { |bytes| bytes.into() });
        (name, value)
    };
    while let Some(row) = rows.next() {
        let cells = row.map_err(|e| failed(data, &e))?.into_columns().into_iter();
        if take(cells.map(cell).collect()) {
            return Ok(rows.next().is_none());
        }
    }
    Ok(true)
}

/// Paths of the fields with Parquet's JSON type, which `datasets` decodes. One that is read as text stays encoded.
fn json_fields(data: &Data, schema: &SchemaDescriptor) -> Vec<Vec<String>> {
    let is_text = |path: &str| {
        let mut columns = data.columns.iter();
        columns.any(|c| c.source == path && matches!(c.elem, Elem::Text | Elem::TextList))
    };
    let leaves = schema.columns().iter().filter(|leaf| leaf.converted_type() == ConvertedType::JSON);
    let paths = leaves.map(|leaf| leaf.path().parts().to_vec());
    paths.filter(|path| !is_text(&path.join("."))).collect()
}

/// Parses the JSON strings at a schema path, in which a list takes two components.
fn decode_json(cell: &mut Json, path: &[String]) {
    match (cell, path) {
        (Json::Array(items), [_, _, rest @ ..]) => {
            items.iter_mut().for_each(|item| decode_json(item, rest));
        }
        (Json::Object(fields), [name, rest @ ..]) => {
            if let Some(field) = fields.get_mut(name) {
                decode_json(field, rest);
            }
        }
        (cell, []) => {
            let parse = |text| big_integers::from_json(text).ok();
            if let Some(parsed) = cell.as_str().and_then(parse) {
                *cell = parsed;
            }
        }
        _ => {}
    }
}

/// Projects the schema onto `paths`, dropping the nested fields that none of them needs.
fn needed(fields: &[TypePtr], paths: &[&str]) -> Result<Vec<TypePtr>, ParquetError> {
    let mut needed = vec![];
    for field in fields {
        let below = paths.iter().filter_map(|path| path::below(path, field.name()));
        let below: Vec<&str> = below.collect();
        if below.is_empty() {
            continue;
        }
        if below.contains(&"") || !is_struct(field) {
            needed.push(field.clone());
            continue;
        }
        let inner = self::needed(field.get_fields(), &below)?;
        if !inner.is_empty() {
            let group = Type::group_type_builder(field.name())
                .with_repetition(field.get_basic_info().repetition())
                .with_fields(inner);
            needed.push(group.build()?.into());
        }
    }
    Ok(needed)
}

/// Whether a path may lead to a field. The schema knows neither the lengths of lists nor the contents of strings.
fn reaches(fields: &[TypePtr], path: &str) -> bool {
    fields.iter().any(|field| match path::below(path, field.name()) {
        None => false,
        Some("") => true,
        Some(rest) => !is_struct(field) || reaches(field.get_fields(), rest),
    })
}

fn is_struct(field: &TypePtr) -> bool {
    let info = field.get_basic_info();
    field.is_group() && info.converted_type() == ConvertedType::NONE && info.repetition() != Repetition::REPEATED
}

/// An object with the schema's nested field names and null values.
fn outline(fields: &[TypePtr]) -> Map<String, Json> {
    let cell = |field: &TypePtr| {
        if is_struct(field) { Json::Object(outline(field.get_fields())) } else { Json::Null }
    };
    let cells = fields.iter().map(|field| (field.name().to_string(), cell(field)));
    cells.collect()
}

fn failed(data: &Data, error: &ParquetError) -> Box<ReadError> {
    let problem = error.to_string();
    let problem = problem.rsplit("Parquet error: ").next().unwrap_or(&problem);
    let problem = problem.lines().next().unwrap_or_default();
    let message = format!("`{}` is not a parquet file that can be read: {problem}", data.path);
    ReadError::new(data, message, HELP)
}

/// Converts a cell to JSON. Non-finite numbers are null, bytes are a string if they are UTF-8, dates and times are strings.
/// `binary` converts other bytes.
fn json(field: &Field, binary: fn(&[u8]) -> Json) -> Json {
    let json = |field| json(field, binary);
    match field {
        Field::Null => Json::Null,
        Field::Bool(b) => Json::Bool(*b),
        Field::Byte(n) => Json::from(*n),
        Field::Short(n) => Json::from(*n),
        Field::Int(n) => Json::from(*n),
        Field::Long(n) => Json::from(*n),
        Field::UByte(n) => Json::from(*n),
        Field::UShort(n) => Json::from(*n),
        Field::UInt(n) => Json::from(*n),
        Field::ULong(n) => Json::from(*n),
        Field::Float16(n) => Json::from(f64::from(*n)),
        Field::Float(n) => Json::from(f64::from(*n)),
        Field::Double(n) => Json::from(*n),
        // A string keeps all digits.
        Field::Decimal(_) => Json::String(field.to_string()),
        Field::Str(s) => Json::String(s.clone()),
        Field::Bytes(bytes) => match std::str::from_utf8(bytes.data()) {
            Ok(text) => Json::String(text.into()),
            Err(_) => binary(bytes.data()),
        },
        Field::Date(_)
        | Field::TimeMillis(_)
        | Field::TimeMicros(_)
        | Field::TimestampMillis(_)
        | Field::TimestampMicros(_) => Json::String(field.to_string()),
        Field::Group(row) => {
            let cells = row.get_column_iter();
            cells.map(|(name, cell)| (name, json(cell))).collect()
        }
        Field::ListInternal(list) => list.elements().iter().map(json).collect(),
        Field::MapInternal(map) => {
            let entries = map.entries().iter();
            let entries = entries.map(|(key, value)| {
                let key = json(key);
                let name = key.as_str().map_or_else(|| key.to_string(), str::to_string);
                (name, json(value))
            });
            Json::Object(entries.collect())
        }
    }
}
