"""Tiny vision-language models with several blocks and real merging. Running this file writes them as fixtures.

python tests/reference/vision_models.py interpreter/runtime/tests/fixtures/vision
"""

import json
import sys
from pathlib import Path

import torch
from family_parity import GROUPED, MOE, QWEN3_5, QWEN4_MOE
from safetensors.torch import load_file, save_file
from transformers import AutoConfig, AutoModelForImageTextToText

TEXT = GROUPED | {"num_hidden_layers": 3, "head_dim": 16, "initializer_range": 0.2}
ROPE = {"rope_parameters": {"rope_type": "default", "rope_theta": 30.0, "mrope_section": [3, 3, 2]}}
TOWER = {"hidden_size": 16, "intermediate_size": 20, "patch_size": 2, "initializer_range": 0.2}
QWEN_TOWER = TOWER | {"depth": 3, "num_heads": 2, "out_hidden_size": 16}
QWEN3_TOWER = QWEN_TOWER | {"num_position_embeddings": 25}
DEEPSTACK = QWEN3_TOWER | {"deepstack_visual_indexes": [0, 1]}
PARTIAL_ROPE = {"rope_parameters": ROPE["rope_parameters"] | {"partial_rotary_factor": 0.5, "mrope_section": [2, 1, 1]}}
# The text and vision configurations, by `model_type`.
CONFIGS = {
    "qwen2_5_vl": (
        TEXT | ROPE | {"hidden_size": 32, "num_attention_heads": 2},
        QWEN_TOWER | {"out_hidden_size": 32, "window_size": 8, "fullatt_block_indexes": [1]},
    ),
    "qwen3_vl": (TEXT | ROPE, DEEPSTACK),
    "qwen3_vl_moe": (TEXT | ROPE | MOE | {"num_experts": 4, "tie_word_embeddings": False}, DEEPSTACK),
    "qwen3_5": (QWEN3_5 | PARTIAL_ROPE | {"head_dim": 16}, QWEN3_TOWER),
    "qwen4_moe": (QWEN4_MOE | PARTIAL_ROPE | {"head_dim": 16, "indexer_n_heads": 32}, QWEN3_TOWER),
    "idefics3": (
        TEXT | {"model_type": "llama"},
        TOWER | {"num_hidden_layers": 2, "num_attention_heads": 2, "image_size": 13},
    ),
}
QWEN_PROCESSOR = {"image_processor_type": "Qwen2VLImageProcessor", "patch_size": 2, "min_pixels": 96, "max_pixels": 640}
IDEFICS3_PROCESSOR = {
    "image_processor_type": "Idefics3ImageProcessor",
    "size": {"longest_edge": 39},
    "max_image_size": {"longest_edge": 13},
}


def write_model(kind, folder, vocabulary=48, **settings):
    text, vision = CONFIGS[kind]
    text = text | {"vocab_size": vocabulary, "max_position_embeddings": 4096}
    torch.manual_seed(0)
    model = AutoModelForImageTextToText.from_config(
        AutoConfig.for_model(kind, text_config=text, vision_config=vision, **settings)
    )
    # Norms and biases would otherwise be ones and zeros.
    for parameter in model.parameters():
        parameter.data += 0.1 * torch.randn_like(parameter)
    model.save_pretrained(folder)
    (folder / "generation_config.json").unlink()
    if kind == "qwen3_vl_moe":
        # The published checkpoints have their experts transposed.
        experts = {
            name: tensor.transpose(1, 2).contiguous()
            for name, tensor in model.state_dict().items()
            if ".experts." in name
        }
        save_file(load_file(folder / "model.safetensors") | experts, folder / "model.safetensors", {"format": "pt"})
    (folder / "preprocessor_config.json").write_text(
        json.dumps(IDEFICS3_PROCESSOR if kind == "idefics3" else QWEN_PROCESSOR) + "\n"
    )


if __name__ == "__main__":
    for name in CONFIGS:
        write_model(name, Path(sys.argv[1], name))
