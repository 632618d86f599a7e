//! The input of a tower: an image resized, split and normalized as its processor does.

use rlhf_checkpoint::vision::processor::{Filter, Processor, Sizing};
use rlhf_image::tokens::{ImageSpan, View};
use rlhf_image::{Pixels, Size, Tiling, store};
use tch::{Kind, Tensor};

use crate::fault::{Code, Fault, Result};

/// All tiles of a span's image, each u8 `[height, width, 3]`. A grid is one tile.
pub(super) fn tiles(span: ImageSpan, processor: &Processor) -> Result<Vec<Tensor>> {
    let image = store::get(span.image)?.pixels()?;
    let resize = |image: Pixels, size: Size| resized(image, size, processor.filter);
    match (span.view, processor.sizing) {
        (View::Grid { columns }, Sizing::Grid(sizing)) if span.tokens.is_multiple_of(columns) => {
            let grid = Size { height: span.tokens / columns, width: columns };
            Ok(vec![tensor(&resize(image, grid.map(|side| side * sizing.token_side)))])
        }
        (View::Tile { max_tiles, .. }, Sizing::Tiles(sizing)) if span.tokens == sizing.tokens => {
            let Tiling { scaled, tiles } = Tiling::of(image.size, sizing, max_tiles);
            let stretched = resize(resize(image, scaled), tiles.map(|count| count * sizing.tile));
            let rows = tensor(&stretched).split(sizing.tile as i64, 0);
            let parts = rows.iter().flat_map(|row| row.split(sizing.tile as i64, 1));
            // An image of several tiles is followed by a thumbnail of all of it.
            let thumbnail = (tiles.area() > 1).then(|| tensor(&resize(stretched, Size::square(sizing.tile))));
            Ok(parts.chain(thumbnail).collect())
        }
        _ => Err(processor_mismatch()),
    }
}

/// A tile in f32, with each channel's mean and standard deviation removed.
pub(super) fn normalized(tile: &Tensor, processor: &Processor) -> Tensor {
    let [mean, std] = [processor.mean, processor.std]
        .map(|channels| Tensor::from_slice(&channels).to_kind(Kind::Float).to_device(tile.device()));
    (tile.to_kind(Kind::Float) - mean) / std
}

pub(super) fn processor_mismatch() -> Fault {
    Fault::code(
        Code::ImagesWithoutTower,
        "the model gets the tokens of an image that another kind of processor has made",
    )
    .help("`prompt:` of the call tokenizes the prompt again for this model")
}

fn resized(image: Pixels, size: Size, filter: Filter) -> Pixels {
    let planes = || tensor(&image).unsqueeze(0).permute([0, 3, 1, 2]);
    let shape = [size.height as i64, size.width as i64];
    let planes = match filter {
        _ if image.size == size => return image,
        Filter::Lanczos => return image.lanczos(size),
        Filter::Bicubic => planes().internal_upsample_bicubic2d_aa(shape, false, None, None),
        Filter::Bilinear => planes().internal_upsample_bilinear2d_aa(shape, false, None, None),
    };

    let mut rgb = vec![[0; 3]; size.area()];
    planes.permute([0, 2, 3, 1]).contiguous().copy_data_u8(rgb.as_flattened_mut(), 3 * size.area());
    Pixels { size, rgb }
}

fn tensor(image: &Pixels) -> Tensor {
    Tensor::from_slice(image.rgb.as_flattened()).view([image.size.height as i64, image.size.width as i64, 3])
}
