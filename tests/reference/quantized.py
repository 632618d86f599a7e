"""Makes the fixtures that hold FP8 and MXFP4 checkpoints to transformers' dequantization.

Each fixture is a pair of directories: `quantized`, with the scales in another file than their codes, and `dequantized`,
in f32. Wherever transformers loads the first, the script asserts that both give it the same model, in f32 and in bf16.
`tensors-fp8` and `tensors-mxfp4` are not models: they hold every code and every layout of scales. Run it with torch,
transformers and compressed-tensors installed:

    python tests/reference/quantized.py interpreter/runtime/tests/fixtures/quantized
"""

import json
import shutil
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
from family_parity import GEMMA3, GROUPED, MOE, TOWER, class_of, of_type
from safetensors.torch import load_file, save_file
from torch import Tensor
from transformers import CompressedTensorsConfig, FineGrainedFP8Config, Mxfp4Config
from transformers.integrations.finegrained_fp8 import Fp8Dequantize, _dequantize_fp8_weight
from transformers.integrations.mxfp4 import convert_moe_packed_tensors

Tensors = dict[str, Tensor]
# The stored tensors of a weight, and its dequantized value.
Quantized = tuple[Tensors, Tensor]
Quantizer = Callable[[str, Tensor], Quantized | None]

E4M3 = torch.float8_e4m3fn
# Large enough for the byte tokenizer of the end-to-end tests.
TEXT = {"vocab_size": 260, "tie_word_embeddings": True, "bos_token_id": 256, "eos_token_id": 257}


def absmax(weight: Tensor, block: tuple[int, int], dtype: torch.dtype) -> tuple[Tensor, Tensor]:
    """E4M3 codes of a matrix, and a scale per block."""
    scales = (torch.max_pool2d(weight.abs()[None], block, ceil_mode=True)[0] / 448).to(dtype)
    spread = scales.repeat_interleave(block[0], 0).repeat_interleave(block[1], 1)
    return (weight / spread[: weight.shape[0], : weight.shape[1]]).clamp(-448, 448).to(E4M3), scales


def is_linear(name: str, weight: Tensor) -> bool:
    return weight.dim() == 2 and (".layers." in name and not name.endswith("mlp.gate.weight"))


def per_block(block: tuple[int, int]) -> Quantizer:
    def quantize(name: str, weight: Tensor) -> Quantized | None:
        if not is_linear(name, weight):
            return None
        codes, scales = absmax(weight, block, torch.float32)
        stored = {name: codes, f"{name}_scale_inv": scales}
        return stored, _dequantize_fp8_weight(codes, scales, list(block), torch.float32)

    return quantize


def per_tensor(name: str, weight: Tensor) -> Quantized | None:
    if not is_linear(name, weight):
        return None
    codes, scale = absmax(weight, tuple(weight.shape), torch.bfloat16)
    activation = name.removesuffix("weight") + "activation_scale"
    stored = {name: codes, f"{name}_scale_inv": scale[0, 0], activation: torch.tensor(0.5)}
    return stored, _dequantize_fp8_weight(codes, scale, None, torch.float32)


def per_channel(name: str, weight: Tensor) -> Quantized | None:
    if not is_linear(name, weight):
        return None
    codes, scales = absmax(weight, (1, weight.shape[1]), torch.float32)
    return {name: codes, f"{name}_scale": scales}, codes.float() * scales


