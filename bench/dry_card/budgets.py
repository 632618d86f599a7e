"""Upper bounds on launches, syncs and steps, which `bench/dry --budgets` holds on every card with bf16.

A layer's count is the difference between models of two layers and of one, so the embedding and the LM head cancel. Layers
have their real widths. The vocabulary is SmolLM2's and every card has an H100's memory, so that the models fit side by side.
"""

import json
import tempfile
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from pathlib import Path

from . import checks, data
from .cards import CARDS
from .jobs import JOBS, Job, at_limit
from .log import Range
from .models import SHAPES, VACANT_IDS, Json, read_json, write_padded_tokenizer
from .report import number, table
from .run import run

VOCABULARY = 49152 + 320


@dataclass(frozen=True)
class Count:
    name: str
    value: float
    limit: float


@dataclass(frozen=True)
class Model:
    """A model that samples and is trained on its samples; an MoE with routing replay."""

    shape: str
    config: Json
    tokens: int
    """Length of each response."""


def moe(layers: int, experts: int) -> Model:
    return Model("Qwen3-30B-A3B", {"num_hidden_layers": layers, "num_experts": experts}, 17)


def delta(layers: int, tokens: int) -> Model:
    return Model("Qwen3.5-9B", {"num_hidden_layers": layers}, tokens)


def moe_counts(capability: int, folder: Path) -> Iterator[Count]:
    root = side_by_side({"one": moe(1, 128), "two": moe(2, 128), "few": moe(2, 8)}, capability, folder)
    steps = {name: find(root, f"call {name}_roll", "decode step") for name in ("one", "two", "few")}
    # The first step launches the nodes itself, to warm up.
    nodes = {name: step.graph_nodes / (step.occurrences - 1) for name, step in steps.items()}
    step = steps["two"]
    beside_nodes = (step.launches - nodes["two"]) / step.occurrences
    yield Count("MoE decode step: launches (embedding, graph, sampler, routing)", beside_nodes, 6)
    # Capturing a graph waits for the GPU. A wait in every step would add 16.
    yield Count("MoE decode: host syncs in 16 steps, per captured graph", step.syncs / max(step.captures, 1), 2)
    yield Count("MoE decode step: graph nodes per layer", nodes["two"] - nodes["one"], 30)
    yield Count("MoE decode step: nodes for 128 experts less those for 8", abs(nodes["two"] - nodes["few"]), 0)
    yield Count("MoE training pass: launches per layer", per_layer(root, "one", "two", launches), 150)
    yield Count("MoE training pass: host syncs per layer", per_layer(root, "one", "two", syncs), 0)


def delta_counts(capability: int, folder: Path) -> Iterator[Count]:
    models = {"short1": delta(1, 128), "short2": delta(2, 128), "long1": delta(1, 1024), "long2": delta(2, 1024)}
    root = side_by_side(models, capability, folder)
    short, long = (per_layer(root, f"{length}1", f"{length}2", launches) for length in ("short", "long"))
    yield Count("gated DeltaNet training pass: launches per layer, 128 tokens", short, 60)
    # libtorch sums many rows in two stages, so each of the layer's three sums can take one more launch.
    yield Count("gated DeltaNet training pass: launches per layer, 1,024 tokens", long, short + 3)


def episode_counts(capability: int, folder: Path) -> Iterator[Count]:
    # Episodes share decode steps as their replies happen to arrive. With short turns the limit holds even if they share none.
    root = measure(replace(JOBS["episodes"], layers=1, mean_length=2), capability, folder)
    steps = sum(inner.occurrences for _, inner in root.walk() if inner.name in ("decode step", "prefill chunk"))
    yield Count("8 episodes with 4 replies of 2,000 tokens: decode steps and prefill chunks", steps, 400)


def reply_counts(capability: int, folder: Path) -> Iterator[Count]:
    def episodes(reply: int) -> Range:
        params = {"batch": "32", "group": "8", "reply": str(reply)}
        (folder / str(reply)).mkdir()
        return measure(
            replace(JOBS["episodes"], layers=1, mean_length=100, params=params), capability, folder / str(reply)
        )

    short = episodes(1)
    long = episodes(200)
    ratio = find(long, "decode step").occurrences / find(short, "decode step").occurrences
    yield Count("256 episodes: decode steps with 4 replies of 200 tokens, over those with 1 token", ratio, 1.2)
    yield Count("256 episodes: prefills of their 1,024 replies", find(long, "prefill chunk").occurrences, 256)


