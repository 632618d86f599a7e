"""Checkpoints of real shapes that take no disk space: the weights are a hole in a sparse file."""

import hashlib
import json
import math
import os
import shutil
import struct
import threading
from importlib.metadata import version
from pathlib import Path
from typing import Any

from tokenizers import Tokenizer

from .data import WORDS

Json = dict[str, Any]

SHAPES = Path(__file__).parent / "shapes"
TOKENIZER_FILES = (
    "tokenizer*",
    "special_tokens_map.json",
    "added_tokens.json",
    "vocab.json",
    "merges.txt",
    "chat_template.*",
    "generation_config.json",
    "*processor_config.json",
)
QWEN3_VL_PROCESSOR = {
    "image_processor_type": "Qwen2VLImageProcessorFast",
    "patch_size": 16,
    "min_pixels": 2**16,
    "max_pixels": 2**24,
}
# Rows of the embedding without a token, as in Qwen3. The sampler has to ban them.
VACANT_IDS = 267
BF16_BYTES = 2
# transformers imports its modules lazily, which two threads cannot do at once.
TRANSFORMERS = threading.Lock()


def shape_names() -> list[str]:
    return sorted(path.stem for path in SHAPES.glob("*.json"))


def write_model(source: str, layers: int | None, folder: Path, cache: Path) -> None:
    """Writes a checkpoint of a built-in shape, or like the one in the directory `source`.

    The checkpoint of the param `judge_at` is a reward model, since a run refuses one without a scalar head.
    """
    folder.mkdir(parents=True)
    if source in shape_names():
        config = read_json(SHAPES / f"{source}.json")
        text = config.get("text_config", config)
        text["eos_token_id"] = write_padded_tokenizer(text["vocab_size"] - VACANT_IDS, folder)
        if config["model_type"] == "qwen3_vl":
            (folder / "preprocessor_config.json").write_text(json.dumps(QWEN3_VL_PROCESSOR))
    elif Path(source, "config.json").is_file():
        config = read_json(Path(source, "config.json"))
        for pattern in TOKENIZER_FILES:
            for path in Path(source).glob(pattern):
                shutil.copyfile(path, folder / path.name)
    else:
        raise ValueError(f"`{source}` is neither a directory with a config.json nor one of {', '.join(shape_names())}")

    if folder.name == "judge_at":
        classes = [name.replace("ForCausalLM", "ForSequenceClassification") for name in config["architectures"]]
        config |= {"architectures": classes, "id2label": {"0": "LABEL_0"}}
    if layers is not None:
        keep_layers(config.get("text_config", config), layers)
    (folder / "config.json").write_text(json.dumps(config, indent=2))
    write_sparse_weights(cached_tensor_shapes(folder, cache), folder / "model.safetensors")


def response_tokens(model: Path, answers: tuple[int, ...]) -> dict[str, str]:
    """The card's variables that say which tokens of this model's tokenizer make a response."""
    if not (model / "tokenizer.json").is_file():
        raise ValueError("the first model needs a tokenizer.json, to build synthetic responses")
    tokenizer = Tokenizer.from_file(str(model / "tokenizer.json"))
    end = end_token(model, tokenizer)

    def ids(text: str) -> str:
        return " ".join(map(str, tokenizer.encode(text, add_special_tokens=False).ids))

    return {
        "RLHF_DRY_WORDS": ids(" " + " ".join(WORDS)),
        "RLHF_DRY_ENDINGS": ",".join(f"{ids(f' {answer}')} {end}" for answer in answers),
    }


def end_token(model: Path, tokenizer: Tokenizer) -> int:
    """The tokenizer's `eos_token`, which ends every kind of response, or else the first that config.json names."""
    settings = model / "tokenizer_config.json"
    name = read_json(settings).get("eos_token") if settings.is_file() else None
    config = read_json(model / "config.json")
    end = config.get("text_config", config).get("eos_token_id")
    if name is not None:
        end = tokenizer.token_to_id(name["content"] if isinstance(name, dict) else name)
    if end is None:
        raise ValueError("the first model has no end token")
    return int(end[0] if isinstance(end, list) else end)


def write_padded_tokenizer(tokens: int, folder: Path) -> int:
    """Writes SmolLM2's tokenizer and chat template, padded with tokens that no text has. Returns the end token."""
    source = Path(os.environ["RLHF_SMOLLM2"])
    tokenizer = read_json(source / "tokenizer.json")
    vocabulary = tokenizer["model"]["vocab"]
    vocabulary.update({f"<unused{token}>": token for token in range(len(vocabulary), tokens)})
    (folder / "tokenizer.json").write_text(json.dumps(tokenizer))
    settings = read_json(source / "tokenizer_config.json")
    del settings["model_max_length"], settings["vocab_size"]
    (folder / "tokenizer_config.json").write_text(json.dumps(settings))
    return int(vocabulary[settings["eos_token"]])


def keep_layers(config: Json, layers: int) -> None:
    key = "n_layer" if "n_layer" in config else "num_hidden_layers"
    config[key] = min(layers, config[key])
    for per_layer in ("layer_types", "no_rope_layers"):
        if config.get(per_layer):
            config[per_layer] = config[per_layer][:layers]


def cached_tensor_shapes(model: Path, cache: Path) -> Json:
    """`tensor_shapes`, kept because importing transformers takes longer than many jobs."""
    key = hashlib.sha256((model / "config.json").read_bytes() + version("transformers").encode()).hexdigest()
    path = cache / f"{key}.json"
    with TRANSFORMERS:
        if not path.is_file():
            cache.mkdir(exist_ok=True)
            unfinished = path.with_suffix(f".{os.getpid()}")
            unfinished.write_text(json.dumps(tensor_shapes(model)))
            unfinished.rename(path)
    return read_json(path)


def tensor_shapes(model: Path) -> dict[str, list[int]]:
    """Names and shapes of the tensors that transformers saves for the config.json in this directory."""
    import torch
    import transformers
    from transformers.core_model_loading import revert_weight_conversion

    config = transformers.AutoConfig.from_pretrained(model)
    with torch.device("meta"):
        if config.architectures:
            network = getattr(transformers, config.architectures[0])(config)
        else:
            network = transformers.AutoModelForCausalLM.from_config(config)
    # Integers are the buffers of an n-gram hash, for which zeros would be invalid. Without them, the configuration decides.
    untied = {
        name: tensor
        for name, tensor in network.state_dict().items()
        if name not in network.all_tied_weights_keys and tensor.is_floating_point()
    }
    return {name: list(tensor.shape) for name, tensor in revert_weight_conversion(network, untied).items()}


def write_sparse_weights(shapes: Json, path: Path) -> None:
    header, end = {}, 0
    for name, shape in shapes.items():
        start, end = end, end + BF16_BYTES * math.prod(shape)
        header[name] = {"dtype": "BF16", "shape": shape, "data_offsets": [start, end]}
    text = json.dumps(header).encode()
    text += b" " * (-len(text) % 8)
    with path.open("wb") as file:
        file.write(struct.pack("<Q", len(text)) + text)
        file.truncate(file.tell() + end)


def read_json(path: Path) -> Json:
    try:
        content: Json = json.loads(path.read_text())
    except ValueError as error:
        raise ValueError(f"{path}: {error}") from error
    return content
