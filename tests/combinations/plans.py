"""Random plans: the ranks and the layout of each call, as a `place` item or as `--layout`."""

import random
from typing import Any, NamedTuple

from features import FAMILIES, Family, Feature, Features
from program import CallKind, Program, block

# The settings that each call draws for itself, where they apply to it.
SETTINGS = {
    "sp": Feature(0.5, ["true"]),
    "ep": Feature(0.8, [2, 2, 4]),
    "cp": Feature(0.6, [2, 2, 2, 3, 4]),
    "recompute": Feature(0.4, ["true"]),
    "micro": Feature(0.4, [1, 2]),
    "decode": Feature(0.55, [1, 2, 3, 6]),
    "offload": Feature(0.15, ["host", "optimizer"]),
}
DEGREES = ("dp", "tp", "pp")
# The share of calls that a plan of the kind "per-call" leaves to the default placement.
UNPLACED = 0.15
# The key of a plan that is given as `--layout`.
ALL_CALLS = "*"


class Mesh(NamedTuple):
    """The ranks of a call, and its settings as `place` writes them."""

    first_rank: int
    settings: dict[str, Any]

    def size(self) -> int:
        dp, tp, pp = (int(self.settings.get(name, 1)) for name in DEGREES)
        return dp * tp * pp


Plan = dict[str, Mesh]


def draw_plan(seed: int, features: Features) -> Plan:
    """With the placement "shared", calls have one mesh and share weights, but differ in `cp`, `micro` and `decode`."""
    program, ranks, placement = Program(features), features.get("ranks", 1), features["placement"]
    common = common_limits([FAMILIES[call.family] for call in program.calls.values() if call.family])
    pinned = overlapping_ranks(seed, features)

    def draw_degrees(name: str, limits: Family, kind: CallKind) -> dict[str, int]:
        if kind is CallKind.TRAIN and features.get("data_parallel"):
            return {"dp": ranks}
        rng = random.Random(f"{seed} degrees of {name}")
        size = rng.choice([ranks, ranks, rng.randint(1, ranks)]) if placement == "per-call" else ranks
        size = len(pinned[name]) if name in pinned else size
        choices = factorizations(size, limits)
        if features.get("deep_pipelines"):
            deepest = max(degrees["pp"] for degrees in choices)
            choices = [degrees for degrees in choices if degrees["pp"] == deepest]
        return {name: degree for name, degree in rng.choice(choices).items() if degree > 1}

    def draw_settings(name: str, limits: Family, kind: CallKind, degrees: dict[str, int]) -> dict[str, Any]:
        settings: dict[str, Any] = dict(degrees)
        for setting, feature in SETTINGS.items():
            # Calls share weights only if these are sharded alike.
            is_common = placement == "shared" and setting == "ep"
            rng = random.Random(f"{seed} {setting} of {ALL_CALLS if is_common else name}")
            value = rng.choice(feature.values)
            if rng.random() < feature.probability and applies(setting, value, kind, limits, degrees):
                settings[setting] = value

        if kind is CallKind.TRAIN or name == "demo_logp":
            settings.pop("micro", None)
            settings |= {"micro": features["micro"]} if "micro" in features else {}
        if "dp" in degrees and "zero" in features:
            # ZeRO-3 also shards the weights of calls that do not train.
            like_training = placement == "shared" or random.Random(f"{seed} zero of {name}").random() < 0.5
            if kind is CallKind.TRAIN or (features["zero"] == 3 and like_training):
                settings["zero"] = features["zero"]
        return settings

    shared = draw_degrees(ALL_CALLS, common, CallKind.TRAIN)
    if placement == "layout":
        sampling = draw_settings(ALL_CALLS, common, CallKind.GENERATE, shared)
        return {ALL_CALLS: Mesh(0, sampling | draw_settings(ALL_CALLS, common, CallKind.TRAIN, shared))}

    plan = {}
    for name, call in program.calls.items():
        rng = random.Random(f"{seed} ranks of {name}")
        if call.family is None:
            # A reward that the plan leaves out runs on the ranks that sampled.
            if not features.get("rewards_on_samplers"):
                plan[name] = Mesh(rng.randrange(ranks), {})
        elif placement == "shared":
            plan[name] = Mesh(0, draw_settings(name, FAMILIES[call.family], call.kind, shared))
        elif name == "train policy" or name in pinned or rng.random() >= UNPLACED:
            limits = FAMILIES[call.family]
            mesh = Mesh(0, draw_settings(name, limits, call.kind, draw_degrees(name, limits, call.kind)))
            first_rank = pinned[name].start if name in pinned else rng.randint(0, ranks - mesh.size())
            plan[name] = mesh._replace(first_rank=first_rank)
    return plan


