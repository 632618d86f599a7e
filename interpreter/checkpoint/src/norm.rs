//! The options of a normalisation layer, in a decoder or a vision tower.

/// A norm's options, without its weights.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Norm {
    /// RMSNorm or LayerNorm.
    pub kind: NormKind,
    /// ε, added to the mean square.
    pub eps: f64,
    /// Offset added to the stored weight: 1 for zero-centred weights, as in Gemma.
    pub offset: f64,
}

/// The type of a normalisation layer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NormKind {
    /// RMSNorm: x / √(mean(x²) + ε) · w (Zhang and Sennrich, 2019).
    Rms,
    /// LayerNorm: (x − mean(x)) / √(var(x) + ε) · w + b (Ba et al., 2016).
    Layer,
}
