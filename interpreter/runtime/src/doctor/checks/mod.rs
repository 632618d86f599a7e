//! The table of checks. To add one, write a function that builds its [`Case`], and give it a line here.
//!
//! A check runs with the fast paths that have passed earlier lines, and with no others. So a fast path comes after those that
//! it needs, and after the one that takes its place when it is disabled.

mod decoding;
mod delta;
mod model;
mod moe;
mod tower;
mod training;
mod weights;

use rlhf_kernels::FastPath;

use super::subject::{Case, Subject};
use crate::fault::Result;

/// A comparison of a fast path with its fallback.
pub(super) struct Check {
    pub name: &'static str,
    pub path: FastPath,
    pub adoption: Adoption,
    /// Builds the case; none if the model does not use the fast path on this device.
    pub case: for<'s> fn(&'s Subject) -> BuiltCase<'s>,
}

/// The condition under which a run takes a fast path that agrees with its fallback.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Adoption {
    Always,
    /// The fallback is an optimised kernel too, and may be faster on some GPUs.
    IfFaster,
}

/// A case, or none if the model does not use the fast path on this device.
type BuiltCase<'s> = Result<Option<Case<'s>>>;

macro_rules! checks {
    ($($name:literal $path:ident $adoption:ident $case:path,)*) => {
        pub(super) const CHECKS: &[Check] = &[
            $(Check { name: $name, path: FastPath::$path, adoption: Adoption::$adoption, case: $case }),*
        ];
    };
}

checks! {
    "norm" Norm Always training::norm,
    "activation" Activation Always training::activation,
    "rotary" Rotary Always training::rotary,
    "qk_norm_rope" QkNormRope Always training::qk_norm_rope,
    "efficient_attention" EfficientAttention Always training::efficient_attention,
    "efficient_attention, tower" EfficientAttention Always tower::attention,
    "flash_attention" FlashAttention Always training::flash_attention,
    "flash_attention, tower" FlashAttention Always tower::flash_attention,
    "chunked_delta" ChunkedDelta Always delta::chunked,
    "logp" Logp Always training::logp,
    "adamw" AdamW Always weights::adamw,
    "adamw, 8-bit" AdamW Always weights::adamw_in_bytes,
    "nf4" Nf4 Always weights::nf4,
    "tiles" Tiles Always weights::tiles,
    "ema" Ema Always weights::ema,
    "residual_norm" ResidualNorm Always decoding::residual_norm,
    "sampler" Sampler Always decoding::sampler,
    "kv_store" KvStore Always decoding::kv_store,
    "decode_attention" DecodeAttention Always decoding::attention,
    "tensor_core_attention" TensorCoreAttention IfFaster decoding::tensor_core_attention,
    "recurrent_delta" RecurrentDelta Always decoding::recurrent_delta,
    "grouped_gemm, routing" GroupedGemm Always moe::routing,
    "grouped_gemm" GroupedGemm Always moe::grouped_gemm,
    "grouped_gemm, decoding" GroupedGemm Always moe::decoding,
    "torch_grouped_gemm" TorchGroupedGemm IfFaster moe::torch_grouped_gemm,
    "cuda_graph" CudaGraph Always model::cuda_graph,
    "cpu_decode" CpuDecode Always model::cpu_decode,
}
