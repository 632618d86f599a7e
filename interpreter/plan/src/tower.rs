//! The sizes of a vision tower's work that planning needs, from its description and the images of the first prompts.

use rlhf_checkpoint::vision::Tower;
use serde::{Deserialize, Serialize};

/// The image tokens of a program's prompts. A span is an image, or one of its tiles.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct PromptImages {
    /// Mean image tokens of a prompt.
    tokens: f64,
    /// Mean pairs of a prompt's tokens that are in one span.
    pairs: f64,
    /// Tokens of the largest span.
    largest: u64,
}

/// The sizes of a tower that gets images.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TowerShape {
    pub parameters: u64,
    /// Elements of the activations for the largest span.
    pub activations: u64,
    /// Multiply-adds for a mean prompt: in linear layers, and in attention.
    pub products: u64,
    pub attention_products: u64,
}

impl PromptImages {
    /// The statistics of so many prompts, whose spans have these tokens; none without any.
    pub fn of(spans: &[u64], prompts: usize) -> Option<PromptImages> {
        let mean = |power: i32| spans.iter().map(|tokens| (*tokens as f64).powi(power)).sum::<f64>() / prompts as f64;
        Some(PromptImages { largest: *spans.iter().max()?, tokens: mean(1), pairs: mean(2) })
    }
}

impl TowerShape {
    pub fn new(tower: &Tower, images: PromptImages) -> TowerShape {
        let parameters: f64 =
            tower.tensors().iter().map(|(_, shape)| shape.iter().map(|n| *n as f64).product::<f64>()).sum();
        let linears = tower.projectors.iter().flat_map(|projector| &projector.linears);
        let of_projectors: f64 = linears.map(|linear| linear.inputs as f64 * linear.outputs as f64).sum();

        let patches_per_token = tower.merge.pow(2) as f64;
        // Pairs of tokens that attend to each other, summed over the blocks. A window limits a token to `side²` others.
        let pairs: f64 = tower
            .blocks
            .iter()
            .map(|block| block.window.map_or(images.pairs, |side| images.pairs.min(images.tokens * side.pow(2) as f64)))
            .sum();

        // Peak activation elements per patch. Attention with RoPE in f32 holds about 12 vectors of the hidden size. The
        // MLP holds 3 of them, and 2 of its inner size.
        let widest = tower
            .blocks
            .iter()
            .map(|block| 3 * tower.hidden + 2 * block.up.outputs)
            .fold(12 * tower.hidden, usize::max);

        TowerShape {
            parameters: parameters as u64,
            activations: (images.largest as f64 * patches_per_token * widest as f64) as u64,
            // The projectors run once per token, and the rest of the tower once per patch.
            products: (images.tokens * (patches_per_token * (parameters - of_projectors) + of_projectors)) as u64,
            attention_products: (2.0 * pairs * patches_per_token * patches_per_token * tower.hidden as f64) as u64,
        }
    }
}
