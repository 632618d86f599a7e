"""The tables from which a seed draws its features."""

import random
from collections.abc import Sequence
from typing import Any, NamedTuple

# Feature values by name. An absent feature has its simplest form.
Features = dict[str, Any]
# The values that a scenario allows, by feature.
Scenario = dict[str, Any]


class Family(NamedTuple):
    """The limits that a fixture of the runtime's tests sets on a plan."""

    max_tp: int
    max_pp: int
    experts: int = 0
    is_recurrent: bool = False


class Feature(NamedTuple):
    """The probability that a seed has the feature, and its values. Repeating a value makes it more likely."""

    probability: float
    values: Sequence[Any] = (True,)


TEXT_FAMILIES = {
    "llama-tied-gqa": Family(max_tp=4, max_pp=2),
    "qwen3": Family(max_tp=4, max_pp=2),
    "gemma2": Family(max_tp=4, max_pp=3),
    "gemma3": Family(max_tp=4, max_pp=2),
    "gemma3-vision": Family(max_tp=2, max_pp=2),
    "gpt-neox": Family(max_tp=4, max_pp=2),
    "gpt2": Family(max_tp=4, max_pp=2),
    "phi3": Family(max_tp=2, max_pp=2),
    "olmo3": Family(max_tp=1, max_pp=4),
    "granite4": Family(max_tp=4, max_pp=2),
    "mixtral": Family(max_tp=4, max_pp=2, experts=4),
    "glm4-moe": Family(max_tp=4, max_pp=2, experts=8),
    "qwen3-moe": Family(max_tp=2, max_pp=2, experts=5),
    "qwen3-5": Family(max_tp=2, max_pp=4, is_recurrent=True),
    "qwen3-5-moe": Family(max_tp=2, max_pp=2, experts=4, is_recurrent=True),
    "gpt-oss": Family(max_tp=4, max_pp=2, experts=4),
    "deepseek-v3": Family(max_tp=4, max_pp=2, experts=8),
    "glm4-moe-lite": Family(max_tp=4, max_pp=2, experts=8),
    "gemma4": Family(max_tp=4, max_pp=1),
    "gemma4-unified": Family(max_tp=4, max_pp=4),
    "qwen4": Family(max_tp=2, max_pp=4, is_recurrent=True),
    "qwen4-moe": Family(max_tp=2, max_pp=4, experts=4, is_recurrent=True),
}
VISION_FAMILIES = {
    "vision/qwen2_5_vl": Family(max_tp=2, max_pp=3),
    "vision/qwen3_vl": Family(max_tp=4, max_pp=3),
    "vision/qwen3_vl_moe": Family(max_tp=2, max_pp=3, experts=4),
    "vision/qwen3_5": Family(max_tp=2, max_pp=4, is_recurrent=True),
    "vision/qwen4_moe": Family(max_tp=2, max_pp=4, experts=4, is_recurrent=True),
    "vision/idefics3": Family(max_tp=4, max_pp=3),
}
FAMILIES = TEXT_FAMILIES | VISION_FAMILIES
DEFAULT_FAMILY = "llama-tied-gqa"
BALANCE_LOSS_FAMILIES = ["mixtral", "qwen3-moe", "qwen3-5-moe", "gpt-oss", "qwen4-moe"]
DELTA_FAMILIES = [name for name, family in TEXT_FAMILIES.items() if family.is_recurrent]
# GPT-2 learns its positions, and the fixture has 128.
LONG_CONTEXT_FAMILIES = [name for name in TEXT_FAMILIES if name != "gpt2"]

