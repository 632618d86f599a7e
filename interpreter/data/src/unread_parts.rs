//! D339: parts of a workbook or of a dataset's folder that give no rows or values.

use rlhf_graph::diag::{Code, Diagnostic};
use rlhf_graph::{Data, DataFormat};

use crate::formats::xlsx;
use crate::{DataFile, Extent};

/// Names that a message lists at most.
const MAX_LISTED: usize = 8;

/// The warnings about the first workbook among `parts` that has any, and about the `unread_files` of a split.
pub fn check(data: &Data, parts: &[DataFile], unread_files: &[String], extent: Extent) -> Vec<Diagnostic> {
    let workbooks = parts.iter().filter(|part| part.data.format == DataFormat::Xlsx);
    let mut by_workbook = workbooks.map(|part| xlsx::unread::check(&part.data, &part.path, extent.rows()));
    let mut warnings = by_workbook.find(|warnings| !warnings.is_empty()).unwrap_or_default();

    if !unread_files.is_empty() {
        let message = format!("`{}` is read without {}", data.path, listed(unread_files));
        let help = "a split has one format; to read files of several, name them in a list or by a glob";
        warnings.push(warning(data, message, help));
    }
    warnings
}

pub(crate) fn warning(data: &Data, message: String, help: &str) -> Diagnostic {
    Diagnostic::warning(Code::UnreadPart, data.path_span, message).help(help)
}

pub(crate) fn listed(names: &[String]) -> String {
    let (shown, rest) = names.split_at(names.len().min(MAX_LISTED));
    let shown = format!("`{}`", shown.join("`, `"));
    if rest.is_empty() { shown } else { format!("{shown} and {} more", rest.len()) }
}
