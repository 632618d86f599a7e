//! The rules of weight sync with inference servers, which the ranks follow and the planner prices.
//!
//! A *probe* is a short request that checks whether a server computes with the weights that it was sent.

use rlhf_checkpoint::Config;
use rlhf_checkpoint::targets::Targets;
use rlhf_graph::Lora;

/// Loads into a server between two probes.
pub const PROBE_EVERY: usize = 50;
/// Tokens of a probe's prompt and of its response.
pub const PROBE_TOKENS: usize = 32;

/// The families whose adapters give the run's numbers in vLLM (`tests/engines/families.py`). A server may skip matrices of an adapter
/// without an error, as vLLM does for Phi-3, and a probe cannot see that while the adapter is near zero.
const SERVED_ADAPTERS: [&str; 14] = [
    "llama",
    "mistral",
    "ministral3",
    "qwen2",
    "qwen3",
    "gemma",
    "gemma2",
    "gemma3_text",
    "olmo2",
    "olmo3",
    "granite",
    "smollm3",
    "seed_oss",
    "gpt_neox",
];

/// Whether servers are given a model's LoRA adapters rather than merged weights. One rank writes them, so they must not be
/// sharded, as an MoE's are.
pub fn servers_read_adapters(config: &Config) -> bool {
    config.composite.is_none() && config.routing.is_none() && SERVED_ADAPTERS.contains(&config.family.model_type)
}

/// Whether a `lora:` changes the embedding or the LM head. Servers then get merged weights.
pub fn changes_tables(lora: &Lora) -> bool {
    !lora.tokens.is_empty() || !Targets(&lora.targets).tables().is_empty()
}
