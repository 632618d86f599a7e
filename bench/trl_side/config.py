"""TRL's configuration in every comparison. A comparison adds the sizes and the hyperparameters of its job."""

from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
import trl

from bench.common.measuring import Json, expect

# rlhf's sampler, advantage, clipping and optimizer. They are stated so that a new default in TRL cannot change a job.
GRPO_OPTIONS: Json = {
    "temperature": 1.0,
    "top_p": 1.0,
    "top_k": 0,
    "scale_rewards": "group",
    "loss_type": "grpo",
    "epsilon": 0.2,
    "adam_beta1": 0.9,
    "adam_beta2": 0.999,
    "adam_epsilon": 1e-8,
    "weight_decay": 0.0,
}


@dataclass(frozen=True)
class Setup:
    """The output folder, precision and device of a trainer. The options given to a method override the shared ones."""

    output: Path
    # "f32", "bf16 autocast" or "bf16 weights".
    precision: str
    device: str = "cpu"

    def grpo_config(self, **options: Any) -> Any:
        return trl.GRPOConfig(**self.shared_options() | GRPO_OPTIONS | options)

    def sft_config(self, **options: Any) -> Any:
        return trl.SFTConfig(**self.shared_options() | options)

    def dpo_config(self, **options: Any) -> Any:
        return trl.DPOConfig(**self.shared_options() | options)

    def distillation_config(self, **options: Any) -> Any:
        shared = self.shared_options()
        return trl.DistillationConfig(**shared | {"teacher_model_init_kwargs": shared["model_init_kwargs"]} | options)

    def ppo_config(self, **options: Any) -> Any:
        """Needs the TRL of everyday/requirements-ppo.txt, whose PPO trainer takes models that are already loaded."""
        from trl.experimental.ppo import PPOConfig

        shared = self.shared_options() | {"gradient_checkpointing": False}
        del shared["model_init_kwargs"]
        return PPOConfig(**shared | options)

    def verify(self, trainer: Any, policy: Any) -> None:
        """Stops the comparison unless the trainer computes as it was configured to."""
        dtype = torch.bfloat16 if self.precision == "bf16 weights" else torch.float32
        expect("TRL's activation checkpointing", policy.is_activation_checkpointing, False)
        expect("TRL's autocast", trainer.accelerator.native_amp, self.precision == "bf16 autocast")
        expect("TRL's weights", policy.dtype, dtype)

    def shared_options(self) -> Json:
        """TRL's defaults, except for rlhf's constant learning rate, and for activation checkpointing, which costs time."""
        return {
            "output_dir": str(self.output),
            "model_init_kwargs": {"dtype": "bfloat16" if self.precision == "bf16 weights" else "float32"},
            "use_cpu": self.device == "cpu",
            "bf16": self.precision == "bf16 autocast",
            "activation_checkpointing": False,
            "lr_scheduler_type": "constant",
            "max_grad_norm": 1.0,
            "logging_steps": 1,
            "save_strategy": "no",
            "report_to": "none",
            "disable_tqdm": True,
        }
