"""The plans of GRPO and PPO on two ranks that a searched plan is measured against. They are enumerated, independently of the search."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from itertools import product
from math import inf

from .meshes import Mesh

SHARDINGS = [Mesh(dp=2), Mesh(dp=2, zero=3), Mesh(tp=2), Mesh(pp=2), Mesh(), Mesh(first=1)]
TRAINING_MESHES = [*SHARDINGS, Mesh(dp=2, zero=1), Mesh(dp=2, zero=2)]
# The number of sampling layouts, and of training layouts, of which a class of plans gets a trial.
SHORTLIST = 2
ZERO_3 = Mesh(dp=2, zero=3)
FIRST = Mesh()
SECOND = Mesh(first=1)


@dataclass(frozen=True)
class Plan:
    sampling: Mesh
    reference: Mesh
    training: Mesh
    # Whether scoring and training use sequence parallelism with their `tp`.
    sp: bool
    # The mesh of PPO's critic. Its reward model has that of the reference.
    critic: Mesh | None = None

    @property
    def moves_weights(self) -> bool:
        """Whether sampling has its own copy of the policy. ZeRO-1 and ZeRO-2 do not shard weights."""
        return self.sampling != (self.training if self.training.zero == 3 else replace(self.training, zero=0))

    @property
    def is_single_layout(self) -> bool:
        return not self.moves_weights and self.reference == self.sampling and self.critic in (None, self.training)

    @property
    def source(self) -> str:
        meshes = {"ref": self.reference, "train policy": self.training}
        if self.critic:
            meshes |= {"s": self.reference, "old": self.critic, "train critic": self.critic}

        lines = [self.sampling.line("roll")]
        for call, mesh in meshes.items():
            lines.append(mesh.line(call, "sp: true") if self.sp and mesh.tp > 1 else mesh.line(call))
        return place("given", lines)


def candidates(price: Callable[[Plan], float], *, has_critic: bool) -> list[Plan]:
    """The plans that get a trial: every single layout that fits, and the best forecasts with and without moves.

    `price` gives a plan's forecast seconds, or `inf` if it does not fit.
    """
    plans = [Plan(*choice) for choice in product(SHARDINGS, SHARDINGS, TRAINING_MESHES, (False, True))]
    if has_critic:
        plans = [replace(plan, critic=critic) for plan in plans for critic in (plan.training, SECOND)]
    seconds = {plan: price(plan) for plan in plans if not plan.sp or max(plan.reference.tp, plan.training.tp) > 1}
    fitting = sorted((plan for plan in seconds if seconds[plan] < inf), key=seconds.__getitem__)

    singles = [plan for plan in fitting if plan.is_single_layout]
    unmoved = shortlist(plan for plan in fitting if not plan.moves_weights)
    moved = shortlist(plan for plan in fitting if plan.moves_weights)
    return list(dict.fromkeys(singles + unmoved + moved))


def zero_3(*, has_critic: bool) -> list[Plan]:
    """Every model sharded over both ranks, and gathered for sampling, as in DeepSpeed-Chat."""
    return [Plan(ZERO_3, ZERO_3, ZERO_3, sp=False, critic=ZERO_3 if has_critic else None)]


def separate(*, has_critic: bool) -> list[Plan]:
    """One rank samples and the other trains, as in OpenRLHF. The frozen models are on either."""
    return [Plan(FIRST, frozen, SECOND, sp=False, critic=SECOND if has_critic else None) for frozen in (FIRST, SECOND)]


def shortlist(plans: Iterable[Plan]) -> list[Plan]:
    """The first plans that differ in how they sample, and in how they train. So one mispriced layout does not decide a class."""
    by_sampling: dict[Mesh, Plan] = {}
    by_training: dict[Mesh, Plan] = {}
    for plan in plans:
        by_sampling.setdefault(replace(plan.sampling, first=0, zero=0), plan)
        by_training.setdefault(replace(plan.training, first=0, zero=0), plan)
    return list(by_sampling.values())[:SHORTLIST] + list(by_training.values())[:SHORTLIST]


def place(name: str, lines: Iterable[str]) -> str:
    return "\n".join([f"place {name} on cluster(gpus: 2) {{", *lines, "}\n"])