FEATURES = {
    # Models and optimizers.
    "family": Feature(1, list(TEXT_FAMILIES)),
    # Rows, environments and agents have images. This family replaces the other, unless a scenario chose that.
    "images": Feature(0.3, list(VISION_FAMILIES)),
    "balance_loss": Feature(0.6, ["config", "option"]),
    "lora": Feature(0.3, ["plain", "plain", "4-bit"]),
    "lora_tables": Feature(0.5, ["tokens", "head"]),
    "from_adapter": Feature(0.5, ["continued", "continued", "merged"]),
    # One CPU rank keeps such a base in bf16, and several ranks widen it.
    "bf16_checkpoint": Feature(0.6),
    "bf16": Feature(0.08),
    # The dtype comes from `--dtype` rather than from the declarations.
    "dtype_flag": Feature(0.5),
    "f32_residual": Feature(0.5),
    "adam_8bit": Feature(0.1),
    "weight_decay": Feature(0.3),
    "reference": Feature(0.5, ["frozen", "ema", "ema", "periodic"]),
    "teacher": Feature(0.2, ["qwen3", "qwen3-5", "mixtral", "gemma3"]),
    "vocabulary": Feature(0.35, ["full", "top-k"]),
    "teacher_prompt": Feature(0.25),
    # A condition on the text of a row chooses the rows that the teacher scores.
    "teacher_condition": Feature(0.5),
    # The teacher is behind a server.
    "served_teacher": Feature(0.5),
    "critic": Feature(0.25, ["full", "lora", "target"]),
    "reward_model": Feature(0.2, ["frozen", "trained"]),
    # Data and row selection.
    "raw_prompts": Feature(0.15),
    "long_prompts": Feature(0.2),
    # Rows begin with one of two texts, of this many tokens.
    "shared_prefixes": Feature(0.4, [9, 70]),
    "second_data_set": Feature(0.25, ["answers", "sampled"]),
    # The second dataset also has blank and over-long answers. A run screens a large file only as it reads it.
    "unusable_rows": Feature(0.6, ["small file", "large file"]),
    "filter": Feature(0.25, ["column", "few", "state"]),
    "token_filter": Feature(0.25),
    # The command line replaces the rows by a glob, and a reward by a function that names a further column.
    "replaced_sources": Feature(0.3),
    # The rows and a part of the reward are in a task's file. The command line adds a weighted reward and sets an option.
    "task": Feature(0.3),
    # `task=` names two tasks. The value is their `mix=`.
    "mixture": Feature(0.5, ["joined", "1,0", "5,1"]),
    # The task has the prompt and its settings, and the program adds a hint that depends on the row.
    "hint": Feature(0.6),
    # The advantage also reads each reward of the task's score, and the reward of each turn.
    "score_parts": Feature(0.6),
    # `measure=` names a negative function that often fails.
    "measure": Feature(0.6),
    # The held-out rows have two sources, and `eval_samples=` samples each of them twice.
    "eval_samples": Feature(0.5),
    "trl_forms": Feature(0.5),
    "selection": Feature(0.5, ["variance", "limit", "rounds", "rounds", "all-but-one", "one", "sometimes-empty"]),
    "train_over_selection": Feature(0.6),
    # The selection is empty in the first iteration, so the policy has no optimizer state when the critic first trains.
    "critic_warmup": Feature(0.7),
    "identity": Feature(0.15),
    "priority": Feature(0.2, ["by", "weight"]),
    "pool": Feature(0.25, ["groups", "responses", "prompts"]),
    "keyed": Feature(0.3, ["text", "tokens", "live"]),
    "uniform": Feature(0.25),
    "turns": Feature(0.5),
    "row_state": Feature(0.2),
    "state": Feature(0.3),
    # Sampling and rewards.
    "temperature": Feature(0.3, [0.8]),
    # A `template:` whose generation prompt opens a thought, and rewards of `.answer`.
    "thoughts": Feature(0.2),
    "stop": Feature(0.25),
    "stop_excluded": Feature(0.5),
    "min_p": Feature(0.12, [0.2]),
    "renormalize": Feature(0.25, ["top_p: 0.8", "top_k: 12"]),
    "stale": Feature(0.4, ["1", "0..1", "0..3", "1..3", "2..2"]),
    # The loss reads the sampler's likeliest tokens.
    "sampler_top_k": Feature(0.3),
    "replay_routing": Feature(0.6),
    "engine": Feature(0.1),
    "environment": Feature(0.2, ["Game", "FailingGame"]),
    "environment_factory": Feature(0.5),
    # A condition on the row chooses between two environments.
    "environment_choice": Feature(0.4),
    "agent": Feature(0.4),
    # The agent's one trained role.
    "roles": Feature(0.5, ["solver", "adviser"]),
    # A second model answers the agent's adviser.
    "role_model": Feature(0.7, ["frozen", "trained"]),
    "generate_where": Feature(0.25, ["prompts", "responses"]),
    "prefix": Feature(0.35, ["text", "demonstration", "trunk", "draft"]),
    # `end:` of the second dataset's answers.
    "answer_end": Feature(0.4, ["false", "index(C) % 2 == 0"]),
    "latest": Feature(0.2, ["number", "rollout"]),
    "python_reward": Feature(0.15),
    # The Python reward needs the value of a `secret` param, which the run stores sealed.
    "secret_param": Feature(0.6),
    "reward_where": Feature(0.6),
    # The Python reward is read only under a condition on the row.
    "reward_condition": Feature(0.5),
    "row_values": Feature(0.15),
    "steps": Feature(0.25, ["rule", "rollouts", "reward-model", "logp"]),
    "continuation": Feature(0.2, ["turn", "tokens"]),
    # The loss.
    "mean_per_response": Feature(0.5),
    # Every term over tokens has a factor that is 0 for some groups, for some responses, or in a whole batch.
    "zero_weights": Feature(0.5, ["groups", "responses", "batch"]),
    "coupling": Feature(0.5, ["response", "group", "pair", "batch-pick", "batch-top", "live-pick"]),
    "best_of_group": Feature(0.2, ["top", "pick"]),
    "entropy": Feature(0.25),
    "minibatch": Feature(0.4, [2]),
    "epochs": Feature(0.15, [2]),
    # The plan. `micro` is that of training and of scoring the second dataset; plans.py has the other settings.
    "ranks": Feature(0.7, [2] * 12 + [3, 3, 4, 4]),
    "placement": Feature(1, ["per-call", "per-call", "shared", "layout"]),
    # The critic trains beside the next iteration's sampling. The value says with whom the policy's training shares its ranks.
    "overlap": Feature(0.6, ["sampler", "critic"]),
    "data_parallel": Feature(0.2),
    "rewards_on_samplers": Feature(0.6),
    "zero": Feature(0.85, [1, 2, 2, 3, 3]),
    "micro": Feature(0.35, [1, 2]),
    # The runs.
    "small_sizes": Feature(0.72),
    "cuda": Feature(0.04),
    "symmetric_all_reduce": Feature(0.6),
    "skip_non_finite": Feature(0.08),
    # The reference run computes every response and every prompt.
    "exhaustive_reference": Feature(0.5),
    # A further run takes the plan that the search finds.
    "searched": Feature(0.2),
    # The interrupted run records nothing, and must still have the same weights.
    "inspect": Feature(0.6),
    "assertions": Feature(0.4),
    "keep": Feature(0.2, ["last", "best"]),
    # Before the run resumes, its data gets a column that nothing reads.
    "unread_edit": Feature(0.4, [True]),
    # A further run branches from the state of this iteration.
    "branch": Feature(0.3, [1, 2]),
    "interruption": Feature(0.4, ["iterations", "SIGINT", "SIGTERM", "SIGKILL", "preemption", "lost-rank", "failure"]),
    "interrupt_late": Feature(0.3),
    "continue_flag": Feature(0.4),
    "resume_on_one_rank": Feature(0.35),
}

