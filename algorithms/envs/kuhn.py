"""The agent of spiral.rlhf: Kuhn poker, in which each of two players sees one of three cards. Any OpenAI client could replace `complete`."""

import json
import os
import re
import urllib.request

CARDS = ["jack", "queen", "king"]
PLAYERS = ["first", "second"]


def complete(player: str, messages: list[dict[str, str]]) -> str:
    body = json.dumps({"model": player, "messages": messages, "max_tokens": 8}).encode()
    headers = {"Authorization": f"Bearer {os.environ['OPENAI_API_KEY']}", "Content-Type": "application/json"}
    request = urllib.request.Request(os.environ["OPENAI_BASE_URL"] + "/chat/completions", body, headers)
    with urllib.request.urlopen(request) as response:
        return str(json.load(response)["choices"][0]["message"]["content"])


def play(cards: list[str]) -> dict[str, int]:
    """Passing after a bet loses 1. The higher card wins 1 after two passes, and 2 after two bets. An unclear move loses 2."""
    views: list[list[dict[str, str]]] = [[], []]
    moves: list[str] = []
    while True:
        seat = len(moves) % 2
        news = f"I {moves[-1]}. " if moves else ""
        views[seat].append(
            {"role": "user", "content": f"You hold a {cards[seat]}. {news}Answer with one word. Say bet or pass."}
        )
        answer = complete(PLAYERS[seat], views[seat])
        views[seat].append({"role": "assistant", "content": answer})
        named = set(re.findall(r"\b(?:bet|pass)\b", answer.lower()))
        if len(named) != 1:
            return payoffs(seat, 2)
        moves += named
        if moves[-2:] == ["bet", "pass"]:
            return payoffs(seat, 1)
        if moves[-2:] == 2 * moves[-1:]:
            return payoffs(cards.index(min(cards, key=CARDS.index)), 2 if "bet" in moves else 1)


def payoffs(loser: int, stake: int) -> dict[str, int]:
    return {PLAYERS[loser]: -stake, PLAYERS[1 - loser]: stake}
