"""TRL's side of `bench/run --everyday`, which everyday/trl_trials.py starts. Each step prints a line with its time and its work."""

import json
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
import trl
from datasets import Dataset
from peft import LoraConfig
from torch.optim.optimizer import register_optimizer_step_post_hook
from transformers import AutoModelForCausalLM, AutoModelForSequenceClassification, BitsAndBytesConfig, TrainerCallback

from bench.common.measuring import THREADS, Json, expect
from bench.everyday.jobs import BETA, LEARNING_RATE, LORA_RANK, LORA_TARGETS, Job
from bench.everyday.reward import checksum
from bench.everyday.rows import given_responses, prompt_tokens, rows_of, tokenizer_of
from bench.everyday.trl_variants import Batching, Sampler

from .config import Setup
from .samplers import sample_lengths, set_up_sampler

# Metrics of GRPO, PPO and DPO that need the reference model.
REFERENCE_METRICS = {"kl", "objective/kl", "rewards/chosen"}


@dataclass(frozen=True)
class Run:
    job: Job
    model: Path
    sampler: Sampler
    batching: Batching
    # Of each response in each step.
    lengths: list[list[int]]
    folder: Path
    teacher: str | None

    @property
    def setup(self) -> Setup:
        return Setup(self.folder, "f32")

    def options(self, examples: int) -> Json:
        """The options of all trainers, for one update on so many examples."""
        return {
            "max_steps": len(self.lengths),
            "seed": 0,
            "learning_rate": LEARNING_RATE,
            "optim": "adamw_torch_fused",
            "per_device_train_batch_size": self.batching.size,
            "gradient_accumulation_steps": examples // self.batching.size,
        }


class Report(TrainerCallback):  # type: ignore[misc]
    """Counts a step's work, and prints it when the step has ended."""

    start = 0.0
    sampling = 0.0
    updates = 0
    # Of prompts and responses since the start, and how many of them are reported.
    tokens = 0
    reported_tokens = 0

    @contextmanager
    def time_sampling(self) -> Iterator[None]:
        start = time.perf_counter()
        yield
        self.sampling += time.perf_counter() - start

    def count_update(self, *_: Any) -> None:
        self.updates += 1

    def on_train_begin(self, *_: Any, **__: Any) -> None:
        register_optimizer_step_post_hook(self.count_update)
        self.start = time.perf_counter()

    def on_log(self, *_: Any, logs: Json, model: Any, **__: Any) -> None:
        if "train_runtime" in logs:
            return
        expect("TRL's threads", torch.get_num_threads(), THREADS)

        tokens = int(logs.get("num_tokens", self.tokens))
        event = {
            "event": "iteration",
            "version": trl.__version__,
            "total_seconds": time.perf_counter() - self.start,
            "sampling": self.sampling,
            "tokens": tokens - self.reported_tokens,
            "updates": self.updates,
            "has_reference": bool(REFERENCE_METRICS & logs.keys()),
            "adapters": sum(weight.numel() for name, weight in model.named_parameters() if "lora_" in name),
            "loss": logs.get("loss"),
            "grad_norm": logs.get("grad_norm"),
        }
        print(json.dumps(event), flush=True)

        self.start = time.perf_counter()
        self.sampling = 0.0
        self.updates = 0
        self.reported_tokens = tokens


def grpo(run: Run, report: Report) -> Any:
    class Trainer(trl.GRPOTrainer):  # type: ignore[misc]
        def _generate_single_turn(self, *args: Any) -> Any:
            sample = super()._generate_single_turn
            with report.time_sampling():
                return sample_lengths(self, lambda: sample(*args), run.lengths[self.state.global_step])

    job = run.job
    config = run.setup.grpo_config(
        num_generations=job.group,
        max_completion_length=job.limit,
        temperature=job.temperature,
        beta=BETA.get(job.algorithm, 0.0),
        loss_type="dapo" if job.algorithm == "rlvr" else "grpo",
        **set_up_sampler(run.sampler, job),
        **run.options(job.responses),
    )
    lora = LoraConfig(task_type="CAUSAL_LM", r=LORA_RANK, lora_alpha=LORA_RANK, target_modules=LORA_TARGETS)
    nf4 = BitsAndBytesConfig(load_in_4bit=True, bnb_4bit_quant_type="nf4", bnb_4bit_compute_dtype=torch.float32)

    trainer = Trainer(
        model=str(run.model),
        reward_funcs=checksum,
        args=config,
        train_dataset=Dataset.from_list(rows_of(job, run.model)),
        peft_config=None if job.weights == "all" else lora,
        quantization_config=nf4 if job.weights == "4bit" else None,
    )
    expect("TRL's 4-bit base", getattr(trainer.model, "is_loaded_in_4bit", False), job.weights == "4bit")

    # With AVX-512 BF16, a sampler's `eval()` would switch bitsandbytes to its bf16 inference kernel, also for training.
    for module in trainer.model.modules():
        if hasattr(module, "support_avx512bf16_for_cpu"):
            module.support_avx512bf16_for_cpu = False
    return trainer


