"""Training with TRL's own trainers. Each adjustment here is a row of `README.md` or of the manual's `trl-options.md`."""

import json
from pathlib import Path
from typing import Any, NamedTuple

import torch
import trl
from commands import Tokens
from datasets import Dataset, Features, Json, List, Value
from examples import Row
from rewards import of_tokens
from transformers import AutoTokenizer, PrinterCallback
from trl.experimental.orpo import ORPOConfig, ORPOTrainer


class Training(NamedTuple):
    """What is compared of a run. The lists have one entry per update."""

    losses: list[float]
    gradient_norms: list[float]
    weights: dict[str, torch.Tensor]
    # KTO's, on which its loss depends too weakly to show an error. 0 for other programs.
    last_reference_point: float


class ResponseORPOTrainer(ORPOTrainer):
    """ORPO with one end token, and with an SFT term that is the mean over each chosen response."""

    def tokenize_row(self, feature: Row, model: Any = None) -> Row:
        row: Row = super().tokenize_row(feature, model)
        end = self.processing_class.eos_token_id
        for side in "chosen", "rejected":
            if row[f"{side}_labels"].count(end) > 1:
                for column in "input_ids", "attention_mask", "labels":
                    row[f"{side}_{column}"].pop()
        return row

    def concatenated_forward(self, model: Any, batch: Row) -> tuple[torch.Tensor, ...]:
        chosen_logps, *others, _ = super().concatenated_forward(model, batch)
        return chosen_logps, *others, -chosen_logps.mean()


TRAINERS = {
    "sft": (trl.SFTTrainer, trl.SFTConfig),
    "dpo": (trl.DPOTrainer, trl.DPOConfig),
    "kto": (trl.KTOTrainer, trl.KTOConfig),
    "orpo": (ResponseORPOTrainer, ORPOConfig),
    "reward": (trl.RewardTrainer, trl.RewardConfig),
    "grpo": (trl.GRPOTrainer, trl.GRPOConfig),
    "rloo": (trl.RLOOTrainer, trl.RLOOConfig),
}
COMMON_OPTIONS = {
    "use_cpu": True,
    "bf16": False,
    "activation_checkpointing": False,
    "lr_scheduler_type": "constant",
    "logging_steps": 1,
    "save_strategy": "no",
    "disable_tqdm": True,
}


def make_trainer(program: str, base: Path, rows: list[Row], options: Row) -> Any:
    trainer_class, config_class = TRAINERS[program]
    rewards = {"reward_funcs": of_tokens} if program in ("grpo", "rloo") else {}
    config = config_class(**COMMON_OPTIONS, **options)
    config.remove_unused_columns &= program != "orpo"
    tokenizer = AutoTokenizer.from_pretrained(base, padding_side="left" if rewards else "right")

    trainer = trainer_class(str(base), args=config, train_dataset=_dataset(rows), processing_class=tokenizer, **rewards)
    trainer.remove_callback(PrinterCallback)
    return trainer


def train(trainer: Any) -> Training:
    trainer.train()
    logs = [log for log in trainer.state.log_history if "grad_norm" in log]
    reference_point = logs[-1]["kl"] if isinstance(trainer, trl.KTOTrainer) else 0
    return Training(
        [log["loss"] for log in logs], [log["grad_norm"] for log in logs], trainer.model.state_dict(), reference_point
    )


def sequences(program: str, trainer: Any) -> list[Tokens]:
    """The tokens and masks that an offline trainer's collator gives its model."""
    collated = []
    for row in trainer.train_dataset:
        batch = trainer.data_collator([row])
        for side in ["chosen_", "rejected_"] if program == "orpo" else [""]:
            is_token = batch[f"{side}attention_mask"].bool()
            masks = (
                batch[f"{side}labels"] != -100 if f"{side}labels" in batch else batch.get("completion_mask", is_token)
            )
            for ids, mask, kept in zip(batch[f"{side}input_ids"], masks, is_token, strict=True):
                # No model predicts the first token.
                collated.append(Tokens(ids[kept].tolist(), [False, *mask[kept].bool().tolist()[1:]]).trimmed())
    return collated


def mask_after_end_tokens(trainer: Any) -> None:
    """Takes the line break after each end token out of SFT's labels."""
    end = trainer.processing_class.eos_token_id

    def masked(row: Row) -> Row:
        previous = [None, *row["input_ids"][:-1]]
        return {
            "labels": [-100 if token == end else label for token, label in zip(previous, row["labels"], strict=True)]
        }

    trainer.train_dataset = trainer.train_dataset.map(masked)


def replay(trainer: Any, responses: dict[tuple[int, ...], list[list[int]]]) -> None:
    """Replaces sampling: each prompt, by its tokens, gets the next of its responses."""

    def generate(prompts: list[list[int]], *_: Any, **__: Any) -> Any:
        for prompt in prompts:
            assert tuple(prompt) in responses, f"only TRL has the prompt {trainer.processing_class.decode(prompt)!r}"
        ids = [responses[tuple(prompt)].pop(0) for prompt in prompts]
        return (ids, None, None) if isinstance(trainer, trl.GRPOTrainer) else ids

    trainer._generate_single_turn = generate


def _dataset(rows: list[Row]) -> Dataset:
    """With tools, messages are stored as JSON, so that Arrow does not pad them with nulls."""
    if not any(row.get("tools") for row in rows):
        return Dataset.from_list(rows)

    rows = [row | {"tools": json.dumps(row["tools"] or [])} for row in rows]
    types = {list: List(Json()), str: Value("string"), bool: Value("bool"), float: Value("float32")}
    return Dataset.from_list(rows, Features({column: types[type(cell)] for column, cell in rows[0].items()}))