def mxfp4(name: str, weight: Tensor) -> Quantized | None:
    if not name.endswith(("experts.gate_up_proj", "experts.down_proj")):
        return None
    experts, inputs, outputs = weight.shape
    blocks = torch.randint(0, 256, (experts, outputs, inputs // 32, 16), dtype=torch.uint8)
    scales = torch.randint(120, 125, blocks.shape[:-1], dtype=torch.uint8)
    stored = {f"{name}_blocks": blocks, f"{name}_scales": scales}
    return stored, convert_moe_packed_tensors(blocks, scales, dtype=torch.float32)


def fp8_config(block: tuple[int, int] | None, activations: str = "dynamic") -> dict[str, Any]:
    return {"quant_method": "fp8", "fmt": "e4m3", "activation_scheme": activations, "weight_block_size": block}


COMPRESSED = {
    "quant_method": "compressed-tensors",
    "format": "float-quantized",
    "quantization_status": "compressed",
    "ignore": ["lm_head"],
    "config_groups": {
        "group_0": {
            "targets": ["Linear"],
            "weights": {"type": "float", "num_bits": 8, "strategy": "channel", "symmetric": True},
        }
    },
}
MLA = {
    "q_lora_rank": 10,
    "kv_lora_rank": 8,
    "qk_rope_head_dim": 4,
    "qk_nope_head_dim": 6,
    "v_head_dim": 6,
    "num_key_value_heads": 4,
}
DEEPSEEK = (
    GROUPED | MOE | MLA | TEXT | {"n_routed_experts": 4, "n_group": 2, "topk_group": 1, "first_k_dense_replace": 1}
)
GPT_OSS = (
    GROUPED
    | TEXT
    | {
        "hidden_size": 32,
        "intermediate_size": 32,
        "head_dim": 4,
        "num_local_experts": 3,
        "num_experts_per_tok": 2,
        "sliding_window": 7,
        "rope_parameters": {"rope_type": "default", "rope_theta": 10000.0},
    }
)
# The configuration, its `quantization_config`, the quantizer, and how transformers is told to dequantize.
MODELS = {
    "qwen3-moe": (
        of_type("qwen3_moe", **GROUPED | MOE | TEXT, num_experts=3),
        fp8_config((4, 4)),
        per_block((4, 4)),
        FineGrainedFP8Config(dequantize=True),
    ),
    "mistral": (
        of_type("mistral", **GROUPED | TEXT),
        fp8_config(None, "static"),
        per_tensor,
        FineGrainedFP8Config(dequantize=True),
    ),
    "gemma3-vision": (
        of_type(
            "gemma3", text_config=GEMMA3 | TEXT, vision_config=TOWER | {"vision_use_head": False}, mm_tokens_per_image=4
        ),
        COMPRESSED,
        per_channel,
        CompressedTensorsConfig(dequantize=True),
    ),
    # The edge blocks are smaller, as in the published checkpoints. transformers computes with these, and has no loader
    # that dequantizes them.
    "deepseek-v3": (of_type("deepseek_v3", **DEEPSEEK), fp8_config((5, 7)), per_block((5, 7)), None),
    "gpt-oss": (of_type("gpt_oss", **GPT_OSS), {"quant_method": "mxfp4"}, mxfp4, Mxfp4Config(dequantize=True)),
}


def write(folder: Path, config: dict[str, Any], quantization: dict[str, Any], stored: Tensors, plain: Tensors) -> None:
    shutil.rmtree(folder, ignore_errors=True)
    files = {name: f"model-0000{1 + ('scale' in name)}-of-00002.safetensors" for name in stored}
    quantized = config | {"quantization_config": quantization}
    for name, text in [
        ("quantized/config.json", quantized),
        ("quantized/model.safetensors.index.json", {"metadata": {}, "weight_map": files}),
        ("dequantized/config.json", config),
    ]:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(json.dumps(text) + "\n")
    for file in set(files.values()):
        own = {name: tensor.clone() for name, tensor in stored.items() if files[name] == file}
        save_file(own, folder / "quantized" / file, {"format": "pt"})
    save_file(plain, folder / "dequantized/model.safetensors", {"format": "pt"})


def make_model(folder: Path) -> None:
    config, quantization, quantize, loading = MODELS[folder.name]
    class_of(config).from_config(config).float().save_pretrained(folder)
    stored, plain = {}, {}
    for name, weight in sorted(load_file(folder / "model.safetensors").items()):
        tensors, plain[name] = quantize(name, weight) or ({name: weight}, weight)
        stored |= tensors
    write(folder, json.loads((folder / "config.json").read_text()), quantization, stored, plain)
    for dtype in [torch.float32, torch.bfloat16] if loading else []:
        load = class_of(config).from_pretrained
        theirs = load(folder / "quantized", dtype=dtype, quantization_config=loading).state_dict()
        for name, weight in load(folder / "dequantized", dtype=dtype).state_dict().items():
            assert torch.equal(theirs[name], weight), (folder.name, dtype, name)


def make_tensors(root: Path) -> None:
    finite = torch.tensor([code for code in range(256) if code % 128 != 127], dtype=torch.uint8)
    codes = finite.repeat(2)[torch.randperm(508)][:480].view(E4M3)
    block, stored, plain = [4, 6], {}, {}

    def add(name: str, weight: Tensor, scales: Tensor, value: Tensor | None = None) -> None:
        stored.update({name: weight, f"{name}_scale_inv": scales})
        plain[name] = Fp8Dequantize(None)._dequantize_one(weight, scales, torch.float32) if value is None else value

    matrix, stack = codes.view(20, 24), codes.view(5, 8, 12)
    exponents = torch.randint(110, 140, (5, 4), dtype=torch.uint8)
    add("every_code", finite.view(E4M3).view(2, 127), torch.tensor(1.0))
    add("blocks", matrix, torch.rand(5, 4))
    add("channels", matrix, torch.rand(20, 1).bfloat16())
    add("tensor", matrix, torch.rand(1).half())
    add("e8m0", matrix, exponents.view(torch.float8_e8m0fnu))
    add("e8m0_bytes", matrix, exponents)
    add("stacked_blocks", stack, torch.rand(5, 2, 2))
    add("stacked_experts", stack, torch.rand(5, 1, 1))
    add("stacked_tensor", stack, torch.rand(()))
    for name, weight, scales in [
        ("ragged", codes.view(30, 16), torch.rand(8, 3)),
        ("stacked_ragged", codes.view(3, 10, 16), torch.rand(3, 3, 3)),
    ]:
        add(name, weight, scales, _dequantize_fp8_weight(weight, scales, block, torch.float32))
    write(root / "tensors-fp8", {}, fp8_config((4, 6)), stored, plain)

    stored, value = mxfp4("experts.down_proj", torch.empty(3, 96, 5))
    write(root / "tensors-mxfp4", {}, {"quant_method": "mxfp4"}, stored, {"experts.down_proj": value})


if __name__ == "__main__":
    for model in MODELS:
        torch.manual_seed(sum(model.encode()))
        make_model(Path(sys.argv[1]) / model)
        print(model)
    torch.manual_seed(0)
    make_tensors(Path(sys.argv[1]))