def distill(run: Run, report: Report) -> Any:
    class Trainer(trl.DistillationTrainer):  # type: ignore[misc]
        def _generate_single_turn(self, *args: Any) -> Any:
            sample = super()._generate_single_turn
            with report.time_sampling():
                return sample_lengths(self, lambda: [sample(*args)], run.lengths[self.state.global_step])[0]

    job = run.job
    options = set_up_sampler(run.sampler, job) | run.options(job.responses)
    # A `beta` of 1 is the reverse KL divergence.
    config = run.setup.distillation_config(max_completion_length=job.limit, beta=1.0, **options)
    rows = Dataset.from_list(rows_of(job, run.model))
    return Trainer(model=str(run.model), teacher_model=run.teacher, args=config, train_dataset=rows)


def ppo(run: Run, report: Report) -> Any:
    from trl.experimental.ppo import PPOTrainer, ppo_trainer

    # The trainer masks every padding token, and SmolLM2 pads with the token that ends a turn of the prompt.
    tokenizer = tokenizer_of(run.model)
    tokenizer.pad_token = tokenizer.unk_token
    tokenizer.padding_side = "left"
    batch_generation = ppo_trainer.batch_generation
    lengths = iter(run.lengths)

    def sample(model: Any, queries: Any, _size: int, pad: int, config: Any) -> Any:
        config.update(max_new_tokens=max(next(lengths)), suppress_tokens=[pad], use_cache=True)
        with report.time_sampling():
            # All responses are sampled together, also where the forward passes have micro-batches.
            sequences, logits = batch_generation(model, queries, len(queries), pad, config)
        report.tokens += int((sequences != pad).sum())
        return sequences, logits

    ppo_trainer.batch_generation = sample

    job = run.job
    config = run.setup.ppo_config(
        total_episodes=len(run.lengths) * job.responses,
        num_ppo_epochs=1,
        local_rollout_forward_batch_size=run.batching.size,
        response_length=job.limit,
        temperature=job.temperature,
        kl_coef=BETA["ppo"],
        num_sample_generations=0,
        **run.options(job.responses),
    )

    prompts = [{"input_ids": prompt_tokens(run.model, row["prompt"])} for row in rows_of(job, run.model)]
    trainer = PPOTrainer(
        args=config,
        processing_class=tokenizer,
        model=AutoModelForCausalLM.from_pretrained(run.model, dtype="float32"),
        ref_model=None,
        reward_model=AutoModelForSequenceClassification.from_pretrained(run.folder / "judge", dtype="float32"),
        value_model=AutoModelForSequenceClassification.from_pretrained(run.folder / "judge", dtype="float32"),
        train_dataset=Dataset.from_list(prompts * job.group),
    )
    # In a data loader's last batch, which is here the only one, Accelerate would update after every micro-batch.
    trainer.dataloader = list(trainer.dataloader)
    return trainer


def sft(run: Run, _: Report) -> Any:
    # The rows come tokenized, because TRL needs markers in the chat template to find the assistant's turns.
    examples = []
    for row in rows_of(run.job, run.model):
        prompt = prompt_tokens(run.model, row["prompt"])
        [response] = given_responses(run.model, row)
        labels = [token if trained else -100 for token, trained in zip(response.ids, response.trained, strict=True)]
        examples.append({"input_ids": prompt + response.ids, "labels": [-100] * len(prompt) + labels})

    # Packing leaves fewer rows than the accumulation counts on. The end of the epoch then makes the update.
    is_packed = run.batching.form == "packed"
    config = run.setup.sft_config(
        max_length=run.job.limit if is_packed else None,
        packing=is_packed,
        padding_free=run.batching.form == "padding-free",
        **run.options(run.job.batch),
    )
    return trl.SFTTrainer(model=str(run.model), args=config, train_dataset=Dataset.from_list(examples))


def dpo(run: Run, _: Report) -> Any:
    config = run.setup.dpo_config(beta=BETA["dpo"], max_length=None, **run.options(run.job.batch))
    pairs = Dataset.from_list(rows_of(run.job, run.model))
    return trl.DPOTrainer(model=str(run.model), args=config, train_dataset=pairs)


def main(settings: Json, folder: Path) -> None:
    torch.set_num_threads(THREADS)
    job = Job(**settings["job"])
    batching = Batching(**settings["batching"])
    model = Path(settings["model"])
    run = Run(job, model, settings["sampler"], batching, settings["lengths"], folder, settings.get("teacher"))

    report = Report()
    trainer = {"grpo": grpo, "ppo": ppo, "sft": sft, "dpo": dpo, "distill": distill}[job.trainer](run, report)
    if job.algorithm == "ppo":
        run.setup.verify(trainer, trainer.policy_model)
    else:
        run.setup.verify(trainer, trainer.model)
        # transformers drops the gradient of the padding token's embedding, and SmolLM2 ends every turn with that token.
        trainer.model.get_input_embeddings().padding_idx = None

    trainer.add_callback(report)
    trainer.train()


if __name__ == "__main__":
    main(json.loads(sys.argv[1]), Path(sys.argv[2]))
