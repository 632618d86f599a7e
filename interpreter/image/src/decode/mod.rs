//! Decoding to the pixels that `datasets` and transformers' processors get from Pillow: upright by EXIF, and on white where
//! transparent.
//!
//! An error is a phrase such as "is damaged: …", to which the caller prepends the name of the image.

mod gif;
mod tiff;

use std::io::{self, BufReader, Cursor, Read};

use image::codecs::bmp::BmpDecoder;
use image::{ImageDecoder, RgbImage, imageops};
use image_webp::WebPDecoder;
use mozjpeg::{ColorSpace, Decompress};

use crate::{Pixels, Size};

/// Limit of an encoded image. As Base64 it still fits into a row.
pub const MAX_BYTES: usize = 40 << 20;
/// Limit of a decoded image: Pillow's `MAX_IMAGE_PIXELS`.
pub(crate) const MAX_PIXELS: usize = 89_478_485;
/// Limit of either side, which bounds the coefficients of resampling. JPEG has the same limit.
const MAX_SIDE: usize = 65_535;

type Decoded<T> = Result<T, Box<dyn std::error::Error>>;

/// A supported file format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    Png,
    Jpeg,
    WebP,
    Gif,
    Tiff,
    Bmp,
}

impl Format {
    /// Bytes that [`Format::of`] needs.
    pub const SIGNATURE_BYTES: usize = 18;

    /// The format by a file's first bytes.
    pub fn of(bytes: &[u8]) -> Option<Format> {
        match bytes {
            [0x89, b'P', b'N', b'G', ..] => Some(Format::Png),
            [0xff, 0xd8, 0xff, ..] => Some(Format::Jpeg),
            [b'R', b'I', b'F', b'F', _, _, _, _, b'W', b'E', b'B', b'P', ..] => Some(Format::WebP),
            [b'G', b'I', b'F', b'8', b'7' | b'9', b'a', ..] => Some(Format::Gif),
            [b'I', b'I', 42 | 43, 0, ..] | [b'M', b'M', 0, 42 | 43, ..] => Some(Format::Tiff),
            // A text may begin with these letters too, so the length of the second header must follow.
            [b'B', b'M', ..] if matches!(bytes.get(14..18), Some([12..=124, 0, 0, 0])) => Some(Format::Bmp),
            _ => None,
        }
    }
}

/// The upright size, from the header alone.
pub(crate) fn size(bytes: &[u8]) -> Result<Size, String> {
    Ok(Orientation::of(bytes).size(stored_size(bytes)?))
}

/// Whether frames or pages follow the first, which alone is decoded.
pub(crate) fn has_more_frames(bytes: &[u8]) -> bool {
    let has_more = run_decoder(bytes, |format| {
        Ok(match format {
            Format::Png => png_reader(bytes)?.info().animation_control.is_some_and(|control| control.num_frames > 1),
            Format::WebP => WebPDecoder::new(Cursor::new(bytes))?.num_frames() > 1,
            Format::Gif => gif::has_more_frames(bytes)?,
            Format::Tiff => tiff::open(bytes)?.more_images(),
            Format::Jpeg | Format::Bmp => false,
        })
    });
    has_more.unwrap_or(false)
}

/// Decodes an image to upright RGB.
pub(crate) fn pixels(bytes: &[u8]) -> Result<Pixels, String> {
    let size = stored_size(bytes)?;
    let samples = run_decoder(bytes, |format| match format {
        Format::Png => png_samples(bytes),
        Format::Jpeg => jpeg_samples(bytes),
        Format::WebP => webp_samples(bytes),
        Format::Gif => gif::samples(bytes),
        Format::Tiff => tiff::samples(bytes, size),
        Format::Bmp => bmp_samples(bytes),
    })?;

    let channels = samples.len() / size.area();
    let rgb = samples.chunks_exact(channels).map(|pixel| match *pixel {
        [r, g, b] => [r, g, b],
        [r, g, b, alpha] => [r, g, b].map(|level| on_white(level, alpha)),
        [grey, alpha] => [on_white(grey, alpha); 3],
        _ => [pixel[0]; 3],
    });
    Ok(Orientation::of(bytes).upright(Pixels { size, rgb: rgb.collect() }))
}

