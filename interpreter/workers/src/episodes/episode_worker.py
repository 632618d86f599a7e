"""An episode worker: constructs its environment once and resets it for each episode."""

import asyncio
import json
import os
import signal
import socket
import traceback
from typing import Any, NoReturn

from ..process.failures import check_signals, failure, received_signals, survive_job_signals
from ..process.guard import become_subreaper
from ..process.hidden_variables import hidden_reads
from ..process.images import as_data_uri, as_pillow_image, load_with_images, truncated
from ..process.seeding import seed_generators
from ..process.termination import kill_remaining_processes
from .adapters import Adapter, StepResult, adapter_for
from .agent import AgentAdapter
from .openenv_client import OpenEnvAdapter
from .protocol import Reply, Request, Target
from .trl_environment import ScoredAdapter, ScoredSource, load_environment

# Maximum characters of an observation: more than any context holds.
MAX_CHARS = 8 << 20


class Stopped(BaseException):
    """The supervisor has cancelled the request."""


def send(channel: socket.socket, message: Request | Reply) -> None:
    channel.sendall(json.dumps(message, allow_nan=False, ensure_ascii=False).encode(errors="replace") + b"\n")


def work(channel: socket.socket, target: Target, source: Any) -> NoReturn:
    """Serves requests until one fails. `source` is None if the file is not imported yet."""
    worker_pid = os.getpid()
    adapter = Adapter([])

    def stop(*_: Any) -> None:
        if os.getpid() != worker_pid:
            os._exit(1)
        raise Stopped

    try:
        survive_job_signals()
        received_signals.clear()
        # A fork reseeds `random` from the system.
        seed_generators(0)

        if not target["is_agent"]:
            asyncio.set_event_loop(asyncio.new_event_loop())
        if target["is_agent"]:
            become_subreaper()
            adapter = AgentAdapter(target, source, channel)
        elif target["url"]:
            adapter = OpenEnvAdapter(target["url"], target["secrets"], target["show"])
        else:
            source = load_environment(target) if source is None else source
            adapter = ScoredAdapter(source, target) if isinstance(source, ScoredSource) else adapter_for(source, target)

        if adapter.closes:
            signal.signal(signal.SIGHUP, stop)
        send(channel, {"ready": True, "closes": adapter.closes})

        for line in channel.makefile("rb"):
            request: Request = load_with_images(
                line, as_data_uri if target["is_agent"] or target["url"] else as_pillow_image
            )
            if request["do"] == "hold":
                adapter.hold()
                continue

            reply = answer(adapter, request)
            if os.getpid() != worker_pid:  # A tool has forked, and this is its child.
                break
            check_signals()
            send(channel, reply | {"hidden": sorted(hidden_reads)})
    except BaseException as raised:  # noqa: BLE001
        if os.getpid() == worker_pid:
            send(channel, {"error": failure(raised, target["file"]), "hidden": sorted(hidden_reads)})
    finally:
        try:
            if os.getpid() == worker_pid:
                signal.signal(signal.SIGHUP, signal.SIG_IGN)
                adapter.close()
        except Exception:  # noqa: BLE001
            traceback.print_exc()
        finally:
            # The request may have been cancelled while the agent was starting, before the adapter knew of it.
            if target["is_agent"] and os.getpid() == worker_pid:
                kill_remaining_processes()
            os._exit(0)


def answer(adapter: Adapter, request: Request) -> Reply:
    if request["do"] == "describe":
        tools: Reply = {"tools": adapter.tools, "schemas": adapter.schemas()}
        return tools | {"has_state": adapter.has_state, "closes": adapter.closes, "warnings": adapter.warnings()}
    if isinstance(adapter, AgentAdapter):
        return adapter.answer(request)

    warnings = []
    if request["do"] == "reset":
        if request["is_first"] and isinstance(adapter, OpenEnvAdapter):
            warnings = adapter.try_seed(request["arguments"])
        # A signal between two turns may have ended a process of the episode; one before `reset` has not.
        received_signals.clear()
        seed_generators(request["seed"])
        step = StepResult([adapter.reset(request["arguments"], request["seed"])])
    elif request["do"] == "turn":
        adapter.is_last_try = request["is_last_try"]
        step = adapter.turn(request["text"], request["calls"])
    elif isinstance(adapter, ScoredAdapter):
        step = adapter.score(request)
    else:
        step = StepResult([], adapter.final_reward())

    return {
        "observations": [truncated(text, MAX_CHARS) for text in step.observations],
        "reward": step.reward,
        "done": step.done,
        "truncated": step.truncated,
        "lists": step.lists,
        "metrics": step.metrics,
        "warnings": warnings,
    }
