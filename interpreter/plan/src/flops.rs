//! The FLOPs of a model's passes, as model FLOPs utilisation (MFU) counts them: matmuls and causal attention, without recomputation.
//!
//! Only tokens that a model has processed count, so a shared prompt counts once. Vision towers, recurrent states and
//! the work of inference servers are left out. The FLOPs are divided by the whole duration of the calls, which includes
//! communication, optimizer steps and waiting for an environment. No MFU is shown for CPUs, for a mix of GPU types, or
//! for a GPU whose peak had to be guessed.

use std::ops::{AddAssign, Sub};

use serde::{Deserialize, Serialize};

use crate::shape::ModelShape;

/// The peak FLOP/s of a device's dense matmuls.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct PeakFlops {
    /// In bf16.
    pub bf16: f64,
    /// In f32, without tensor cores.
    pub f32: f64,
}

/// The sizes of forward passes, from which their FLOPs follow.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PassSizes {
    /// Tokens that went through the layers.
    pub tokens: u64,
    /// The keys that those tokens see in a layer with full attention, summed over the tokens.
    pub keys: u64,
    /// The same sum for a layer with a sliding window.
    pub windowed_keys: u64,
    /// Rows of logits.
    pub logit_rows: u64,
}

/// The gradients that follow forward passes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Gradients {
    /// There is no backward pass.
    None,
    /// Those of the activations, as with LoRA. The adapters' own FLOPs are left out.
    OfActivations,
    /// Those of the activations and of all weights.
    OfWeights,
}

impl PassSizes {
    /// The FLOPs of these passes. A multiply-add counts as two.
    pub fn flops(&self, shape: &ModelShape, gradients: Gradients) -> f64 {
        let passes = &shape.passes;
        let chosen_share = passes.chosen_experts as f64 / shape.experts.max(1) as f64;
        let unchosen = passes.routed_parameters as f64 * (1.0 - chosen_share);
        let layers = self.tokens as f64 * (shape.layer_parameters() * shape.layers as f64 - unchosen);
        let head = self.logit_rows as f64 * shape.vocab as f64 * shape.hidden as f64;
        let matmuls = 2.0 * (layers + head);

        // Each pair of a query and a key has one product for its score, and one for its value.
        let full_layers = shape.attention_layers().saturating_sub(passes.windowed_layers);
        let full = self.keys as f64 * (full_layers * shape.extras().full_head_dim) as f64;
        let windowed = self.windowed_keys as f64 * (passes.windowed_layers * shape.head_dim) as f64;
        let attention = 4.0 * shape.heads as f64 * (full + windowed);

        match gradients {
            Gradients::None => matmuls + attention,
            Gradients::OfActivations => 2.0 * matmuls + 3.0 * attention,
            Gradients::OfWeights => 3.0 * (matmuls + attention),
        }
    }
}

impl AddAssign for PassSizes {
    fn add_assign(&mut self, other: PassSizes) {
        self.tokens += other.tokens;
        self.keys += other.keys;
        self.windowed_keys += other.windowed_keys;
        self.logit_rows += other.logit_rows;
    }
}

impl Sub for PassSizes {
    type Output = PassSizes;

    fn sub(self, earlier: PassSizes) -> PassSizes {
        PassSizes {
            tokens: self.tokens - earlier.tokens,
            keys: self.keys - earlier.keys,
            windowed_keys: self.windowed_keys - earlier.windowed_keys,
            logit_rows: self.logit_rows - earlier.logit_rows,
        }
    }
}