def sharded_decoding_counts(capability: int, folder: Path) -> Iterator[Count]:
    rows = 256
    steps = 32
    config = read_json(SHAPES / "Qwen3-8B.json")

    def sample(layout: str, gpus: int) -> tuple[Range, Json]:
        params = {"batch": "1", "group": str(rows), "limit": str(steps + 1)}
        job = at_limit({"base": "Qwen3-8B"}, params=params, layers=2, gpus=gpus, flags=("--layout", layout))
        (folder / layout).mkdir()
        step = find(measure(job, capability, folder / layout), "decode step")
        return step, read_json(folder / layout / "run/ranks/0.counts.json")["calls"]["roll"]

    step, counts = sample("t4", 4)
    # An all-reduce among four ranks sends 1.5 times its tensor. The embedding has one, and each layer two.
    residuals = 5 * 1.5 * rows * config["hidden_size"] * 2
    all_reduced = 1.5 * rows * config["vocab_size"] * 4
    logits = counts["activation_bytes"] / steps - residuals
    yield Count("tp 4 decode step: bytes sent for logits, in % of an all-reduce", 100 * logits / all_reduced, 13)
    yield Count("tp 4 decode step: CUDA graphs beyond or short of one", abs(step.captures - 1), 0)
    yield Count("tp 4 decode step: graph nodes of two layers and the head", step.graph_nodes / (steps - 1), 26)

    _, counts = sample("p2", 2)
    idle = 1 - counts["batches_in_flight"] / (2 * counts["decode_steps"])
    yield Count("pp 2 decoding: stages without a batch in flight, in %", 100 * idle, 1)


def overlap_counts(capability: int, folder: Path) -> Iterator[Count]:
    # Of a layer's collectives, `tp` exposes none and `sp` one of three; the LM head's is exposed too. An MoE's first dispatch and, in the
    # forward pass, its last return are exposed, each an eighth of the bytes, and so are the gradients ahead of that dispatch.
    limits = {
        ("Qwen3-1.7B", "t2"): {"backward pass": 21},
        ("Qwen3-1.7B", "t2sp"): {"backward pass": 48},
        ("Qwen3-30B-A3B", "d2e2z1"): {"forward pass": 26, "backward pass": 20},
    }
    params = {"batch": "2", "group": "64", "limit": "256"}

    for (shape, layout), by_pass in limits.items():
        job = replace(
            JOBS["moe-ep"], models={"base": shape}, params=params, flags=("--layout", layout), layers=2, iterations=1
        )
        (folder / layout).mkdir()
        root = measure(job, capability, folder / layout)
        for name, limit in by_pass.items():
            passes = find(root, "call train policy", name)
            exposed = 100 * (1 - passes.overlapped_bytes / passes.collective_bytes)
            yield Count(f"{layout}, {name}: % of collective bytes without computation beside them", exposed, limit)


def resharding_counts(capability: int, folder: Path) -> Iterator[Count]:
    separate = replace(JOBS["reshard-t4-d4"], layers=2, iterations=3)
    shared = replace(separate, flags=("--layout", "t4", "--threads", "1"))
    roots = []
    for name, job in {"separate": separate, "shared": shared}.items():
        (folder / name).mkdir()
        roots.append(measure(job, capability, folder / name))

    separate_peak, shared_peak = (find(root, "call train policy").peak_allocated for root in roots)
    config = read_json(SHAPES / "Qwen3-8B.json")
    # The embedding and the LM head are most of a model of two layers, so this is a lower bound of its bytes.
    model_bytes = 2 * 2 * config["vocab_size"] * config["hidden_size"]
    added = 100 * max(separate_peak - shared_peak, 0) / model_bytes
    yield Count("dp 4 sampling beside tp 4 training: peak of training, added % of the model's bytes", added, 25)
    # The allocator gives the released copy its old address again, so its CUDA graphs stay valid.
    separate_graphs, shared_graphs = (find(root, "call roll").captures for root in roots)
    yield Count("dp 4 sampling beside tp 4 training: added CUDA graphs", max(separate_graphs - shared_graphs, 0), 0)


