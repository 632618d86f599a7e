"""The test case of a seed, and its simplifications."""

from collections.abc import Iterator
from typing import Any, NamedTuple

from features import Features, Scenario, consistent, draw_features
from plans import ALL_CALLS, DEGREES, Mesh, Plan, draw_plan, place_item
from program import Program

# These only steer the drawing of the plan, which is simplified directly.
PLAN_FEATURES = ("ranks", "placement", "overlap", "data_parallel", "deep_pipelines", "zero", "micro")


class Case(NamedTuple):
    seed: int
    features: Features
    plan: Plan

    def text(self) -> str:
        return Program(self.features).text() + place_item(self.plan, self.features)


def draw_case(seed: int, required: Scenario | None = None) -> Case:
    features = draw_features(seed, required)
    return Case(seed, features, draw_plan(seed, features))


def simplifications(case: Case) -> Iterator[tuple[str, Case]]:
    """Cases without one feature, one call's mesh or one setting, each with the name of what it lacks."""
    for name in reversed(case.features):
        if name not in PLAN_FEATURES:
            yield name, case._replace(features=consistent(without(case.features, name)))
    calls = Program(case.features).calls
    for call, mesh in case.plan.items():
        if call == ALL_CALLS or call in calls:
            yield f"mesh of {call}", case._replace(plan=case.plan | {call: Mesh(0, {})})
            for name in mesh.settings:
                if name not in DEGREES:
                    simpler = Mesh(mesh.first_rank, without(mesh.settings, name))
                    yield f"{name} of {call}", case._replace(plan=case.plan | {call: simpler})


def without_server(case: Case) -> Case:
    return case._replace(features=consistent(without(without(case.features, "engine"), "served_teacher")))


def without(values: dict[str, Any], name: str) -> dict[str, Any]:
    return {key: value for key, value in values.items() if key != name}
