//! Reads the images of a row, as `datasets`, verl and TRL store them, into the store. Their cells become references.
//!
//! A reference is a short string with the image's digest, by which the process-wide store finds its bytes.

use std::cell::Cell;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rlhf_base::{Result, files};
use rlhf_graph::diag::{Code, Diagnostic};
use rlhf_graph::display::number;
use rlhf_graph::{Data, Elem};
use rlhf_image::store::{self, Reader};
use rlhf_image::{Format, ImageId, MAX_BYTES, data_uri, invalid, reference};
use rlhf_text::{Conversation, Message};
use serde_json::Value as Json;

use crate::conversation::{CellError, check_content, conversation, parse_text};
use crate::table::FileIndex;
use crate::{Row, describe, forms};

/// The keys under which an object has its image, in the order of precedence.
const SOURCES: [&str; 6] = ["bytes", "image", "image_url", "url", "path", "base64"];
/// Keys beside an image that do not change what a model gets.
const HARMLESS: [&str; 4] = ["type", "detail", "text", "index"];
/// Characters of a path that a message quotes.
const MAX_QUOTED_CHARS: usize = 120;

/// The work that reading a cell does for each image.
#[derive(Clone, Copy)]
pub(crate) enum Access<'a> {
    /// Checks only the cell's form, and that a file exists. It adds the image to the totals.
    Locate(&'a Cell<ImageTotals>),
    /// Reads the image and its header. If it is in the row and the row has an index, its bytes do not stay in memory.
    Read(Option<&'a Arc<FileIndex>>),
    /// Also decodes it, to find damage.
    Decode,
}

/// A summary of the images of a data file.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ImageTotals {
    pub has_images: bool,
    /// A checksum of the sizes of the image files; 0 without any. Hashing their contents would delay every start.
    pub size_checksum: u32,
}

/// Reads the images in one cell.
#[derive(Clone, Copy)]
pub(crate) struct ImageReader<'a> {
    pub row: &'a Row,
    /// The cell's column in the file.
    pub source: &'a str,
    pub access: Access<'a>,
}

