"""Measures what a layout per call gains on CPU ranks, forecasts it for GPUs, and counts the bytes that a reallocation moves.

`measured` times two jobs on two ranks, each on its own core: GRPO under a memory limit that makes the ranks shard training, and PPO
with four models. The searched plan, the best plans with and without moves, the best single layout, the layouts of DeepSpeed-Chat and
OpenRLHF, and a control are launched in turn. It fails if they differ in their metrics, or if any but those two layouts exceeds the
limit. `overlap` times PPO with and without a barrier between iterations. Both need Linux and an
idle machine, and use a release build unless `RLHF` names an executable.
`ppo` and `grpo` print the seconds per iteration that `rlhf plan` forecasts for its searched plan, and the seconds of other plans
divided by those. No GPU is used. A baseline gets the fastest of its variants that leaves as much memory free as the search does.
`bytes` runs a tiny model, and fails unless it moves exactly the weights that the sampling ranks lack.

ReaL's settings are from github.com/openpsi-project/ReaLHF: scripts/plot/visualize_weak_scaling.py at 157548e7. Its speedups are
ratios of the bar heights in docs/source/images/vws.svg at be75fce9.
"""

import argparse
import json
import signal
import subprocess
import sys
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import product
from math import inf
from pathlib import Path
from statistics import median

import numpy as np
from numpy.typing import NDArray
from safetensors.numpy import load_file

from bench.common.measuring import RESULTS_HELP, ROOT, Json, Results, print_table, say, scratch
from bench.distributed.scaling import write_inputs

from .cpu_cluster import cpu_cluster
from .measured_jobs import GRPO, LARGE_CRITIC, PPO, SMOKE, SMOKE_LARGE_CRITIC
from .measured_plans import Bench, forecast_peak, print_overlap, print_plans
from .meshes import Mesh

PROGRAMS = ROOT / "bench" / "dry_card" / "programs"
TIMED_PARTS = ("measured", "overlap")
OTHER_PARTS = ("ppo", "grpo", "bytes")
# Gb/s per machine.
NETWORKS = {"one network card per GPU": 1600, "one 200 Gb/s card per machine": 200}
MACHINE_GPUS = 8
PROMPT_TOKENS = 128
BATCH_TOKENS = 2**17
# The share of a GPU's memory that the search fills at most.
USABLE_MEMORY = 0.96
SHAPE_KEYS = ("num_hidden_layers", "hidden_size", "num_attention_heads", "num_key_value_heads", "intermediate_size")
# Llama 2 and Code Llama 34B, by billions of parameters.
SHAPES = {
    7: (32, 4096, 32, 32, 11008),
    13: (40, 5120, 40, 40, 13824),
    34: (48, 8192, 64, 8, 22016),
    70: (80, 8192, 64, 8, 28672),
}
# The calls of ppo.rlhf that share a layout in every baseline.
POLICY = ("train policy",)
CRITIC = ("old", "train critic")
FROZEN = ("ref", "s")


@dataclass(frozen=True)
class Setting:
    """A PPO job of ReaL. Sizes are billions of parameters; the reference has the policy's, and the reward model the critic's."""

    policy: int
    critic: int
    gpus: int
    response_tokens: int
    # ReaL's measured speedups over its heuristic, DeepSpeed-Chat and OpenRLHF; `inf` where its figure has no bar.
    published: tuple[float, float, float]


@dataclass(frozen=True)
class Workspace:
    """The executable, and the folder with its models and plans."""

    rlhf: Path
    folder: Path

    def output(self, *words: object) -> str:
        """The JSON output of a command. Any error but a lack of memory (P201) stops the benchmark."""
        command = [str(word) for word in (self.rlhf, *words, "--json")]
        done = subprocess.run(command, cwd=self.folder, capture_output=True, text=True, check=False)
        if done.returncode != 0 and '"P201"' not in done.stdout:
            sys.exit(f"{' '.join(command)}\n{done.stderr}")
        return done.stdout

    def forecast(self, *words: object) -> Json:
        forecast: Json = json.loads(self.output("plan", *words, "--prompt-tokens", PROMPT_TOKENS, "--no-scripts"))
        return forecast

    def write_plan(self, gpus: int, lines: Iterable[str]) -> str:
        cluster = f"cluster(nodes: {max(1, gpus // MACHINE_GPUS)}, gpus: {min(gpus, MACHINE_GPUS)})"
        (self.folder / "plan.rlhf").write_text("\n".join([f"place given on {cluster} {{", *lines, "}\n"]))
        return "plan.rlhf"

    def write_config(self, size: int) -> str:
        config = {"model_type": "llama", "vocab_size": 32000, **dict(zip(SHAPE_KEYS, SHAPES[size], strict=True))}
        (self.folder / f"{size}b").mkdir(exist_ok=True)
        (self.folder / f"{size}b" / "config.json").write_text(json.dumps(config))
        return f"./{size}b"


