//! The optimised implementations that a process may use. Each has a fallback that gives the same results up to rounding.

use std::sync::atomic::{AtomicU64, Ordering};

macro_rules! fast_paths {
    ($($(#[$doc:meta])* $variant:ident $name:literal,)*) => {
        /// An optimised implementation that can be switched off.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum FastPath {
            $($(#[$doc])* $variant,)*
        }

        impl FastPath {
            /// Every fast path.
            pub const ALL: &[FastPath] = &[$(FastPath::$variant),*];

            /// The name in messages and stored files.
            pub fn name(self) -> &'static str {
                match self {
                    $(FastPath::$variant => $name,)*
                }
            }
        }
    };
}

fast_paths! {
    /// RMSNorm and LayerNorm.
    Norm "norm",
    /// The residual's addition inside the next norm, in decoding.
    ResidualNorm "residual_norm",
    /// SwiGLU, GeGLU and plain activations.
    Activation "activation",
    /// RoPE in training.
    Rotary "rotary",
    /// The online softmax of the LM head.
    Logp "logp",
    /// The fused AdamW step and the gradient norm.
    AdamW "adamw",
    /// NF4 dequantisation.
    Nf4 "nf4",
    /// Strided copies in weight resharding.
    Tiles "tiles",
    /// The fused EMA update.
    Ema "ema",
    /// The fused top-k/top-p sampler.
    Sampler "sampler",
    /// Fused QK norm, RoPE and KV cache write in decoding.
    KvStore "kv_store",
    /// Paged attention in decoding.
    DecodeAttention "decode_attention",
    /// Recurrent gated DeltaNet in decoding.
    RecurrentDelta "recurrent_delta",
    /// Fused attention in training and prefill: FlashAttention, or tree attention on a CPU.
    FlashAttention "flash_attention",
    /// Replay of a decode step as a CUDA graph.
    CudaGraph "cuda_graph",
    /// The CPU's decoder with its KV cache.
    CpuDecode "cpu_decode",
    /// Decode attention on tensor cores.
    TensorCoreAttention "tensor_core_attention",
    /// The MoE kernels: routing, dispatch, our grouped GEMMs and the combine.
    GroupedGemm "grouped_gemm",
    /// libtorch's `_grouped_mm`.
    TorchGroupedGemm "torch_grouped_gemm",
    /// Chunked gated DeltaNet, for training and prefill.
    ChunkedDelta "chunked_delta",
    /// Fused per-head QK norm and RoPE, for training and prefill.
    QkNormRope "qk_norm_rope",
    /// Memory-efficient attention, where a GPU has no FlashAttention for the dtype.
    EfficientAttention "efficient_attention",
    /// The all-reduce of tensor-parallel decoding in symmetric memory, for the groups that have opened a buffer.
    SymmetricAllReduce "symmetric_all_reduce",
}

/// One bit for each fast path that is switched off.
static DISABLED: AtomicU64 = AtomicU64::new(0);

impl FastPath {
    /// Whether callers may take it.
    pub fn is_enabled(self) -> bool {
        DISABLED.load(Ordering::Relaxed) & 1 << self as u64 == 0
    }

    /// The fast path with this [`name`](Self::name).
    pub fn named(name: &str) -> Option<FastPath> {
        FastPath::ALL.iter().copied().find(|p| p.name() == name)
    }

    /// Undoes [`disable`](Self::disable).
    pub fn enable(self) {
        DISABLED.fetch_and(!(1 << self as u64), Ordering::Relaxed);
    }

    /// Makes this process use the fallback.
    pub fn disable(self) {
        DISABLED.fetch_or(1 << self as u64, Ordering::Relaxed);
    }
}
