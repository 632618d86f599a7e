//! Gated DeltaNet (Yang et al., 2024, arXiv:2412.06464): linear attention, with a recurrent state instead of a KV cache.

use crate::Result;
use crate::fields::{Fields, layer_types};
use crate::names::DeltaNames;

/// The gated DeltaNet layers of a model.
#[derive(Clone, Debug, PartialEq)]
pub struct DeltaLayers {
    /// The sizes, equal in all of them.
    pub shape: Delta,
    /// Whether each decoder layer is a DeltaNet layer.
    pub layers: Vec<bool>,
}

/// The sizes of a gated DeltaNet layer.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Delta {
    /// Query and key heads.
    pub key_heads: usize,
    /// Value heads, each with a recurrent state; a multiple of `key_heads`.
    pub heads: usize,
    /// Head dimension of queries and keys.
    pub key_dim: usize,
    /// Head dimension of values.
    pub value_dim: usize,
    /// Kernel size of the causal convolution, including the current token.
    pub taps: usize,
    /// ε of the RMSNorm on each head's output.
    pub eps: f64,
    pub output_gate: OutputGate,
}

/// The activation of the gate that multiplies a gated DeltaNet's normed output.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OutputGate {
    Silu,
    Sigmoid,
}

impl Delta {
    /// Largest head dimension of the fused GPU kernels.
    pub const FUSED_DIM: usize = 128;
    /// Largest convolution of the fused GPU kernels.
    pub const FUSED_TAPS: usize = 4;

    /// Whether the fused GPU kernels take these sizes, as they do Qwen's.
    pub fn fits_fused_kernels(&self) -> bool {
        self.key_dim.max(self.value_dim) <= Delta::FUSED_DIM && self.taps <= Delta::FUSED_TAPS
    }

    /// Total width of the queries, and of the keys.
    pub fn keys(&self) -> usize {
        self.key_heads * self.key_dim
    }

    /// Total width of the values, of the output gate, and of the output.
    pub fn values(&self) -> usize {
        self.heads * self.value_dim
    }

    /// Channels of the convolution: queries, keys and values.
    pub fn channels(&self) -> usize {
        2 * self.keys() + self.values()
    }

    /// Output features of the input projection: the channels, the output gate, and each head's write strength and decay.
    pub fn width(&self) -> usize {
        self.channels() + self.values() + 2 * self.heads
    }

    /// Cached elements per head and sequence: the recurrent state and the convolution state.
    pub fn state(&self) -> usize {
        self.key_dim * self.value_dim + (self.taps - 1) * (2 * self.key_dim + self.value_dim)
    }
}

pub(crate) fn read(fields: &Fields, names: &DeltaNames, layers: usize, eps: f64) -> Result<DeltaLayers> {
    let shape = Delta {
        key_heads: fields.small_size("linear_num_key_heads", 16)?,
        heads: fields.small_size("linear_num_value_heads", 32)?,
        key_dim: fields.small_size("linear_key_head_dim", 128)?,
        value_dim: fields.small_size("linear_value_head_dim", 128)?,
        taps: fields.small_size("linear_conv_kernel_dim", 4)?,
        eps,
        output_gate: OutputGate::Silu,
    };

    if !shape.heads.is_multiple_of(shape.key_heads) {
        let Delta { heads, key_heads, .. } = shape;
        return Err(crate::Error::new(format!(
            "`linear_num_value_heads` is {heads}, not a multiple of {key_heads} key heads"
        )));
    }
    if let Some(other) = fields.text("hidden_act")?.filter(|name| !["silu", "swish"].contains(name)) {
        return Err(crate::Error::new(format!("`hidden_act` is `{other}`; gated delta layers have silu")));
    }

    let interval = fields.count("full_attention_interval")?.unwrap_or(4);
    let layers = match fields.list("layer_types")? {
        Some(types) => layer_types(types, layers, names.attention_type, "linear_attention")?,
        None => (1..=layers).map(|n| n % interval != 0).collect(),
    };
    Ok(DeltaLayers { shape, layers })
}
