//! Decoding to the pixels that `datasets` and transformers' processors get from Pillow: upright by EXIF, and on white where
//! transparent. An error continues a sentence about the image.

use std::io::{self, BufReader, Cursor, Read};

use image_webp::WebPDecoder;
use mozjpeg::{ColorSpace, Decompress};

use crate::{Pixels, Size};

/// Limit of an encoded image. As Base64 it still fits into a row.
pub const MAX_BYTES: usize = 40 << 20;
/// Limit of a decoded image: Pillow's `MAX_IMAGE_PIXELS`.
pub(crate) const MAX_PIXELS: usize = 89_478_485;
/// Limit of either side, which bounds the coefficients of resampling. It is JPEG's.
const MAX_SIDE: usize = 65_535;

type Decoded<T> = Result<T, Box<dyn std::error::Error>>;

/// A supported file format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    Png,
    Jpeg,
    WebP,
}

impl Format {
    /// The format by a file's first bytes.
    pub fn of(bytes: &[u8]) -> Option<Format> {
        match bytes {
            [0x89, b'P', b'N', b'G', ..] => Some(Format::Png),
            [0xff, 0xd8, 0xff, ..] => Some(Format::Jpeg),
            [b'R', b'I', b'F', b'F', _, _, _, _, b'W', b'E', b'B', b'P', ..] => Some(Format::WebP),
            _ => None,
        }
    }
}

/// The upright size, from the header alone.
pub(crate) fn size(bytes: &[u8]) -> Result<Size, String> {
    Ok(Orientation::of(bytes).size(stored_size(bytes)?))
}

pub(crate) fn pixels(bytes: &[u8]) -> Result<Pixels, String> {
    let size = stored_size(bytes)?;
    let samples = by_format(bytes, |format| match format {
        Format::Png => png_samples(bytes),
        Format::Jpeg => jpeg_samples(bytes),
        Format::WebP => webp_samples(bytes),
    })?;
    let rgb = samples.chunks_exact(samples.len() / size.area()).map(|pixel| match *pixel {
        [r, g, b] => [r, g, b],
        [r, g, b, alpha] => [r, g, b].map(|level| on_white(level, alpha)),
        [grey, alpha] => [on_white(grey, alpha); 3],
        _ => [pixel[0]; 3],
    });
    Ok(Orientation::of(bytes).upright(Pixels { size, rgb: rgb.collect() }))
}

fn stored_size(bytes: &[u8]) -> Result<Size, String> {
    let widened = |(width, height): (u32, u32)| (width as usize, height as usize);
    let (width, height) = by_format(bytes, |format| {
        Ok(match format {
            Format::Png => widened(png::Decoder::new(Cursor::new(bytes)).read_header_info()?.size()),
            Format::Jpeg => Decompress::new_mem(bytes)?.size(),
            Format::WebP => widened(WebPDecoder::new(Cursor::new(bytes))?.dimensions()),
        })
    })?;
    let size = Size { height, width };
    if !(1..=MAX_PIXELS).contains(&size.area()) || size.longer_side() > MAX_SIDE {
        return Err(format!(
            "has {width} × {height} pixels; the limits are {} million, and {MAX_SIDE} on a side",
            MAX_PIXELS / 1_000_000
        ));
    }
    Ok(size)
}

/// Runs a decoder. libjpeg reports an error by unwinding.
fn by_format<T>(bytes: &[u8], decode: impl FnOnce(Format) -> Decoded<T> + std::panic::UnwindSafe) -> Result<T, String> {
    let format = Format::of(bytes).ok_or("is not a PNG, JPEG or WebP")?;
    let decoded = std::panic::catch_unwind(move || decode(format));
    let decoded = decoded.unwrap_or_else(|payload| {
        Err(payload.downcast_ref::<String>().map_or("it cannot be decoded", String::as_str).into())
    });
    decoded.map_err(|why| format!("is damaged: {why}"))
}

fn png_samples(bytes: &[u8]) -> Decoded<Vec<u8>> {
    let mut decoder = png::Decoder::new(Cursor::new(bytes));
    decoder.set_transformations(png::Transformations::normalize_to_color8());
    decoder.set_ignore_text_chunk(true);
    decoder.set_ignore_iccp_chunk(true);
    let mut reader = decoder.read_info()?;
    let mut samples = vec![0; reader.output_buffer_size().unwrap_or(0)];
    reader.next_frame(&mut samples)?;
    Ok(samples)
}

fn webp_samples(bytes: &[u8]) -> Decoded<Vec<u8>> {
    let mut decoder = WebPDecoder::new(Cursor::new(bytes))?;
    let mut samples = vec![0; decoder.output_buffer_size().unwrap_or(0)];
    decoder.read_image(&mut samples)?;
    Ok(samples)
}

fn jpeg_samples(bytes: &[u8]) -> Decoded<Vec<u8>> {
    let decoder = Decompress::new_reader(BufReader::new(bytes.chain(EndOfFile)))?;
    if !matches!(decoder.color_space(), ColorSpace::JCS_CMYK | ColorSpace::JCS_YCCK) {
        return Ok(decoder.rgb()?.read_scanlines()?);
    }
    // Adobe stores the inks inverted.
    let inks: Vec<[u8; 4]> = decoder.to_colorspace(ColorSpace::JCS_CMYK)?.read_scanlines()?;
    Ok(inks.into_iter().flat_map(|[c, m, y, k]| [c, m, y].map(|level| scaled(level, k))).collect())
}

/// A reader that fails. At a plain end of file, libjpeg would fill a truncated image with grey.
struct EndOfFile;

impl Read for EndOfFile {
    fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
        Err(io::ErrorKind::InvalidData.into())
    }
}

fn on_white(level: u8, alpha: u8) -> u8 {
    255 - scaled(255 - level, alpha)
}

/// `level · factor / 255`, rounded.
fn scaled(level: u8, factor: u8) -> u8 {
    ((u32::from(level) * u32::from(factor) + 127) / 255) as u8
}

/// The EXIF orientation, from 1 to 8.
#[derive(Clone, Copy)]
struct Orientation(u32);

impl Orientation {
    fn of(bytes: &[u8]) -> Orientation {
        let read = exif::Reader::new().continue_on_error(true).read_from_container(&mut Cursor::new(bytes));
        let tags = read.or_else(|error| error.distill_partial_result(drop)).ok();
        let value = tags.and_then(|tags| tags.get_field(exif::Tag::Orientation, exif::In::PRIMARY)?.value.get_uint(0));
        Orientation(value.filter(|value| (1..=8).contains(value)).unwrap_or(1))
    }

    fn is_transposed(self) -> bool {
        self.0 >= 5
    }

    fn size(self, stored: Size) -> Size {
        if self.is_transposed() { Size { height: stored.width, width: stored.height } } else { stored }
    }

    fn upright(self, stored: Pixels) -> Pixels {
        if self.0 == 1 {
            return stored;
        }
        let size = self.size(stored.size);
        let pixel = |at: usize| {
            let mut row = at / size.width;
            let mut column = at % size.width;
            if self.is_transposed() {
                std::mem::swap(&mut row, &mut column);
            }
            if matches!(self.0, 3 | 4 | 6 | 7) {
                row = stored.size.height - 1 - row;
            }
            if matches!(self.0, 2 | 3 | 7 | 8) {
                column = stored.size.width - 1 - column;
            }
            stored.rgb[row * stored.size.width + column]
        };
        Pixels { size, rgb: (0..size.area()).map(pixel).collect() }
    }
}