# Combinations that independent draws meet too rarely. Seed `s` takes scenario `s % SCENARIO_PERIOD` if there is one, and
# draws the features named here from these values. None is an absent feature.
SCENARIO_PERIOD = 16
TWO_REPLICAS: Scenario = {"ranks": [2], "data_parallel": [True]}
# ZeRO does not shard adapters, so LoRA would turn ZeRO-2 off.
SHARDED = TWO_REPLICAS | {"lora": [None]}
UNEVEN_SCORING = SHARDED | {"zero": [3], "micro": [2], "placement": ["shared", "layout"]}
FAILED_RESET = SHARDED | {"environment": ["FailingGame"], "micro": [1], "filter": [None], "selection": [None]}
# A filter repeats rows, and the other couplings read rows outside the selection.
EXACT_SELECTION: Scenario = {"filter": [None], "coupling": [None, None, "response", "group", "pair"]}
BALANCE_LOSS: Scenario = {"family": BALANCE_LOSS_FAMILIES, "balance_loss": ["config", "option"], "bf16": [None]}
BALANCE_FILLER = SHARDED | EXACT_SELECTION | BALANCE_LOSS | {"zero": [2, 3]}
DELTA_LAYERS = EXACT_SELECTION | {"family": DELTA_FAMILIES, "micro": [None]}
EMPTY_SELECTION: Scenario = {"selection": ["sometimes-empty"], "train_over_selection": [None]}
SMALL_PASSES: Scenario = {"small_sizes": [True], "micro": [None], "balance_loss": [None]}
# gpt-oss has no adapters on its experts.
ADAPTED_MOE_FAMILIES = [name for name, family in TEXT_FAMILIES.items() if family.experts and name != "gpt-oss"]
EXPERT_ADAPTERS: Scenario = {"family": ADAPTED_MOE_FAMILIES, "lora": ["plain", "plain", "4-bit"]}
SCENARIOS: list[Scenario] = [
    # ZeRO-3 replicas whose micro-batches lie on both sides of the token budget of scoring, small and default.
    UNEVEN_SCORING | {"small_sizes": [True], "second_data_set": ["answers"]},
    UNEVEN_SCORING | {"small_sizes": [None], "second_data_set": ["long"], "family": LONG_CONTEXT_FAMILIES},
    # A micro-batch without response tokens on one replica.
    FAILED_RESET | {"zero": [2]},
    FAILED_RESET | {"zero": [3]},
    # A filler pass in a model with a balance loss.
    BALANCE_FILLER | {"selection": ["one"]},
    BALANCE_FILLER | {"selection": ["all-but-one"], "micro": [1]},
    # Gated delta layers without tokens: a replica without rows, and an empty selection beside a second dataset.
    DELTA_LAYERS | TWO_REPLICAS | {"selection": ["one"], "zero": [None, 1]},
    DELTA_LAYERS | EMPTY_SELECTION | {"ranks": [None], "second_data_set": ["answers", "sampled"]},
    # A filler pass where a group exceeds the token budget. Under small sizes the runtime refuses such a pass.
    SHARDED | EXACT_SELECTION | SMALL_PASSES | {"zero": [2, 3], "selection": ["one", "all-but-one"]},
    # The tensor-core kernels, which need bf16.
    {"cuda": [True], "bf16": [True], "second_data_set": [None], "family": [*DELTA_FAMILIES, "qwen3-moe", "gpt-oss"]},
    # The sharded adapters of experts are saved and resumed.
    EXPERT_ADAPTERS | {"ranks": [2, 2, 4], "interruption": ["iterations", "SIGTERM"], "bf16": [None]},
]

