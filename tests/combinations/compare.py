"""Comparisons of run directories: bit for bit, and up to rounding."""

import array
import json
import math
import struct
from pathlib import Path
from typing import Any, NamedTuple

from failure import Failure, Property
from features import Features
from program import EVAL_EVERY, IDENTITY_GAP, ITERATIONS, evaluated_metric

# Values by iteration, kind of line and name.
Metrics = dict[tuple[int, str, str], Any]
Tensors = dict[str, "array.array[float]"]
ABSENT = "absent"
# The automatic metrics that cover only the computed responses. They are compared if both runs skip the same ones.
OF_COMPUTED = (".drift", ".routing_drift", ".balance")


class Tolerance(NamedTuple):
    first_iteration: float  # Relative error of a metric while both runs start from the same weights.
    later: float
    floor: float  # Metrics smaller than this are compared as if they had this size.
    drift: float  # Absolute error of `MODEL.drift`, which is itself rounding error for an on-policy rollout.
    routing: float  # Absolute error of `MODEL.routing_drift`, a share of tokens that rounding can flip.
    update: float  # Distance between the final weights, relative to how far training moved them.


F32 = Tolerance(first_iteration=5e-5, later=5e-4, floor=0.1, drift=1e-4, routing=1e-4, update=5e-3)
# Qwen4 gates its n-grams by the root of a score. Its derivative is unbounded near 0, where it magnifies the score's rounding.
# tests/reference/qwen4_gate_rounding.py shows this in transformers alone. Over 200 batches, its gradient norm in f32 is up to
# 1.1e-2 away from that in f64, with a median of 1e-6. With a bounded derivative, the largest error is 2e-7.
# A rare batch can therefore exceed this bound without a fault in rlhf.
ROOT_GATE_GRAD_NORM = 1e-2
ROOT_GATE_FAMILIES = ["qwen4-moe", "vision/qwen4_moe"]
ADAM_8BIT = Tolerance(first_iteration=2e-3, later=2e-2, floor=0.1, drift=1e-3, routing=0.1, update=0.25)
BF16 = Tolerance(first_iteration=0.15, later=0.15, floor=1, drift=0.1, routing=0.3, update=0.5)


def assert_identical(uninterrupted: Path, resumed: Path) -> None:
    expected, actual = read_metrics(uninterrupted), read_metrics(resumed)
    for key in sorted(expected.keys() | actual.keys()):
        a, b = expected.get(key, ABSENT), actual.get(key, ABSENT)
        if a != b:
            raise Failure(Property.RESUMES, f"{describe(key)} is {b} after resuming, and {a} without")
    if weight_files(uninterrupted) != weight_files(resumed):
        raise Failure(Property.RESUMES, "the resumed run saves other models")
    evaluations = [Path(f"eval-rows/{iteration}.jsonl") for iteration in (0, max(key[0] for key in expected))]
    for name in [Path("samples.jsonl"), *evaluations, *weight_files(resumed)]:
        if (uninterrupted / name).read_bytes() != (resumed / name).read_bytes():
            raise Failure(Property.RESUMES, f"{name} differs after resuming")


def assert_same_end(parent: Path, branch: Path) -> None:
    expected = read_metrics(parent)
    for key, value in read_metrics(branch).items():
        if value != expected.get(key, value):
            raise Failure(Property.RESUMES, f"{describe(key)} is {value} in a branch, {expected[key]} in its parent")
    for name in weight_files(parent):
        if (parent / name).read_bytes() != (branch / name).read_bytes():
            raise Failure(Property.RESUMES, f"{name} differs in a branch")


def assert_identity(features: Features, run: Path) -> None:
    for key, gap in read_metrics(run).items():
        if key[2] == IDENTITY_GAP and gap != 0:
            raise Failure(Property.IDENTITY, f"{describe(key)} is {gap} in the {run.name} run")

    # The rows of an evaluation add up to its metric.
    name = evaluated_metric(features)
    rows = [row for row in read_lines(run / "eval-rows/0.jsonl") if row["metrics"].get(name) is not None]
    weights = [row.get("weights", {}).get(name, 1) for row in rows]
    total = sum(weight * row["metrics"][name] for weight, row in zip(weights, rows, strict=True))
    if not math.isclose(total / max(sum(weights), 1), read_metrics(run)[0, "eval", name]):
        raise Failure(Property.IDENTITY, f"eval-rows/0.jsonl does not add up to `{name}` in the {run.name} run")


def assert_close(features: Features, folder: Path, name: str) -> list[str]:
    """Compares the run `name` with the reference run. Returns a note if only a part could be compared."""
    reference, run = folder / "reference", folder / name
    tolerance = BF16 if features.get("bf16") else ADAM_8BIT if features.get("adam_8bit") else F32
    diverged, rows = first_divergence(reference, run)

    expected, actual = read_metrics(reference), read_metrics(run)
    for key in sorted(key for key in expected.keys() | actual.keys() if key[0] < diverged):
        a, b = expected.get(key, ABSENT), actual.get(key, ABSENT)
        if features.get("exhaustive_reference") and key[2].endswith(OF_COMPUTED):
            continue
        if not is_close(key, a, b, tolerance_of(key[2], features["family"], tolerance)):
            raise Failure(Property.SAME_NUMBERS, f"{describe(key)} is {b} in the {name} run, {a} in the reference")

    # Rounding can flip a token, and then all later numbers differ. In f32 that is so rare that it is accepted in one
    # row only, and not before the first update.
    if tolerance is F32 and diverged <= ITERATIONS and (diverged <= 1 or rows != 1):
        raise Failure(
            Property.SAME_NUMBERS, f"iteration {diverged} of the {name} run has other responses in {rows} rows"
        )
    if diverged <= ITERATIONS:
        return [f"compared before iteration {diverged}"]
    assert_close_weights(reference, run, read_tensors(folder / features["family"] / "model.safetensors"), tolerance)
    return []


