"""A tiny random model for smoke runs."""

import json
import shutil
from pathlib import Path
from typing import Any

import numpy as np
from safetensors.numpy import save_file


def write_tiny_model(into: Path, tokenizer_from: Path) -> None:
    """Two random Llama layers behind the real tokenizer, so that the same program runs in a second."""
    into.mkdir()
    for name in ("tokenizer.json", "tokenizer_config.json", "generation_config.json"):
        shutil.copy(tokenizer_from / name, into)
    config = json.loads((tokenizer_from / "config.json").read_text())
    hidden, inner, heads, kv_heads, layers = 32, 64, 4, 2, 2
    config |= {
        "hidden_size": hidden,
        "intermediate_size": inner,
        "num_hidden_layers": layers,
        "num_attention_heads": heads,
        "num_key_value_heads": kv_heads,
        "head_dim": hidden // heads,
    }
    (into / "config.json").write_text(json.dumps(config))

    narrow = hidden // heads * kv_heads
    shapes = {
        "self_attn.q_proj": (hidden, hidden),
        "self_attn.k_proj": (narrow, hidden),
        "self_attn.v_proj": (narrow, hidden),
        "self_attn.o_proj": (hidden, hidden),
        "mlp.gate_proj": (inner, hidden),
        "mlp.up_proj": (inner, hidden),
        "mlp.down_proj": (hidden, inner),
    }
    generator = np.random.default_rng(0)

    def normal(shape: tuple[int, int]) -> Any:
        return generator.normal(0, 0.1, shape).astype(np.float32)

    ones = np.ones(hidden, np.float32)
    tensors = {"model.embed_tokens.weight": normal((config["vocab_size"], hidden)), "model.norm.weight": ones}
    for layer in range(layers):
        at = f"model.layers.{layer}"
        tensors |= {f"{at}.{name}.weight": normal(shape) for name, shape in shapes.items()}
        tensors |= {f"{at}.{name}.weight": ones for name in ("input_layernorm", "post_attention_layernorm")}
    save_file(tensors, into / "model.safetensors", metadata={"format": "pt"})
