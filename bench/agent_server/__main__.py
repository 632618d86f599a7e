"""Trains a tiny model for one iteration on 64 concurrent episodes of a made-up coding agent, once through each API.

An episode has 20 turns. Its requests have a system prompt and four tools, a task that 8 episodes share, and the whole history
of tool calls and their outputs. The tokenizer is SmolLM2's, and the chat template is that of Qwen2.5.

Distinct tokens are the nodes of a trie over the episodes, which transformers encodes from the agents' records. Computed tokens are
all that go through the model's layers, repetitions included. CPU time is that of the Python workers, and of all the rank's threads
except its compute thread. The latter is an upper bound for the rank's part, since it includes the sampler's scheduling.
The benchmark reads /proc, so it needs Linux.

With `--dry`, Qwen3-8B with LoRA plays the same episodes on a simulated GPU, whose memory limits the KV cache and the micro-batches.
"""

import argparse
import os
import shutil
from importlib.metadata import distribution
from pathlib import Path

from bench.common.measuring import Json, RunFailed, expect, print_table, rlhf_run, say, scratch
from bench.dry_card import run as dry_card
from bench.dry_card.cards import CARDS
from bench.dry_card.jobs import Job

from .calling_model import MEAN_WORDS, write_calling_model
from .episodes import distinct_tokens, most_open, read_episodes, server_time, token_sequences

HERE = Path(__file__).parent
PROGRAM = HERE / "coding.rlhf"
APIS = {
    "chat": {"api": "chat", "stream": "false"},
    "chat-stream": {"api": "chat", "stream": "true"},
    "messages": {"api": "messages", "stream": "false"},
    "messages-stream": {"api": "messages", "stream": "true"},
}
FULL = {"batch": 8, "group": 8, "turns": 20}
SMOKE = {"batch": 2, "group": 2, "turns": 3}
TOKEN_COLUMNS = ["open at once", "distinct tokens", "computed in sampling", "computed in training"]


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="bench/agents", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--api", nargs="+", choices=APIS, default=list(APIS), help="the APIs to measure")
    parser.add_argument("--dry", nargs="+", choices=CARDS, help="count the tokens on each of these simulated GPUs")
    parser.add_argument("--smoke", action="store_true", help="4 episodes of 3 turns, to see that the benchmark runs")
    options = parser.parse_args()
    sizes = SMOKE if options.smoke else FULL

    if options.dry:
        print_table([["GPU", *TOKEN_COLUMNS], *([card, *on_dry_card(card, sizes)] for card in options.dry)])
        return

    with scratch() as folder:
        model = folder / "model"
        write_calling_model(model, Path(os.environ["RLHF_SMOLLM2"]))
        rows = [[name, *on_cpu(name, model, sizes)] for name in options.api]
    print_table([["API", *TOKEN_COLUMNS, "CPU ms per request", "workers", "rank"], *rows])


def on_cpu(api: str, model: Path, sizes: Json) -> list[object]:
    """Runs one iteration, and returns its cells of the table."""
    say(f"{api}: running")
    with scratch() as folder:
        write_inputs(folder)
        flags = {"device": "cpu", "threads": 1, "out": folder / "run"}
        program = Path(shutil.copy(PROGRAM, folder))
        [iteration] = rlhf_run(program, sizes | APIS[api] | {"base": model}, flags).events()
        episodes = read_episodes(folder)

    expect("turns without a tool call", sum(not turn["arguments"] for e in episodes for turn in e["turns"]), 0)
    time = server_time(episodes)
    times = [f"{milliseconds:.2f}" for milliseconds in (time.workers + time.rank, time.workers, time.rank)]
    return [*token_cells(episodes, iteration, model, sizes), *times]


def on_dry_card(card: str, sizes: Json) -> list[object]:
    """The same at real size. The card's answers are random words, so the agent replies to them as a user."""
    say(f"{card}: running")
    params = {name: str(value) for name, value in (sizes | {"rank": 16}).items()}
    job = Job(
        PROGRAM, {"base": "Qwen3-8B"}, params=params, data=write_inputs, card=card, iterations=1, mean_length=MEAN_WORDS
    )
    with scratch() as folder:
        outcome = dry_card.run(job, folder)
        if outcome.exit_code != 0:
            raise RunFailed(outcome.output)
        [iteration] = dry_card.read_steps(folder / "run")
        return token_cells(read_episodes(folder), iteration, folder / "models/base", sizes)


def write_inputs(folder: Path) -> None:
    """Writes the files that the program names."""
    shutil.copy(HERE / "coding_agent.py", folder)
    (folder / "chat.jinja").write_text(qwen_template())


def qwen_template() -> str:
    return Path(str(distribution("trl").locate_file("trl/chat_templates/qwen2_5.jinja"))).read_text()


def token_cells(episodes: list[Json], iteration: Json, model: Path, sizes: Json) -> list[object]:
    """The cells of `TOKEN_COLUMNS`."""
    expect("episodes", len(episodes), sizes["batch"] * sizes["group"])
    sequences = token_sequences(episodes, model, qwen_template())
    sampling, training = (iteration["tokens"][call] for call in ("play", "train policy"))
    expect("tokens of the training batch", training["batch"], sum(map(len, sequences)))

    distinct = distinct_tokens(sequences)
    ratios = [f"{call['computed']:,} ({call['computed'] / distinct:.3f})" for call in (sampling, training)]
    return [most_open(episodes), f"{distinct:,}", *ratios]


if __name__ == "__main__":
    main()
