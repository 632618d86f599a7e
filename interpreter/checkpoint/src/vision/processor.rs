//! The settings of a checkpoint's image processor, with the defaults of transformers.

use std::path::{Path, PathBuf};

use serde_json::Value;

use super::Tower;
use crate::fields::{Fields, Ledger, short};
use crate::{Error, Result, files};

const CLIP_MEAN: [f64; 3] = [0.48145466, 0.4578275, 0.40821073];
const CLIP_STD: [f64; 3] = [0.26862954, 0.26130258, 0.27577711];

/// Settings that change no pixel of one RGB image: names of classes, the form of batches, and videos.
const HARMLESS: [&str; 16] = [
    "chat_template",
    "crop_size",
    "data_format",
    "default_to_square",
    "device",
    "disable_grouping",
    "do_convert_rgb",
    "do_pad",
    "feature_extractor_type",
    "image_processor_type",
    "input_data_format",
    "processor_class",
    "return_row_col_info",
    "return_tensors",
    "video_processor",
    "video_sampling",
];

/// Image preprocessing settings.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Processor {
    pub sizing: Sizing,
    pub filter: Filter,
    /// Mean and standard deviation of each channel, in levels from 0 to 255.
    pub mean: [f64; 3],
    pub std: [f64; 3],
}

/// The rule for the size of an image.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sizing {
    Grid(GridSizing),
    Tiles(TileSizing),
}

/// Qwen's rule: whole tokens, at about the image's own size.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GridSizing {
    /// Side of a token in pixels.
    pub token_side: usize,
    pub min_pixels: usize,
    pub max_pixels: usize,
}

/// Idefics3's rule: square tiles, and one more of the whole image.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TileSizing {
    /// Side of a tile in pixels.
    pub tile: usize,
    /// Tokens of a tile.
    pub tokens: usize,
    /// Pixels of the longer side after the first resizing.
    pub longest_edge: usize,
    /// `do_image_splitting`. Without it, there is only the tile of the whole image.
    pub splits: bool,
}

/// A resampling filter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Filter {
    Lanczos,
    Bilinear,
    Bicubic,
}

impl Processor {
    /// The settings that decide an image's pixels. transformers prefers a copy of any of them in `tokenizer_config.json`,
    /// where it stores the arguments of `AutoProcessor.from_pretrained`.
    pub const SETTINGS: [&str; 16] = [
        "do_center_crop",
        "do_image_splitting",
        "do_normalize",
        "do_rescale",
        "do_resize",
        "image_mean",
        "image_std",
        "max_image_size",
        "max_pixels",
        "merge_size",
        "min_pixels",
        "patch_size",
        "resample",
        "rescale_factor",
        "size",
        "temporal_patch_size",
    ];

    /// The files in `dir` that may hold the settings, each with the JSON pointer to them. transformers 5 stores them
    /// under `image_processor` in `processor_config.json`; `preprocessor_config.json` has them at its top level.
    pub fn files(dir: &Path) -> impl Iterator<Item = (PathBuf, &'static str)> {
        let paths = files::PROCESSOR.map(|name| dir.join(name));
        paths.into_iter().zip(["/image_processor", ""]).filter(|(path, _)| path.is_file())
    }

    /// Reads the processor in the first of these folders that has one.
    pub fn load(folders: &[&Path], tower: &Tower) -> Result<Processor> {
        Ok(Processor::load_with_unread(folders, tower)?.0)
    }

    /// Like [`Processor::load`], and also returns the settings that were ignored, each as `key: value`.
    pub fn load_with_unread(folders: &[&Path], tower: &Tower) -> Result<(Processor, Vec<String>)> {
        let mut unread = vec![];
        for (path, pointer) in folders.iter().flat_map(|dir| Processor::files(dir)) {
            let place = format!("`{}`", path.display());
            let json = std::fs::read(&path).and_then(|bytes| Ok(serde_json::from_slice::<Value>(&bytes)?));
            let json = json.map_err(|e| Error::new(format!("{place} cannot be read: {e}")).caused_by(&e))?;

            let ledger = Ledger::new(&json);
            let outer = ledger.fields();
            if let Some(tile) = tower.tile {
                outer.confirm("image_seq_len", (tile / tower.token_side()).pow(2));
            }
            let settings = pointer.strip_prefix('/').map_or(outer, |key| outer.nested(key));
            let processor = json.pointer(pointer).map(|_| Processor::of(settings, tower));

            unread.extend(ledger.unread(&HARMLESS));
            if let Some(processor) = processor {
                return Ok((processor.map_err(|error| error.context(&place))?, unread));
            }
        }

        let help = "save its processor beside the weights: `AutoProcessor.from_pretrained(…).save_pretrained(…)`";
        Err(Error::new(format!("the checkpoint has no {}", files::PROCESSOR[1])).help(help))
    }

