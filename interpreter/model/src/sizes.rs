//! Size limits of passes, chunks, KV pages and buckets. None of them changes a result beyond rounding.
//!
//! `RLHF_TEST_SIZES=small` shrinks all of them together, so that the tiny models of tests cross each one.
//! `RLHF_TEST_SIZES=exhaustive` computes every response and every prompt, as a reference for the runs that save work.

use std::sync::LazyLock;

use rlhf_plan::estimate::memory;
use rlhf_plan::micro_batch::Ceilings;

/// Sizes of passes, chunks, pages and buckets.
#[derive(Clone, Copy, Debug)]
pub struct Sizes {
    /// Maximum tokens of a training micro-batch, even if memory allows more.
    pub training_tokens: usize,
    /// Tokens above which a training pass recomputes its activations, whatever memory allows.
    pub recompute_above: usize,
    /// Maximum tokens of a micro-batch without a gradient, even if memory allows more.
    pub scoring_tokens: usize,
    /// The tokens to which a pass can grow, even if memory allows more.
    pub ceilings: Ceilings,
    /// Tokens of the blocks in which the prefixes of prompts are compared.
    pub prefix_block: usize,
    /// Whether to do without skipped responses, merged forward calls, shared prefixes of prompts and shared bases.
    pub is_exhaustive: bool,
    /// Tokens of a prefill pass on a CPU: enough to use it fully, few enough for small activations.
    pub cpu_prefill_tokens: usize,
    /// Tokens of a prefill pass on a GPU, unless one prompt has more.
    pub gpu_prefill_tokens: usize,
    /// Tokens of a prefill chunk of one response on a GPU: of a reply, or of a recomputation after preemption.
    pub gpu_chunk_tokens: usize,
    /// The longest reply that a GPU computes as rows of a decode step. Each such row reads the episode's whole KV cache.
    pub gpu_rows_per_response: usize,
    /// Minimum row limit of a multi-turn decode step on a GPU, since short replies take rows too.
    pub episode_rows: usize,
    /// Rows whose logits exist at a time while a CPU decodes.
    pub sampled_rows: usize,
    /// Logits of one chunk of the head.
    pub head_logits: i64,
    /// Tokens among which scoring first looks for the threshold of top-p.
    pub top_p_candidates: i64,
    /// Logits of one chunk of a loss over the vocabulary on a GPU, for each model.
    pub loss_logits: i64,
    /// Alignment of a vocabulary chunk, in tokens, for efficient matrix products.
    pub vocabulary_block: usize,
    /// Logits that training keeps for the backward pass, unless it recomputes.
    pub kept_logits: i64,
    /// Elements of the inputs of an op without a kernel that are computed at a time.
    pub function_elements: i64,
    /// Mean rows per expert up to which a GPU's grouped GEMM uses small tiles.
    pub small_tile_rows: usize,
    /// Tokens above which a grouped GEMM is libtorch's, on GPUs where that is one kernel. Default decode steps stay below it.
    pub torch_gemm_above: usize,
    /// Rows that a rank's experts take at a time from other replicas, as a multiple of the most that one rank sends.
    pub expert_capacity: usize,
    /// Cost in bytes of each chunk in which a GPU sends rows to the experts of other replicas.
    pub exchange_chunk_cost: usize,
    /// Elements of a gradient bucket in an all-reduce.
    pub bucket: i64,
    /// Parameters whose offloaded optimizer state is copied to the GPU at a time.
    pub optimizer_bucket: i64,
    /// Maximum elements in a wave of a resharding, on any device.
    pub reshard_wave: u64,
    /// Minimum tokens per chunk when context-parallel ranks split a sequence on its own: one FlashAttention tile.
    pub context_chunk: usize,
    /// Columns of hidden states that move between ranks at a time.
    pub moved_columns: i64,
    /// Overrides the tokens of a KV page. On a CPU this affects only the scheduler's accounting, not the kernels' layout.
    pub page: Option<usize>,
    /// Maximum capacity of the KV cache, in sequences of the longest length, even if memory allows more.
    pub cached_sequences: f64,
    /// Maximum shards of a resume state that hold open responses and pools. Every rank reads all of these shards.
    pub response_shards: usize,
    /// Responses that a run without a step holds at a time.
    pub evaluation_batch: usize,
}

const REAL: Sizes = Sizes {
    training_tokens: usize::MAX,
    recompute_above: usize::MAX,
    scoring_tokens: usize::MAX,
    ceilings: Ceilings::UNLIMITED,
    prefix_block: rlhf_plan::prefixes::BLOCK,
    is_exhaustive: false,
    cpu_prefill_tokens: memory::CPU_PREFILL_TOKENS,
    gpu_prefill_tokens: memory::GPU_PREFILL_TOKENS,
    gpu_chunk_tokens: rlhf_plan::kv_cache::GPU_CHUNK_TOKENS,
    gpu_rows_per_response: 16,
    episode_rows: 32,
    sampled_rows: 64,
    head_logits: memory::HEAD_LOGITS as i64,
    top_p_candidates: 256,
    loss_logits: memory::LOSS_LOGITS as i64,
    vocabulary_block: 256,
    kept_logits: memory::KEPT_LOGITS as i64,
    function_elements: 1 << 24,
    small_tile_rows: 32,
    torch_gemm_above: 1024,
    expert_capacity: 2,
    exchange_chunk_cost: rlhf_plan::token_exchange::CHUNK_COST,
    bucket: 1 << 25,
    optimizer_bucket: 1 << 24,
    reshard_wave: u64::MAX,
    context_chunk: 128,
    moved_columns: 512,
    page: None,
    cached_sequences: f64::INFINITY,
    response_shards: 32,
    evaluation_batch: rlhf_graph::EVALUATION_BATCH,
};

const SMALL: Sizes = Sizes {
    training_tokens: memory::SMALL_TRAINING_TOKENS,
    recompute_above: 20,
    scoring_tokens: memory::SMALL_SCORING_TOKENS,
    ceilings: Ceilings::SMALL,
    prefix_block: 3,
    is_exhaustive: false,
    cpu_prefill_tokens: 16,
    gpu_prefill_tokens: 16,
    gpu_chunk_tokens: 7,
    gpu_rows_per_response: 2,
    episode_rows: 2,
    sampled_rows: 2,
    head_logits: 128,
    top_p_candidates: 2,
    loss_logits: 2048,
    vocabulary_block: 16,
    kept_logits: 256,
    function_elements: 300,
    small_tile_rows: 2,
    torch_gemm_above: 12,
    expert_capacity: 1,
    exchange_chunk_cost: 128,
    bucket: 1000,
    optimizer_bucket: 1001,
    reshard_wave: 5000,
    context_chunk: 1,
    moved_columns: 7,
    page: Some(2),
    cached_sequences: 1.5,
    response_shards: 1,
    evaluation_batch: 5,
};

/// The sizes of this process.
pub static SIZES: LazyLock<Sizes> = LazyLock::new(|| match std::env::var("RLHF_TEST_SIZES").as_deref() {
    Ok("small") => SMALL,
    Ok("exhaustive") => Sizes { ceilings: Ceilings::NONE, is_exhaustive: true, ..REAL },
    _ => REAL,
});
