"""Times searched plans and their baselines on CPU ranks, beside their forecasts."""

import hashlib
import json
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import chain, combinations
from math import inf
from pathlib import Path

import baseline_plans as baselines
from baseline_plans import Plan
from cpu_cluster import CpuCluster
from measured_jobs import MODELS, Job
from measuring import Json, Results, Spread, expect, print_table
from meshes import Mesh

# Mb/s in each direction.
LINKS = {"4 Gb/s": 4000, "50 Mb/s": 50}
# The single layouts with the best forecasts are run, beside data parallelism, ZeRO-3 and the heuristic.
SINGLE_LAYOUTS = 2
# The largest difference of a metric between plans: relative, or absolute for values below 1.
ROUNDING = 1e-3
# The most responses of a run in which rounding may change a sampled token.
CHANGED_RESPONSES = 2
# The part of its quota that a rank must get.
LEAST_QUOTA = 0.9

SEARCHED = "searched"
NO_MOVES = "no moves"
ZERO3 = "ZeRO-3"
HEURISTIC = "heuristic"


@dataclass(frozen=True)
class Timing:
    """A plan's run. Figures are per iteration."""

    place: str
    forecast: float
    seconds: Spread
    link_bytes: float
    moved_bytes: int
    metrics: list[dict[str, float]]
    responses: list[list[str]]


@dataclass
class Bench:
    """A cluster, and the folders of its inputs and results."""

    cluster: CpuCluster
    folder: Path
    results: Results
    timed_iterations: int
    obtained_shares: list[float] = field(default_factory=list)


class Trial:
    """A job on a link, with the profile of both."""

    def __init__(self, bench: Bench, job: Job, link: str) -> None:
        self.bench = bench
        self.job = job
        self.settings = {"link": link, "share": bench.cluster.share}
        self.folder = bench.folder / digest(job, link)
        self.forecasts: dict[str, Json] = {}
        job.write(self.folder)
        bench.cluster.limit_link(LINKS[link])

        shares = bench.cluster.obtained_shares()
        bench.obtained_shares += shares
        if min(shares) < LEAST_QUOTA * bench.cluster.share:
            sys.exit(
                f"a rank gets {min(shares):.3f} of a core instead of {bench.cluster.share}; "
                f"continue with `--results {bench.results.folder}` when the machine is less busy"
            )

        # Jobs with the same model shapes share a profile.
        name = f"profile {digest(job.policy, job.critic, link)}"
        profile = bench.results.get(name, self.settings, lambda: bench.cluster.profile(self.folder, job.words))
        (self.folder / "cluster.json").write_text(json.dumps(profile))

    def plan(self, *flags: str) -> Json:
        command = [str(self.bench.cluster.rlhf), "plan", *self.job.words, "--on=cluster.json", "--json", *flags]
        done = subprocess.run(command, cwd=self.folder, capture_output=True, text=True, check=False)
        if done.returncode != 0:
            sys.exit(f"{' '.join(command)}\n{done.stderr}")
        return dict(json.loads(done.stdout))

    def forecast(self, plan: Plan) -> Json:
        source = baselines.source(plan)
        if source not in self.forecasts:
            (self.folder / "plan.rlhf").write_text(source)
            self.forecasts[source] = self.plan("--plan=plan.rlhf")
        return self.forecasts[source]

    def price(self, plan: Plan) -> float:
        shape = self.job.policy
        is_valid = all(mesh.pp <= shape.layers and mesh.tp <= shape.kv_heads for mesh in plan.values())
        return float(self.forecast(plan)["seconds"]) if is_valid else inf

    def time(self, forecast: Json, *variables: str) -> Timing:
        """Runs the plan of a forecast, unless it has run already."""
        place = forecast["place"]
        (self.folder / "plan.rlhf").write_text(place)
        timed = self.bench.timed_iterations
        settings = self.settings | {"job": repr(self.job), "place": place, "timed": timed, "variables": list(variables)}

        run = self.bench.results.get(
            f"{self.job.algorithm} {digest(settings)}",
            settings,
            lambda: self.bench.cluster.run(self.folder, [*self.job.words, "--plan=plan.rlhf"], timed, variables),
        )
        seconds = Spread.of(run["seconds"])
        return Timing(
            place, forecast["seconds"], seconds, run["link_bytes"], run["moved_bytes"], run["metrics"], run["responses"]
        )


def print_plans(bench: Bench, jobs: Sequence[Job], links: Sequence[str]) -> None:
    heading = [
        "job",
        "link",
        "searched, s",
        NO_MOVES,
        "single",
        ZERO3,
        HEURISTIC,
        "behind the fastest",
        "pairs in order",
    ]
    summary: list[Sequence[object]] = [heading]
    pairs: dict[str, list[bool]] = {link: [] for link in links}
    for link in links:
        for job in jobs:
            timings = time_plans(Trial(bench, job, link))
            print_timings(f"{job}, {link}", timings)

            ordered = ordered_pairs(timings)
            pairs[link] += ordered
            summary.append([job, link, *speedup_cells(timings), f"{sum(ordered)} of {len(ordered)}"])

    print("\nThe searched plan, and its measured speedup over each baseline")
    print_table(summary)
    for link, ordered in pairs.items():
        print(f"\nAt {link}, forecasts order {sum(ordered)} of {len(ordered)} pairs of distinct plans rightly.")


