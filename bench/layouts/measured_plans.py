"""Times a searched plan and its baselines on CPU ranks under a memory limit, and a plan with and without overlap."""

import hashlib
import json
import subprocess
import sys
import tempfile
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import chain
from math import inf
from pathlib import Path
from statistics import median

from bench.common.measuring import Json, Results, Spread, expect, print_table

from .baseline_plans import Plan, candidates, place, separate, zero_3
from .cpu_cluster import CpuCluster
from .measured_jobs import Job
from .meshes import Mesh

# The unsharded state in multiples of the weights: the policy, the reference, the gradients and Adam's two moments.
STATE_COPIES = 5
# The largest relative difference between the two entries of one plan.
CONTROL_TOLERANCE = 0.1
# The largest difference of a metric between plans: relative, or absolute for values below 1.
ROUNDING = 1e-3
# The most responses of a run in which rounding may change a sampled token.
CHANGED_RESPONSES = 2
CALLS = ("roll", "ref", "train policy")

SEARCHED = "searched"
NO_MOVES = "best without moves"
SINGLE = "best single layout"
MOVES = "best with moves"
CONTROL = "searched again (control)"
# The layouts of other systems. They are timed even if they exceed the memory limit.
SYSTEMS = {"ZeRO-3 for everything": zero_3, "one rank samples, one trains": separate}
CLASSES: dict[str, Callable[[Plan], bool]] = {
    NO_MOVES: lambda plan: not plan.moves_weights,
    SINGLE: lambda plan: plan.is_single_layout,
    MOVES: lambda plan: plan.moves_weights,
}


@dataclass(frozen=True)
class Bench:
    """A cluster, the folders of its inputs and results, and the length of a measurement."""

    cluster: CpuCluster
    build: str
    folder: Path
    results: Results
    launches: int
    timed_iterations: int


@dataclass(frozen=True)
class Timing:
    """A plan's forecast, and the result of each launch."""

    forecast: Json
    runs: list[Json]

    @property
    def seconds(self) -> Spread:
        return Spread.of([median(run["seconds"]) for run in self.runs])

    @property
    def peak_bytes(self) -> list[int]:
        """The peak resident memory of each rank."""
        return [max(peaks) for peaks in zip(*(run["peak_bytes"] for run in self.runs), strict=True)]

    def span(self, call: str) -> Json:
        spans: list[Json] = self.forecast["spans"]
        return next(span for span in spans if span["name"] == call)


class Experiment:
    """A job in a folder of its own."""

    def __init__(self, bench: Bench, job: Job) -> None:
        self.bench = bench
        self.job = job
        self.settings = {"job": repr(job), "cluster": str(bench.cluster), "build": bench.build}
        self.folder = Path(tempfile.mkdtemp(prefix=job.algorithm, dir=bench.folder))
        job.write(self.folder)

    def limit_memory(self) -> int:
        """Profiles the ranks, and gives the planner their limit in bytes: unsharded state would leave no room for a pass."""
        cluster = self.bench.cluster
        name = f"profile of {self.job.algorithm}"
        profile = self.bench.results.get(name, self.settings, lambda: cluster.profile(self.folder, self.job.words))
        (self.folder / "profile.json").write_text(json.dumps(profile))

        weights = (self.folder / "policy" / "model.safetensors").stat().st_size
        limit = int(profile["shared"][-1]["process"]) + STATE_COPIES * weights + self.job.spare_bytes
        (self.folder / "cluster.toml").write_text(f'profile = "profile.json"\nmemory_gb = {limit / 1e9}\n')
        return limit

    def forecast(self, plan: Plan | None = None, on: str = "cluster.toml") -> Json:
        """The forecast of a plan, or of the searched one. A given plan that does not fit (P201) takes `inf` seconds."""
        command = [str(self.bench.cluster.rlhf), "plan", *self.job.words, f"--on={on}", "--scripts", "--json"]
        if plan:
            (self.folder / "plan.rlhf").write_text(plan.source)
            command.append("--plan=plan.rlhf")

        done = subprocess.run(command, cwd=self.folder, capture_output=True, text=True, check=False)
        if plan and '"P201"' in done.stdout:
            return {"seconds": inf}
        if done.returncode != 0:
            sys.exit(f"{' '.join(command)}\n{done.stdout}{done.stderr}")
        return dict(json.loads(done.stdout))

    def run(self, name: str, source: str, iterations: int, *variables: str) -> Json:
        """Launches a plan, unless it has a result under this name."""
        (self.folder / "plan.rlhf").write_text(source)
        settings = self.settings | {"place": source, "iterations": iterations, "variables": list(variables)}
        digest = hashlib.sha256(repr(settings).encode()).hexdigest()[:8]

        words = [*self.job.words, "--plan=plan.rlhf"]
        return self.bench.results.get(
            f"{name} {digest}", settings, lambda: self.bench.cluster.run(self.folder, words, iterations, variables)
        )


