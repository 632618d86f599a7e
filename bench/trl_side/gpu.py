"""TRL's side of `bench/run --gpu`: `python -m bench.trl_side.gpu JOB SIZE STEPS DEVICE MODEL ROWS [OPTION…]`."""

import json
import sys
from pathlib import Path
from typing import Any

import torch
import trl
from datasets import Dataset
from peft import LoraConfig
from transformers import TrainerCallback

from bench.common.measuring import Json, scratch
from bench.everyday.jobs import BETA, LEARNING_RATE, LORA_TARGETS
from bench.everyday.reward import checksum
from bench.gpu.jobs import LORA_RANK
from bench.gpu.sides import TRL_OPTIONS, Bench

from .config import Setup


class Report(TrainerCallback):  # type: ignore[misc]
    """Prints a line like those of `rlhf run --json` when a step has ended."""

    def on_step_end(self, *_: Any, **__: Any) -> None:
        if torch.cuda.is_available():
            torch.cuda.synchronize()
        event = {"event": "iteration", "seconds": {}, "gpu_memory": torch.cuda.max_memory_allocated()}
        print(json.dumps(event), flush=True)


def main(name: str, size: str, steps: str, device: str, model: str, rows: str, *variant: str) -> None:
    job = Bench(Path(model).parent, device, size, int(steps)).job(name)
    assert job.trl_rows
    examples = job.batch * job.group if job.is_sampled else job.batch
    options: Json = {
        "max_steps": job.steps,
        "learning_rate": LEARNING_RATE,
        "optim": "adamw_torch_fused",
        "per_device_train_batch_size": job.trl_rows,
        "gradient_accumulation_steps": examples // job.trl_rows,
    }
    for option in variant:
        options |= TRL_OPTIONS[option]
    lora = LoraConfig(task_type="CAUSAL_LM", r=LORA_RANK, target_modules=LORA_TARGETS) if job.has_lora else None
    data = Dataset.from_list([json.loads(line) for line in Path(rows).read_text().splitlines()])
    shared = {"model": model, "train_dataset": data, "peft_config": lora, "callbacks": [Report()]}

    with scratch() as output:
        # Like rlhf, TRL keeps what it trains in f32, and a frozen base in bf16.
        setup = Setup(output, "bf16 autocast", device)
        options |= {"model_init_kwargs": {"dtype": "bfloat16"}} if job.has_lora else {}
        if job.program == "grpo":
            options |= {"num_generations": job.group, "max_completion_length": job.tokens, "beta": BETA["grpo"]}
            trainer = trl.GRPOTrainer(args=setup.grpo_config(**options), reward_funcs=checksum, **shared)
        elif job.program == "sft":
            trainer = trl.SFTTrainer(args=setup.sft_config(max_length=None, **options), **shared)
        else:
            trainer = trl.DPOTrainer(args=setup.dpo_config(max_length=None, **options), **shared)
        trainer.train()


if __name__ == "__main__":
    main(*sys.argv[1:])