# The values that `--several-gpus` allows. Most faults in the order of launches need a pipeline or three ranks.
SEVERAL_GPUS: Scenario = {"cuda": [True], "ranks": [2, 3, 4, 4], "deep_pipelines": [True, True, None]}

# The values that `--real-gpu` allows.
REAL_GPU: Scenario = {"cuda": ["real"], "ranks": [1]}

# The values that `--savings` allows. A balance loss would turn most savings off, and the rest only adds runs.
SAVINGS: Scenario = {name: FEATURES[name].values for name in ("zero_weights", "shared_prefixes")} | {
    "exhaustive_reference": [True],
    **{name: [None] for name in ("balance_loss", "bf16", "cuda", "engine", "searched", "branch", "interruption")},
}


def draw_features(seed: int, required: Scenario | None = None) -> Features:
    """Each feature has its own random stream, so a new line in the table leaves the others of every seed unchanged."""
    features = {}
    for name, feature in FEATURES.items():
        rng = random.Random(f"{seed} {name}")
        if name in scenario(seed):
            features[name] = rng.choice(scenario(seed)[name])
        elif rng.random() < feature.probability:
            features[name] = rng.choice(feature.values)

    for name, values in (required or {}).items():
        # A scenario keeps its own value where that is allowed.
        if name not in scenario(seed) or features[name] not in values:
            features[name] = random.Random(f"{seed} required {name}").choice(values)
    if required and features.get("second_data_set") == "long":
        # It would exclude `cuda`.
        features["second_data_set"] = "answers"
    if "family" in scenario(seed):
        features["images"] = None
    return consistent({name: value for name, value in features.items() if value is not None})


def scenario(seed: int) -> Scenario:
    index = seed % SCENARIO_PERIOD
    return SCENARIOS[index] if index < len(SCENARIOS) else {}


