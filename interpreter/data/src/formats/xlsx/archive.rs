//! Opens a workbook, after judging its kind and size from the directory of its zip archive.

use std::fmt::Display;
use std::fs::File;
use std::io::BufReader;
use std::path::Path;

use calamine::{Reader, Xlsx};
use rlhf_graph::Data;
use rlhf_graph::display::number;
use zip::ZipArchive;

use super::Result;
use crate::formats::jsonl;
use crate::read_error::ReadError;

pub const SAVE_AGAIN: &str =
    "open it in a spreadsheet program, and save it as .xlsx without a password, or as CSV (UTF-8)";
pub const SAVE_AS_CSV: &str = "save the sheet as CSV (UTF-8), which may have any size";

/// Unpacked bytes of a sheet, which is streamed.
const MAX_SHEET_BYTES: u64 = 512_000_000;
/// Unpacked bytes of the texts of all sheets, which are held in memory.
const MAX_STRINGS_BYTES: u64 = 256_000_000;
/// Unpacked bytes of styles and the like, which take many times their size in memory.
const MAX_SETTINGS_BYTES: u64 = 16_000_000;
/// The highest accepted compression ratio of a zip entry above `MAX_SETTINGS_BYTES`. Real sheets shrink to about a
/// tenth.
const MAX_RATIO: u64 = 300;

pub struct Workbook {
    pub sheets: Xlsx<BufReader<File>>,
    /// The number of embedded images.
    pub images: usize,
}

/// D300 for another kind of file, and for a workbook that is damaged or too large.
pub fn open(data: &Data, path: &Path) -> Result<Workbook> {
    let file = || File::open(path).map(BufReader::new).map_err(|error| jsonl::not_opened(data, &error));
    let other_kind = || {
        let message = format!("`{}` is not an intact, unencrypted workbook in the .xlsx format", data.path);
        ReadError::new(data, message, SAVE_AGAIN)
    };
    let mut archive = ZipArchive::new(file()?).map_err(|_| other_kind())?;

    let mut images = 0;
    let mut is_xlsx = false;
    for index in 0..archive.len() {
        let part = archive.by_index_raw(index).map_err(|error| damaged(data, error))?;
        let name = String::from_utf8_lossy(part.name_raw()).to_lowercase();
        is_xlsx |= name.contains("workbook") && name.ends_with(".xml");
        if name.starts_with("xl/media/") && part.size() > 0 {
            images += 1;
        }

        // Checking the declared size is enough, even if it is false: the zip reader never unpacks more than that.
        let limit = size_limit(&name).min(part.compressed_size().saturating_mul(MAX_RATIO).max(MAX_SETTINGS_BYTES));
        if part.size() > limit {
            let [size, limit] = [part.size(), limit].map(number::bytes);
            let message = format!("`{}` is too large: {name:?} unpacks to {size}, and its limit is {limit}", data.path);
            return Err(ReadError::new(data, message, SAVE_AS_CSV));
        }
    }
    if !is_xlsx {
        return Err(other_kind());
    }

    Ok(Workbook { sheets: Xlsx::new(file()?).map_err(|error| damaged(data, error))?, images })
}

pub fn damaged(data: &Data, why: impl Display) -> Box<ReadError> {
    ReadError::new(data, format!("`{}` is a damaged workbook: {why}", data.path), SAVE_AGAIN)
}

fn size_limit(part: &str) -> u64 {
    if part.ends_with("sharedstrings.xml") {
        MAX_STRINGS_BYTES
    } else if ["styles", "theme", "workbook", ".rels"].iter().any(|word| part.contains(word)) {
        MAX_SETTINGS_BYTES
    } else {
        MAX_SHEET_BYTES
    }
}
