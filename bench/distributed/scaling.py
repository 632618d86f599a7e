"""Runs one iteration of `grpo`, `dapo` and `distill` with a fixed batch on 2, 4 and 8 CPU ranks, and prints the ranks' counts.

The programs are the shipped ones with a longer response limit and no evaluation. The model is tiny and random, with a token per
byte, so responses end at random after about 250 tokens. Each figure is that of the rank that has most, and `falls by` is its ratio
to the line below. With `--apart`, half of the ranks sample and the others score and train.
"""

import argparse
import json
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

from tokenizers import Tokenizer, decoders, models, pre_tokenizers

from bench.common.measuring import ROOT
from bench.common.tiny_model import write_tiny_model

RANKS = (2, 4, 8)
LIMIT = 1024
END = "<|end|>"
# Each program with its params, and its calls of models: the one that samples, then the others.
PROGRAMS = {
    "grpo": ([], ["roll", "ref", "train policy"]),
    "dapo": ([f"limit={LIMIT}", "rounds=2"], ["roll", "train policy"]),
    "distill": (["teacher_at=./model"], ["own", "q", "train student"]),
}
COLUMNS = ("kB of values sent", "tokens decoded", "MB above idle")


def main() -> int:
    parser = argparse.ArgumentParser(prog="bench/scaling", description=__doc__)
    parser.add_argument("programs", nargs="*", default=list(PROGRAMS), help="some of " + ", ".join(PROGRAMS))
    parser.add_argument("--batch", type=int, default=128, help="prompts, each with 16 responses")
    parser.add_argument("--apart", action="store_true", help="sample and train on different ranks")
    parser.add_argument("--rlhf", type=Path, required=True, help=argparse.SUPPRESS)
    options = parser.parse_args()

    print(
        f"{'':8}{'ranks':>6}"
        + "".join(f"{name:>19}{'falls by':>10}" for name in COLUMNS)
        + "  fullest / mean: sampling, training"
    )
    with tempfile.TemporaryDirectory(prefix="rlhf-bench-") as name:
        folder = Path(name)
        write_inputs(folder, options.batch)
        for program in options.programs:
            runs = [run(options, folder, program, ranks) for ranks in RANKS]
            figures = [work(counts) for counts in runs]
            for ranks, counts, own, following in zip(RANKS, runs, figures, [*figures[1:], None]):
                falls = [f"{a / b:.2f}" for a, b in zip(own, following)] if following else [""] * len(own)
                calls = PROGRAMS[program][1]
                balance = ", ".join(f"{imbalance(counts, call):.3f}" for call in (calls[0], calls[-1]))
                cells = "".join(f"{figure:19,.0f}{fall:>10}" for figure, fall in zip(own, falls))
                print(f"{program:8}{ranks:6}{cells}  {balance}", flush=True)
    return 0


def write_inputs(folder: Path, batch: int) -> None:
    """A model and sums whose answer is one digit, so that some random responses are right."""
    tokenizer = Tokenizer(
        models.BPE({byte: i for i, byte in enumerate(sorted(pre_tokenizers.ByteLevel.alphabet()))}, [])
    )
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    tokenizer.add_special_tokens([END])

    template = "{% for message in messages %}{{ message.content }}{% endfor %}"
    files = {
        "tokenizer.json": json.loads(tokenizer.to_str()),
        "tokenizer_config.json": {"eos_token": END, "chat_template": template},
        "generation_config.json": {"eos_token_id": 256},
        "config.json": {
            "model_type": "llama",
            "vocab_size": 257,
            "tie_word_embeddings": True,
            "max_position_embeddings": 2 * LIMIT,
        },
    }

    (folder / "data").mkdir()
    for name, content in files.items():
        (folder / name).write_text(json.dumps(content))
    write_tiny_model(folder / "model", folder)

    rows = [{"question": f"What is {i} - {i - i % 10}?", "answer": str(i % 10)} for i in range(2 * batch)]
    for name in ("sums.jsonl", "sums.held.jsonl"):
        (folder / "data" / name).write_text("".join(json.dumps(row) + "\n" for row in rows))


def run(options: argparse.Namespace, folder: Path, program: str, ranks: int) -> list[dict[str, Any]]:
    """The counts of every rank."""
    params, (sampling, *others) = PROGRAMS[program]
    text = (ROOT / "algorithms" / f"{program}.rlhf").read_text()
    middle = ranks // 2
    lines = [f"{sampling} on gpus(0, {middle})", *(f"{call} on gpus({middle}, {ranks})" for call in others)]
    plan = "\n".join([f"\nplace bench on cluster(gpus: {ranks}) {{", *(lines if options.apart else []), "}\n"])
    (folder / "bench.rlhf").write_text(text + plan)

    out = folder / f"{program}-{ranks}"
    command = [
        options.rlhf,
        "run",
        "bench.rlhf",
        "base=./model",
        f"batch={options.batch}",
        "group=16",
        "--device=cpu",
        *params,
    ]
    command += [f"limit={LIMIT}", "held=none"]
    command += ["--iterations", "1", "--threads", "1", "--no-save", "--quiet", "--out", out]
    subprocess.run([str(word) for word in command], cwd=folder, check=True, stdout=subprocess.DEVNULL)
    return [json.loads((out / "ranks" / f"{rank}.counts.json").read_text()) for rank in range(ranks)]


def work(ranks: list[dict[str, Any]]) -> list[float]:
    """The figures of `COLUMNS`."""

    def most(field: str) -> float:
        return float(
            max(sum(counts[field] for call, counts in rank["calls"].items() if call != "start") for rank in ranks)
        )

    return [
        most("value_bytes") / 1e3,
        most("text_tokens"),
        max(rank["peak_memory"] - rank["idle_memory"] for rank in ranks) / 1e6,
    ]


def imbalance(ranks: list[dict[str, Any]], call: str) -> float:
    tokens = [count for rank in ranks if (count := rank["calls"].get(call, {}).get("tokens", 0))]
    return float(max(tokens) * len(tokens) / sum(tokens))


if __name__ == "__main__":
    sys.exit(main())