def consistent(drawn: Features) -> Features:
    """Features with what they need, and without those that the language forbids or that would have no effect."""
    features = {"family": DEFAULT_FAMILY, **drawn}
    get = features.get

    def drop(*names: str) -> None:
        for name in names:
            features.pop(name, None)

    if family := get("images"):
        features |= {name: family for name in ("family", "teacher") if get(name)}
        drop("engine", "raw_prompts")
    if get("second_data_set") in (None, "sampled"):
        drop("answer_end", "unusable_rows")
    if get("second_data_set") == "long":
        drop("cuda", "unusable_rows")

    if get("cuda") is True:
        # The stand-in GPU is too slow for the features that multiply the tokens.
        drop("long_prompts", "steps", "continuation", "epochs", "pool")
    else:
        drop("symmetric_all_reduce")
    if get("bf16"):
        # The server computes in f32, which a probe of these random weights can tell from bf16.
        drop("engine")
    else:
        drop("f32_residual")
    if get("lora") != "plain" or get("cuda"):
        drop("bf16_checkpoint")

    if get("selection") == "rounds":
        features["identity"] = True
    if not get("selection"):
        drop("train_over_selection")
    if not (get("critic") and get("train_over_selection")):
        drop("critic_warmup")

    if get("environment"):
        drop("steps", "raw_prompts", "prefix")
    else:
        drop("environment_factory", "environment_choice", "turns", "agent")
    if get("raw_prompts"):
        drop("thoughts")
    if get("agent"):
        drop("environment_factory")
    else:
        drop("roles", "role_model")
    if get("role_model"):
        # The models of a call share their chat template.
        drop("roles", "replay_routing", "thoughts")

    if not get("task") or get("agent") or get("prefix"):
        drop("hint")
    if not get("task"):
        drop("score_parts", "measure", "eval_samples", "mixture")
    if get("mixture"):
        drop("replaced_sources")
    if get("prefix") == "draft" and get("renormalize"):
        features["prefix"] = "trunk"
    if get("prefix") in ("trunk", "draft") and get("stale"):
        features["prefix"] = "demonstration"
    if get("second_data_set") != "answers":
        drop("trl_forms")
    if not get("stop"):
        drop("stop_excluded")
    if get("raw_prompts") and get("continuation") == "turn":
        features["continuation"] = "tokens"

    if get("filter") == "state":
        features["row_state"] = True
    if get("steps") == "reward-model":
        features.setdefault("reward_model", "frozen")
    if not (get("reference") or get("teacher")):
        drop("vocabulary", "teacher_prompt")
    if not (get("teacher") or get("vocabulary") or get("teacher_prompt")):
        drop("teacher_condition")
    if not get("teacher") or get("images") or get("renormalize") or get("thoughts") or get("vocabulary") == "full":
        drop("served_teacher")
    if get("renormalize"):
        drop("sampler_top_k")

    if get("family") not in LONG_CONTEXT_FAMILIES:
        drop("long_prompts")
    if get("shared_prefixes") and (get("cuda") is True or get("family") not in LONG_CONTEXT_FAMILIES):
        features["shared_prefixes"] = 9
    if not FAMILIES[features["family"]].experts:
        drop("balance_loss")
    elif get("balance_loss") and get("family") not in BALANCE_LOSS_FAMILIES:
        # The config.json of a sigmoid router has no key for it.
        features["balance_loss"] = "option"
    if get("engine") or not FAMILIES[features["family"]].experts:
        drop("replay_routing")
    if not get("lora"):
        drop("from_adapter", "lora_tables")

    if get("ranks", 1) == 1:
        drop("data_parallel", "zero")
    if get("ranks", 1) == 1 or get("placement") != "per-call" or get("data_parallel") or not get("critic"):
        drop("overlap")

    if get("interruption") == "failure":
        features["python_reward"] = True
    if not get("python_reward"):
        drop("reward_where", "reward_condition", "secret_param")
    if get("ranks", 1) == 1 or not (get("python_reward") or get("row_values")):
        drop("rewards_on_samplers")
    if not get("interruption"):
        drop("interrupt_late", "continue_flag", "resume_on_one_rank")
    return features
