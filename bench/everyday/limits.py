"""The machine's limits, and the least arithmetic and memory traffic that a step needs."""

import os
import platform
import re
import timeit
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass, replace
from multiprocessing import get_context
from pathlib import Path

from bench.common.matrix_peak import matrix_peak
from bench.common.measuring import Json

from .checkpoints import config_of, download
from .jobs import BETA, LORA_RANK, Job
from .rows import given_responses, prompt_tokens, rows_of

F32_BYTES = 4
BF16_BYTES = 2
# Four bits, and an f32 scale for each block of 64.
NF4_BYTES = 0.5 + 4 / 64


@dataclass(frozen=True)
class Work:
    # FLOPs of everything but sampling: the passes of the reference, teacher, reward model and critic, and the updates.
    training_flops: float
    sampling_flops: float
    # Weights and KV cache that sampling reads.
    sampling_bytes: float


@dataclass(frozen=True)
class Sizes:
    """Elements of a dense model, summed over its layers."""

    body: int
    head: int
    adapters: int
    # Per token.
    queries: int
    keys: int

    @staticmethod
    def of(job: Job, model: Path) -> "Sizes":
        config = config_of(model)
        hidden = config["hidden_size"]
        layers = config["num_hidden_layers"]
        head_dim = config.get("head_dim") or hidden // config["num_attention_heads"]
        queries = head_dim * config["num_attention_heads"]
        keys = head_dim * config["num_key_value_heads"]

        # Each projection is `hidden` by one of these.
        widths = 2 * [queries, keys] + 3 * [config["intermediate_size"]]
        rank = 0 if job.weights == "all" else LORA_RANK
        return Sizes(
            body=layers * hidden * sum(widths),
            head=hidden * config["vocab_size"],
            adapters=layers * rank * sum(hidden + width for width in widths),
            queries=layers * queries,
            keys=layers * keys,
        )


def work_of(job: Job, model: Path, lengths: list[int]) -> Work:
    """The work of a step that sampled responses of these lengths, or that read the job's rows.

    A prompt counts once, and so does the prefix of all prompts. Attention is causal, the head is only applied where the
    loss reads it, frozen weights have no gradients, and nothing is recomputed. Tied groups are only sampled.
    """
    rows = rows_of(job, model)
    trained = work_of_rows(job, model, rows[job.tied :], lengths[job.tied * job.group :])
    return replace(work_of_rows(job, model, rows, lengths), training_flops=trained.training_flops)


def work_of_rows(job: Job, model: Path, rows: list[Json], lengths: list[int]) -> Work:
    sizes = Sizes.of(job, model)
    prompts = [prompt_tokens(model, row["prompt"]) for row in rows]
    scored = sum(lengths)
    if not job.is_sampled:
        responses = [response for row in rows for response in given_responses(model, row)]
        lengths = [len(response.ids) for response in responses]
        scored = sum(sum(response.trained) for response in responses)

    # The position of each token that goes through the layers. A response's last token is only predicted.
    shared = len(os.path.commonprefix(prompts))
    positions = [*range(shared), *(position for prompt in prompts for position in range(shared, len(prompt)))]
    prefilled = len(positions)
    for index, length in enumerate(lengths):
        start = len(prompts[index // job.group])
        positions += range(start, start + length - 1)

    def forward_flops(sizes: Sizes) -> tuple[int, int, int]:
        """Of the layers' matrices, of attention, and of the head."""
        pairs = sum(position + 1 for position in positions)
        return 2 * sizes.body * len(positions), 4 * sizes.queries * pairs, 2 * sizes.head * scored

    body, attention, head = forward_flops(sizes)
    adapters = 2 * sizes.adapters * len(positions)
    forward = body + attention + head

    training = (3 if job.weights == "all" else 2) * (body + head) + 3 * (attention + adapters)
    if job.algorithm in BETA:
        training += forward
    if job.algorithm == "distill":
        training += sum(forward_flops(Sizes.of(job, download(job.teacher) if job.teacher else model)))
    if job.algorithm == "ppo":
        # The score and the old values count 1 each, and the critic's update 3.
        training += 5 * (body + attention)
    if not job.is_sampled:
        return Work(training, 0, 0)

    weight_bytes = sizes.body * bytes_per_layer_weight(job, model) + (sizes.head + sizes.adapters) * F32_BYTES
    cached_tokens = max(lengths) * prefilled + sum(length * (length - 1) // 2 for length in lengths)
    return Work(training, forward + adapters, max(lengths) * weight_bytes + cached_tokens * 2 * sizes.keys * F32_BYTES)


def bytes_per_layer_weight(job: Job, model: Path) -> float:
    """Under LoRA, the frozen layers of a bf16 checkpoint need no more than bf16."""
    if job.weights == "4bit":
        return NF4_BYTES

    config = config_of(model)
    is_bf16 = config.get("dtype", config.get("torch_dtype")) == "bfloat16"
    return BF16_BYTES if job.weights == "lora" and is_bf16 else F32_BYTES


def measure_limits() -> Json:
    # A child's peak memory starts from that of its parent, so the large array gets a process of its own.
    with ProcessPoolExecutor(1, get_context("spawn")) as pool:
        return {"flops": matrix_peak(), "bandwidth": pool.submit(memory_bandwidth).result()}


def memory_bandwidth() -> float:
    """Bytes per second of the fastest way in which libtorch or NumPy reads a matrix of 2 GiB."""
    import torch

    matrix = torch.ones(2**17, 2**12)
    array = matrix.numpy()
    reads = [matrix.sum, lambda: matrix @ matrix[0], lambda: array @ array[0]]
    return float(array.nbytes / min(min(timeit.repeat(read, number=1, repeat=6)) for read in reads))


def cpu_name() -> str:
    """The CPU's name, with the family and vector width that the name in a virtual machine leaves open."""
    file = Path("/proc/cpuinfo")
    fields = dict(re.findall(r"^(.+?)\s*: (.*)$", file.read_text(), re.MULTILINE)) if file.exists() else {}
    if "cpu family" not in fields:
        return platform.processor() or platform.machine()

    vectors = "AVX-512" if "avx512f" in fields["flags"] else "AVX2" if "avx2" in fields["flags"] else "no AVX2"
    return f"{fields['model name']} (family {fields['cpu family']}, model {fields['model']}, {vectors})"
