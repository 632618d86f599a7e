"""A tiny random model for smoke runs."""

import json
import shutil
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
from safetensors.numpy import save_file


@dataclass(frozen=True)
class Shape:
    """The sizes of a Llama. With the defaults, a program runs in a second."""

    hidden: int = 32
    inner: int = 64
    heads: int = 4
    kv_heads: int = 2
    layers: int = 2
    # Whether it has the head of a reward model.
    has_score: bool = False
    # The standard deviation of its weights.
    std: float = 0.1


TINY = Shape()


def write_tiny_model(into: Path, tokenizer_from: Path, sizes: Shape = TINY) -> None:
    """Random Llama layers behind the tokenizer of another checkpoint."""
    into.mkdir()
    for name in ("tokenizer.json", "tokenizer_config.json", "generation_config.json"):
        shutil.copy(tokenizer_from / name, into)

    config = json.loads((tokenizer_from / "config.json").read_text())
    hidden = sizes.hidden
    inner = sizes.inner
    head_dim = hidden // sizes.heads
    config |= {
        "hidden_size": hidden,
        "intermediate_size": inner,
        "num_hidden_layers": sizes.layers,
        "num_attention_heads": sizes.heads,
        "num_key_value_heads": sizes.kv_heads,
        "head_dim": head_dim,
    }
    if sizes.has_score:
        config |= {"architectures": ["LlamaForSequenceClassification"], "num_labels": 1}
    (into / "config.json").write_text(json.dumps(config))

    narrow = head_dim * sizes.kv_heads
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
        return generator.normal(0, sizes.std, shape).astype(np.float32)

    ones = np.ones(hidden, np.float32)
    tensors = {"model.embed_tokens.weight": normal((config["vocab_size"], hidden)), "model.norm.weight": ones}
    for layer in range(sizes.layers):
        at = f"model.layers.{layer}"
        tensors |= {f"{at}.{name}.weight": normal(shape) for name, shape in shapes.items()}
        tensors |= {f"{at}.{name}.weight": ones for name in ("input_layernorm", "post_attention_layernorm")}
    if sizes.has_score:
        tensors["score.weight"] = normal((1, hidden))
    save_file(tensors, into / "model.safetensors", metadata={"format": "pt"})
