"""Writes down what transformers' configuration classes make of a `config.json` that leaves keys out.

Each case is such a file and the values that the model is then built with. Run it with transformers installed:

    python tests/reference/config_defaults.py interpreter/checkpoint/tests/defaults.json
"""

import json
import sys
from pathlib import Path
from typing import Any

import torch
from transformers import AutoConfig, AutoModel, PretrainedConfig

FAMILIES = [
    "llama", "mistral", "qwen2", "qwen3", "gemma", "gemma2", "phi3", "gpt2", "gpt_neox", "mixtral", "qwen3_moe",
    "gemma3_text", "smollm3", "ministral3", "gemma3", "qwen2_5_vl", "qwen3_vl", "seed_oss",
    "qwen3_5_text", "qwen3_5_moe_text", "qwen3_5", "qwen3_5_moe", "olmo2", "olmo3", "granite", "gpt_oss", "deepseek_v3",
    "glm4_moe_lite", "gemma4_text", "gemma4", "gemma4_unified_text", "qwen4_text", "qwen4_moe_text", "qwen4", "qwen4_moe",
]
DENSE_GRANITE = {"model_type": "granitemoehybrid", "num_local_experts": 0, "layer_types": ["attention"] * 32}
SLIDING = {"use_sliding_window": True}
# Keys that change what others are when they are absent.
MORE: list[dict[str, Any]] = [
    {"model_type": "qwen2", "max_window_layers": 30} | SLIDING,
    {"model_type": "qwen3"} | SLIDING,
    DENSE_GRANITE,
    DENSE_GRANITE | {"position_embedding_type": "rope"},
    {"model_type": "glm4_moe", "head_dim": 128},
    {"model_type": "qwen3_moe"} | SLIDING,
    {"model_type": "mistral", "sliding_window": None},
    {"model_type": "gpt2", "hidden_size": 96, "num_attention_heads": 4, "num_hidden_layers": 3},
    {"model_type": "gemma2", "attn_logit_softcapping": None, "num_hidden_layers": 5},
    {"model_type": "gemma3_text", "sliding_window_pattern": 3, "rope_theta": 5e5, "rope_local_base_freq": 2e4},
    {"model_type": "smollm3", "no_rope_layer_interval": 3, "sliding_window": 64} | SLIDING,
    {"model_type": "mistral3", "tie_word_embeddings": True, "text_config": {"hidden_size": 1024}},
    {"model_type": "qwen2_5_vl", "num_hidden_layers": 3, "rope_scaling": {"type": "mrope", "mrope_section": [16, 24, 24]}},
    {
        "model_type": "qwen4_exp_text", "indexer_n_heads": 4, "indexer_kv_heads": 1, "indexer_head_dim": 256,
        "indexer_budget": 2048, "indexer_compress_ratio": 4,
    },
    {"model_type": "gemma4_text", "num_hidden_layers": 8},
    {"model_type": "llama", "rope_theta": 5e5, "hidden_size": 2048},
    {
        "model_type": "phi3",
        "max_position_embeddings": 131072,
        "rope_scaling": {"type": "yarn", "short_factor": [1.5] * 48, "long_factor": [4.0] * 48},
    },
]


def either(config: PretrainedConfig, *names: str) -> Any:
    """The first of these attributes that is there and not none."""
    found = (getattr(config, name, None) for name in names)
    return next((value for value in found if value is not None), None)


def rope(config: PretrainedConfig, layer: int) -> list[float] | None:
    """The base of a layer's rotary positions, and how much of a head they turn."""
    options, turned = either(config, "rope_parameters"), either(config, "no_rope_layers")
    if not options or turned and not turned[layer]:
        return None
    if getattr(config, "position_embedding_type", "rope") != "rope":
        return None
    if "full_attention" in options:
        options = options[config.layer_types[layer]]
    width = either(config.per_layer_config[layer], "head_dim") or config.hidden_size // config.num_attention_heads
    if options["rope_type"] == "proportional":
        return [options["rope_theta"], width]
    return [options["rope_theta"], int(width * options.get("partial_rotary_factor", 1.0))]


def positions(config: PretrainedConfig) -> int:
    """The longest sequence within which neither frequencies nor the factor of queries change."""
    options = either(config, "rope_parameters") or {}
    if options.get("rope_type") == "longrope" or options.get("llama_4_scaling_beta"):
        return options["original_max_position_embeddings"]
    return config.max_position_embeddings


def biases(config: PretrainedConfig) -> list[bool]:
    """Whether the model has biases of queries, of attention's output and of the MLP."""
    with torch.device("meta"):
        names = [name for name, _ in AutoModel.from_config(config).named_parameters() if name.endswith(".bias")]
    modules = [("q_proj", "c_attn", "query_key_value"), ("o_proj", "attn.c_proj", "attention.dense"), (".mlp.",)]
    return [any(module in name for module in kind for name in names) for kind in modules]


def windows(config: PretrainedConfig) -> list[int | None]:
    """The sliding window of each layer."""
    width, layers = either(config, "sliding_window"), config.num_hidden_layers
    kinds = either(config, "layer_types") or ["sliding_attention"] * layers
    return [width if kind == "sliding_attention" else None for kind in kinds]


def values(whole: PretrainedConfig) -> dict[str, Any]:
    """What the model of this configuration is built with, by the names of `rlhf_checkpoint::Config`."""
    config = whole.get_text_config()
    hidden, heads = config.hidden_size, config.num_attention_heads
    found = {
        "vocab": config.vocab_size,
        "hidden": hidden,
        "intermediate": either(config, "shared_intermediate_size", "intermediate_size", "n_inner") or 4 * hidden,
        "layers": config.num_hidden_layers,
        "heads": heads,
        "kv_heads": either(config, "num_key_value_heads") or heads,
        "head_dim": either(config.per_layer_config[0], "head_dim") or hidden // heads,
        "positions": positions(config),
        "biases": biases(config),
        "eps": either(config, "rms_norm_eps", "layer_norm_eps", "layer_norm_epsilon"),
        "activation": either(config, "hidden_activation", "activation_function", "hidden_act"),
        "windows": windows(config),
        "attention_cap": either(config, "attn_logit_softcapping"),
        "logit_cap": either(config, "final_logit_softcapping"),
        "query_scalar": either(config, "query_pre_attn_scalar"),
        "tied": whole.tie_word_embeddings,
        "init_range": config.initializer_range,
        "ropes": [rope(config, layer) for layer in range(config.num_hidden_layers)],
        "experts": None,
    }
    if hasattr(config, "kv_lora_rank"):
        # MLA is expanded to heads of one width.
        found["head_dim"] = max(config.qk_head_dim, config.v_head_dim)
    experts = either(config, "num_local_experts", "num_experts")
    if experts:
        found["experts"] = {
            "experts": experts,
            "chosen": config.num_experts_per_tok,
            "width": either(config, "moe_intermediate_size", "intermediate_size"),
        }
    return found


def main(path: Path) -> None:
    cases = []
    for given in [{"model_type": family} for family in FAMILIES] + MORE:
        options = {key: value for key, value in given.items() if key != "model_type"}
        config = AutoConfig.for_model(given["model_type"], **json.loads(json.dumps(options)))
        cases.append({"config": given, "values": values(config)})
    lines = ",\n".join(json.dumps(case) for case in cases)
    path.write_text(f"[\n{lines}\n]\n")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
