"""The named jobs: runs of real size that must finish with no flag tuned by hand."""

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from . import data

PROGRAMS = Path(__file__).parent / "programs"
PLANS = Path(__file__).parent / "plans"
ALGORITHMS = Path(__file__).parents[2] / "algorithms"


@dataclass(frozen=True)
class HostWork:
    """The counts that the host's time in an iteration follows."""

    launches: float
    syncs: float
    value_bytes: float
    text_tokens: float


@dataclass(frozen=True)
class Job:
    """One `rlhf run` on the dry card."""

    program: str | Path
    models: dict[str, str]
    """Shape or directory, by param."""
    summary: str = ""
    params: dict[str, str] = field(default_factory=dict)
    flags: tuple[str, ...] = ()
    """Further flags of `rlhf run`."""
    data: Callable[[Path], None] | None = None
    """Writes the data into a folder, in which a copy of the program then runs."""
    layers: int | None = None
    card: str = "h100"
    capability: int | None = None
    """Replaces the card's compute capability."""
    gpus: int = 1
    """GPUs of a machine."""
    nodes: int = 1
    """Machines. With several the plan is searched for, and only some ranks run, each alone against fake peers."""
    only_ranks: tuple[int, ...] = (0, -1)
    """The ranks to run; a negative index counts from the end."""
    iterations: int = 2
    mean_length: int = 256
    """Mean tokens of a response before it is truncated at the program's limit."""
    answers: tuple[int, ...] = tuple(range(1, 21))
    """A response ends in one of these numbers, so that some responses to a question with such an answer are right."""
    trains: bool = True
    """Whether it is known to compute gradients."""
    most_memory: float = float("inf")
    """Bytes that the allocator's peak may have."""
    most_loaded: float = float("inf")
    """Bytes that the host may send to a device, nearly all of which are weights."""
    most_trained_tokens: float = float("inf")
    """Tokens that `train policy` may compute in an iteration."""
    all_reduce: str = "nccl"
    """The value of `RLHF_ALL_REDUCE`."""
    reshards: bool = False
    """Whether its plan must move weights between ranks."""
    sources: dict[str, str] = field(default_factory=dict)
    """The files of `data` that replace the program's own, by name."""
    is_plain: bool = False
    """Whether the run gets no flag for its device or its ranks."""
    host_memory_gb: int | None = None
    """The memory of a host that `--on` describes in the place of this machine's."""
    known_overestimate: float | None = None
    """The most by which the forecast may exceed the peak, for a job on which it misses the tolerance."""
    most_host_work: HostWork | None = None
    """The limits of a rank that runs alone: about a fifth above its counts."""
    branch_params: dict[str, str] = field(default_factory=dict)
    """If there are any, the job saves after one iteration, and what is measured is a branch with them."""


made_up = partial(Job, data=data.questions, answers=data.ANSWERS)

plain = partial(made_up, is_plain=True)

large = partial(made_up, gpus=8, iterations=1)

at_limit = partial(made_up, PROGRAMS / "sampling.rlhf", iterations=1, mean_length=100_000_000, trains=False)

# With few and short responses, no call hides the buffers of the resharding, which comes in the second iteration.
resharding = partial(
    made_up,
    PROGRAMS / "grpo.rlhf",
    {"base": "Qwen3-8B"},
    params={"batch": "4", "group": "2", "limit": "8"},
    # Responses must reach their answers, since equal rewards would skip the backward pass.
    mean_length=4,
    reshards=True,
)

ZERO_3 = ("--layout", "d4z3")

