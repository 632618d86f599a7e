"""The plans of GRPO on two ranks that a searched plan is measured against. They are enumerated, independently of the search."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from itertools import product
from math import inf

from .meshes import Mesh

SHARDINGS = [Mesh(dp=2), Mesh(dp=2, zero=3), Mesh(tp=2), Mesh(pp=2), Mesh(), Mesh(first=1)]
TRAINING_MESHES = [*SHARDINGS, Mesh(dp=2, zero=1), Mesh(dp=2, zero=2)]
# The sampling layouts of which a class of plans gets a trial.
SHORTLIST = 2


@dataclass(frozen=True)
class Plan:
    sampling: Mesh
    reference: Mesh
    training: Mesh
    # Whether scoring and training use sequence parallelism with their `tp`.
    sp: bool

    @property
    def moves_weights(self) -> bool:
        """Whether sampling has its own copy of the policy. ZeRO-1 and ZeRO-2 do not shard weights."""
        return self.sampling != (self.training if self.training.zero == 3 else replace(self.training, zero=0))

    @property
    def is_single_layout(self) -> bool:
        return not self.moves_weights and self.reference == self.sampling

    @property
    def source(self) -> str:
        lines = [self.sampling.line("roll")]
        for call, mesh in (("ref", self.reference), ("train policy", self.training)):
            lines.append(mesh.line(call, "sp: true") if self.sp and mesh.tp > 1 else mesh.line(call))
        return place("grpo", lines)


def candidates(price: Callable[[Plan], float]) -> list[Plan]:
    """The plans that get a trial: every single layout that fits, and the best forecasts with and without moves.

    `price` gives a plan's forecast seconds, or `inf` if it does not fit.
    """
    plans = (Plan(*choice) for choice in product(SHARDINGS, SHARDINGS, TRAINING_MESHES, (False, True)))
    seconds = {plan: price(plan) for plan in plans if not plan.sp or max(plan.reference.tp, plan.training.tp) > 1}
    fitting = sorted((plan for plan in seconds if seconds[plan] < inf), key=seconds.__getitem__)

    singles = [plan for plan in fitting if plan.is_single_layout]
    unmoved = shortlist(plan for plan in fitting if not plan.moves_weights)
    moved = shortlist(plan for plan in fitting if plan.moves_weights)
    return list(dict.fromkeys(singles + unmoved + moved))


def shortlist(plans: Iterable[Plan]) -> list[Plan]:
    """The first plans that differ in how they sample, so that one mispriced layout does not decide a class."""
    by_sampling: dict[Mesh, Plan] = {}
    for plan in plans:
        by_sampling.setdefault(replace(plan.sampling, first=0, zero=0), plan)
    return list(by_sampling.values())[:SHORTLIST]


def place(name: str, lines: Iterable[str]) -> str:
    return "\n".join([f"place {name} on cluster(gpus: 2) {{", *lines, "}\n"])