/// The size before the EXIF orientation is applied. Fails if it exceeds the limits.
fn stored_size(bytes: &[u8]) -> Result<Size, String> {
    let widened = |(width, height): (u32, u32)| (width as usize, height as usize);
    let (width, height) = run_decoder(bytes, |format| {
        Ok(match format {
            Format::Png => widened(png::Decoder::new(Cursor::new(bytes)).read_header_info()?.size()),
            Format::Jpeg => Decompress::new_mem(bytes)?.size(),
            Format::WebP => widened(WebPDecoder::new(Cursor::new(bytes))?.dimensions()),
            Format::Gif => gif::dimensions(bytes)?,
            Format::Tiff => widened(tiff::open(bytes)?.dimensions()?),
            Format::Bmp => widened(BmpDecoder::new(Cursor::new(bytes))?.dimensions()),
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
fn run_decoder<T>(
    bytes: &[u8],
    decode: impl FnOnce(Format) -> Decoded<T> + std::panic::UnwindSafe,
) -> Result<T, String> {
    let format = Format::of(bytes).ok_or("is not a PNG, JPEG, WebP, GIF, TIFF or BMP")?;
    let decoded = std::panic::catch_unwind(move || decode(format));
    let decoded = decoded.unwrap_or_else(|payload| {
        Err(payload.downcast_ref::<String>().map_or("it cannot be decoded", String::as_str).into())
    });

    decoded.map_err(|error| {
        if tiff::is_unsupported(&*error) {
            format!("is a kind of TIFF that must be converted to PNG first: {error}")
        } else {
            format!("is damaged: {error}")
        }
    })
}

fn png_reader(bytes: &[u8]) -> Decoded<png::Reader<Cursor<&[u8]>>> {
    let mut decoder = png::Decoder::new(Cursor::new(bytes));
    decoder.set_transformations(png::Transformations::normalize_to_color8());
    decoder.set_ignore_text_chunk(true);
    decoder.set_ignore_iccp_chunk(true);
    Ok(decoder.read_info()?)
}

fn png_samples(bytes: &[u8]) -> Decoded<Vec<u8>> {
    let mut reader = png_reader(bytes)?;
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

fn bmp_samples(bytes: &[u8]) -> Decoded<Vec<u8>> {
    let decoder = BmpDecoder::new(Cursor::new(bytes))?;
    let mut samples = vec![0; decoder.total_bytes().try_into()?];
    let has_alpha = decoder.color_type().has_alpha();
    decoder.read_image(&mut samples)?;

    // A BMP with 16 bits per pixel has 5 or 6 bits per channel. When they are scaled to 8 bits, Pillow rounds down and
    // this decoder to the nearest. So recover the stored levels, whose maxima the header tells, and scale them again.
    let depth_and_compression = bytes.get(28..34);
    let green_mask = bytes.get(58..60);
    let maxima: [u8; 3] = match (depth_and_compression, green_mask) {
        _ if has_alpha => return Ok(samples),
        // RGB565.
        (Some([16, 0, 3, 0, 0, 0]), Some([0xe0, 0x07])) => [31, 63, 31],
        // RGB555.
        (Some([16, 0, 0 | 3, 0, 0, 0]), _) => [31; 3],
        _ => return Ok(samples),
    };
    for (level, maximum) in samples.iter_mut().zip(maxima.into_iter().cycle()) {
        *level = (u32::from(scaled(*level, maximum)) * 255 / u32::from(maximum)) as u8;
    }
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

/// Blends a level with a white background.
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
        let value = match Format::of(bytes) {
            Some(Format::Tiff) => run_decoder(bytes, |_| tiff::orientation(bytes)).ok(),
            _ => Orientation::in_exif(bytes),
        };
        Orientation(value.filter(|value| (1..=8).contains(value)).unwrap_or(1))
    }

    fn in_exif(bytes: &[u8]) -> Option<u32> {
        let read = exif::Reader::new().continue_on_error(true).read_from_container(&mut Cursor::new(bytes));
        let tags = read.or_else(|error| error.distill_partial_result(drop)).ok()?;
        tags.get_field(exif::Tag::Orientation, exif::In::PRIMARY)?.value.get_uint(0)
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

        let Size { height, width } = stored.size;
        let image = RgbImage::from_raw(width as u32, height as u32, stored.rgb.into_flattened());
        let mut image = image.expect("there is a color for each pixel");
        if self.is_transposed() {
            image = imageops::rotate90(&image);
        }
        match self.0 {
            2 | 5 => imageops::flip_horizontal_in_place(&mut image),
            3 | 8 => imageops::rotate180_in_place(&mut image),
            4 | 7 => imageops::flip_vertical_in_place(&mut image),
            _ => {}
        }
        Pixels { size: self.size(stored.size), rgb: image.as_chunks().0.to_vec() }
    }
}