def hold(cards: list[str]) -> int:
    """Prints every count on every card, and returns the exit code."""
    with ThreadPoolExecutor(2) as pool:
        by_card = list(pool.map(counts_on, cards))
    heads = [f"{card} ({CARDS[card].capability / 10})" for card in cards]
    rows = [[row[0].name, *(number(count.value) for count in row), number(row[0].limit)] for row in zip(*by_card)]
    print(table([["count", *heads, "limit"], *rows], left={0}))
    over = [(card, count) for card, counts in zip(cards, by_card) for count in counts if count.value > count.limit]
    for card, count in over:
        print(f"FAILED: {card}: {count.name}: {number(count.value)} is over {number(count.limit)}")
    return 1 if over else 0


def counts_on(card: str) -> list[Count]:
    counts: list[Count] = []
    groups = (moe_counts, delta_counts, episode_counts, overlap_counts, reply_counts, sharded_decoding_counts)
    for group in (*groups, resharding_counts):
        with tempfile.TemporaryDirectory(prefix="rlhf-dry-") as folder:
            counts += group(CARDS[card].capability, Path(folder))
    return counts


def side_by_side(models: dict[str, Model], capability: int, folder: Path) -> Range:
    """Runs one iteration of a program with all the models."""
    sources = folder / "sources"
    for name, model in models.items():
        (sources / name).mkdir(parents=True)
        end = write_padded_tokenizer(VOCABULARY - VACANT_IDS, sources / name)
        config = (
            read_json(SHAPES / f"{model.shape}.json") | model.config | {"vocab_size": VOCABULARY, "eos_token_id": end}
        )
        (sources / name / "config.json").write_text(json.dumps(config))
    (sources / "budgets.rlhf").write_text(program(models))
    paths = {f"{name}_at": str(sources / name) for name in models}
    job = Job(sources / "budgets.rlhf", paths, data=data.questions, iterations=1)
    return measure(job, capability, folder)


def program(models: dict[str, Model]) -> str:
    items = ['data sums = jsonl("data/sums.jsonl") { question: text }']
    statements = []
    for name, model in models.items():
        items += [f"param {name}_at: checkpoint", f"model {name} = causal({name}_at, optim: adamw(lr: 1e-6))"]
        axes = f"[G{name}: 4, T{name}: ..{model.tokens}]"
        replay = ", replay_routing: true" if "num_experts" in model.config else ""
        statements += [
            f"{name}_roll = generate({name}, chat(question), min_tokens: {model.tokens}{replay}){axes}",
            f"train {name} {{ minimize -mean(logp({name}, {name}_roll)) }}",
        ]
    return "\n".join([*items, "step over sums[B: 2], iterations: 1 {", *statements, "}", ""])


def measure(job: Job, capability: int, folder: Path) -> Range:
    outcome = run(replace(job, card="h100", capability=capability), folder)
    if failures := checks.illegal(outcome):
        raise ValueError("\n".join([outcome.output, *failures]))
    return outcome.ranks[0].root


def find(outer: Range, *names: str) -> Range:
    """The range that is nested in ranges of the earlier names."""
    for name in names:
        found = [inner for _, inner in outer.walk() if inner.name == name]
        if len(found) != 1:
            raise ValueError(f"`{outer.name}` has {len(found)} ranges `{name}`")
        outer = found[0]
    return outer


def launches(inner: Range) -> int:
    return inner.launches


def syncs(inner: Range) -> int:
    return inner.syncs


def per_layer(root: Range, shallow: str, deep: str, count: Callable[[Range], int]) -> float:
    """One layer's count in a forward and a backward pass."""

    def per_pass(model: str) -> float:
        passes = [find(root, f"call train {model}", name) for name in ("forward pass", "backward pass")]
        if not all(inner.gemm_flops > 0 for inner in passes):
            raise ValueError(f"a pass of `{model}` computed nothing")
        return sum(count(inner) / inner.occurrences for inner in passes)

    return per_pass(deep) - per_pass(shallow)
