"""A process that plays one episode after another: its environment is constructed once and reset often."""

import asyncio
import dataclasses
import json
import os
import random
import signal
import socket
import sys
import traceback
from typing import Any, NoReturn

from failures import Wrong, check_signals, failure, signals_heard, survive_job_signals
from games import Game, Json, Outcome, game_of
from openenv_client import Remote
from user_code import attribute, import_code

# Characters of a text that are passed on: more than any context holds.
LONGEST = 8 << 20


class Stopped(BaseException):
    """The supervisor has given up the request."""


def load(target: Json) -> Any:
    """The class, function or object that the program names."""
    if (found := attribute(import_code(target), target["name"])) is None:
        raise Wrong(f"there is no `{target['name']}` in it")
    return found


def send(line: socket.socket, message: Json) -> None:
    line.sendall(json.dumps(message, allow_nan=False, ensure_ascii=False).encode(errors="replace") + b"\n")


def work(line: socket.socket, target: Json, source: Any) -> NoReturn:
    """Answers requests until one fails. `source` is None where the file is not imported yet."""
    own, game = os.getpid(), Game([])

    def stop(*_: Any) -> None:
        if os.getpid() != own:
            os._exit(1)
        raise Stopped

    try:
        survive_job_signals()
        signals_heard.clear()
        asyncio.set_event_loop(asyncio.new_event_loop())
        if target["url"]:
            game = Remote(target["url"], target["secrets"], target["show"])
        else:
            game = game_of(load(target) if source is None else source, target)
        if game.closes:
            signal.signal(signal.SIGHUP, stop)
        send(line, {"ready": True, "closes": game.closes})
        for request in line.makefile("rb"):
            found = answer(game, json.loads(request))
            if os.getpid() != own:  # A tool has forked, and this is its child.
                break
            check_signals()
            send(line, found)
    except BaseException as raised:  # noqa: BLE001
        if os.getpid() == own:
            send(line, {"error": failure(raised, target["file"])})
    finally:
        try:
            if os.getpid() == own:
                signal.signal(signal.SIGHUP, signal.SIG_IGN)
                game.close()
        except Exception:  # noqa: BLE001
            traceback.print_exc()
        finally:
            os._exit(0)


def answer(game: Game, request: Json) -> Json:
    if request["do"] == "describe":
        tools = {"tools": game.tools, "schemas": game.schemas()}
        return tools | {"has_state": game.has_state, "closes": game.closes, "warnings": game.warnings()}
    warnings = []
    if request["do"] == "reset":
        if request["is_first"] and isinstance(game, Remote):
            warnings = game.try_seed(request["arguments"])
        # A signal between two turns may have ended a process of the episode; one before `reset` has not.
        signals_heard.clear()
        seed(request["seed"])
        found = Outcome([game.reset(request["arguments"], request["seed"])])
    elif request["do"] == "turn":
        game.is_last_try = request["is_last_try"]
        found = game.turn(request["text"], request["calls"])
    else:
        found = Outcome([], game.final_reward())
    return dataclasses.asdict(found) | {"said": [text[:LONGEST] for text in found.said], "warnings": warnings}


def seed(number: int) -> None:
    random.seed(number)
    if numpy := sys.modules.get("numpy"):
        numpy.random.seed(number)
    if torch := sys.modules.get("torch"):
        torch.manual_seed(number)
