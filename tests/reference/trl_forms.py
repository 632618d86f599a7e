"""Holds the shipped `sft` and `dpo` against TRL's trainers on every form of dataset, with SmolLM2: `trl_forms.py RLHF`.

TRL prepares the tokens and the loss mask, and transformers scores them. The same `Dataset` goes to rlhf, as an object and as files.
"""

import os
import re
import sys
import tempfile
from pathlib import Path

import torch
from datasets import Dataset
from transformers import AutoModelForCausalLM, AutoTokenizer
from trl import DPOConfig, DPOTrainer, SFTConfig, SFTTrainer

ROOT = Path(__file__).resolve().parents[2]
sys.path.insert(0, str(ROOT / "setup/python"))
os.environ["RLHF_EXECUTABLE"] = sys.argv[1]

import rlhf

BASE = os.environ["RLHF_SMOLLM2"]
ASKED, BLUE, GREEN = [
    [{"role": role, "content": text}]
    for role, text in [("user", "What colour is the sky?"), ("assistant", "Blue."), ("assistant", "It is green.")]
]
DEMONSTRATIONS = [
    {"text": "The sky is blue."},
    {"prompt": "The sky is", "completion": " blue."},
    {"prompt": ASKED, "completion": BLUE},
    {"messages": ASKED + GREEN + ASKED + BLUE},
]
PREFERENCES = [
    {"prompt": "The sky is", "chosen": " blue.", "rejected": " green."},
    {"chosen": "The sky is blue.", "rejected": "The sky is green."},
    {"prompt": ASKED, "chosen": BLUE, "rejected": GREEN},
    {"chosen": ASKED + GREEN + ASKED + BLUE, "rejected": ASKED + GREEN + ASKED + GREEN},
]
COMMON = {"output_dir": "trl", "use_cpu": True, "bf16": False, "report_to": "none"}
model = AutoModelForCausalLM.from_pretrained(BASE, dtype=torch.float32)
tokenizer = AutoTokenizer.from_pretrained(BASE)


def logps(ids):
    """The log-probability of each token but the first."""
    with torch.no_grad():
        return model(torch.tensor([ids])).logits[0, :-1].log_softmax(-1)[range(len(ids) - 1), ids[1:]]


def evaluations(program, rows, **params):
    rows.to_parquet("rows.parquet")
    rows.to_pandas().to_csv("rows.csv", index=False)
    for held in rows, "rows.parquet", "rows.csv":
        yield (
            rlhf.run(program, base=BASE, held=held, form="plain", limit=64, iterations=0, quiet=True, **params)
            .wait()
            .evals[0]
        )


def shipped(name):
    return (ROOT / f"algorithms/{name}.rlhf").read_text()


def check_demonstration(row):
    rows = Dataset.from_list([row])
    trainer = SFTTrainer(model, SFTConfig(**COMMON), train_dataset=rows, processing_class=tokenizer)
    batch = trainer.data_collator([trainer.train_dataset[0]])
    ids = batch["input_ids"][0].tolist()
    mask = batch["labels"][0] != -100
    if "<|im_start|>" in (text := tokenizer.decode(ids)):
        # rlhf trains only on the assistant's tokens, which this template does not mark for TRL.
        answers = [range(*found.span(1)) for found in re.finditer(r"assistant\n(.*?<\|im_end\|>)", text)]
        offsets = tokenizer(text, return_offsets_mapping=True)["offset_mapping"]
        mask &= torch.tensor([any(start in answer for answer in answers) for start, _ in offsets])
    expected = -logps(ids)[mask[1:]].mean()
    for found in evaluations("sft", rows, exact="none"):
        assert abs(found["held_nll"] - expected) < 1e-3, (row, found, expected)


def check_preference(row):
    rows = Dataset.from_list([row])
    trainer = DPOTrainer(model, args=DPOConfig(**COMMON), train_dataset=rows, processing_class=tokenizer)
    ids = trainer.train_dataset[0]
    program = shipped("dpo").replace(
        "log held_accuracy:",
        "log chosen: sum(lp_win), rejected: sum(lp_lose), asked: sum(tokens(prompt)), held_accuracy:",
    )
    for found in evaluations(program, rows):
        assert found["asked"] == len(ids["prompt_ids"]), (row, found, ids)
        for side in "chosen", "rejected":
            expected = logps(ids["prompt_ids"] + ids[f"{side}_ids"])[len(ids["prompt_ids"]) - 1 :].sum()
            assert abs(found[side] - expected) < 1e-3, (row, found, expected)


with tempfile.TemporaryDirectory() as folder:
    os.chdir(folder)
    for row in DEMONSTRATIONS:
        check_demonstration(row)
    for row in PREFERENCES:
        check_preference(row)
print(f"{len(DEMONSTRATIONS + PREFERENCES)} forms agree with TRL, from a Dataset, Parquet and CSV")
