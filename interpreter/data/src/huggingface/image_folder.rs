//! The rows of an `ImageFolder` of `datasets`: those of its `metadata.*` files, or else one per image, labelled by its folder.

use std::collections::BTreeMap;
use std::path::Path;

use rlhf_graph::{Data, Elem};
use serde_json::{Map, Value as Json};

use crate::media_value::{self, MediaValue, is_image_file};
use crate::read_error::ReadError;
use crate::{Row, Sink, coerce, files};

const METADATA_FILES: [&str; 3] = ["metadata.csv", "metadata.jsonl", "metadata.parquet"];

pub(crate) fn is_metadata(path: &str) -> bool {
    METADATA_FILES
        .iter()
        .filter_map(|name| path.strip_suffix(name))
        .any(|folder| folder.is_empty() || folder.ends_with('/'))
}

/// In a row of a metadata file, renames `file_name` to `image`, `file_names` to `images`, and `X_file_name(s)` to `X`.
pub(crate) fn name_images(data: &Data, row: &mut Map<String, Json>) {
    if is_metadata(&data.path) {
        rename_fields(data, row, "");
    }
}

/// Feeds a row for each image of a folder without metadata. Returns whether the sink took all.
pub(crate) fn read(data: &Data, root: &Path, sink: &mut dyn Sink) -> Result<bool, Box<ReadError>> {
    let split = files::split_files(data, root)
        .map_err(|error| ReadError::new(data, error.message, error.help.unwrap_or_default()))?;
    if !split.tables.is_empty() {
        return Err(ReadError::new(
            data,
            format!("`{}` is a dataset, not one file", data.path),
            "name one of its files",
        ));
    }

    let classes = Vec::from_iter(split.classes.keys().map(String::as_str));
    let is_label_text =
        data.columns.iter().any(|column| column.source == "label" && matches!(column.elem, Elem::Text | Elem::Chat));
    for (number, image) in (1..).zip(&split.images) {
        if sink.full() {
            return Ok(false);
        }

        let mut object = Map::from_iter([("image".into(), image.as_str().into())]);
        if let Ok(index) = classes.binary_search(&class_of(image)) {
            object.insert("label".into(), if is_label_text { classes[index].into() } else { index.into() });
        }
        coerce::fit(data, &mut object, None);
        sink.take(Row::new(number, None, object), None);
    }
    Ok(true)
}

/// Maps each class, the name of an image's folder, to one example image. The map is empty if there is only one class or
/// if the images are at different depths, since the folders are then not labels.
pub(super) fn classes(images: &[&str]) -> BTreeMap<String, String> {
    let depth = |path: &str| path.matches('/').count();
    let mut classes = BTreeMap::new();
    classes.extend(images.iter().map(|image| (class_of(image).to_string(), image.to_string())));
    if classes.len() == 1 || images.iter().any(|image| depth(image) != depth(images[0])) {
        classes.clear();
    }
    classes
}

fn class_of(image: &str) -> &str {
    image.rsplit('/').nth(1).unwrap_or_default()
}

/// `prefix` is the path of the fields within their row, such as `scan.`.
fn rename_fields(data: &Data, fields: &mut Map<String, Json>, prefix: &str) {
    for key in Vec::from_iter(fields.keys().cloned()) {
        let path = format!("{prefix}{key}");
        let Some(name) = image_column(&key) else {
            rename_within(data, &mut fields[&key], &path);
            continue;
        };

        let cell = &fields[&key];
        let is_empty = cell.is_null() || *cell == "" || cell.as_array().is_some_and(Vec::is_empty);
        let is_image = matches!(media_value::find(cell), Some(MediaValue::File(file)) if is_image_file(file));
        let is_name_taken = fields.get(name).is_some_and(|cell| !cell.is_null());
        let declared = data.columns.iter().find(|column| column.source == path);
        if !(is_image || is_empty) || is_name_taken || declared.is_some_and(|column| column.elem.is_image()) {
            continue;
        }

        fields.insert(name.into(), with_forward_slashes(cell));
        // A program or a reward may still ask for the file's name.
        if declared.is_none() && !(data.options.reads_all_columns && prefix.is_empty()) {
            fields.shift_remove(&key);
        }
    }
}

fn rename_within(data: &Data, cell: &mut Json, path: &str) {
    match cell {
        Json::Object(fields) => rename_fields(data, fields, &format!("{path}.")),
        Json::Array(items) => {
            for (index, item) in items.iter_mut().enumerate() {
                rename_within(data, item, &format!("{path}.{index}"));
            }
        }
        _ => {}
    }
}

fn image_column(key: &str) -> Option<&str> {
    match key {
        "file_name" => Some("image"),
        "file_names" => Some("images"),
        _ => key.strip_suffix("_file_name").or(key.strip_suffix("_file_names")),
    }
}

fn with_forward_slashes(cell: &Json) -> Json {
    match cell {
        Json::String(path) if !path.starts_with('[') => path.replace('\\', "/").into(),
        Json::Array(paths) => paths.iter().map(with_forward_slashes).collect(),
        other => other.clone(),
    }
}
