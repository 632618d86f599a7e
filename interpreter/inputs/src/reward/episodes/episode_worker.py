"""A process that plays one episode after another: its environment is constructed once and reset often."""

import asyncio
import dataclasses
import json
import os
import random
import socket
import sys
from typing import Any, NoReturn

from games import Game, Json, Outcome, game_of
from openenv_client import Remote
from user_code import Wrong, failure, import_file

# Characters of a text that are passed on: more than any context holds.
LONGEST = 8 << 20


def load(target: Json) -> Any:
    """What the program names in the user's file."""
    module = import_file(target["file"])
    if not hasattr(module, target["name"]):
        raise Wrong(f"the file has no `{target['name']}`")
    return getattr(module, target["name"])


def send(line: socket.socket, message: Json) -> None:
    line.sendall(json.dumps(message, allow_nan=False, ensure_ascii=False).encode(errors="replace") + b"\n")


def work(line: socket.socket, target: Json, source: Any) -> NoReturn:
    """Answers requests until one fails. `source` is None where the file is not imported yet."""
    own = os.getpid()
    try:
        asyncio.set_event_loop(asyncio.new_event_loop())
        game = Remote(target["url"], target["secrets"]) if target["url"] else game_of(source or load(target), target["params"])
        send(line, {"ready": True})
        for request in line.makefile("rb"):
            found = answer(game, json.loads(request))
            if os.getpid() != own:  # A tool has forked, and this is its child.
                break
            send(line, found)
    except BaseException as raised:  # noqa: BLE001
        if os.getpid() == own:
            send(line, {"error": failure(raised, target["file"])})
    finally:
        os._exit(0)


def answer(game: Game, request: Json) -> Json:
    if request["do"] == "describe":
        return {"tools": game.tools, "has_state": game.has_state}
    if request["do"] == "reset":
        seed(request["seed"])
        found = Outcome([game.reset(request["arguments"], request["seed"])])
    elif request["do"] == "turn":
        found = game.turn(request["text"], request["calls"])
    else:
        found = Outcome([], game.final_reward())
    return dataclasses.asdict(found) | {"said": [text[:LONGEST] for text in found.said]}


def seed(number: int) -> None:
    random.seed(number)
    if numpy := sys.modules.get("numpy"):
        numpy.random.seed(number)
    if torch := sys.modules.get("torch"):
        torch.manual_seed(number)
