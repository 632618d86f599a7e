"""The plans for two machines of two ranks that a searched plan is measured against."""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from itertools import product

from meshes import Mesh

Plan = dict[str, Mesh]
# The calls of each model. The last one trains it, if any does.
Models = Sequence[Sequence[str]]
Price = Callable[[Plan], float]

HEURISTIC = Mesh(tp=2, pp=2)
ZERO3 = Mesh(dp=4, zero=3)
MESHES = [
    Mesh(dp, tp, pp, first)
    for dp, tp, pp in product((1, 2, 4), repeat=3)
    if dp * tp * pp <= 4
    for first in range(0, 4, dp * tp * pp)
]
# Plans from which the search for one without moves descends.
STARTS = 3


def source(plan: Plan) -> str:
    """The `place` item of a plan. Replicas shard their optimizer state, as in searched plans."""
    lines = []
    for call, mesh in plan.items():
        zero = mesh.zero or int(call.startswith("train") and mesh.dp > 1)
        lines.append(replace(mesh, zero=zero).line(call))
    return "\n".join(["place given on cluster(nodes: 2, gpus: 2) {", *lines, "}\n"])


def everywhere(models: Models, mesh: Mesh) -> Plan:
    return {call: mesh for calls in models for call in calls}


def single_layouts(models: Models, price: Price) -> list[Mesh]:
    """The layouts of all four ranks, by their forecast time."""
    layouts = [mesh for mesh in MESHES if len(mesh.ranks) == 4]
    return sorted(layouts, key=lambda mesh: price(everywhere(models, mesh)))


def without_moves(models: Models, price: Price) -> Plan:
    """The plan with the best forecast among those whose calls find their weights in place.

    It enumerates a mesh per trained model, and improves the best of those plans by coordinate descent.
    """
    trained = [calls for calls in models if len(calls) > 1]
    starts = [
        everywhere(models, Mesh(dp=4))
        | {call: mesh for calls, mesh in zip(trained, meshes, strict=True) for call in calls}
        for meshes in product([mesh for mesh in MESHES if max(mesh.tp, mesh.pp) <= 2], repeat=len(trained))
    ]

    def descend(plan: Plan) -> Plan:
        best = min(neighbours(models, plan), key=price)
        return descend(best) if price(best) < price(plan) else plan

    return min(map(descend, sorted(starts, key=price)[:STARTS]), key=price)


def neighbours(models: Models, plan: Plan) -> Iterator[Plan]:
    """The plans with one model on another mesh, or one of its readers on some of its whole replicas."""
    for (*readers, owner), mesh in product(models, MESHES):
        yield plan | dict.fromkeys([*readers, owner], mesh)

        home = plan[owner]
        if home.tp == home.pp == 1 and set(mesh.ranks) <= set(home.ranks):
            yield from (plan | {reader: mesh} for reader in readers)