def first_divergence(reference: Path, run: Path) -> tuple[int, int]:
    """The first iteration in which a response differs, or one past the last, and the number of rows that differ."""
    expected, actual = read_samples(reference), read_samples(run)
    for iteration in sorted(expected.keys() | actual.keys()):
        a, b = expected.get(iteration, []), actual.get(iteration, [])
        if a != b:
            return iteration, len({sample.row for sample in set(a) ^ set(b)})
    return ITERATIONS + 1, 0


def tolerance_of(metric: str, family: str, usual: Tolerance) -> Tolerance:
    if usual is F32 and family in ROOT_GATE_FAMILIES and metric.endswith(".grad_norm"):
        return usual._replace(first_iteration=ROOT_GATE_GRAD_NORM, later=ROOT_GATE_GRAD_NORM)
    return usual


def is_close(key: tuple[int, str, str], a: Any, b: Any, tolerance: Tolerance) -> bool:
    iteration, _, name = key
    if not (isinstance(a, int | float) and isinstance(b, int | float)):
        return bool(a == b)
    relative = tolerance.first_iteration if iteration <= 1 else tolerance.later
    drifts = {"drift": tolerance.drift, "routing_drift": tolerance.routing}
    absolute = drifts.get(name.rpartition(".")[2], relative * tolerance.floor)
    return math.isclose(a, b, rel_tol=relative, abs_tol=absolute)


def assert_close_weights(reference: Path, run: Path, initial: Tensors, tolerance: Tolerance) -> None:
    if weight_files(reference) != weight_files(run):
        raise Failure(Property.SAME_NUMBERS, f"the {run.name} run saves other models than the reference")
    for file in weight_files(reference):
        expected, actual = read_tensors(reference / file), read_tensors(run / file)
        if {k: len(v) for k, v in expected.items()} != {k: len(v) for k, v in actual.items()}:
            raise Failure(Property.SAME_NUMBERS, f"{file} of the {run.name} run has other tensors")
        # Adapters are not among the initial weights, so a tenth of their norm stands for their update.
        update = distance(expected, initial) or math.hypot(*(math.hypot(*v) for v in expected.values())) / 10
        error = distance(expected, actual)
        if not error <= tolerance.update * update + 1e-5:
            message = f"{file} of the {run.name} run is off by {error:.2g}, and training moved it by {update:.2g}"
            raise Failure(Property.SAME_NUMBERS, message)


def distance(a: Tensors, b: Tensors) -> float:
    """The Euclidean distance over the tensors that both have."""
    return math.hypot(*(math.dist(a[name], b[name]) for name in a if len(a[name]) == len(b.get(name, ()))))


def describe(key: tuple[int, str, str]) -> str:
    iteration, kind, name = key
    return f"`{name}` of {kind} {iteration}"


def read_metrics(run: Path) -> Metrics:
    """Leaves out an evaluation that ran only because `--iterations` ended the run."""
    metrics: Metrics = {}
    for line in read_lines(run / "metrics.jsonl"):
        kind, iteration = line["kind"], line["iteration"]
        if kind == "step" or iteration % EVAL_EVERY == 0 or iteration == ITERATIONS:
            for name, value in line["metrics"].items():
                if (iteration, kind, name) in metrics:
                    raise Failure(Property.RESUMES, f"{kind} {iteration} is twice in {run.name}/metrics.jsonl")
                # Retries count what happened to the machine, which no two runs share.
                if "/retried/" not in name:
                    metrics[iteration, kind, name] = value
    return metrics


class Sample(NamedTuple):
    call: str
    row: int
    response: str
    messages: str


def read_samples(run: Path) -> dict[int, list[Sample]]:
    """The sampled responses by iteration."""
    samples: dict[int, list[Sample]] = {}
    for line in read_lines(run / "samples.jsonl"):
        sample = Sample(line["call"], line["row"], line["response"], json.dumps(line.get("messages")))
        samples.setdefault(line["iteration"], []).append(sample)
    return samples


def read_lines(path: Path) -> list[Any]:
    return [json.loads(line) for line in path.read_bytes().splitlines()]


def weight_files(run: Path) -> list[Path]:
    """The weights of the final models. A folder named `*.new` is a save that was interrupted."""
    states = ("resume-state", "end-state")
    return sorted(path.relative_to(run) for path in run.glob("*/*.safetensors") if path.parent.name not in states)


def read_tensors(path: Path) -> Tensors:
    """The f32 and bf16 tensors of a safetensors file."""
    data = path.read_bytes()
    start = 8 + struct.unpack_from("<Q", data)[0]
    tensors = {}
    for name, entry in json.loads(data[8:start]).items():
        if name != "__metadata__" and entry["dtype"] in ("F32", "BF16"):
            first, end = entry["data_offsets"]
            stored = data[start + first : start + end]
            if entry["dtype"] == "BF16":
                stored = array.array("I", (bits << 16 for bits in array.array("H", stored))).tobytes()
            tensors[name] = array.array("f", stored)
    return tensors
