"""The figures that follow from the agents' own records, without any count of rlhf's."""

import json
import os
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path

from transformers import AutoTokenizer

from bench.common.measuring import Json, expect

from .calling_model import CALL_END, CALL_START
from .coding_agent import SYSTEM, TOOLS


@dataclass(frozen=True)
class ServerTime:
    """CPU milliseconds per request."""

    workers: float
    rank: float


def read_episodes(folder: Path) -> list[Json]:
    return [json.loads(file.read_text()) for file in (folder / "episodes").iterdir()]


def token_sequences(episodes: list[Json], model: Path, template: str) -> list[list[int]]:
    """The tokens of each episode, as transformers encodes its conversation."""
    tokenizer = AutoTokenizer.from_pretrained(model)
    tools = [{"type": "function", "function": function} for function in TOOLS]

    sequences = []
    for episode in episodes:
        messages = [{"role": "system", "content": SYSTEM}]
        role = "user"
        for turn in episode["turns"]:
            # A call is given as the text that the model has sampled, since the template would space it differently.
            call = CALL_START + turn["arguments"]["command"] + CALL_END if turn["arguments"] else ""
            messages += [
                {"role": role, "content": turn["input"]},
                {"role": "assistant", "content": turn["text"] + call},
            ]
            role = "tool" if call else "user"

        text = tokenizer.apply_chat_template(messages, tools=tools, chat_template=template, tokenize=False)
        sequences.append(tokenizer.encode(text.removesuffix("\n"), add_special_tokens=False))
        expect("tokens of an episode in the server's usage", episode["total_tokens"], len(sequences[-1]))
    return sequences


def distinct_tokens(sequences: list[list[int]]) -> int:
    """The nodes of the sequences' trie. In sorted order, each sequence adds those after its common prefix with the one before."""
    shared = sum(len(os.path.commonprefix(pair)) for pair in pairwise(sorted(sequences)))
    return sum(map(len, sequences)) - shared


def most_open(episodes: list[Json]) -> int:
    """The most episodes at a time that had got their first answer and not yet their last."""
    spans = [(episode["turns"][0]["answered"], episode["turns"][-1]["answered"]) for episode in episodes]
    return max(sum(first <= moment < last for first, last in spans) for moment, _ in spans)


def server_time(episodes: list[Json]) -> ServerTime:
    """The CPU time from the start of the first agent to the end of the last."""
    snapshots = [episode["ended"]["cpu"] for episode in sorted(episodes, key=lambda episode: episode["ended"]["time"])]
    first = min((episode["started"] for episode in episodes), key=lambda started: started["time"])["cpu"]

    def spent(side: str) -> list[float]:
        latest = {owner: seconds for snapshot in snapshots for owner, seconds in snapshot[side].items()}
        return sorted(seconds - first[side].get(owner, 0) for owner, seconds in latest.items())

    # The rank's busiest thread is its one compute thread, which runs the model's layers and draws the tokens.
    requests = sum(len(episode["turns"]) for episode in episodes)
    return ServerTime(1000 * sum(spent("workers")) / requests, 1000 * sum(spent("rank")[:-1]) / requests)
