//! The tokens that an image becomes in a prompt, by the rules of transformers' processors. They follow from its size alone.
//!
//! There are two schemes. With a grid (Qwen), the image is resized to rows and columns of tokens. With tiles (Idefics3,
//! SmolVLM), it is cut into squares with a fixed number of tokens each, followed by one tile that shows the whole
//! image.

use std::path::Path;

use rlhf_base::Result;
use rlhf_checkpoint::vision::processor::{GridSizing, Processor, Sizing, TileSizing};
use rlhf_checkpoint::{Config, Error};
use serde_json::{Map, Value as Json, json};

use crate::decode::MAX_PIXELS;
use crate::tokens::{ImageSpan, MAX_TILES, MIN_TOKENS, View};
use crate::{ImageId, Size, invalid, store, unsupported};

/// Qwen's limit on the ratio of an image's sides.
const MAX_ASPECT: usize = 200;
/// Idefics3's limit on an image's side in pixels.
const MAX_EDGE: usize = 4096;
/// The number of tiles along a side that the published processors allow. `max_tiles` applies a processor's limit only
/// if it is lower. Applying it always would change the token ids that stored runs have.
const PUBLISHED_TILES: usize = 4;
const TILE_BOUNDARY: &str = "<fake_token_around_image>";

/// A model's rule for the tokens of an image.
#[derive(Clone, Copy, Debug)]
pub struct ImageLayout {
    sizing: Sizing,
    /// The model's `image_tokens:`.
    max_tokens: usize,
}

/// A part of what replaces an image's placeholder.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PromptPiece {
    Text(String),
    Span(ImageSpan),
}

/// The tiles of an image.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Tiling {
    /// The size in pixels to which the image is resized first.
    pub scaled: Size,
    /// The rows and columns of tiles to which it is then stretched. If there are several, a tile of the whole image follows.
    pub tiles: Size,
}

impl ImageLayout {
    /// The layout of a model whose processor is in one of these folders; D328 if it reads no images.
    pub fn load(config: &Config, folders: &[&Path], max_tokens: Option<usize>) -> Result<ImageLayout> {
        let tower = config.tower.as_ref().map_err(unsupported)?;
        let sizing = Processor::load(folders, tower).map_err(|why| unsupported(&why))?.sizing;
        let max_tokens = max_tokens.unwrap_or(u32::MAX as usize);

        match sizing {
            Sizing::Tiles(TileSizing { tokens, .. }) if !(MIN_TOKENS..=max_tokens).contains(&tokens) => {
                let why = Error::new(format!("one tile alone has {tokens} tokens"));
                let help = format!("a tile needs at least {MIN_TOKENS} tokens, and `image_tokens:` those of a tile");
                Err(unsupported(&why.help(help)))
            }
            _ => Ok(ImageLayout { sizing, max_tokens }),
        }
    }