def print_plans(bench: Bench, job: Job) -> None:
    experiment = Experiment(bench, job)
    limit = experiment.limit_memory()
    searched = experiment.forecast()

    def trial(forecast: Json) -> Timing:
        return Timing(forecast, [experiment.run("trial", forecast["place"], iterations=2)])

    has_critic = job.critic is not None
    plans = candidates(lambda plan: experiment.forecast(plan)["seconds"], has_critic=has_critic)
    trials = {plan: trial(experiment.forecast(plan)) for plan in plans}
    print_trials(list(trials.values()), limit)

    # The winners are timed anew, since a minimum of noisy trials is too low.
    winners = {name: fastest(name, trials, limit).forecast for name in CLASSES}
    for name, variants in SYSTEMS.items():
        tried = [trial(experiment.forecast(plan, on="profile.json")) for plan in variants(has_critic=has_critic)]
        winners[name] = min(tried, key=lambda timing: (max(timing.peak_bytes) > limit, timing.seconds.middle)).forecast
    timings = time_in_turn(experiment, {SEARCHED: searched} | winners | {CONTROL: searched})
    print(f"\n{job}, with {limit / 1e6:,.0f} MB per rank; median and range of {bench.launches} launches")
    print_timings(timings, limit)
    check_comparable(timings, limit)


def fastest(name: str, trials: dict[Plan, Timing], limit: int) -> Timing:
    """The fastest trial of a class among those that stayed within the limit."""
    fitting = [trial for plan, trial in trials.items() if CLASSES[name](plan) and max(trial.peak_bytes) <= limit]
    if not fitting:
        sys.exit(f"no candidate for the {name} stayed within {limit / 1e6:,.0f} MB")
    return min(fitting, key=lambda trial: trial.seconds.middle)


def time_in_turn(experiment: Experiment, forecasts: dict[str, Json]) -> dict[str, Timing]:
    """Launches the plans in rounds, so that drift affects all alike. Equal plans share their launches, except the control."""
    bench = experiment.bench
    timings = {name: Timing(forecast, []) for name, forecast in forecasts.items()}
    for launch in range(1, bench.launches + 1):
        for name, timing in timings.items():
            label = f"control {launch}" if name == CONTROL else f"launch {launch}"
            timing.runs.append(experiment.run(label, timing.forecast["place"], 1 + bench.timed_iterations))
    return timings


def print_trials(trials: Sequence[Timing], limit: int) -> None:
    rows: list[Sequence[object]] = [[*CALLS, "iteration", "peak, MB"]]
    for trial in sorted(trials, key=lambda trial: trial.seconds.middle):
        calls = [call_cell(trial, call) for call in CALLS]
        iteration = f"{trial.seconds.middle:.2f} ({trial.forecast['seconds']:.2f})"
        peak = f"{max(trial.peak_bytes) / 1e6:,.0f} ({forecast_peak(trial.forecast) / 1e6:,.0f})"
        rows.append([*calls, iteration, peak if max(trial.peak_bytes) <= limit else f"{peak}, over the limit"])

    print("\nTrials of one iteration, in seconds; forecasts in parentheses")
    print_table(rows)


def call_cell(trial: Timing, call: str) -> str:
    """A call's layout, seconds and forecast. A run reports the seconds only of calls on rank 0."""
    span = trial.span(call)
    measured = f"{trial.runs[0]['calls'][0][call]:.2f}" if span["first"] == 0 else "–"
    return f"{layout(span)} {measured} ({span['end'] - span['start']:.2f})"


