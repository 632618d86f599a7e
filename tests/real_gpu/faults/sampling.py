"""Faults of decoding. Each case compares the log-probabilities of sampled tokens with those of transformers."""

from collections.abc import Callable, Sequence
from functools import partial
from typing import NamedTuple

import torch

from .figures import Figure, logp_errors
from .models import FOLDER, RandomModel, text_of
from .reference import Reference, Response
from .trial import PROGRAM, RUN, Record, Trial, write_program

SAMPLING = """
data rows = jsonl("rows.jsonl") {{ prompt: text }}
model policy = causal("./model")
step over rows[B: {batch}], iterations: 1 {{
  roll    = generate(policy, prompt, min_tokens: {limit})[G: 1, T: ..{limit}]
  sampled = roll.logp
  log sampled: mean(sampled)
}}
"""
# The learning rate is 0 in the last iteration, so the saved weights are those that sampled its responses.
GRPO = """
use std.kl {{ k3 }}
data rows = jsonl("rows.jsonl") {{ prompt: text }}
model policy = causal("./model", {adapter}optim: adamw(lr: if iteration < iterations then {lr} else 0, rounding: nearest))
model anchor = frozen(policy)
step over rows[B: {batch}], iterations: {iterations} {{
  roll    = generate(policy, prompt, min_tokens: 4)[G: {group}, T: ..{limit}]
  sampled = roll.logp
  ref     = logp(anchor, roll)
  adv     = uniform([B, G]) - 0.5
  train policy {{
    lp = logp(policy, roll)
    minimize mean(mean(0.04 * k3(lp, ref) - exp(lp - sampled) * adv, T), [B, G])
  }}
  log length: mean(len(roll, T))
}}
"""


class Grpo(NamedTuple):
    """The settings of a GRPO program with random advantages."""

    batch: int
    group: int
    limit: int
    lr: float
    iterations: int = 4
    # The option `lora:` of the policy.
    lora: str | None = None

    def write(self, prompts: Sequence[list[int]]) -> None:
        text = GRPO.format(**self._asdict(), adapter=f"lora: {self.lora}, " if self.lora else "")
        write_program(text, [{"prompt": text_of(prompt)} for prompt in prompts])


def large_cache(trial: Trial) -> list[Figure]:
    """Indices overflow: one layer's cached keys have over 2³¹ elements.

    SGLang issue 20389.
    """
    config = {
        "model_type": "qwen3",
        "num_hidden_layers": 1,
        "vocab_size": 32_768,
        "hidden_size": 512,
        "intermediate_size": 1024,
        "num_attention_heads": 32,
        "num_key_value_heads": 32,
        "head_dim": 128,
    }
    model = RandomModel(trial, config)
    model.save()

    prompts = [model.tokens(trial.sized(9500, 300) + row) for row in range(trial.sized(64, 2))]
    program = SAMPLING.format(batch=len(prompts), limit=trial.sized(40, 8))
    write_program(program, [{"prompt": text_of(prompt)} for prompt in prompts])
    # All 64 rows must be in the cache at once.
    trial.run(PROGRAM, "--dtype=bf16", f"--out={RUN}", "--inspect=1", "--layout=g64")
    return Samples(prompts).errors(partial(Reference, FOLDER, trial.torch_device), ["sampled"])


def stale_graphs(trial: Trial) -> list[Figure]:
    """The CUDA graphs of a hybrid MoE read the addresses from before an update and an offload.

    SGLang pull request 27140, NeMo RL pull request 2895.
    """
    config = {
        "model_type": "qwen3_5_moe_text",
        "layer_types": ["linear_attention", "full_attention"],
        "vocab_size": 32_768,
        "hidden_size": 1024,
        "num_attention_heads": 16,
        "head_dim": 256,
        "num_experts": 32,
        "num_experts_per_tok": 8,
        "moe_intermediate_size": 384,
    }
    tiny_config = {"moe_intermediate_size": 32, "linear_num_key_heads": 1, "linear_num_value_heads": 2}
    model = RandomModel(trial, config, tiny_config)
    model.fix_routes()
    model.end_responses_after(40)
    model.save()

    prompts = [model.tokens(length) for length in trial.sized([5, 37, 130, 300], [5, 37])]
    trial.sized(Grpo(len(prompts), 8, 80, lr=3e-4), Grpo(len(prompts), 2, 8, lr=2e-3)).write(prompts)
    trial.run(PROGRAM, "--dtype=bf16", f"--out={RUN}", "--inspect=4", "--layout=oh")

    samples = Samples(prompts)
    trained = partial(Reference, RUN / "policy", trial.torch_device)
    return [*samples.errors(trained), samples.error_if_stale(Reference(FOLDER, trial.torch_device))]


def stale_adapter(trial: Trial) -> list[Figure]:
    """Decoding still uses the adapter of an earlier iteration, here over a base in NF4.

    SGLang pull request 29874.
    """
    return sample_with_qlora(trial, RandomModel(trial, {}))


def odd_sizes(trial: Trial) -> list[Figure]:
    """Kernels read past the end of a row: no width is a multiple of NF4's block, and the vocabulary is odd.

    bitsandbytes pull request 1884.
    """
    config = {"vocab_size": 50_257, "hidden_size": 720, "intermediate_size": 3420, "num_attention_heads": 9}
    tiny_config = {"vocab_size": 1027, "hidden_size": 240, "intermediate_size": 300, "num_attention_heads": 3}
    kv_heads = {"num_key_value_heads": 3}
    return sample_with_qlora(trial, RandomModel(trial, config | kv_heads, tiny_config | kv_heads))


def sample_with_qlora(trial: Trial, model: RandomModel) -> list[Figure]:
    model.end_responses_after(40)
    model.save()

    prompts = [model.tokens(length) for length in trial.sized([1, 33, 257], [1, 33])]
    settings = Grpo(len(prompts), trial.sized(7, 3), trial.sized(77, 7), lr=3e-3, lora="{ rank: 16, bits: 4 }")
    settings.write(prompts)
    trial.run(PROGRAM, "--dtype=bf16", f"--out={RUN}", "--inspect=4")

    def trained(dtype: torch.dtype) -> Reference:
        return Reference(FOLDER, trial.torch_device, dtype).quantize(RUN / "policy-adapter")

    samples = Samples(prompts)
    return [*samples.errors(trained), samples.error_if_stale(Reference(FOLDER, trial.torch_device).quantize(None))]


class Samples:
    """About `count` of the responses of the call `roll` that the run has recorded."""

    def __init__(self, prompts: Sequence[list[int]], count: int = 32) -> None:
        self.record = Record()
        recorded = self.record.responses["roll"]
        self.recorded = recorded[:: max(1, len(recorded) // count)]
        self.responses = [Response(prompts[response["row"]], response["ids"]) for response in self.recorded]

    def errors(
        self, load: Callable[[torch.dtype], Reference], names: Sequence[str] = ("sampled", "lp")
    ) -> list[Figure]:
        """The errors of the program's values with these names."""
        exact = load(torch.float32).logps(self.responses)
        rounded = load(torch.bfloat16).logps(self.responses)
        figures = [Figure("tokens", len(exact))]
        for name in names:
            figures += logp_errors(name, self.record.per_token(name, self.recorded), exact, rounded)
        return figures

    def error_if_stale(self, untrained: Reference) -> Figure:
        """The distance to the starting weights, which shows that the limits would notice them."""
        errors = untrained.logps(self.responses) - self.record.per_token("sampled", self.recorded)
        return Figure("distance to the old weights", errors.abs().mean().item())
