//! One tiny checkpoint per family and option, from `tests/reference/family_parity.py`.

pub const FAMILIES: &[&str] = &[
    "llama-yarn",
    "llama-linear",
    "llama-dynamic",
    "mistral-window",
    "qwen3",
    "gemma",
    "gemma2",
    "phi3",
    "phi3-longrope",
    "gpt2",
    "gpt-neox",
    "gpt-neox-sequential",
    "mixtral",
    "qwen3-moe",
];