def time_plans(trial: Trial) -> dict[str, Timing]:
    models = MODELS[trial.job.algorithm]
    searched = trial.time(trial.plan())
    unmoved = (
        trial.time(trial.forecast(baselines.without_moves(models, trial.price))) if searched.moved_bytes else searched
    )
    expect("bytes moved by the plan without moves", unmoved.moved_bytes, 0)

    singles = [*baselines.single_layouts(models, trial.price)[:SINGLE_LAYOUTS], Mesh(dp=4)]
    layouts = {str(mesh): mesh for mesh in singles} | {ZERO3: baselines.ZERO3, HEURISTIC: baselines.HEURISTIC}
    uniform = {name: trial.time(trial.forecast(baselines.everywhere(models, mesh))) for name, mesh in layouts.items()}
    return {SEARCHED: searched, NO_MOVES: unmoved} | uniform


def speedup_cells(timings: dict[str, Timing]) -> list[str]:
    """The searched plan's seconds and speedups. A class of plans counts with its fastest run."""
    seconds = {name: timing.seconds.middle for name, timing in timings.items()}
    searched = seconds[SEARCHED]
    unmoved = min(seconds[name] for name, timing in timings.items() if not timing.moved_bytes)
    single = min(seconds[name] for name in timings if name not in (SEARCHED, NO_MOVES))

    speedups = [f"{other / searched:.2f}" for other in (unmoved, single, seconds[ZERO3], seconds[HEURISTIC])]
    return [f"{searched:.2f}", *speedups, f"{100 * (searched / min(seconds.values()) - 1):.0f} %"]


def ordered_pairs(timings: dict[str, Timing]) -> list[bool]:
    """Whether the forecasts order each pair of distinct plans as their runs do. Equal forecasts count as wrong."""
    distinct = {timing.place: timing for timing in timings.values()}.values()
    return [(a.forecast - b.forecast) * (a.seconds.middle - b.seconds.middle) > 0 for a, b in combinations(distinct, 2)]


def print_overlap(bench: Bench, job: Job, links: Sequence[str]) -> None:
    """Runs plans with overlapping iterations, and with a barrier after each."""
    apart = baselines.everywhere(MODELS["ppo"], Mesh(dp=2)) | dict.fromkeys(
        ("old", "train critic"), Mesh(dp=2, first=2)
    )
    rows: list[Sequence[object]] = [["link", "plan", "with a barrier, s", "overlapping, s", "forecast, s", "speedup"]]
    for link in links:
        trial = Trial(bench, job, link)
        for name, forecast in {"critic apart": trial.forecast(apart), SEARCHED: trial.plan()}.items():
            barrier = trial.time(forecast, "RLHF_OVERLAP=off")
            overlapping = trial.time(forecast)
            expect("metrics with overlap", overlapping.metrics, barrier.metrics)

            figures = (
                barrier.seconds,
                overlapping.seconds,
                overlapping.forecast,
                barrier.seconds / overlapping.seconds,
            )
            rows.append([link, name, *(f"{figure:.2f}" for figure in figures)])
            print(f"\n{link}, {name}: {overlapping.place}", end="")

    print(f"\n{job}, with a critic of {job.critic.layers} layers; overlap changes no metric")
    print_table(rows)


def print_timings(title: str, timings: dict[str, Timing]) -> None:
    rows = [
        [
            name,
            f"{run.seconds:.2f}",
            f"{run.forecast:.2f}",
            f"{run.link_bytes / 1e6:.1f}",
            f"{run.moved_bytes / 1e6:.1f}",
        ]
        for name, run in timings.items()
    ]
    difference = max(metric_difference(timing, timings[SEARCHED]) for timing in timings.values())
    changed = max(changed_responses(timing, timings[SEARCHED]) for timing in timings.values())
    print(f"\n{title}; at most {changed} responses differ, and with equal ones, metrics differ by {difference:.0e}")
    print_table([["plan", "measured, s", "forecast, s", "link, MB", "moved, MB"], *rows])
    print(f"\n{SEARCHED}: {timings[SEARCHED].place}{NO_MOVES}: {timings[NO_MOVES].place}", end="", flush=True)

    if difference > ROUNDING or changed > CHANGED_RESPONSES:
        sys.exit("the runs differ by more than rounding, so the figures would not be comparable")


def metric_difference(timing: Timing, reference: Timing) -> float:
    """The largest difference of a metric, in the iterations that sampled the same responses."""
    differences = (
        abs(timing.metrics[iteration][name] - expected) / max(abs(expected), 1)
        for iteration, metrics in enumerate(reference.metrics)
        if timing.responses[iteration] == reference.responses[iteration]
        for name, expected in metrics.items()
    )
    return max(differences, default=inf)


def changed_responses(timing: Timing, reference: Timing) -> int:
    """How many responses differ. In a rare one, rounding under `tp` changes a sampled token."""
    pairs = zip(chain(*timing.responses), chain(*reference.responses), strict=True)
    return sum(response != expected for response, expected in pairs)


def digest(*values: object) -> str:
    return hashlib.sha256(repr(values).encode()).hexdigest()[:8]
