"""The stages in their order, and the command of each check."""

import os
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from bench.common.measuring import ROOT

from .bundle import Bundle, library_path, search_path
from .checks import Check

HERE = ROOT / "tests/real_gpu"


@dataclass(frozen=True)
class Commands:
    """Makes the check of a given name, for each kind of stage."""

    bundle: Bundle
    device: str
    # "real" or "tiny".
    size: str
    # The folder in which timed jobs share their checkpoints.
    models: Path
    stage_seconds: float

    def learning(self, model: str) -> Check:
        lacks_weights = model == "smollm2" and not (self.bundle.smollm2 / "model.safetensors").exists()
        base = [f"--base={self.bundle.smollm2}"] if model == "smollm2" else []
        return Check(
            model,
            [*self.script("learning.py"), *base, f"--device={self.device}"],
            obstacle="the part `smollm2` is not unpacked" if lacks_weights else None,
        )

    def layout(self, case: str) -> Check:
        command = [*self.script("layouts.py"), case, f"--seconds={self.stage_seconds}"]
        return Check(case, command, quoted=rf"^{case} (agrees|FAILS)", obstacle=self.no_gpu)

    def doctor(self, name: str) -> Check:
        return Check(name, [*self.script("kernels.py"), *self.settings])

    def kernel_tests(self, name: str) -> Check:
        is_missing = not self.bundle.kernel_tests.exists()
        return Check(
            name,
            [sys.executable, HERE / "kernel_tests.py", self.bundle.kernel_tests, *([] if name == "all" else [name])],
            {"RLHF_TEST_DEVICE": "cuda", "LD_LIBRARY_PATH": library_path()},
            obstacle="the part `kernel-tests` is not unpacked" if is_missing else self.no_gpu,
        )

    def shape(self, shape: str) -> Check:
        command = [*self.script("shapes.py"), shape, *self.settings]
        return Check(shape, command, {"OMP_NUM_THREADS": "2"}, quoted=r" (agrees|DIFFERS):|^× |^[\w.]*Error")

    def program(self, seed: str) -> Check:
        on_gpu = ["--real-gpu"] if self.device == "cuda" else []
        return Check(
            seed,
            [sys.executable, ROOT / "tests/combinations/run", self.bundle.rlhf, seed, *on_gpu, "--into=."],
            {"OMP_NUM_THREADS": "1"},
            quoted=r"^seed \d+ ",
            skipped_if=r"^seed \d+ skipped",
        )

    def fault(self, case: str) -> Check:
        command = [sys.executable, "-m", "faults", self.bundle.rlhf, case, *self.settings]
        return Check(case, command, {"PYTHONPATH": search_path("PYTHONPATH", ROOT, HERE)})

    def job(self, name: str) -> Check:
        return Check(name, [sys.executable, HERE / "timing.py", name, *self.settings, f"--models={self.models}"])

    def trl_job(self, name: str) -> Check:
        """The name is that of a job, with options of TRL joined to it by `+`."""
        job, _, variant = name.partition("+")
        obstacle = None
        if not self.bundle.trl.exists():
            obstacle = "the part `trl` is not unpacked"
        elif self.device == "cuda" and os.environ.get("RLHF_CUDA"):
            obstacle = "TRL cannot use the stand-in GPU"
        elif "liger" in variant:
            obstacle = self.no_gpu
        return Check(
            name,
            [*self.job(job).command, f"--trl={variant or 'plain'}"],
            {"PYTHONPATH": search_path("PYTHONPATH", ROOT, self.bundle.trl)},
            obstacle=obstacle,
        )

    def script(self, name: str) -> list[object]:
        return [sys.executable, HERE / name, self.bundle.rlhf]

    @property
    def settings(self) -> list[str]:
        return [f"--device={self.device}", f"--size={self.size}"]

    @property
    def no_gpu(self) -> str | None:
        return None if self.device == "cuda" else "it needs a GPU"


@dataclass(frozen=True)
class StageEntry:
    name: str
    make_check: Callable[[Commands, str], Check]
    # The names of its checks, separated by spaces. The slowest come first if they run together.
    checks: str
    jobs: int = 1


# Each line has stages that run at the same time, and the seconds that are reserved for them. These add up to twenty minutes.
# A stage is alone if it measures time or the card's memory. So are the layouts: NCCL's kernels spin while they wait for
# each other, and would take most of the GPU's time slices from another stage.
SLOTS: Sequence[tuple[int, Sequence[StageEntry]]] = [
    (60, [StageEntry("learning", Commands.learning, "from-scratch smollm2", jobs=2)]),
    (
        110,
        [StageEntry("layouts", Commands.layout, "tp-pp tp-bf16 tp reallocation ep cp pp zero-3 zero-2 dp", jobs=10)],
    ),
    (50, [StageEntry("kernels", Commands.doctor, "doctor")]),
    (
        110,
        [
            StageEntry("kernel-tests", Commands.kernel_tests, "all"),
            StageEntry(
                "shapes",
                Commands.shape,
                "Qwen3-30B-A3B Qwen3.5-9B GLM-4.7-Flash Qwen3-8B gemma-3-4b Qwen2.5-0.5B-Instruct",
                jobs=6,
            ),
        ],
    ),
    (
        150,
        [
            StageEntry("large-shapes", Commands.shape, "gemma-4-31B gpt-oss-20b Llama-3-70B", jobs=2),
            # Any 16 consecutive seeds cover every scenario.
            StageEntry("programs", Commands.program, " ".join(map(str, range(16))), jobs=12),
        ],
    ),
    (
        100,
        [
            StageEntry(
                "faults",
                Commands.fault,
                "killed stale_graphs offloaded_resume large_cache negative_scores cuda_reward stale_adapter "
                "long_sequence adam_8_bit odd_sizes idle_experts top_p_draws",
                jobs=12,
            )
        ],
    ),
    (110, [StageEntry("memory", Commands.fault, "memory_growth full_card")]),
    (140, [StageEntry("jobs", Commands.job, "small grpo sft sft-16k moe")]),
    (130, [StageEntry("long-jobs", Commands.job, "long wide")]),
    (110, [StageEntry("8b-jobs", Commands.job, "grpo-8b sft-8b")]),
    (130, [StageEntry("trl", Commands.trl_job, "sft+liger small+batching")]),
]

# Stages that do not fit into the twenty minutes, and run only by name.
OPTIONAL_SLOTS: Sequence[tuple[int, Sequence[StageEntry]]] = [
    (170, [StageEntry("more-jobs", Commands.job, "dpo ppo distill deltanet oss")]),
    (120, [StageEntry("more-8b-jobs", Commands.job, "sample-8b sample-8b-2 qlora-8b")]),
    (170, [StageEntry("more-trl", Commands.trl_job, "sft-8b+liger small+liger dpo+liger")]),
]
