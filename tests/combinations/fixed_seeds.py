"""The seeds that `./test --long combinations` runs, and what they must cover. Running this file prints a new list."""

import math
import random

from cases import Case, draw_case
from features import (
    ADAPTED_MOE_FAMILIES,
    BALANCE_LOSS_FAMILIES,
    DELTA_FAMILIES,
    FEATURES,
    SCENARIO_PERIOD,
    SCENARIOS,
    scenario,
)
from plans import ALL_CALLS, DEGREES, SETTINGS

FIXED_SEEDS = [
    7,
    56,
    110,
    199,
    505,
    578,
    1230,
    1825,
    2083,
    2330,
    2779,
    2942,
    3096,
    3542,
    3647,
    3988,
    4186,
    4533,
    4570,
    4701,
    5312,
]

# The fixed seeds need only some values of these: there are more families than seeds, and a degree of 4 takes four ranks.
REQUIRED_VALUES: dict[str, list[object]] = {
    "family": [
        *BALANCE_LOSS_FAMILIES,
        *DELTA_FAMILIES,
        "llama-tied-gqa",
        "gemma2",
        "gemma4",
        "gpt2",
        "glm4-moe",
        "granite4",
        "deepseek-v3",
    ],
    "teacher": ["qwen3-5"],
    "images": ["vision/qwen3_vl", "vision/idefics3"],
    "ep": [2],
    "cp": [2],
}
CANDIDATE_SEEDS = 6000


def uncovered(seeds: list[int]) -> list[str]:
    return sorted(required().difference(*(covered(draw_case(seed)) for seed in seeds)))


def required() -> set[str]:
    """Every scenario, every value of a feature or a setting, and every kind of parallelism in sampling and training."""
    return {
        *(f"scenario {index}" for index in range(len(SCENARIOS))),
        *(f"{name}: {value}" for name in FEATURES for value in REQUIRED_VALUES.get(name, FEATURES[name].values)),
        *(
            f"setting {name}: {value}"
            for name in SETTINGS
            for value in REQUIRED_VALUES.get(name, SETTINGS[name].values)
        ),
        *(f"{degree} in {call}" for degree in DEGREES for call in ("roll", "train policy")),
        *(f"expert adapters resumed under {degree}" for degree in ("ep", "pp", "tp")),
        "experts across replicas",
        "cp in training",
        "default sizes",
        "small sizes on two GPUs",
    }


def covered(case: Case) -> set[str]:
    features = dict(case.features)
    training = (case.plan.get(ALL_CALLS) or case.plan["train policy"]).settings
    if "zero" not in training or "lora" in features:
        features.pop("zero", None)
    sampling = case.plan.get(ALL_CALLS) or case.plan.get("roll")
    if not sampling or "tp" not in sampling.settings or "engine" in features:
        features.pop("symmetric_all_reduce", None)
    if "stale" in features or "interruption" not in features:
        features.pop("overlap", None)

    # Too little of a bf16 run is compared for it to stand for its other features.
    if features.get("bf16"):
        on_gpu = {f"scenario {case.seed % SCENARIO_PERIOD}"} if scenario(case.seed).get("bf16") == [True] else set()
        return {*(f"{name}: True" for name in ("bf16", "f32_residual") if name in features), *on_gpu}

    labels = {f"scenario {case.seed % SCENARIO_PERIOD}", *(f"{name}: {value}" for name, value in features.items())}
    for call, mesh in case.plan.items():
        labels |= {f"setting {name}: {value}" for name, value in mesh.settings.items()}
        labels |= {f"{degree} in {call}" for degree in DEGREES if degree in mesh.settings}
    if training.get("ep", 1) > training.get("tp", 1):
        labels.add("experts across replicas")
    if "cp" in training:
        labels.add("cp in training")
    if features["family"] in ADAPTED_MOE_FAMILIES and {"lora", "interruption"} <= features.keys():
        labels |= {f"expert adapters resumed under {setting}" for setting in training}

    if not features.get("small_sizes"):
        labels.add("default sizes")
    elif features.get("cuda") and features.get("ranks") == 2:
        labels.add("small sizes on two GPUs")
    return labels


def choose() -> list[int]:
    """The cheapest of some greedy covers, each from a random half of the candidates."""
    wanted, rng = required(), random.Random(0)
    cases = [draw_case(seed) for seed in range(CANDIDATE_SEEDS)]
    labels = {case.seed: covered(case) & wanted for case in cases if is_candidate(case)}
    if never := wanted.difference(*labels.values()):
        raise SystemExit(f"No candidate has {', '.join(sorted(never))}.")
    # A label that few seeds have is worth more, so that it is not left for a seed of its own.
    weight = {label: sum(label in of for of in labels.values()) ** -0.5 for label in wanted}

    def cover() -> list[int]:
        seeds, missing = [], set(wanted)
        while missing:
            candidates = rng.sample(list(labels), len(labels) // 2)
            seeds.append(max(candidates, key=lambda seed: math.fsum(weight[x] for x in labels[seed] & missing)))
            missing -= labels[seeds[-1]]
        return sorted(seeds)

    return min((cover() for _ in range(20)), key=lambda seeds: sum(processes(cases[seed]) for seed in seeds))


def is_candidate(case: Case) -> bool:
    """Scenarios run in f32 on the CPU unless they ask for more, and the slow stand-in GPU runs once."""
    if scenario(case.seed) and "cuda" not in scenario(case.seed):
        return not {"cuda", "bf16"} & case.features.keys()
    return not {"cuda", "interruption"} <= case.features.keys()


def processes(case: Case) -> int:
    """The ranks that a case starts in all its runs, which is most of its cost."""
    return 1 + int(case.features.get("ranks", 1)) * (3 if "interruption" in case.features else 1)


if __name__ == "__main__":
    print(f"FIXED_SEEDS = {choose()}")
