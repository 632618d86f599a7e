//! Images without libtorch: decoding, their sizes for a model, and references to them in texts and in token ids.
//!
//! An image is known by its digest. A text has it as a [`reference`], and a token sequence as [`tokens`], so whatever compares,
//! stores or sends texts and tokens also tells images apart. The encoded bytes are in the process's [`store`].

pub mod data_uri;
mod decode;
mod layout;
pub mod reference;
mod resample;
pub mod store;
pub mod tokens;

use std::fmt;

use rlhf_graph::diag::{Code, Diagnostic};
use sha2::{Digest, Sha256};

pub use decode::{Format, MAX_BYTES};
pub use layout::{ImageLayout, PromptPiece, Tiling};

/// The first 96 bits of the SHA-256 of an encoded image.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ImageId(u128);

/// A size in pixels, tokens or tiles.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Size {
    pub height: usize,
    pub width: usize,
}

/// A decoded image.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pixels {
    pub size: Size,
    /// Red, green and blue, row by row.
    pub rgb: Vec<[u8; 3]>,
}

impl ImageId {
    const BITS: usize = 96;

    pub fn of(bytes: &[u8]) -> ImageId {
        ImageId(Sha256::digest(bytes)[..Self::BITS / 8].iter().fold(0, |bits, byte| bits << 8 | u128::from(*byte)))
    }

    fn parse(hex: &str) -> Option<ImageId> {
        if hex.len() != Self::BITS / 4 {
            return None;
        }
        u128::from_str_radix(hex, 16).ok().map(ImageId)
    }
}

impl fmt::Display for ImageId {
    fn fmt(&self, f: &mut fmt::Formatter) -> fmt::Result {
        write!(f, "{:024x}", self.0)
    }
}

impl Size {
    pub fn square(side: usize) -> Size {
        Size { height: side, width: side }
    }

    pub fn area(self) -> usize {
        self.height.saturating_mul(self.width)
    }

    pub fn longer_side(self) -> usize {
        self.height.max(self.width)
    }

    pub fn map(self, side: impl Fn(usize) -> usize) -> Size {
        Size { height: side(self.height), width: side(self.width) }
    }
}

/// D328, given the reason why a model reads no images.
pub fn unsupported(why: &rlhf_checkpoint::Error) -> Box<Diagnostic> {
    let help = why.help.as_deref().unwrap_or("use the files of the published checkpoint");
    Box::new(Diagnostic::bare(Code::ImagesWithoutTower, format!("the model gets an image, and {why}")).help(help))
}

/// D328 for a call with `engine:`.
pub fn unsupported_by_engine() -> Box<Diagnostic> {
    Box::new(
        Diagnostic::bare(Code::ImagesWithoutTower, "an inference server cannot be sent images")
            .help("leave out `engine:`, so that the ranks sample"),
    )
}

/// D329. `problem` continues a sentence that begins with the image's `name`.
pub fn invalid(name: &str, problem: &str) -> Box<Diagnostic> {
    let help = "an image is a whole PNG, JPEG, WebP, GIF, TIFF or BMP: its bytes, a data URI, or a path relative to the data file; replace it, or leave it out";
    Box::new(Diagnostic::bare(Code::InvalidImage, format!("{name} {problem}")).help(help))
}

/// Whether an error is about an image.
pub fn is_image_error(error: &Diagnostic) -> bool {
    error.has_code_in(&[Code::ImagesWithoutTower, Code::InvalidImage])
}
