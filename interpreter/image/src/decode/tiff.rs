//! The first page of a TIFF. The `tiff` crate decompresses its samples, which become colors by Pillow's rules.

use std::error::Error;
use std::io::Cursor;
use std::ops::Range;

use tiff::decoder::{ChunkType, DecodingResult, Limits};
use tiff::tags::{ByteOrder, CompressionMethod, PhotometricInterpretation as Photometric, PlanarConfiguration, Tag};
use tiff::{TiffError, TiffUnsupportedError};

use super::{Decoded, MAX_PIXELS, jpeg_samples, scaled, stored_size};
use crate::Size;

type Decoder<'a> = tiff::decoder::Decoder<Cursor<&'a [u8]>>;

/// Values of the tag `ExtraSamples`.
const UNSPECIFIED: u16 = 0;
const PREMULTIPLIED_ALPHA: u16 = 1;
/// The `FillOrder` of fax machines.
const LOWEST_BIT_FIRST: u16 = 2;
const TRUNCATED: &str = "it ends too early";

pub fn open(bytes: &[u8]) -> Decoded<Decoder<'_>> {
    let mut limits = Limits::default();
    limits.decoding_buffer_size = 4 * MAX_PIXELS;
    Ok(Decoder::new(Cursor::new(bytes))?.with_limits(limits))
}

pub fn orientation(bytes: &[u8]) -> Decoded<u32> {
    Ok(open(bytes)?.get_tag_unsigned(Tag::Orientation)?)
}

