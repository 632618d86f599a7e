//! Chooses a workbook's sheet, and streams its lines.

use std::fs::File;
use std::io::BufReader;

use calamine::{Reader, SheetType, SheetVisible, XlsxCellReader};
use rlhf_graph::Data;
use serde_json::Value as Json;

use super::archive::{SAVE_AS_CSV, Workbook, damaged};
use super::{Result, value};
use crate::MAX_ROW_BYTES;
use crate::read_error::ReadError;
use crate::unread_parts::listed;

/// Excel's limit.
const MAX_COLUMNS: usize = 16_384;

/// A line of a sheet that has values.
pub struct Line {
    /// The number that a spreadsheet program shows.
    pub number: usize,
    /// The values with their columns, from 0.
    pub cells: Vec<(u32, Json)>,
}

pub struct Lines<'a> {
    data: &'a Data,
    cells: XlsxCellReader<'a, BufReader<File>>,
    /// The line that is being read; `None` after the last.
    current: Option<Line>,
}

impl Workbook {
    /// The declared sheet, or else all sheets with values, hidden ones last. The reader takes the first of them.
    pub fn candidate_sheets(&mut self, data: &Data) -> Result<Vec<String>> {
        let mut sheets = self.sheets.sheets_metadata().to_vec();
        sheets.retain(|sheet| sheet.typ == SheetType::WorkSheet);
        sheets.sort_by_key(|sheet| sheet.visible != SheetVisible::Visible);
        let mut names = Vec::from_iter(sheets.into_iter().map(|sheet| sheet.name));

        if let Some(declared) = &data.split {
            let name = names.iter().find(|name| name.to_lowercase() == declared.to_lowercase()).ok_or_else(|| {
                let message = format!("`{}` has no sheet `{declared}`", data.path);
                ReadError::new(data, message, format!("it has {}", listed(&names)))
            })?;
            return Ok(vec![name.clone()]);
        }

        // A damaged sheet stays, and is reported if it is read.
        names.retain(|name| !matches!(self.lines(data, name).and_then(|mut lines| lines.next_line()), Ok(None)));
        Ok(names)
    }

    pub fn lines<'a>(&'a mut self, data: &'a Data, sheet: &str) -> Result<Lines<'a>> {
        let cells = self.sheets.worksheet_cells_reader(sheet).map_err(|error| damaged(data, error))?;
        Ok(Lines { data, cells, current: Some(Line { number: 0, cells: vec![] }) })
    }
}

impl Line {
    fn is_blank(&self) -> bool {
        self.cells.iter().all(|(_, value)| value.as_str().is_some_and(|text| text.trim().is_empty()))
    }
}

impl Lines<'_> {
    /// The next line that is not blank.
    pub fn next_line(&mut self) -> Result<Option<Line>> {
        let Some(mut line) = self.current.take() else { return Ok(None) };
        let mut bytes = 0;

        while let Some(cell) = self.cells.next_cell().map_err(|error| damaged(self.data, error))? {
            let Some(value) = value::of(cell.get_value()) else { continue };
            let (row, column) = cell.get_position();
            let number = row as usize + 1;

            // Many cells may refer to one long text.
            bytes += value.as_str().map_or(0, str::len) as u64;
            if bytes > MAX_ROW_BYTES || line.cells.len() > MAX_COLUMNS {
                let message = format!("line {number} of `{}` is too large for a workbook", self.data.path);
                return Err(ReadError::new(self.data, message, SAVE_AS_CSV));
            }

            if number == line.number {
                line.cells.push((column, value));
                continue;
            }
            let finished = std::mem::replace(&mut line, Line { number, cells: vec![(column, value)] });
            if !finished.is_blank() {
                self.current = Some(line);
                return Ok(Some(finished));
            }
        }
        Ok(Some(line).filter(|line| !line.is_blank()))
    }
}
