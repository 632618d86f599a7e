"""Checks of the batches that `--inspect` records."""

import json
import math
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from failure import Failure, Property


def assert_same_records(reference: Path, run: Path) -> None:
    """Compares the first iteration's records, except for values that a plan computes on other ranks."""
    for file in {reference / "inspect-1-policy.json", *reference.glob("inspect-1-*.json")}:
        expected, actual = read_record(file), read_record(run / file.name)
        omitted = {value["name"] for record in (expected, actual) for value in record.pop("omitted")}
        omitted -= {"adv", "lp"} if expected["model"] == "policy" else set()
        for record in expected, actual:
            record["values"] = {
                value["name"]: value["value"] for value in record["values"] if value["name"] not in omitted
            }
            record["rollouts"] = {rollout["name"]: rollout["responses"] for rollout in record["rollouts"]}
        expected["rollouts"] = {
            name: expected["rollouts"].get(name) for name in actual["rollouts"] or expected["rollouts"]
        }

        if difference := next(differences(expected, actual), None):
            raise Failure(Property.SAME_NUMBERS, f"{file.name} of the {run.name} run differs at {difference}")


def assert_terms_add_up(run: Path, iteration: int) -> None:
    values = [term["value"] for term in read_record(run / f"inspect-{iteration}-policy.json")["terms"]]
    if len(values) > 1 and not math.isclose(values[0], sum(values[1:]), abs_tol=1e-9):
        raise Failure(Property.IDENTITY, f"a loss of {values[0]} has the terms {values[1:]}")


def read_record(file: Path) -> dict[str, Any]:
    if not file.exists():
        raise Failure(Property.RUNS, f"the {file.parent.name} run has no {file.name}")
    return dict(json.loads(file.read_bytes()))


def differences(expected: Any, actual: Any, place: str = "") -> Iterator[str]:
    """The places at which two JSON values differ by more than the rounding of f32 models."""
    if isinstance(expected, dict) and isinstance(actual, dict):
        for key in expected | actual:
            yield from differences(expected.get(key), actual.get(key), f"{place}/{key}")
    elif isinstance(expected, list) and isinstance(actual, list) and len(expected) == len(actual):
        for index, element in enumerate(expected):
            yield from differences(element, actual[index], f"{place}/{index}")
    elif isinstance(expected, float) and isinstance(actual, float):
        if not math.isclose(expected, actual, rel_tol=1e-3, abs_tol=1e-4):
            yield f"{place}: {expected} and {actual}"
    elif expected != actual:
        yield f"{place}: {str(expected)[:100]} and {str(actual)[:100]}"