/// Whether an error is about a file that may be intact.
pub fn is_unsupported(error: &(dyn Error + 'static)) -> bool {
    matches!(error.downcast_ref(), Some(TiffError::UnsupportedError(_) | TiffError::LimitsExceeded))
}

/// RGB or RGBA samples.
pub fn samples(bytes: &[u8], size: Size) -> Decoded<Vec<u8>> {
    let mut header = open(bytes)?;
    let photometric = Photometric::from_u16(header.get_tag_unsigned(Tag::PhotometricInterpretation)?);
    let is_jpeg = header.find_tag_unsigned(Tag::Compression)? == Some(CompressionMethod::ModernJPEG.to_u16());
    let color_channels = match photometric {
        Some(Photometric::BlackIsZero | Photometric::RGB | Photometric::YCbCr) if is_jpeg => {
            return joined_jpegs(bytes, size);
        }
        Some(Photometric::BlackIsZero | Photometric::WhiteIsZero | Photometric::RGBPalette) => 1,
        Some(Photometric::RGB) => 3,
        Some(Photometric::CMYK) => 4,
        _ => return Err(unsupported_colors()),
    };

    let raster = Raster::decode(&as_plain_channels(bytes)?, size)?;
    if raster.channels < color_channels {
        return Err(unsupported_colors());
    }

    let extra = header.find_tag_unsigned_vec::<u16>(Tag::ExtraSamples)?.and_then(|kinds| kinds.first().copied());
    let has_alpha = raster.channels > color_channels && extra != Some(UNSPECIFIED);
    let palette = header.find_tag_unsigned_vec::<u16>(Tag::ColorMap)?.unwrap_or_default();
    if photometric == Some(Photometric::RGBPalette) && (raster.bits > 8 || palette.len() < 3 << raster.bits) {
        return Err("its palette is incomplete".into());
    }

    // Samples of under 8 bits are stretched to 0..=255.
    let gain = 255 / (u8::MAX >> 8usize.saturating_sub(raster.bits));
    let color = |pixel: usize| {
        let level = |channel| raster.sample(pixel, channel) * gain;
        let alpha = if has_alpha { level(color_channels) } else { 255 };
        let [r, g, b] = [0, 1, 2].map(|channel| match photometric {
            Some(Photometric::RGB) if extra == Some(PREMULTIPLIED_ALPHA) => {
                (255 * u32::from(level(channel)) / u32::from(alpha.max(1))).min(255) as u8
            }
            Some(Photometric::RGB) => level(channel),
            Some(Photometric::CMYK) => scaled(255 - level(channel), 255 - level(3)),
            Some(Photometric::RGBPalette) => {
                (palette[channel * (palette.len() / 3) + usize::from(raster.sample(pixel, 0))] >> 8) as u8
            }
            Some(Photometric::WhiteIsZero) if raster.bits <= 8 => 255 - level(0),
            _ => level(0),
        });
        [r, g, b, alpha]
    };
    Ok((0..size.area()).flat_map(color).collect())
}

/// Decompressed samples of at most 8 bits. Rows begin at whole bytes.
struct Raster {
    bytes: Vec<u8>,
    size: Size,
    channels: usize,
    /// Bits of a sample in the file.
    bits: usize,
    is_planar: bool,
}

impl Raster {
    fn decode(bytes: &[u8], size: Size) -> Decoded<Raster> {
        let mut decoder = open(bytes)?;
        let color = decoder.colortype()?;
        let channels = usize::from(color.num_samples());
        let bits = usize::from(color.bit_depth());
        if !bits.is_power_of_two() {
            return Err(unsupported_colors());
        }

        let layout = decoder.image_buffer_layout()?;
        let is_planar = layout.planes > 1;
        // The crate panics on the last tiles of a later plane.
        if is_planar && decoder.get_chunk_type() == ChunkType::Tile {
            let planar = TiffUnsupportedError::UnsupportedPlanarConfig(Some(PlanarConfiguration::Planar));
            return Err(TiffError::UnsupportedError(planar).into());
        }
        if layout.complete_len > 4 * MAX_PIXELS {
            return Err(TiffError::LimitsExceeded.into());
        }

        let mut samples = DecodingResult::U8(vec![]);
        decoder.read_image_to_buffer(&mut samples)?;

        // With more than 8 bits per sample, Pillow scales colors to 8 bits, but clips grey at 255.
        let bytes = match samples {
            DecodingResult::U8(samples) => samples,
            DecodingResult::U16(samples) if channels > 1 => samples.iter().map(|sample| (sample >> 8) as u8).collect(),
            DecodingResult::U16(samples) => clipped(samples),
            DecodingResult::I16(samples) if channels == 1 => clipped(samples),
            DecodingResult::U32(samples) if channels == 1 => clipped(samples),
            DecodingResult::I32(samples) if channels == 1 => clipped(samples),
            DecodingResult::F32(samples) if channels == 1 => clipped(samples),
            _ => return Err(unsupported_colors()),
        };
        Ok(Raster { bytes, size, channels, bits, is_planar })
    }

    fn sample(&self, pixel: usize, channel: usize) -> u8 {
        let (index, samples_per_row) = if self.is_planar {
            (channel * self.size.area() + pixel, self.size.width)
        } else {
            (pixel * self.channels + channel, self.size.width * self.channels)
        };
        if self.bits >= 8 {
            return self.bytes[index];
        }

        let row_start = index / samples_per_row * (samples_per_row * self.bits).div_ceil(8);
        let bit = index % samples_per_row * self.bits;
        (self.bytes[row_start + bit / 8] << (bit % 8)) >> (8 - self.bits)
    }
}

fn clipped(samples: Vec<impl Into<f64>>) -> Vec<u8> {
    samples.into_iter().map(|sample| sample.into() as u8).collect()
}

fn unsupported_colors() -> Box<dyn Error> {
    TiffError::UnsupportedError(TiffUnsupportedError::UnknownInterpretation).into()
}

/// Patches a copy of the file so that the `tiff` crate returns its raw samples.
///
/// The crate refuses palettes, but returns any number of grey channels unchanged, so the header is rewritten to say
/// grey. The crate also ignores `FillOrder`, so reversed bits are put in the usual order here.
fn as_plain_channels(bytes: &[u8]) -> Decoded<Vec<u8>> {
    let mut header = open(bytes)?;
    let mut copy = bytes.to_vec();
    if header.find_tag_unsigned(Tag::FillOrder)? == Some(LOWEST_BIT_FIRST) {
        for range in chunk_ranges(&mut header)? {
            for byte in copy.get_mut(range).ok_or(TRUNCATED)? {
                *byte = byte.reverse_bits();
            }
        }
    }

    // A directory is a count and entries. An entry is a tag, a type, a count and a value.
    let is_big_tiff = bytes[2..4].contains(&43);
    let (count_bytes, entry_bytes, value_offset) = if is_big_tiff { (8, 20, 12) } else { (2, 12, 8) };
    let encode = if header.byte_order() == ByteOrder::BigEndian { u16::to_be_bytes } else { u16::to_le_bytes };
    let directory = usize::try_from(header.ifd_pointer().ok_or(TRUNCATED)?.0)?;
    let mut entries = copy.get_mut(directory + count_bytes..).ok_or(TRUNCATED)?.chunks_exact_mut(entry_bytes);
    let tag = encode(Tag::PhotometricInterpretation.to_u16());
    let entry = entries.find(|entry| entry.starts_with(&tag)).ok_or(TRUNCATED)?;

    entry[2..4].copy_from_slice(&encode(tiff::tags::Type::SHORT.to_u16()));
    entry[value_offset..][..2].copy_from_slice(&encode(Photometric::BlackIsZero.to_u16()));
    Ok(copy)
}

/// RGB samples of a TIFF whose strips or tiles are JPEGs. They are decoded by libjpeg, as in Pillow.
fn joined_jpegs(bytes: &[u8], size: Size) -> Decoded<Vec<u8>> {
    let mut header = open(bytes)?;
    let (chunk_width, chunk_height) = header.chunk_dimensions();
    let chunk = Size { height: chunk_height as usize, width: chunk_width as usize };
    let chunks_per_row = size.width.div_ceil(chunk.width);
    let ranges = chunk_ranges(&mut header)?;
    // A planar file has separate chunks for each channel, and so more than it takes to cover the image once.
    let is_planar = ranges.len() != chunks_per_row * size.height.div_ceil(chunk.height);
    if is_planar || ![1, 3].contains(&header.colortype()?.num_samples()) {
        return Err(unsupported_colors());
    }

    // The shared tables are a JPEG without pixels. They replace the start marker of each chunk.
    let tables = header.get_tag_u8_vec(Tag::JPEGTables).unwrap_or_default();
    let start = tables.strip_suffix(b"\xff\xd9").unwrap_or(b"\xff\xd8");

    let mut rgb = vec![0; 3 * size.area()];
    for (index, range) in ranges.into_iter().enumerate() {
        let jpeg = [start, bytes.get(range.start + 2..range.end).ok_or(TRUNCATED)?].concat();
        let top = index / chunks_per_row * chunk.height;
        let left = index % chunks_per_row * chunk.width;
        let stored = stored_size(&jpeg)?;
        let is_right_height = || (chunk.height.min(size.height - top)..=chunk.height).contains(&stored.height);
        if stored.width != chunk.width || !is_right_height() {
            return Err("a strip or tile has the wrong size".into());
        }

        let visible_bytes = 3 * chunk.width.min(size.width - left);
        for (target, row) in rgb.chunks_mut(3 * size.width).skip(top).zip(jpeg_samples(&jpeg)?.chunks(3 * chunk.width))
        {
            target[3 * left..][..visible_bytes].copy_from_slice(&row[..visible_bytes]);
        }
    }
    Ok(rgb)
}

/// The byte ranges of the strips or tiles.
fn chunk_ranges(header: &mut Decoder) -> Decoded<Vec<Range<usize>>> {
    let (offsets, lengths) = match header.get_chunk_type() {
        ChunkType::Strip => (Tag::StripOffsets, Tag::StripByteCounts),
        ChunkType::Tile => (Tag::TileOffsets, Tag::TileByteCounts),
    };
    let offsets = header.find_tag_unsigned_vec::<u32>(offsets)?.unwrap_or_default();
    let lengths = header.find_tag_unsigned_vec::<u32>(lengths)?.unwrap_or_default();
    Ok(offsets
        .into_iter()
        .zip(lengths)
        .map(|(offset, length)| offset as usize..offset as usize + length as usize)
        .collect())
}
