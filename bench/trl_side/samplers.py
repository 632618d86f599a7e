"""TRL's samplers, made to end each response at a given length instead of at an end token."""

import math
from collections.abc import Callable
from typing import Any
from unittest.mock import patch

from bench.common.measuring import Json
from bench.everyday.jobs import Job
from bench.everyday.trl_variants import Sampler

# Room for a prompt in a KV cache.
PROMPT_TOKENS = 128
# A page is shared once it is full, so small pages let a group share most of its prompt.
PAGE_TOKENS = 16
VLLM_CACHE_BYTES = 2**29


def set_up_sampler(sampler: Sampler, job: Job) -> Json:
    """Returns the trainer's options. KV caches are sized for the job: by default they take a share of all memory."""
    if sampler == "vLLM":
        adapt_vllm_to_cpu()
        correction = {"vllm_importance_sampling_correction": False} if job.trainer == "grpo" else {}
        return correction | {
            "use_vllm": True,
            "vllm_max_model_length": PROMPT_TOKENS + job.row_tokens,
            # vLLM refuses temperatures above 2.
            "generation_kwargs": {"ignore_eos": True, "stop_token_ids": [], "temperature": 1.0, "detokenize": False},
        }

    if sampler == "continuous batching":
        pages = job.responses * math.ceil((PROMPT_TOKENS + job.row_tokens) / PAGE_TOKENS)
        cache = {"page_size": PAGE_TOKENS, "num_blocks": 2 * pages, "max_batch_tokens": 256}
        return {"use_transformers_continuous_batching": True, "transformers_continuous_batching_config": cache}

    # OLMo's configuration turns the KV cache off.
    return {
        "generation_kwargs": {"use_cache": True},
        "cache_implementation": "static" if sampler == "static cache" else None,
    }


def sample_lengths(trainer: Any, sample: Callable[[], Any], lengths: list[int]) -> Any:
    """Calls `sample`, which is the trainer's `_generate_single_turn`, so that its responses have these lengths."""
    if trainer.use_vllm:
        return sample_with_vllm(trainer.vllm_generation.llm, sample, lengths)
    if getattr(trainer, "use_transformers_continuous_batching", False):
        return sample_continuously(sample, lengths)

    # `generate` computes every row until the last has ended, so truncating afterwards is the same work.
    trainer.generation_config.update(min_new_tokens=max(lengths), max_new_tokens=max(lengths))
    responses, *rest = sample()
    return [ids[:length] for ids, length in zip(responses, lengths, strict=True)], *rest


def sample_continuously(sample: Callable[[], Any], lengths: list[int]) -> Any:
    from transformers.generation.continuous_batching import ContinuousBatchingManager

    add_request = ContinuousBatchingManager.add_request
    remaining = iter(lengths)

    def add_with_length(manager: Any, **request: Any) -> Any:
        return add_request(manager, **request | {"max_new_tokens": next(remaining), "eos_token_id": -1})

    with patch.object(ContinuousBatchingManager, "add_request", add_with_length):
        return sample()


def sample_with_vllm(engine: Any, sample: Callable[[], Any], lengths: list[int]) -> Any:
    generate = engine.generate

    def generate_lengths(prompts: Any, sampling_params: Any, **options: Any) -> Any:
        requests = [sampling_params.clone() for _ in lengths]
        for request, length in zip(requests, lengths, strict=True):
            request.max_tokens = length
        return generate(prompts, sampling_params=requests, **options)

    with patch.object(engine, "generate", generate_lengths):
        return sample()


def adapt_vllm_to_cpu() -> None:
    """Gives TRL's colocated engine f32 and the options of tests/engines, for which GRPOConfig has no fields."""
    from trl.generation import vllm_generation
    from vllm import LLM

    cpu_options = {
        "dtype": "float32",
        "enforce_eager": True,
        "compilation_config": {"custom_ops": ["none"]},
        "kv_cache_memory_bytes": VLLM_CACHE_BYTES,
        "distributed_executor_backend": "uni",
    }
    vllm_generation.LLM = lambda **options: LLM(**options | cpu_options)
