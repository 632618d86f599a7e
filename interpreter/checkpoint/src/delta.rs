//! Gated delta layers (Yang et al., 2024, arXiv:2412.06464), which keep a state in the place of attention's cache.

use crate::Result;
use crate::config::layer_types;
use crate::fields::Fields;

/// Their sizes, and which layers they are.
#[derive(Clone, Debug, PartialEq)]
pub struct DeltaLayers {
    /// The sizes of each.
    pub shape: Delta,
    /// Whether each layer is one.
    pub layers: Vec<bool>,
}

/// The sizes of one.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Delta {
    /// Heads of queries and keys.
    pub key_heads: usize,
    /// Heads of values, each with a state; a multiple of those.
    pub heads: usize,
    /// Width of a query and of a key.
    pub key_dim: usize,
    /// Width of a value.
    pub value_dim: usize,
    /// Tokens that the convolution reads, the latest among them.
    pub taps: usize,
    /// Added to the mean square in the norm of a head's output.
    pub eps: f64,
}

impl Delta {
    /// Columns of all queries, and of all keys.
    pub fn keys(&self) -> usize {
        self.key_heads * self.key_dim
    }

    /// Columns of all values, of the gate, and of the output.
    pub fn values(&self) -> usize {
        self.heads * self.value_dim
    }

    /// Columns that go through the convolution: queries, keys and values.
    pub fn channels(&self) -> usize {
        2 * self.keys() + self.values()
    }

    /// Columns of the layer's projection: those, the gate, and of each head the strengths of writing and of forgetting.
    pub fn width(&self) -> usize {
        self.channels() + self.values() + 2 * self.heads
    }

    /// Numbers that a head keeps of a sequence: its state, and the inputs of its convolution.
    pub fn state(&self) -> usize {
        self.key_dim * self.value_dim + (self.taps - 1) * (2 * self.key_dim + self.value_dim)
    }
}

/// Sizes beyond which a number is a mistake. Their products then fit in 64 bits.
const LARGEST: usize = 1 << 12;

pub(crate) fn read(fields: &Fields, layers: usize, eps: f64) -> Result<DeltaLayers> {
    let size = |key: &str, default: usize| match fields.count(key)?.unwrap_or(default) {
        size @ ..=LARGEST => Ok(size),
        size => Err(crate::Error::new(format!(
            "`{key}` should be at most {LARGEST}; it is {size}"
        ))),
    };
    let shape = Delta {
        key_heads: size("linear_num_key_heads", 16)?,
        heads: size("linear_num_value_heads", 32)?,
        key_dim: size("linear_key_head_dim", 128)?,
        value_dim: size("linear_value_head_dim", 128)?,
        taps: size("linear_conv_kernel_dim", 4)?,
        eps,
    };
    if !shape.heads.is_multiple_of(shape.key_heads) {
        let Delta {
            heads, key_heads, ..
        } = shape;
        return Err(crate::Error::new(format!(
            "`linear_num_value_heads` is {heads}, not a multiple of {key_heads} key heads"
        )));
    }
    if let Some(other) = fields
        .text("hidden_act")?
        .filter(|name| !["silu", "swish"].contains(name))
    {
        return Err(crate::Error::new(format!(
            "`hidden_act` is `{other}`; gated delta layers have silu"
        )));
    }
    let every = fields.count("full_attention_interval")?.unwrap_or(4);
    let layers = match fields.list("layer_types")? {
        Some(types) => layer_types(types, layers, "linear_attention")?,
        None => (1..=layers).map(|n| n % every != 0).collect(),
    };
    Ok(DeltaLayers { shape, layers })
}