# The smallest and the largest job of each of ReaL's three series, at its shortest and longest responses.
SETTINGS = [
    Setting(7, 7, 8, 128, (1.34, 3.09, 6.73)),
    Setting(7, 7, 8, 896, (1.70, 2.69, 6.86)),
    Setting(7, 7, 16, 128, (1.64, 2.59, 2.40)),
    Setting(7, 7, 16, 896, (1.70, 2.17, 2.10)),
    Setting(70, 7, 64, 128, (1.05, 4.19, 4.56)),
    Setting(70, 7, 64, 896, (1.04, inf, 3.71)),
    Setting(7, 70, 64, 128, (1.11, 5.31, 8.92)),
    Setting(7, 70, 64, 896, (1.79, inf, 10.63)),
    Setting(70, 70, 128, 128, (1.24, 8.30, 8.96)),
    Setting(70, 70, 128, 896, (1.21, inf, inf)),
]
# Model size and GPUs.
GRPO_JOBS = [(7, 16), (34, 32), (70, 64)]
# The meshes of training and of sampling.
MOVES = [
    (Mesh(dp=2, tp=2), Mesh(dp=4)),
    (Mesh(dp=4), Mesh(dp=2, tp=2)),
    (Mesh(tp=2, pp=2), Mesh(dp=2, tp=2)),
    (Mesh(dp=2, pp=2), Mesh(dp=2, tp=2)),
    (Mesh(pp=2), Mesh(tp=2, first=2)),
]


