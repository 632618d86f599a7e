//! The parts of a workbook that give no values: other sheets, images, error cells, and formulas without a result.

use std::path::Path;

use calamine::{DataRef, XlsxError};
use rlhf_graph::Data;
use rlhf_graph::diag::Diagnostic;
use rlhf_graph::display::number;

use super::archive::{self, SAVE_AGAIN, Workbook};
use crate::formats::decoder_thread;
use crate::unread_parts::{listed, warning};

/// D339 for each kind of unread part. Only the first `rows` below the header are searched. A damaged file is left to the reader.
pub(crate) fn check(data: &Data, path: &Path, rows: usize) -> Vec<Diagnostic> {
    let search = || {
        let mut workbook = archive::open(data, path)?;
        let sheets = workbook.candidate_sheets(data)?;
        let [sheet, others @ ..] = &sheets[..] else { return Ok(vec![]) };
        let file = &data.path;

        let mut warnings = vec![];
        if !others.is_empty() {
            let message = format!("only the sheet `{sheet}` of `{file}` is read, not {}", listed(others));
            let is_from_command_line = data.path_span == data.span;
            let help = if is_from_command_line {
                format!("choose one, as in `{}=\"{file}:{sheet}\"`", data.name)
            } else {
                format!("choose one, as in `xlsx({file:?}, sheet: {sheet:?})`")
            };
            warnings.push(warning(data, message, &help));
        }
        if workbook.images > 0 {
            let message =
                format!("`{file}` has {}, which the model does not see", number::count(workbook.images, "image"));
            warnings.push(warning(data, message, "save images as files, and write their paths into a column `image`"));
        }
        warnings.extend(first_cell_without_value(data, &mut workbook, sheet, rows).ok().flatten());
        Ok(warnings)
    };
    decoder_thread::run(data, SAVE_AGAIN, search).unwrap_or_default()
}

fn first_cell_without_value(
    data: &Data,
    workbook: &mut Workbook,
    sheet: &str,
    rows: usize,
) -> Result<Option<Diagnostic>, XlsxError> {
    let mut cells = workbook.sheets.worksheet_cells_reader(sheet)?;
    let mut first_row = None;
    while let Some(cell) = cells.next_cell_with_formula_metadata()? {
        let (row, column) = cell.pos;
        let header_row = *first_row.get_or_insert(row);
        if row.saturating_sub(header_row) as usize > rows {
            break;
        }

        let (content, help) = match cell.value {
            DataRef::Error(error) => (format!("the error `{error}`"), "correct or clear it, and any other such cell"),
            DataRef::Empty if cell.formula.is_some() => (
                "a formula without a stored result".into(),
                "open the workbook in a spreadsheet program and save it, which computes its formulas",
            ),
            _ => continue,
        };
        let place = format!("cell {}{} of `{}`", column_letters(column), u64::from(row) + 1, data.path);
        return Ok(Some(warning(data, format!("{place} has {content}, and is read as empty"), help)));
    }
    Ok(None)
}

/// `A` for 0, `AA` for 26.
fn column_letters(column: u32) -> String {
    let mut letters = (column / 26).checked_sub(1).map(column_letters).unwrap_or_default();
    letters.push(char::from(b'A' + (column % 26) as u8));
    letters
}