    fn of(fields: Fields, tower: &Tower) -> Result<Processor> {
        fields.refuse(&["do_center_crop"])?;
        if !fields.bool_or("do_resize", true)? {
            return Err(Error::new("`do_resize` is false, which is not supported"));
        }

        let defaults = match tower.tile {
            Some(tile) => Processor {
                sizing: Sizing::Tiles(tiles(fields, tile, tower)?),
                filter: Filter::Lanczos,
                mean: [0.5; 3],
                std: [0.5; 3],
            },
            None => Processor {
                sizing: Sizing::Grid(grid(fields, tower)?),
                filter: Filter::Bicubic,
                mean: CLIP_MEAN,
                std: CLIP_STD,
            },
        };
        // The numbers are Pillow's codes for its filters.
        let filter = match fields.number("resample")? {
            None => defaults.filter,
            Some(1.0) => Filter::Lanczos,
            Some(2.0) => Filter::Bilinear,
            Some(3.0) => Filter::Bicubic,
            Some(other) => return Err(Error::new(format!("`resample` is {other}; supported are 1, 2 and 3"))),
        };

        let scale = if fields.bool_or("do_rescale", true)? {
            fields.positive("rescale_factor")?.unwrap_or(1.0 / 255.0)
        } else {
            1.0
        };
        let statistics = if fields.bool_or("do_normalize", true)? {
            [per_channel(fields, "image_mean", defaults.mean)?, per_channel(fields, "image_std", defaults.std)?]
        } else {
            [[0.0; 3], [1.0; 3]]
        };
        // Fold the rescaling into the statistics, so that they apply to raw pixel values.
        let [mean, std] = statistics.map(|channels| channels.map(|x| x / scale));
        Ok(Processor { filter, mean, std, ..defaults })
    }
}

fn grid(fields: Fields, tower: &Tower) -> Result<GridSizing> {
    expect_equal("patch_size", fields.count("patch_size")?, tower.patch)?;
    expect_equal("merge_size", fields.count("merge_size")?, tower.merge)?;
    fields.confirm("temporal_patch_size", tower.frames);

    let size = fields.nested("size");
    let min_pixels = fields.count("min_pixels")?.or(size.count("shortest_edge")?).unwrap_or(56 * 56);
    let max_pixels = fields.count("max_pixels")?.or(size.count("longest_edge")?).unwrap_or(28 * 28 * 1280);
    size.confirm("min_pixels", min_pixels);
    size.confirm("max_pixels", max_pixels);
    Ok(GridSizing { token_side: tower.token_side(), min_pixels, max_pixels })
}

fn tiles(fields: Fields, tile: usize, tower: &Tower) -> Result<TileSizing> {
    let edge = |key: &str| fields.nested(key).count("longest_edge");
    fields.nested("size").refuse(&["height", "width"])?;
    expect_equal("max_image_size", edge("max_image_size")?, tile)?;
    Ok(TileSizing {
        tile,
        tokens: (tile / tower.token_side()).pow(2),
        longest_edge: edge("size")?.unwrap_or(4 * 364),
        splits: fields.bool_or("do_image_splitting", true)?,
    })
}

fn expect_equal(key: &str, size: Option<usize>, expected: usize) -> Result<()> {
    match size {
        Some(size) if size != expected => {
            Err(Error::new(format!("`{key}` is {size}, and the vision tower takes {expected}")))
        }
        _ => Ok(()),
    }
}

fn per_channel(fields: Fields, key: &str, default: [f64; 3]) -> Result<[f64; 3]> {
    let Some(value) = fields.get(key) else {
        return Ok(default);
    };
    let channels = value.as_f64().map(|scalar| [scalar; 3]).or_else(|| serde_json::from_value(value.clone()).ok());
    channels.ok_or_else(|| Error::new(format!("`{key}` should have three numbers; it is {}", short(value))))
}
