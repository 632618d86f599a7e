//! The first frame of a GIF, placed on its canvas as Pillow does.

use gif::{DecodeOptions, Decoder, Frame};

use super::Decoded;

/// Width and height of the canvas, which grows to hold the first frame.
pub fn dimensions(bytes: &[u8]) -> Decoded<(usize, usize)> {
    let (decoder, frame) = first_frame(bytes)?;
    let right = usize::from(frame.left) + usize::from(frame.width);
    let bottom = usize::from(frame.top) + usize::from(frame.height);
    Ok((right.max(decoder.width().into()), bottom.max(decoder.height().into())))
}

pub fn has_more_frames(bytes: &[u8]) -> Decoded<bool> {
    let mut options = DecodeOptions::new();
    options.skip_frame_decoding(true);
    let mut decoder = options.read_info(bytes)?;
    Ok(decoder.next_frame_info()?.is_some() && decoder.next_frame_info()?.is_some())
}

/// RGBA samples.
pub fn samples(bytes: &[u8]) -> Decoded<Vec<u8>> {
    let (mut decoder, frame) = first_frame(bytes)?;
    let mut indices = vec![0; decoder.buffer_size()];
    decoder.read_into_buffer(&mut indices)?;

    // Pillow ignores the background color.
    let (width, height) = dimensions(bytes)?;
    let mut canvas = vec![frame.transparent.unwrap_or(0); width * height];
    let canvas_rows = canvas.chunks_mut(width).skip(frame.top.into());
    for (canvas_row, row) in canvas_rows.zip(indices.chunks(frame.width.max(1).into())) {
        canvas_row[frame.left.into()..][..row.len()].copy_from_slice(row);
    }

    let (palette, _) = decoder.palette()?.as_chunks::<3>();
    let color = |index: u8| {
        let [r, g, b] = palette.get(usize::from(index)).copied().unwrap_or_default();
        [r, g, b, if frame.transparent == Some(index) { 0 } else { 255 }]
    };
    Ok(canvas.into_iter().flat_map(color).collect())
}

/// The header of the first frame, and a decoder at its pixels.
fn first_frame(bytes: &[u8]) -> Decoded<(Decoder<&[u8]>, Frame<'static>)> {
    let mut decoder = Decoder::new(bytes)?;
    let frame = decoder.next_frame_info()?.ok_or("it has no frame")?.clone();
    Ok((decoder, frame))
}