def moves_weights(plan: Plan) -> bool:
    """Whether a plan gives sampling other ranks or degrees than training."""
    meshes = [plan[call] for call in ("roll", "train policy") if call in plan]
    return len({(mesh.first_rank, *(mesh.settings.get(name, 1) for name in DEGREES)) for mesh in meshes}) > 1


def overlapping_ranks(seed: int, features: Features) -> dict[str, range]:
    """The ranks of the calls that the feature `overlap` keeps apart."""
    if "overlap" not in features:
        return {}

    rng = random.Random(f"{seed} border")
    border = rng.randrange(1, features["ranks"])
    sampler, critic = rng.sample([range(border), range(border, features["ranks"])], 2)
    return {
        "roll": sampler,
        "train critic": critic,
        "train policy": sampler if features["overlap"] == "sampler" else critic,
    }


def place_item(plan: Plan, features: Features) -> str:
    """The plan as the last item of a program."""
    if ALL_CALLS in plan:
        return f"\n// Runs with {' '.join(layout_flags(plan))}\n"
    calls, lines = Program(features).calls, []
    for name, mesh in plan.items():
        if name in calls:
            settings = ", ".join(f"{setting}: {value}" for setting, value in mesh.settings.items())
            ranks = f"gpus({mesh.first_rank}, {mesh.first_rank + mesh.size()})"
            lines.append(f"{name} on {ranks} {{ {settings} }}" if settings else f"{name} on {ranks}")
    return "\n" + "\n".join(block(f"place drawn on cluster(gpus: {features.get('ranks', 1)})", lines)) + "\n"


def layout_flags(plan: Plan) -> list[str]:
    """The flags of `rlhf run`; none for a plan that is written in the program."""
    if ALL_CALLS not in plan:
        return []
    settings = {"dp": 1, **plan[ALL_CALLS].settings}
    letters = {"dp": "d", "tp": "t", "pp": "p", "ep": "e", "cp": "c", "zero": "z", "micro": "m", "decode": "g"}
    layout = "".join(f"{letter}{settings[name]}" for name, letter in letters.items() if name in settings)
    layout += "".join(word for name, word in {"sp": "sp", "recompute": "rc"}.items() if name in settings)
    layout += {"host": "oh", "optimizer": "oo"}.get(settings.get("offload", ""), "")
    return ["--layout", layout]


def applies(setting: str, value: Any, kind: CallKind, limits: Family, degrees: dict[str, int]) -> bool:
    tp = degrees.get("tp", 1)
    match setting:
        case "sp":
            return tp > 1
        case "ep":
            # Replicas divide the experts too, except while they sample.
            ranks = tp if kind is CallKind.GENERATE else tp * degrees.get("dp", 1)
            return limits.experts > 0 and ranks % value == 0 and limits.experts % value == 0
        case "cp":
            return kind is not CallKind.GENERATE and degrees.get("dp", 1) % value == 0 and not limits.is_recurrent
        case "recompute":
            return kind is CallKind.TRAIN
        case "micro":
            return kind is not CallKind.GENERATE
        case "decode":
            return kind is CallKind.GENERATE
        case "offload":
            return value == "host" or kind is CallKind.TRAIN
    return True


def factorizations(ranks: int, limits: Family) -> list[dict[str, int]]:
    return [
        {"dp": ranks // (tp * pp), "tp": tp, "pp": pp}
        for tp in (1, 2, 4)
        for pp in range(1, limits.max_pp + 1)
        if tp <= limits.max_tp and ranks % (tp * pp) == 0
    ]


def common_limits(families: list[Family]) -> Family:
    """The limits of a layout that all these families accept."""
    experts = {family.experts for family in families}
    return Family(
        max_tp=min(family.max_tp for family in families),
        max_pp=min(family.max_pp for family in families),
        experts=experts.pop() if len(experts) == 1 else 0,
        is_recurrent=any(family.is_recurrent for family in families),
    )
