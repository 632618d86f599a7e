//! The table of CUDA sources. Those of decoding are loaded before a graph is captured, and the tests compile each for six GPUs.

use super::Source;

macro_rules! sources {
    ($($name:ident $path:literal,)*) => {
        $(pub const $name: Source = Source { path: $path, text: include_str!(concat!("../", $path)) };)*

        pub const SOURCES: &[&Source] = &[$(&$name),*];
    };
}

sources! {
    ACTIVATION "activation/kernel.cu",
    ADAMW "adamw/kernel.cu",
    ATTENTION "attention/kernel.cu",
    DELTA "delta/kernel.cu",
    FUSED_DELTA "delta/fused.cu",
    LOGP "logp/kernel.cu",
    MOE_DISPATCH "moe/dispatch.cu",
    MOE_GEMM "moe/gemm.cu",
    NF4 "nf4/kernel.cu",
    NORM "norm/kernel.cu",
    QK_NORM "qk_norm/kernel.cu",
    ROTARY "rotary/kernel.cu",
    SAMPLE "sample/kernel.cu",
    TILES "tiles/kernel.cu",
}