def main() -> int:
    parser = argparse.ArgumentParser(prog="bench/reallocation", description=__doc__)
    parser.add_argument(
        "--only",
        nargs="+",
        choices=TIMED_PARTS + OTHER_PARTS,
        help="the parts to run (default: all that this system can)",
    )
    parser.add_argument("--smoke", action="store_true", help="one row of each table; timed jobs are tiny")
    parser.add_argument(
        "--share", type=core_share, default=1, help="a timed rank's share of its core; below 1 it needs root"
    )
    parser.add_argument("--results", type=Path, help=RESULTS_HELP)
    parser.add_argument("--rlhf", type=Path, required=True, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if not options.only and sys.platform != "linux":
        say("leaving out `measured` and `overlap`, which need Linux")
        options.only = OTHER_PARTS
    options.only = options.only or TIMED_PARTS + OTHER_PARTS
    rows = slice(1 if options.smoke else None)

    # Exiting stops the ranks and removes the cgroups.
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    with scratch() as folder:
        workspace = Workspace(options.rlhf.resolve(), folder)
        if set(TIMED_PARTS) & set(options.only):
            print_timed_parts(workspace, options)
        if "ppo" in options.only:
            print_ppo(workspace, SETTINGS[rows])
        if "grpo" in options.only:
            print_grpo(workspace, GRPO_JOBS[rows])
        if "bytes" in options.only:
            print_bytes(workspace, MOVES[rows])
    return 0


def core_share(text: str) -> float:
    if not 0.1 <= float(text) <= 1:
        raise argparse.ArgumentTypeError(f"{text} is not between 0.1 and 1")
    return float(text)


def print_timed_parts(workspace: Workspace, options: argparse.Namespace) -> None:
    build = describe_build(workspace.rlhf)
    with cpu_cluster(workspace.rlhf, options.share) as ranks:
        print(f"{build}; {ranks}")
        results = Results(options.results or (workspace.folder / "results" if options.smoke else None))
        launches = 1 if options.smoke else 5
        bench = Bench(ranks, build, workspace.folder, results, launches, timed_iterations=1 if options.smoke else 2)

        if "measured" in options.only:
            for job in [SMOKE] if options.smoke else [GRPO, PPO]:
                print_plans(bench, job)
        if "overlap" in options.only:
            print_overlap(bench, SMOKE_LARGE_CRITIC if options.smoke else LARGE_CRITIC)


def describe_build(rlhf: Path) -> str:
    """The version, with Cargo's profile if the executable's folder names one, and otherwise with its path."""
    version = subprocess.check_output([rlhf, "--version"], text=True).strip()
    profile = rlhf.parent.name
    return f"{version}, {profile} build" if profile in ("release", "dist", "quick", "debug") else f"{version} at {rlhf}"


def cluster(gpus: int, gbps: int) -> str:
    return f"{gpus // MACHINE_GPUS}x{MACHINE_GPUS}:a100-80g@{gbps}gbps"


def print_ppo(workspace: Workspace, settings: list[Setting]) -> None:
    for network, gbps in NETWORKS.items():
        rows: list[list[object]] = []
        ratios = []
        for setting in settings:
            say(f"planning {setting.policy}B + {setting.critic}B on {setting.gpus} GPUs")
            searched, *others = ppo_seconds(workspace, setting, gbps)
            ratios.append([*(seconds / searched for seconds in others), *setting.published])
            job = [f"{setting.policy}B + {setting.critic}B", setting.gpus, setting.response_tokens]
            rows.append([*job, f"{searched:.1f}", *ratio_cells(ratios[-1])])
        medians = [median([ratio for ratio in column if ratio < inf] or [inf]) for column in zip(*ratios, strict=True)]
        heading = ["policy + critic", "GPUs", "tokens", "searched, s", "single", "heuristic", "ZeRO-3", "separate"]
        print(f"\nPPO, {network}; ReaL's measurements in parentheses")
        print_table([heading, *rows, ["median", "", "", "", *ratio_cells(medians)]])


def ratio_cells(ratios: list[float]) -> list[str]:
    """Cells for the single layout, three baselines and ReaL's three figures, each beside its baseline."""
    single, *cells = (f"{ratio:.2f}" if ratio < inf else "–" for ratio in ratios)
    return [single, *(f"{ours} ({theirs})" for ours, theirs in zip(cells[:3], cells[3:], strict=True))]


def ppo_seconds(workspace: Workspace, setting: Setting, gbps: int) -> list[float]:
    """Seconds of the searched plan, the best single layout and each baseline; `inf` if it does not fit."""
    job = [
        PROGRAMS / "ppo.rlhf",
        f"base={workspace.write_config(setting.policy)}",
        f"judge_at={workspace.write_config(setting.critic)}",
        f"batch={BATCH_TOKENS // (PROMPT_TOKENS + setting.response_tokens)}",
        f"limit={setting.response_tokens}",
        f"--on={cluster(setting.gpus, gbps)}",
    ]

    def seconds(lines: list[str]) -> float:
        forecast = workspace.forecast(*job, "--plan", workspace.write_plan(setting.gpus, lines))
        peak = forecast_peak(forecast)
        return float(forecast["seconds"]) if peak <= USABLE_MEMORY * forecast.get("device_memory", 0) else inf

    searched = workspace.forecast(*job)
    baselines = (heuristic(setting.gpus), zero3(setting.gpus), separate(setting.gpus))
    fastest = [min(seconds(lines) for meshes in variants for lines in with_savings(meshes)) for variants in baselines]
    return [searched["seconds"], single_layout_seconds(searched), *fastest]


def heuristic(gpus: int) -> Iterator[dict[str, Mesh]]:
    """Tensor parallelism within a machine, and a pipeline across machines."""
    yield dict.fromkeys(("roll", *FROZEN, *POLICY, *CRITIC), Mesh(tp=MACHINE_GPUS, pp=gpus // MACHINE_GPUS))


def zero3(gpus: int) -> Iterator[dict[str, Mesh]]:
    """Every model sharded over all GPUs, and a gathered copy for sampling, like DeepSpeed-Chat."""
    for tp in (2, 4, 8):
        yield {"roll": Mesh(dp=gpus // tp, tp=tp)} | dict.fromkeys((*FROZEN, *POLICY, *CRITIC), Mesh(dp=gpus, zero=3))


def separate(gpus: int) -> Iterator[dict[str, Mesh]]:
    """Own GPUs for sampling (a quarter), for policy and reference, and for critic and reward model, like OpenRLHF."""
    sampling = gpus // 4
    tp = min(sampling, MACHINE_GPUS)
    roll = Mesh(dp=sampling // tp, tp=tp)
    for eighths in (1, 3, 5):
        policy = Mesh(dp=eighths * gpus // 8, first=sampling, zero=3)
        critic = Mesh(dp=gpus - policy.ranks.stop, first=policy.ranks.stop, zero=3)
        yield {"roll": roll} | dict.fromkeys(("ref", *POLICY), policy) | dict.fromkeys(("s", *CRITIC), critic)


def with_savings(meshes: dict[str, Mesh]) -> Iterator[list[str]]:
    """A plan's lines, with and without activation checkpointing and offloading of the optimizer state."""
    for recompute, offload in product(([], ["recompute: true"]), ([], ["offload: optimizer"])):
        lines = []
        for call, mesh in meshes.items():
            sp = ["sp: true"] if mesh.tp > 1 and call != "roll" else []
            savings = recompute + offload if call.startswith("train") else []
            lines.append(mesh.line(call, *sp, *savings))
        yield lines


def single_layout_seconds(searched: Json) -> float:
    """Seconds of the best plan with one dp, tp and pp. The search lists its three best, except those as fast as its result."""
    listed = [other["seconds"] or inf for other in searched["runners_up"] if "for every call" in other["plan"]]
    return float(min(listed) if len(listed) == 3 else searched["seconds"])


def print_grpo(workspace: Workspace, jobs: list[tuple[int, int]]) -> None:
    rows: list[list[object]] = []
    for size, gpus in jobs:
        job = [PROGRAMS / "grpo.rlhf", f"base={workspace.write_config(size)}", "limit=3968", "--response-tokens=1024"]
        plans = [workspace.forecast(*job, "--on", cluster(gpus, gbps)) for gbps in NETWORKS.values()]
        cells = [f"{plan['seconds']:.0f} s, {single_layout_seconds(plan) / plan['seconds']:.2f}" for plan in plans]
        rows.append([f"{size}B", gpus, *cells])
    print("\nGRPO: the searched plan, and its speedup over the best single layout")
    print_table([["policy", "GPUs", *NETWORKS], *rows])


def print_bytes(workspace: Workspace, moves: list[tuple[Mesh, Mesh]]) -> None:
    write_inputs(workspace.folder, batch=4)
    weights = load_file(workspace.folder / "model" / "model.safetensors")
    layers = json.loads((workspace.folder / "model" / "config.json").read_text())["num_hidden_layers"]
    rows: list[list[object]] = []
    for training, sampling in moves:
        least = whole = 0
        for rank, (name, weight) in product(sampling.ranks, weights.items()):
            lacking = ~shard_mask(name, weight.shape, layers, training, rank)
            least += weight[lacking & shard_mask(name, weight.shape, layers, sampling, rank)].nbytes
            whole += weight[lacking].nbytes
        moved = moved_bytes(workspace, training, sampling)
        if moved != least:
            sys.exit(f"{training} to {sampling} moved {moved:,} bytes, but the minimum is {least:,}")
        rows.append([training, sampling, f"{moved:,}", f"{least:,}", f"{whole:,}"])
    print(f"\nBytes per reallocation, of a model of {sum(weight.nbytes for weight in weights.values()):,}")
    print_table([["training", "sampling", "moved", "minimum", "gathering"], *rows])


def moved_bytes(workspace: Workspace, training: Mesh, sampling: Mesh) -> int:
    """Bytes sent between ranks in the second iteration, the first that follows an update."""
    lines = [sampling.line("roll"), training.line("ref"), training.line("train policy")]
    plan = workspace.write_plan(max(training.ranks.stop, sampling.ranks.stop), lines)
    job = [ROOT / "bench/step/grpo.rlhf", "base=./model", f"file={workspace.folder}/data/sums.jsonl"]
    output = workspace.output(
        "run", *job, "--plan", plan, "--dtype=f32", "--iterations=2", "--device=cpu", "--threads=1", "--no-save"
    )
    _, second = (event for event in map(json.loads, output.splitlines()) if event["event"] == "iteration")
    return int(second.get("moved_bytes", 0))


def shard_mask(name: str, shape: tuple[int, ...], layers: int, mesh: Mesh, rank: int) -> NDArray[np.bool_]:
    """The elements of a Llama tensor that a rank holds under Megatron's sharding, with tied embeddings and without ZeRO."""
    mask = np.zeros(shape, np.bool_)
    if ".layers." in name:
        stages = {int(name.split(".")[2]) * mesh.pp // layers}
    else:
        stages = {0, mesh.pp - 1} if "embed_tokens" in name else {mesh.pp - 1}
    if (rank - mesh.first) // (mesh.dp * mesh.tp) not in stages:
        return mask
    if "norm" in name:
        return ~mask
    sharded = mask.T if "o_proj" in name or "down_proj" in name else mask
    index = (rank - mesh.first) % mesh.tp
    sharded[index * len(sharded) // mesh.tp : (index + 1) * len(sharded) // mesh.tp] = True
    return mask


if __name__ == "__main__":
    sys.exit(main())
