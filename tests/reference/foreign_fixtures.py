"""Writes NF4 checkpoints with bitsandbytes, and adapters on them and on a vision tower with PEFT, for the quick tests.

.venv-long/bin/python tests/reference/foreign_fixtures.py interpreter/runtime/tests/fixtures
"""

import json
import sys
import tempfile
from pathlib import Path

import torch
from bitsandbytes.functional import dequantize_4bit, quantize_4bit
from bitsandbytes.nn import Linear4bit
from family_parity import class_of
from peft import LoraConfig, get_peft_model
from safetensors.torch import save_file
from transformers import AutoConfig, AutoModelForImageTextToText, BitsAndBytesConfig

SEQUENCE = [5, 9, 31, 7, 22, 40, 3, 18]
# The sizes of a fixture whose rows are whole blocks of 64.
WIDE = {"hidden_size": 64, "intermediate_size": 64, "head_dim": 16, "initializer_range": 0.1}
# Like Unsloth's "dynamic" checkpoints. rlhf fuses the first of these with two matrices that are quantized.
UNQUANTIZED = ["lm_head", "model.layers.0.self_attn.k_proj", "model.layers.1.mlp.down_proj"]
# The shape of each matrix, and the options of `quantize_4bit`.
MATRICES = {
    "plain": ((8, 128), {}),
    "odd": ((7, 37), {}),
    "nested": ((70, 131), {"compress_statistics": True, "blocksize": 32}),
    "disguised": ((4, 64), {"quant_storage": torch.bfloat16, "blocksize": 128}),
}


def class_in(folder):
    config = AutoConfig.from_pretrained(folder)
    return AutoModelForImageTextToText if hasattr(config, "vision_config") else class_of(config)


def load(folder, **options):
    model = class_in(folder).from_pretrained(folder, dtype=torch.float32, device_map="cpu", **options).eval()
    for module in model.modules():
        if isinstance(module, Linear4bit):
            # On some CPUs, inference would repack the weights and compute in bf16.
            module.support_avx512bf16_for_cpu = False
    return model


def quantize(source, folder, **options):
    settings = {"load_in_4bit": True, "bnb_4bit_quant_type": "nf4", "bnb_4bit_use_double_quant": True} | options
    load(source, quantization_config=BitsAndBytesConfig(**settings)).save_pretrained(folder)


def write_nf4_model(fixture, folder, sizes, **options):
    """A random model like the fixture, but of these sizes."""
    torch.manual_seed(0)
    config = AutoConfig.from_pretrained(fixture, **sizes)
    with tempfile.TemporaryDirectory() as source:
        class_of(config).from_config(config, dtype=torch.float32).save_pretrained(source)
        quantize(source, folder, **options)


@torch.no_grad()
def write_adapter(base, folder, **options):
    """Returns the model with a random adapter."""
    torch.manual_seed(0)
    settings = {"r": 2, "lora_alpha": 3, "target_modules": "all-linear"} | options
    model = get_peft_model(load(base), LoraConfig(**settings))
    for parameter in model.parameters():
        if parameter.requires_grad:
            parameter.add_(0.1 * torch.randn_like(parameter))

    model.save_pretrained(folder)
    (folder / "README.md").unlink()
    return model.eval()


def write_matrices(folder):
    torch.manual_seed(0)
    quantized = {}
    dequantized = {}
    for name, (shape, options) in MATRICES.items():
        codes, state = quantize_4bit(torch.randn(shape), quant_type="nf4", **options)
        quantized |= {name: codes} | {f"{name}.{key}": x.clone() for key, x in state.as_dict(packed=True).items()}
        dequantized[name] = dequantize_4bit(codes, state).contiguous()

    for form, tensors in ("quantized", quantized), ("dequantized", dequantized):
        (folder / form).mkdir(parents=True, exist_ok=True)
        save_file(tensors, folder / form / "model.safetensors")
    settings = BitsAndBytesConfig(load_in_4bit=True, bnb_4bit_quant_type="nf4").to_dict()
    (folder / "quantized/config.json").write_text(json.dumps({"quantization_config": settings}))


@torch.no_grad()
def main(fixtures):
    write_matrices(fixtures / "quantized/tensors-nf4")

    base = fixtures / "quantized/llama-nf4"
    # The tests add a tokenizer of bytes.
    write_nf4_model(fixtures / "llama-tied-gqa", base, WIDE | {"vocab_size": 264}, llm_int8_skip_modules=UNQUANTIZED)
    model = write_adapter(base, fixtures / "adapters/on-nf4")
    logits = model(torch.tensor([SEQUENCE])).logits[0]
    save_file({"logits": logits}, fixtures / "adapters/on-nf4/expected.safetensors")

    # `proj` also selects the convolution that embeds patches.
    options = {"target_modules": ["q_proj", "proj", "merger.linear_fc2"], "rank_pattern": {"attn.proj": 3}}
    model = write_adapter(fixtures / "vision/qwen3_vl", fixtures / "adapters/on-tower", **options)
    changed = [f"{module}.weight" for module in model.targeted_module_names]
    merged = model.merge_and_unload().state_dict()
    save_file({name: merged[name] for name in changed}, fixtures / "adapters/on-tower/expected.safetensors")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
