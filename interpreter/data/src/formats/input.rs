//! Opens a text file: decompresses it, and transcodes UTF-16, as Excel and Notepad save it, to UTF-8.

use std::fs::File;
use std::io::{Cursor, Error, ErrorKind, Read, Result, Seek, SeekFrom};
use std::path::Path;

use bzip2::read::MultiBzDecoder;
use encoding_rs_io::DecodeReaderBytes;
use flate2::read::{DeflateDecoder, MultiGzDecoder};
use lzma_rust2::XzReader;
use zip::{CompressionMethod, ZipArchive};

/// Magic bytes of compressed files.
const GZIP: &[u8] = b"\x1f\x8b";
const BZIP2: &[u8] = b"BZh";
const XZ: &[u8] = b"\xfd7zXZ";
const ZSTD: &[u8] = b"\x28\xb5\x2f\xfd";
const ZIP: &[u8] = b"PK\x03\x04";

/// An open text file.
pub(crate) struct Input {
    /// The decoded text.
    pub bytes: Box<dyn Read>,
    /// Whether the bytes are the file's own, so that a row can be read again by its offset.
    pub plain: bool,
}

/// Opens a file. [`ErrorKind::Unsupported`] means an archive that is not a single compressed file.
pub(crate) fn open(path: &Path) -> Result<Input> {
    let mut file = File::open(path)?;
    let start = read_signature(&mut file)?;
    file.rewind()?;

    let compression = [GZIP, BZIP2, XZ, ZSTD, ZIP].into_iter().find(|magic| start.starts_with(magic));
    let mut bytes: Box<dyn Read> = match compression {
        Some(GZIP) => Box::new(MultiGzDecoder::new(file)),
        Some(BZIP2) => Box::new(MultiBzDecoder::new(file)),
        Some(XZ) => Box::new(XzReader::new(file, true)),
        Some(ZSTD) => Box::new(zstd::Decoder::new(file)?),
        Some(_) => open_zip(file)?,
        None => Box::new(file),
    };

    let start = read_signature(&mut bytes)?;
    let is_utf16 = matches!(start[..], [0xff, 0xfe, ..] | [0xfe, 0xff, ..]);
    if !is_utf16 && start.contains(&0) {
        return Err(Error::other("it has zero bytes, like UTF-16 without a byte order mark; save it as UTF-8"));
    }

    let bytes = Cursor::new(start).chain(bytes);
    Ok(Input {
        bytes: if is_utf16 { Box::new(DecodeReaderBytes::new(bytes)) } else { Box::new(bytes) },
        plain: compression.is_none() && !is_utf16,
    })
}

/// Reads enough bytes to detect compression and encoding.
fn read_signature(bytes: &mut impl Read) -> Result<Vec<u8>> {
    let mut start = vec![];
    bytes.take(5).read_to_end(&mut start)?;
    Ok(start)
}

/// Opens the only file of a zip archive, ignoring macOS metadata.
fn open_zip(file: File) -> Result<Box<dyn Read>> {
    let unsupported = |why: String| Error::new(ErrorKind::Unsupported, why);
    let mut archive = ZipArchive::new(file).map_err(|e| Error::new(ErrorKind::InvalidData, e))?;
    let is_file = |name: &str| !name.ends_with('/') && !name.starts_with("__MACOSX/");
    let names = archive.file_names().map(|name| name.unwrap_or_default().into_owned()).enumerate();
    let files = Vec::from_iter(names.filter(|(_, name)| is_file(name)));
    let index = match &files[..] {
        [] => return Err(unsupported("it is an empty archive".into())),
        [(index, _)] => *index,
        [(_, first), (_, second), ..] => {
            let count = files.len();
            return Err(unsupported(format!("it is an archive of {count} files, such as `{first}` and `{second}`")));
        }
    };

    let entry = archive.by_index_raw(index)?;
    let offset = entry.data_start();
    let size = entry.compressed_size();
    let method = entry.compression();
    if entry.encrypted() {
        return Err(unsupported("it is a password-protected archive".into()));
    }
    drop(entry);

    // The zip crate's reader would borrow the archive, so the entry is read from the file directly.
    let mut file = archive.into_inner();
    file.seek(SeekFrom::Start(offset.ok_or(ErrorKind::InvalidData)?))?;
    let bytes = file.take(size);
    match method {
        CompressionMethod::STORE => Ok(Box::new(bytes)),
        CompressionMethod::DEFLATE => Ok(Box::new(DeflateDecoder::new(bytes))),
        method => Err(unsupported(format!("it is an archive compressed with {method}"))),
    }
}