/// The location of an image.
enum Location<'c> {
    Base64(&'c str),
    Bytes(&'c [Json]),
    Path(&'c str),
}

/// Whether a content part is an image, or the place of one.
pub(crate) fn is_image_part(part: &Json) -> bool {
    matches!(part["type"].as_str(), Some("image" | "image_url" | "input_image"))
}

/// Whether the bytes in a column of the file are images for the program.
pub(crate) fn is_image_column(data: &Data, name: &str) -> bool {
    let mut readers = data.columns.iter().filter(|column| column.elem.is_image() || column.elem == Elem::Chat);
    readers.any(|column| crate::path::below(&column.source, name).is_some())
        || forms::image_columns(data).contains(&name)
        || forms::may_hold_messages(data, name)
}

/// Encodes the bytes of an image as a data URI. A JSON list of numbers would take 70 times their memory.
pub(crate) fn from_bytes(bytes: &[u8]) -> Json {
    Format::of(bytes).map_or_else(|| bytes.into(), |_| data_uri::encode(bytes).into())
}

/// Reads the images in the content parts of a conversation that is in no dataset. D300 for any other part but text.
pub fn with_images(chat: Conversation) -> Result<Conversation> {
    let row = Row::new(1, None, Default::default());
    for (number, message) in (1..).zip(chat.messages.iter()) {
        if let Some(parts) = message.get("content").filter(|content| content.is_array())
            && let Err(CellError::Part(problem, _)) = check_content(message.role(), parts, "content", number)
        {
            return Err(Diagnostic::bare(Code::UnreadableData, problem)
                .help("a content part is a text or an image")
                .into());
        }
    }
    ImageReader { row: &row, source: "", access: Access::Decode }.with_parts(chat)
}

impl ImageTotals {
    fn with_image(self, file_size: Option<u64>) -> ImageTotals {
        let mut size_checksum = crc32fast::Hasher::new_with_initial(self.size_checksum);
        if let Some(size) = file_size {
            size_checksum.update(&size.to_le_bytes());
        }
        ImageTotals { has_images: true, size_checksum: size_checksum.finalize() }
    }
}

impl Row {
    /// The columns that the program reads as images, with or without a declaration.
    pub(crate) fn image_columns<'a>(&'a self, data: &'a Data) -> Vec<&'a str> {
        let declared = data.columns.iter().filter(|column| column.elem.is_image()).map(|column| column.source.as_str());
        declared.chain(self.implicit_images().map(|(name, _)| name)).collect()
    }
}

impl ImageReader<'_> {
    /// A cell as one reference or a list of them, as the file has it.
    pub fn as_stored(&self, cell: &Json) -> Result<Json> {
        let parsed = parse_text(cell);
        let cell = parsed.as_ref().unwrap_or(cell);
        if as_list(cell).is_some() { self.list(cell).map(Json::from) } else { self.one(cell) }
    }

    /// An `image` cell as a reference, or null.
    pub fn one(&self, cell: &Json) -> Result<Json> {
        match &self.list(cell)?[..] {
            [] => Ok(Json::Null),
            [only] => Ok(only.clone()),
            references => Err(invalid(&self.name(), &format!("is a list of {}", references.len()))
                .help("declare it as `image[]`")
                .into()),
        }
    }

    /// An `image[]` cell as references. A single image counts as a list.
    pub fn list(&self, cell: &Json) -> Result<Vec<Json>> {
        let parsed = parse_text(cell);
        let cell = parsed.as_ref().unwrap_or(cell);
        let items = as_list(cell).unwrap_or(std::slice::from_ref(cell));
        items.iter().filter_map(|item| self.read(item).transpose()).map(|image| image.map(Json::from)).collect()
    }

    /// Reads the images of a conversation. Image content parts become references within the message's text. As in TRL,
    /// the images of an undeclared column `image` or `images` are inserted too.
    pub fn conversation(&self, chat: Conversation) -> Result<Conversation> {
        let chat = self.with_parts(chat)?;
        let column_pair = self.row.part.as_ref().and_then(|part| forms::prompt_and_response(&part.data, self.source));
        let Some(((source, images), [prompt, response])) = self.row.implicit_images().zip(column_pair) else {
            return Ok(chat);
        };

        let images = ImageReader { source, ..*self }.list(images)?;
        let cells = &self.row.object;
        // The row's images are distributed over the markers of the prompt and the response. So join the two, insert the
        // images, and return only the half that this cell holds.
        let messages = |source: Option<&str>| {
            let parsed = source.and_then(|source| conversation(cells.get(source)?, cells).ok());
            self.with_parts(parsed.unwrap_or_else(|| Conversation::new([])))
        };
        let prompt_part = messages(prompt)?;
        let combined =
            rlhf_text::images::insert(&prompt_part.followed_by(&messages(response)?.messages), &images.into());
        let (prompt_part, response_part) = combined.messages.split_at(prompt_part.messages.len());
        Ok(chat.with(if prompt == Some(self.source) { prompt_part } else { response_part }))
    }

    /// Joins the content parts of each message with images into one text, which has a reference for each image.
    fn with_parts(&self, chat: Conversation) -> Result<Conversation> {
        fn parts(message: &Message) -> Option<&Vec<Json>> {
            message.get("content")?.as_array().filter(|parts| parts.iter().any(is_image_part))
        }

        if !chat.messages.iter().any(|message| parts(message).is_some()) {
            return Ok(chat);
        }

        let text = |part: &Json| {
            if is_image_part(part) {
                return Ok(self.read(part)?.unwrap_or_else(|| reference::VACANT.into()));
            }
            Ok(part.as_str().or(part["text"].as_str()).unwrap_or_default().to_string())
        };
        let joined = |message: &Message| match parts(message) {
            Some(parts) => Ok(message.with("content", parts.iter().map(text).collect::<Result<String>>()?)),
            None => Ok(message.clone()),
        };
        Ok(chat.with(chat.messages.iter().map(joined).collect::<Result<Vec<_>>>()?))
    }

    /// The reference to an image; `None` for an empty value.
    fn read(&self, value: &Json) -> Result<Option<String>> {
        let Some(location) = Location::of(value).map_err(|problem| invalid(&self.name(), &problem))? else {
            return Ok(None);
        };

        let mut name = self.name();
        let mut file = None;
        if let Location::Path(path) = location {
            name += &format!(" ({:?})", String::from_iter(path.chars().take(MAX_QUOTED_CHARS)));
            file = Some(self.find(path).map_err(|problem| invalid(&name, &problem))?);
        }

        let (bytes, reader) = match (file, self.access) {
            (file, Access::Locate(totals)) => {
                totals.set(totals.get().with_image(file.map(|(_, size)| size)));
                return Ok(Some(reference::VACANT.into()));
            }
            (Some((file, _)), _) => {
                let bytes = std::fs::read(&file).map_err(|e| invalid(&name, &format!("cannot be read: {e}")))?;
                (bytes, Some(Arc::new(move |_| std::fs::read(&file).ok()) as Reader))
            }
            (None, _) => (
                location.bytes().ok_or_else(|| invalid(&name, "is neither Base64 nor a list of bytes"))?,
                self.row_reader(),
            ),
        };

        let image = store::add(&bytes, &name, reader);
        image.size()?;
        if matches!(self.access, Access::Decode) {
            image.verify()?;
        }
        Ok(Some(reference::of(image.id)))
    }

    /// A function that reads an embedded image from the data file again, so that the store need not keep its bytes.
    fn row_reader(&self) -> Option<Reader> {
        let Access::Read(Some(index)) = self.access else {
            return None;
        };
        let index = index.clone();
        let row = self.row.number - 1;
        Some(Arc::new(move |id| search(&index.row(row).ok()?.object.into(), id)))
    }

    /// Resolves a path against the data file's folder, then the working directory. Also returns the file's size.
    fn find(&self, path: &str) -> std::result::Result<(PathBuf, u64), String> {
        if path.contains("://") {
            return Err("is a URL, which is never fetched".into());
        }

        let folder = self.row.part.as_ref().map_or(Path::new(""), |part| part.folder());
        let file = files::find(folder, path).ok_or("does not exist")?;
        match file.metadata().ok().filter(std::fs::Metadata::is_file).ok_or("is not a file")?.len() {
            bytes if bytes > MAX_BYTES as u64 => {
                Err(format!("has {}; the limit is {} MiB", number::bytes(bytes), MAX_BYTES >> 20))
            }
            bytes => Ok((file, bytes)),
        }
    }

    fn name(&self) -> String {
        let Some(file) = self.row.part.as_ref().map(|part| &part.data.path) else { return "the image".into() };
        format!("{} of `{file}`: the image in `{}`", self.row.place(), self.source)
    }
}

impl<'c> Location<'c> {
    fn of(value: &'c Json) -> std::result::Result<Option<Location<'c>>, String> {
        match value {
            Json::Null => Ok(None),
            Json::String(text) if text.is_empty() => Ok(None),
            Json::String(text) => Ok(Some(
                data_uri::payload(text).map_or(Location::Path(text.trim_start_matches("file://")), Location::Base64),
            )),
            Json::Array(bytes) => Ok(Some(Location::Bytes(bytes))),
            Json::Object(fields) => {
                let is_known = |key: &str| SOURCES.contains(&key) || HARMLESS.contains(&key);
                if let Some((key, _)) = fields.iter().find(|(key, value)| !value.is_null() && !is_known(key)) {
                    return Err(format!(
                        "has the unsupported key {key:?}; the model's `image_tokens:` sets the size of all images"
                    ));
                }
                SOURCES.iter().find_map(|key| Location::of(&value[key]).transpose()).transpose()
            }
            other => Err(format!("is {}", describe(other))),
        }
    }

    /// The bytes that are in the row.
    fn bytes(&self) -> Option<Vec<u8>> {
        match self {
            Location::Base64(text) => data_uri::decode(text),
            Location::Bytes(bytes) => bytes.iter().map(|byte| u8::try_from(byte.as_u64()?).ok()).collect(),
            Location::Path(_) => None,
        }
    }
}

/// The items of a list, unless they are the bytes of one image.
fn as_list(cell: &Json) -> Option<&[Json]> {
    cell.as_array().map(Vec::as_slice).filter(|items| !items.first().is_some_and(Json::is_number))
}

/// The bytes of an image anywhere in a value.
fn search(value: &Json, id: ImageId) -> Option<Vec<u8>> {
    let matching_bytes = || {
        let location = Location::of(value).ok().flatten()?;
        location.bytes().filter(|bytes| ImageId::of(bytes) == id)
    };
    match value {
        Json::Object(fields) => fields.values().find_map(|field| search(field, id)),
        Json::Array(items) => matching_bytes().or_else(|| items.iter().find_map(|item| search(item, id))),
        _ => matching_bytes().or_else(|| search(&parse_text(value)?, id)),
    }
}