def print_timings(timings: dict[str, Timing], limit: int) -> None:
    searched = timings[SEARCHED].seconds.middle
    names = {span["name"] for span in timings[SEARCHED].forecast["spans"]}
    calls = [call for call in (*CALLS, "s", "old", "train critic") if call in names]
    rows = [
        [
            name,
            ", ".join(layout(timing.span(call)) for call in calls),
            f"{timing.seconds:.2f}",
            f"{timing.seconds.middle / searched:.2f}",
            f"{timing.forecast['seconds']:.2f}",
            f"{timing.runs[0]['moved_bytes'] / 1e6:.0f}",
            " and ".join(f"{peak / 1e6:,.0f}" for peak in timing.peak_bytes)
            + (", over the limit" if max(timing.peak_bytes) > limit else ""),
        ]
        for name, timing in timings.items()
    ]
    heading = ["plan", ", ".join(calls), "measured, s", "÷ searched", "forecast, s", "moved, MB"]
    print_table([[*heading, "peaks, MB"], *rows])

    faster, slower = sorted([searched, timings[CONTROL].seconds.middle])
    noise = slower / faster - 1
    warning = "" if noise <= CONTROL_TOLERANCE else " That is too much to tell plans apart; repeat on an idle machine."
    print(f"\nThe control differs by {100 * noise:.1f} %.{warning}")
    speedup = timings[NO_MOVES].seconds / timings[MOVES].seconds
    print(f"The best plan with moves is {speedup:.2f} times as fast as the best without.")


def check_comparable(timings: dict[str, Timing], limit: int) -> None:
    """Stops the benchmark if a plan did other work than the searched one, or took more memory than it may."""
    for name in (NO_MOVES, SINGLE):
        expect(f"bytes moved by the {name}", timings[name].runs[0]["moved_bytes"], 0)

    reference = timings[SEARCHED].runs[0]
    runs = [run for timing in timings.values() for run in timing.runs]
    difference = max(metric_difference(run, reference) for run in runs)
    changed = max(changed_responses(run, reference) for run in runs)
    print(f"At most {changed} responses of a run differ, and with equal ones, metrics differ by {difference:.0e}.")
    if difference > ROUNDING or changed > CHANGED_RESPONSES:
        sys.exit("the runs differ by more than rounding, so the figures would not be comparable")

    if too_large := [
        name for name, timing in timings.items() if name not in SYSTEMS and max(timing.peak_bytes) > limit
    ]:
        sys.exit(f"over the limit of {limit / 1e6:,.0f} MB: {', '.join(too_large)}")


def print_overlap(bench: Bench, job: Job) -> None:
    """Runs PPO with the critic on a rank of its own, in turn with a barrier after each iteration and without."""
    experiment = Experiment(bench, job)
    ranks = {"roll": 0, "s": 0, "ref": 0, "train policy": 0, "old": 1, "train critic": 1}
    source = place("apart", (Mesh(first=rank).line(call) for call, rank in ranks.items()))
    iterations = bench.timed_iterations + 1

    pairs = []
    for launch in range(1, bench.launches + 1):
        barrier = experiment.run(f"barrier {launch}", source, iterations, "RLHF_OVERLAP=off")
        overlapping = experiment.run(f"overlap {launch}", source, iterations)
        expect("metrics with overlap", overlapping["metrics"], barrier["metrics"])
        pairs.append([median(run["seconds"]) for run in (barrier, overlapping)])

    before, after = map(Spread.of, zip(*pairs, strict=True))
    cells = [f"{figure:.2f}" for figure in (before, after, before / after)]
    print(f"\n{job}, with the critic on its own rank; overlap changes no metric")
    print_table([["with a barrier, s", "overlapping, s", "speedup"], cells])


def layout(span: Json) -> str:
    return f"`{span['layout']}`" if span["count"] > 1 else f"rank {span['first']}"


def forecast_peak(forecast: Json) -> float:
    """Bytes of the fullest device; `inf` if the plan does not fit."""
    parts = ("weights", "gradients", "optimizer", "activations")
    return max((sum(held[part] for part in parts) for held in forecast.get("memory", [])), default=inf)


def metric_difference(run: Json, reference: Json) -> float:
    """The largest difference of a metric, in the iterations that sampled the same responses."""
    differences = (
        abs(run["metrics"][iteration][name] - expected) / max(abs(expected), 1)
        for iteration, metrics in enumerate(reference["metrics"])
        if run["responses"][iteration] == reference["responses"][iteration]
        for name, expected in metrics.items()
    )
    return max(differences, default=inf)


def changed_responses(run: Json, reference: Json) -> int:
    """How many responses differ. In a rare one, rounding under `tp` changes a sampled token."""
    pairs = zip(chain(*run["responses"]), chain(*reference["responses"]), strict=True)
    return sum(response != expected for response, expected in pairs)
