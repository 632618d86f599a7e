//! Column names match in any letter case, and with spaces around them.

use rlhf_graph::Data;
use serde_json::{Map, Value as Json};

use crate::conversation::{TEMPLATE_VARIABLES, implicit_columns, parse_container};

pub(crate) fn is_same_name(header: &str, name: &str) -> bool {
    let header = header.trim_ascii();
    header.len() == name.len()
        && (header.eq_ignore_ascii_case(name) || !name.is_ascii() && header.to_lowercase() == name.to_lowercase())
}

/// Whether the program reads a column of the file by exactly this name.
pub(crate) fn is_declared(data: &Data, name: &str) -> bool {
    data.columns.iter().any(|column| column.source == name)
}

/// The program's spelling of a column of the file. For the header `Meta`, it is `meta` if the program declares `meta`
/// or a nested field such as `meta.answer`. An exact match takes precedence.
pub(crate) fn declared_spelling<'d>(data: &'d Data, header: &str) -> Option<&'d str> {
    let names = || {
        let sources = data.columns.iter().map(|column| column.source.as_str());
        let roots = sources.clone().filter_map(|source| Some(source.split_once('.')?.0));
        sources.chain(roots).chain(implicit_columns(data).iter().copied())
    };
    names().find(|name| *name == header).or_else(|| names().find(|name| is_same_name(header, name)))
}

/// Renames a row's columns to the program's spelling, keeping their order: `Prompt` becomes `prompt`. A column keeps
/// its name if the row already has another one with the new name.
pub(crate) fn respell(data: &Data, row: &mut Map<String, Json>) {
    // Fast path: if all names on both sides are lower-case and without spaces, there is nothing to rename.
    let is_lowercase = |name: &str| name.bytes().all(|byte| byte.is_ascii_graphic() && !byte.is_ascii_uppercase());
    if row.keys().chain(data.columns.iter().map(|column| &column.source)).all(|name| is_lowercase(name)) {
        return;
    }

    let changes = row.keys().enumerate().filter_map(|(index, header)| {
        let name = declared_spelling(data, header).filter(|name| name != header)?;
        Some((index, header.clone(), name))
    });
    for (index, header, name) in Vec::from_iter(changes) {
        // A column `Tools` of ordinary text is not the template's variable `tools`.
        let is_other_text = TEMPLATE_VARIABLES.contains(&name)
            && row[&header].as_str().is_some_and(|text| parse_container(text).is_none())
            && !is_declared(data, name);
        if !row.contains_key(name)
            && !is_other_text
            && let Some(cell) = row.shift_remove(&header)
        {
            row.shift_insert(index, name.into(), cell);
        }
    }
}

/// The lower-case alias under which a reward's parameter gets a column such as `Answer`.
pub fn parameter_name(header: &str) -> Option<String> {
    Some(header.trim_ascii().to_lowercase()).filter(|name| name != header)
}

/// Whether a function with these parameters takes a column.
pub fn is_parameter(column: &str, parameters: &[String]) -> bool {
    let respelled = parameter_name(column);
    parameters.iter().any(|parameter| parameter == column || Some(parameter) == respelled.as_ref())
}
