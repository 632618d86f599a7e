"""The checkpoints that a job reads: its model, and those derived from it."""

import json
import os
from functools import cache
from pathlib import Path

from bench.common.measuring import Json

from .jobs import Job


def model_of(job: Job) -> Path:
    return download(job.model) if job.model else Path(os.environ["RLHF_SMOLLM2"])


def teacher_of(job: Job, model: Path, folder: Path) -> Path:
    """The checkpoint of the job's teacher. If the job names none, one is written into `folder`."""
    return download(job.teacher) if job.teacher else write_softened_model(model, folder / "teacher")


@cache
def download(name: str) -> Path:
    from huggingface_hub import snapshot_download

    return Path(snapshot_download(name, allow_patterns=["*.json", "*.jinja", "merges.txt", "*.safetensors"]))


def config_of(model: Path) -> Json:
    return dict(json.loads((model / "config.json").read_text()))


def link_with_end_tokens(model: Path, into: Path, mean_length: int) -> Path:
    """Links a checkpoint, with so many end tokens that uniform sampling gives geometric lengths of this mean.

    They are the vocabulary's last ids, so a response ends at its first random number that is close enough to 1.
    """
    into.mkdir()
    for file in model.iterdir():
        if file.name != "generation_config.json":
            (into / file.name).symlink_to(file.resolve())

    config = config_of(model)
    vocabulary = config["vocab_size"]
    eos = config["eos_token_id"]
    ends = [*(eos if isinstance(eos, list) else [eos]), *range(vocabulary - vocabulary // mean_length, vocabulary)]
    (into / "generation_config.json").write_text(json.dumps({"eos_token_id": ends}))
    return into


def write_softened_model(model: Path, into: Path) -> Path:
    """Writes the model with half its logits, so that the model has something to learn from it."""
    from safetensors.torch import load_file, save_file

    into.mkdir()
    for file in model.iterdir():
        if "safetensors" not in file.name:
            (into / file.name).symlink_to(file.resolve())

    tensors = {name: tensor for file in model.glob("*.safetensors") for name, tensor in load_file(file).items()}
    tensors["model.norm.weight"] /= 2
    save_file(tensors, into / "model.safetensors", metadata={"format": "pt"})
    return into


def write_reward_model(model: Path, into: Path) -> Path:
    """Writes the model with a random scalar head. PPO's critic starts from it too."""
    import torch
    from safetensors.torch import load_file, save_file

    into.mkdir()
    config = config_of(model)
    architecture = config["architectures"][0].replace("CausalLM", "SequenceClassification")
    (into / "config.json").write_text(json.dumps(config | {"architectures": [architecture], "num_labels": 1}))

    # Without a chat template, rlhf scores the sampled tokens as TRL does, instead of tokenizing their text again.
    tokenizer = json.loads((model / "tokenizer_config.json").read_text())
    tokenizer.pop("chat_template", None)
    (into / "tokenizer_config.json").write_text(json.dumps(tokenizer))
    (into / "tokenizer.json").symlink_to((model / "tokenizer.json").resolve())

    tensors = {name: tensor for file in model.glob("*.safetensors") for name, tensor in load_file(file).items()}
    tensors.pop("lm_head.weight", None)
    tensors["score.weight"] = 0.01 * torch.randn(1, config["hidden_size"], generator=torch.Generator().manual_seed(0))
    save_file(tensors, into / "model.safetensors", metadata={"format": "pt"})
    return into