JOBS = {
    "grpo": made_up(
        PROGRAMS / "grpo.rlhf",
        {"base": "Qwen3-1.7B"},
        "Qwen3-1.7B, GRPO, 128 × 8 responses of up to 16,384 tokens",
        # 256 running responses would then hold up to about 59 GB of keys and values, more than the KV cache has.
        mean_length=2000,
    ),
    "lora": made_up(
        PROGRAMS / "lora.rlhf",
        {"base": "Qwen3-8B"},
        "Qwen3-8B with LoRA, GRPO, 32 × 8 responses of up to 8,192 tokens",
        mean_length=3000,
    ),
    "branch": made_up(
        PROGRAMS / "lora.rlhf",
        {"base": "Qwen3-1.7B"},
        "Qwen3-1.7B with LoRA, a branch that halves the batch to 32 × 8 responses of up to 512 tokens",
        params={"batch": "64", "limit": "512"},
        branch_params={"batch": "32"},
    ),
    "images": made_up(
        PROGRAMS / "images.rlhf",
        {"base": "Qwen3-VL-8B"},
        "Qwen3-VL-8B with LoRA, GRPO, 64 images × 8 responses of up to 2,048 tokens",
        data=data.diagrams,
        mean_length=600,
    ),
    "distill": made_up(
        PROGRAMS / "distill.rlhf",
        {"base": "Qwen3-8B", "teacher_at": "Qwen3-8B"},
        "Qwen3-8B, distillation, 16 × 4 responses of up to 4,096 tokens, ZeRO-3",
        flags=ZERO_3,
        gpus=4,
        mean_length=600,
        # Every rank is forecast with responses at their limit. For the emptiest, that is about 10 % too much.
        known_overestimate=0.11,
    ),
    "dpo": Job(
        PROGRAMS / "dpo.rlhf",
        {"base": "Qwen3-8B"},
        "Qwen3-8B, DPO, 64 pairs of up to 4,096 tokens a response, ZeRO-3",
        flags=ZERO_3,
        data=data.pairs,
        gpus=4,
        # A pair stays in one pass. Every rank is forecast for two of the longest answers, which few ranks draw.
        known_overestimate=0.16,
    ),
    "dapo-moe": made_up(
        ALGORITHMS / "dapo.rlhf",
        {"base": "Qwen3-30B-A3B"},
        "4 layers of Qwen3-30B-A3B, the shipped dapo, 32 × 8 responses of up to 1,024 tokens",
        params={"batch": "32", "limit": "1024", "margin": "256"},
        layers=4,
        gpus=2,
        mean_length=250,
    ),
    "moe-ep": made_up(
        PROGRAMS / "grpo.rlhf",
        {"base": "Qwen3-30B-A3B"},
        "4 layers of Qwen3-30B-A3B, GRPO, 8 × 8 responses of up to 4,096 tokens, ep 2, routing replay, an f32 residual",
        params={"batch": "8", "limit": "4096", "low_drift": "true"},
        flags=("--layout", "d2e2z1"),
        layers=4,
        gpus=2,
        mean_length=1000,
    ),
    "moe-lora": made_up(
        PROGRAMS / "lora.rlhf",
        {"base": "Qwen3-30B-A3B"},
        "16 layers of Qwen3-30B-A3B with LoRA of rank 64, GRPO, 2 × 8 responses of up to 128 tokens, tp 2, ep 2",
        # With short responses, the peak is in the optimizer step, where all buffers of the adapters exist at once.
        params={"rank": "64", "batch": "2", "limit": "128"},
        flags=("--layout", "t2e2"),
        layers=16,
        gpus=2,
        mean_length=100,
    ),
    "dapo-deltanet": made_up(
        ALGORITHMS / "dapo.rlhf",
        {"base": "Qwen3.5-9B"},
        "4 layers of Qwen3.5-9B, the shipped dapo, 32 × 8 responses of up to 4,096 tokens",
        params={"batch": "32", "limit": "4096", "margin": "1024"},
        layers=4,
        gpus=2,
        mean_length=600,
    ),
    "gemma4": made_up(
        ALGORITHMS / "dapo.rlhf",
        {"base": "gemma-4-E2B"},
        "gemma-4-E2B, the shipped dapo with LoRA, 4 × 8 responses of up to 1,024 tokens",
        params={"lora": "16", "batch": "4", "limit": "1024", "margin": "256", "held": "none"},
        iterations=1,
        mean_length=600,
        # The forecast is for full passes, which four large groups do not make.
        known_overestimate=0.14,
    ),
    "gemma4-large": made_up(
        ALGORITHMS / "dapo.rlhf",
        {"base": "gemma-4-31B"},
        "6 layers of gemma-4-31B, the shipped dapo, 8 × 8 responses of up to 4,096 tokens",
        params={"batch": "8", "limit": "4096", "margin": "1024", "held": "none"},
        flags=("--layout", "t2sp"),
        layers=6,
        gpus=2,
        iterations=1,
        mean_length=1500,
    ),
    "qwen4": made_up(
        PROGRAMS / "lora.rlhf",
        {"base": "Qwen3.8-Flash-Next"},
        "4 layers of Qwen3.8-Flash-Next with its n-gram table, GRPO with LoRA, 16 × 8 responses of up to 2,304 tokens",
        params={"rank": "8", "batch": "16", "limit": "2304"},
        layers=4,
        iterations=1,
        mean_length=2000,
    ),
    "gpt-oss": made_up(
        PROGRAMS / "grpo.rlhf",
        {"base": "gpt-oss-20b"},
        "2 layers of gpt-oss-20b, GRPO, 24 × 8 responses of up to 256 tokens, tp 2",
        params={"batch": "24", "limit": "256"},
        flags=("--layout", "t2"),
        layers=2,
        gpus=2,
        mean_length=800,
    ),
    "symmetric": made_up(
        PROGRAMS / "grpo.rlhf",
        {"base": "Qwen3-8B"},
        "2 layers of Qwen3-8B, GRPO, 8 × 8 responses of up to 256 tokens, tp 2, the all-reduce in symmetric memory",
        params={"batch": "8", "limit": "256"},
        flags=("--layout", "t2"),
        layers=2,
        gpus=2,
        iterations=1,
        all_reduce="symmetric",
    ),
    "mla": made_up(
        PROGRAMS / "grpo.rlhf",
        {"base": "GLM-4.7-Flash"},
        "3 layers of GLM-4.7-Flash, GRPO, 24 × 8 responses of up to 256 tokens, ZeRO-3",
        params={"batch": "24", "limit": "256"},
        flags=("--layout", "d2z3"),
        layers=3,
        gpus=2,
        mean_length=800,
    ),
    "gsm8k": made_up(
        ALGORITHMS / "gsm8k.rlhf",
        {"base": "Qwen2.5-0.5B-Instruct"},
        "Qwen2.5-0.5B-Instruct, the shipped gsm8k with its defaults",
        data=data.gsm8k,
        card="4090",
        mean_length=300,
    ),
    "t4": made_up(
        ALGORITHMS / "gsm8k.rlhf",
        {"base": "Qwen2.5-0.5B-Instruct"},
        "Qwen2.5-0.5B-Instruct, the shipped gsm8k in f32, without FlashAttention",
        data=data.gsm8k,
        card="t4",
        iterations=1,
        mean_length=300,
    ),
    "task-qlora": made_up(
        ALGORITHMS / "dapo.rlhf",
        {"base": "gemma-3-4b"},
        "gemma-3-4b, the shipped dapo on the task gsm8k, LoRA on a 4-bit base, 4 × 8 responses",
        params={"task": "gsm8k", "lora": "16", "bits": "4", "batch": "4", "held_rows": "4"},
        data=data.gsm8k,
        card="t4",
        iterations=1,
        mean_length=300,
    ),
    "long-sequences": made_up(
        PROGRAMS / "grpo.rlhf",
        {"base": "Qwen3-8B"},
        "4 layers of Qwen3-8B, GRPO, 2 responses of 32,000 tokens in one pass, cp 2, the optimizer on the host",
        params={"batch": "1", "group": "2", "limit": "32000"},
        flags=("--layout", "d2c2z1oo"),
        layers=4,
        gpus=2,
        iterations=1,
        mean_length=100_000_000,
    ),
    "reshard-t4-d4": resharding(
        "Qwen3-8B, GRPO, trained with tp 4 and sampled with dp 4",
        flags=("--plan", str(PLANS / "t4_to_d4.rlhf"), "--threads", "1"),
        gpus=4,
    ),
    "reshard-t2-d8": resharding(
        "Qwen3-8B, GRPO, trained with tp 2 on two GPUs and sampled with dp 8",
        flags=("--plan", str(PLANS / "t2_to_d8.rlhf"), "--threads", "1"),
        gpus=8,
    ),
    "shared-prompts": made_up(
        PROGRAMS / "grpo.rlhf",
        {"base": "Qwen3-1.7B"},
        "Qwen3-1.7B, GRPO, 8 prompts of 4,096 tokens with 64 responses of up to 16 tokens each",
        params={"batch": "8", "group": "64", "limit": "16"},
        data=data.long_questions,
        mean_length=12,
    ),
    "qlora-documents": plain(
        ALGORITHMS / "grpo.rlhf",
        {"base": "Qwen3-8B"},
        "Qwen3-8B, the shipped grpo with QLoRA, 16 prompts of 2,000 tokens with 8 responses of about 200 each",
        params={"lora": "16", "bits": "4", "batch": "16", "limit": "256", "held": "none"},
        data=partial(data.long_questions, tokens=2000),
        card="4090",
        iterations=1,
        mean_length=480,
        most_trained_tokens=70_000,
    ),
    "ppo-lora": plain(
        ALGORITHMS / "ppo.rlhf",
        {"base": "Qwen3-8B"},
        "Qwen3-8B, the shipped ppo with LoRA on one base, 2 × 8 responses of up to 16 tokens",
        params={"task": "sums", "lora": "16", "batch": "2", "judge_at": "", "held": "none"},
        card="4090",
        iterations=1,
        mean_length=12,
        most_loaded=18e9,
    ),
    "tree": made_up(
        PROGRAMS / "tree.rlhf",
        {"base": "Qwen3-1.7B"},
        "Qwen3-1.7B, 32 × 4 × 4 responses of up to 8,192 tokens that continue prefixes of up to 4,096",
        iterations=1,
        mean_length=6000,
    ),
    "episodes": made_up(
        PROGRAMS / "episodes.rlhf",
        {"base": "Qwen3-8B"},
        "Qwen3-8B, sampling only, 2 × 4 episodes with four replies of 2,000 tokens each",
        data=data.episodes,
        iterations=1,
        mean_length=16,
        trains=False,
    ),
    "sampling": made_up(
        PROGRAMS / "sampling.rlhf",
        {"base": "Qwen3-8B"},
        "Qwen3-8B, sampling only, 32 × 8 responses of up to 4,096 tokens",
        mean_length=1500,
        trains=False,
    ),
    "latent-cache": at_limit(
        {"base": "GLM-4.7-Flash"},
        "GLM-4.7-Flash, sampling only, 4 responses of 16,384 tokens",
        params={"batch": "1", "group": "4", "limit": "16384"},
        # The weights take 59.9 GB.
        most_memory=64.9e9,
    ),
    "window-cache": at_limit(
        {"base": "gemma-3-4b"},
        "Gemma 3 4B, sampling only, 4 responses of 65,536 tokens",
        params={"batch": "1", "group": "4", "limit": "65536"},
        # The weights take 7.8 GB.
        most_memory=15.8e9,
    ),
    "plain-4090": plain(
        ALGORITHMS / "grpo.rlhf",
        {"base": "Qwen3-1.7B"},
        "Qwen3-1.7B, the shipped grpo on all weights, 8 × 8 responses of up to 1,024 tokens",
        params={"batch": "8", "limit": "1024"},
        card="4090",
        host_memory_gb=64,
    ),
    "evaluate-4090": plain(
        ALGORITHMS / "grpo.rlhf",
        {"base": "Qwen3-8B"},
        "Qwen3-8B, the shipped grpo with `--iterations 0`, 16 × 8 responses of up to 1,024 tokens",
        params={"eval_samples": "8", "limit": "1024"},
        card="4090",
        host_memory_gb=64,
        iterations=0,
        trains=False,
    ),
    "plain-grpo": plain(
        ALGORITHMS / "grpo.rlhf",
        {"base": "Qwen3-8B"},
        "Qwen3-8B, the shipped grpo on all weights, 32 × 8 responses of up to 1,024 tokens",
        params={"batch": "32", "limit": "1024"},
        gpus=8,
    ),
    "plain-ppo": plain(
        ALGORITHMS / "ppo.rlhf",
        {"base": "Qwen2.5-7B", "judge_at": "Qwen2.5-7B"},
        "Qwen2.5-7B as policy, critic, reference and reward model, the shipped ppo, 16 × 8 responses of up to 512 tokens",
        params={"batch": "16", "limit": "512"},
        data=data.demonstrations,
        sources={"prompts": "data/rows.jsonl"},
        card="a100",
        gpus=8,
    ),
    "plain-sft": plain(
        ALGORITHMS / "sft.rlhf",
        {"base": "Llama-3-70B"},
        "Llama-3-70B, the shipped sft with LoRA, 32 rows of about 600 tokens and one prompt of 7,000",
        params={"lora": "16", "batch": "32"},
        data=partial(data.demonstrations, longest_prompt=7000),
        sources={"demos": "data/rows.jsonl"},
        gpus=8,
    ),
    "plain-teachers": plain(
        ALGORITHMS / "multi_distill.rlhf",
        {"base": "Qwen3-8B", "teacher_at": "Qwen3-32B", "expert_at": "Qwen3-32B"},
        "Qwen3-8B, the shipped multi_distill from two Qwen3-32B on two tasks, 32 × 4 responses of up to 2,048 tokens",
        params={"task": "sums,gsm8k", "subject": "gsm8k", "batch": "32", "group": "4", "limit": "2048", "held": "none"},
        data=data.two_tasks,
        gpus=8,
        mean_length=600,
    ),
    # The mean lengths are 128, 8,000 and 5,000 tokens after truncation.
    "ppo-70b": large(
        PROGRAMS / "ppo.rlhf",
        {"base": "Llama-3-70B", "judge_at": "Llama-3-70B"},
        "Llama-3-70B, PPO with a critic of that size, 512 responses of up to 256 tokens, 4 updates",
        params={"limit": "256"},
        card="a100",
        nodes=16,
        mean_length=176,
        most_host_work=HostWork(launches=100_000, syncs=3_800, value_bytes=52e6, text_tokens=1_500),
    ),
    "dapo-32b": large(
        PROGRAMS / "dapo.rlhf",
        {"base": "Qwen2.5-32B"},
        "Qwen2.5-32B, DAPO, 512 × 16 responses of up to 20,480 tokens, 16 updates",
        params={"limit": "20480"},
        nodes=16,
        mean_length=9750,
        most_host_work=HostWork(launches=4_100_000, syncs=81_000, value_bytes=180e6, text_tokens=1_230_000),
    ),
    "grpo-30b-a3b": large(
        PROGRAMS / "grpo.rlhf",
        {"base": "Qwen3-30B-A3B"},
        "Qwen3-30B-A3B, GRPO, 512 × 16 responses of up to 8,192 tokens, 16 updates",
        params={"batch": "512", "group": "16", "limit": "8192", "updates": "16"},
        nodes=4,
        mean_length=8000,
        most_host_work=HostWork(launches=2_650_000, syncs=36_000, value_bytes=240e6, text_tokens=1_570_000),
    ),
    "lora-397b": large(
        PROGRAMS / "lora.rlhf",
        {"base": "Qwen3.5-397B-A17B"},
        "Qwen3.5-397B-A17B with LoRA of rank 32, GRPO, 512 × 8 responses of up to 768 tokens",
        params={"rank": "32", "batch": "512", "group": "8", "limit": "768"},
        nodes=32,
        mean_length=600,
        most_host_work=HostWork(launches=460_000, syncs=56_000, value_bytes=14.3e6, text_tokens=8_500),
    ),
}