    /// The token that a chat template writes for an image, and that a processor repeats.
    pub fn placeholder(&self) -> &'static str {
        match self.sizing {
            Sizing::Grid(_) => "<|image_pad|>",
            Sizing::Tiles(_) => "<image>",
        }
    }

    /// The tokens that the family's chat template writes before and after the placeholder.
    pub fn delimiters(&self) -> [&'static str; 2] {
        match self.sizing {
            Sizing::Grid(_) => ["<|vision_start|>", "<|vision_end|>"],
            Sizing::Tiles(_) => [""; 2],
        }
    }

    /// The replacement of an image's placeholder; D329 for an invalid image.
    pub fn pieces(&self, image: ImageId) -> Result<Vec<PromptPiece>> {
        let stored = store::get(image)?;
        let size = stored.size()?;
        match self.sizing {
            Sizing::Tiles(sizing) => Ok(self.tile_pieces(image, size, sizing)),
            Sizing::Grid(sizing) => {
                let refused =
                    |why: String| invalid(&stored.name, &format!("has {} × {} pixels, {why}", size.width, size.height));
                if size.longer_side() > MAX_ASPECT * size.height.min(size.width) {
                    return Err(refused(format!("and the model's processor takes ratios up to {MAX_ASPECT}")));
                }

                let grid = self.grid(size, sizing);
                if grid.area() < MIN_TOKENS {
                    return Err(refused(format!(
                        "and the processor's `min_pixels` leaves it under {MIN_TOKENS} tokens"
                    )));
                }
                Ok(vec![PromptPiece::Span(ImageSpan {
                    image,
                    view: View::Grid { columns: grid.width },
                    tokens: grid.area(),
                })])
            }
        }
    }

    /// Whether this model's image processor can make the pixels for the tokens of `other`, within its size limit.
    pub fn is_compatible_with(&self, other: &ImageLayout) -> bool {
        match (self.sizing, other.sizing) {
            (Sizing::Grid(ours), Sizing::Grid(theirs)) => {
                other.max_pixels(theirs) / theirs.token_side.pow(2) <= ours.max_pixels / ours.token_side.pow(2)
            }
            (Sizing::Tiles(ours), Sizing::Tiles(theirs)) => {
                let max_tiles = other.max_tiles(theirs);
                with_tile_limit(ours, max_tiles) == with_tile_limit(theirs, max_tiles)
            }
            _ => false,
        }
    }

    /// The largest image, as a processor's `longest_edge`: a side for tiles, and an area for a grid.
    pub fn longest_edge(&self) -> usize {
        match self.sizing {
            Sizing::Tiles(sizing) => with_tile_limit(sizing, self.max_tiles(sizing)).longest_edge,
            Sizing::Grid(sizing) => self.max_pixels(sizing),
        }
    }

    /// Writes the limit of `image_tokens:` into the settings of an image processor.
    pub fn write_limit(&self, settings: &mut Map<String, Json>) {
        let size = match self.sizing {
            Sizing::Tiles(_) => json!({ "longest_edge": self.longest_edge() }),
            Sizing::Grid(sizing) => {
                let max_pixels = self.max_pixels(sizing);
                let min_pixels = sizing.min_pixels.min(max_pixels);
                // These older keys would override `size`.
                settings.entry("min_pixels").and_modify(|value| *value = min_pixels.into());
                settings.entry("max_pixels").and_modify(|value| *value = max_pixels.into());
                json!({ "shortest_edge": min_pixels, "longest_edge": max_pixels })
            }
        };
        settings.insert("size".into(), size);
    }

    fn max_pixels(&self, sizing: GridSizing) -> usize {
        sizing.max_pixels.min(self.max_tokens.saturating_mul(sizing.token_side.pow(2))).min(MAX_PIXELS)
    }

    /// The maximum number of tiles along a side, by `image_tokens:` and the processor's size limit. It is encoded in
    /// the token ids, so that another model, whose processor may allow more, tiles the image in the same way.
    fn max_tiles(&self, sizing: TileSizing) -> usize {
        // One tile of the budget goes to the whole image.
        let by_tokens = (self.max_tokens / sizing.tokens - 1).isqrt();
        let by_edge = Some(sizing.longest_edge.div_ceil(sizing.tile)).filter(|tiles| *tiles < PUBLISHED_TILES);
        by_tokens.min(by_edge.unwrap_or(MAX_TILES)).clamp(1, MAX_TILES)
    }

    /// The rows and columns of tokens by Qwen's `smart_resize`.
    fn grid(&self, size: Size, sizing: GridSizing) -> Size {
        let token_area = sizing.token_side.pow(2);
        let max_pixels = self.max_pixels(sizing);
        let min_pixels = sizing.min_pixels.min(max_pixels);
        let token_side = sizing.token_side as f64;
        let shrunk = || {
            let factor = (size.area() as f64 / max_pixels as f64).sqrt();
            size.map(|side| ((side as f64 / factor / token_side) as usize).clamp(1, self.max_tokens))
        };

        let nearest = size.map(|side| (side as f64 / token_side).round_ties_even() as usize);
        if nearest.area() * token_area > max_pixels {
            return shrunk();
        }
        if nearest.area() * token_area >= min_pixels {
            return nearest;
        }

        let factor = (min_pixels as f64 / size.area() as f64).sqrt();
        let enlarged = size.map(|side| (side as f64 * factor / token_side).ceil() as usize);
        if enlarged.area() > self.max_tokens { shrunk() } else { enlarged }
    }

    fn tile_pieces(&self, image: ImageId, size: Size, sizing: TileSizing) -> Vec<PromptPiece> {
        let max_tiles = self.max_tiles(sizing);
        let tiles = Tiling::of(size, sizing, max_tiles).tiles;
        // The tiles of the grid are followed by one of the whole image. An image that fits one tile has no grid.
        let grid_tiles = if tiles.area() > 1 { tiles.area() } else { 0 };

        let mut pieces = vec![];
        for index in 0..=grid_tiles {
            let row = index / tiles.width + 1;
            let column = index % tiles.width + 1;
            let breaks = if index == 0 || column > 1 {
                ""
            } else if index < grid_tiles {
                "\n"
            } else {
                "\n\n"
            };
            let label = if index < grid_tiles { format!("<row_{row}_col_{column}>") } else { "<global-img>".into() };
            pieces.push(PromptPiece::Text(format!("{breaks}{TILE_BOUNDARY}{label}")));
            pieces.push(PromptPiece::Span(ImageSpan {
                image,
                view: View::Tile { max_tiles, index },
                tokens: sizing.tokens,
            }));
        }
        pieces.push(PromptPiece::Text(TILE_BOUNDARY.into()));
        pieces
    }
}

impl Tiling {
    /// Idefics3's tiles of an image, with at most `max_tiles` along a side.
    pub fn of(size: Size, sizing: TileSizing, max_tiles: usize) -> Tiling {
        let edge = with_tile_limit(sizing, max_tiles).longest_edge;
        let mut scaled = with_longer_side(size, edge, 2);
        if scaled.longer_side() > MAX_EDGE {
            scaled = with_longer_side(scaled, MAX_EDGE, 1);
        }

        let stretched = with_longer_side(scaled, scaled.longer_side().next_multiple_of(sizing.tile), 1);
        Tiling { scaled, tiles: stretched.map(|side| if sizing.splits { side.div_ceil(sizing.tile) } else { 1 }) }
    }
}

fn with_tile_limit(sizing: TileSizing, max_tiles: usize) -> TileSizing {
    TileSizing { longest_edge: sizing.longest_edge.min(max_tiles * sizing.tile), ..sizing }
}

/// A size with the same aspect ratio. Its shorter side is truncated, and then rounded up to a `multiple`.
fn with_longer_side(size: Size, longer: usize, multiple: usize) -> Size {
    let ratio = size.width as f64 / size.height as f64;
    let shorter = |exact: f64| (exact as usize).next_multiple_of(multiple).max(1);
    if size.width >= size.height {
        Size { height: shorter(longer as f64 / ratio), width: longer }
    } else {
        Size { height: longer, width: shorter(longer as f64 * ratio) }
    }
}
