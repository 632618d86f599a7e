"""A session on an OpenEnv server. Only `/ws` keeps an episode: `/reset` and `/step` make a new environment per request."""

import base64
import contextlib
import json
import os
import re
import urllib.request
from typing import Any

from ..process.failures import InterfaceError
from ..process.images import encoded_image_text
from ..process.protocol import Json
from .adapters import Adapter, StepResult, error, step_result
from .observations import Transcript, as_text
from .protocol import EnvironmentWarning, ToolCall
from .tool_schema import tool

# Connection timeout in seconds, and size limit of a reply in bytes.
CONNECT_TIMEOUT = 20
MAX_REPLY_BYTES = 16 << 20
# Turns of the trial episodes, which number-guessing and word games accept.
TRIAL_TURNS = ("[7]", "[crane]", "13")


class InvalidAction(InterfaceError):
    """An action that does not fit the server's schema."""


class OpenEnvAdapter(Adapter):
    """An action with one text field gets each turn's text. A server of MCP tools offers those; any other action is a tool."""

    has_state = closes = True

    def __init__(self, url: str, secrets: list[str], show: str | None) -> None:
        self.url = url.rstrip("/")
        self.transcript = Transcript(show)
        self.headers = {"Authorization": f"Bearer {os.environ[secrets[0]].strip()}"} if secrets else {}

        request = urllib.request.Request(f"{self.url}/schema")
        for header in self.headers.items():
            request.add_unredirected_header(*header)
        try:
            with urllib.request.urlopen(request, timeout=CONNECT_TIMEOUT) as answer:
                action = json.loads(answer.read(MAX_REPLY_BYTES))["action"]
        except OSError as raised:
            raise InterfaceError(f"no OpenEnv server answers: {getattr(raised, 'reason', raised)}") from None
        except (ValueError, KeyError, TypeError):
            raise InterfaceError("`/schema` did not return an OpenEnv schema") from None

        self.connect()
        fields = {name: field for name, field in action.get("properties", {}).items() if name != "metadata"}
        required = action.get("required") or list(fields)
        self.is_mcp = "tool_name" in fields
        if self.is_mcp:
            self.ask("reset", {})
            listed = self.ask("step", {"type": "list_tools"})["observation"]["tools"]
            self.tools = [tool(entry["name"], entry["description"], entry["input_schema"]) for entry in listed]
        elif len(required) == 1 and fields[required[0]].get("type") == "string" and "enum" not in fields[required[0]]:
            self.tools = []
            self.field = required[0]
        else:
            self.tools = [tool("act", action.pop("description", "Takes an action."), action | {"properties": fields})]

    def connect(self) -> None:
        from websockets.sync.client import connect

        address = f"ws{self.url.removeprefix('http')}/ws"
        self.socket = connect(
            address, additional_headers=self.headers, open_timeout=CONNECT_TIMEOUT, max_size=MAX_REPLY_BYTES
        )

    def close(self) -> None:
        """The server frees the session before it disconnects."""
        from websockets.exceptions import ConnectionClosed

        with contextlib.suppress(ConnectionClosed, TimeoutError):
            self.socket.send(json.dumps({"type": "close"}))
            self.socket.recv(timeout=2)
        self.socket.close()

    def schemas(self) -> list[Json]:
        return self.tools

    def warnings(self) -> list[EnvironmentWarning]:
        return []

    def try_seed(self, arguments: Json) -> list[EnvironmentWarning]:
        """Tests the seeding: plays one seed three times, the last in a new session. A failure gives no warning."""
        try:
            first = self.trial(arguments)
            second = self.trial(arguments)
            self.close()
            self.connect()
            plays = [first, second, self.trial(arguments)]
        except Exception:  # noqa: BLE001
            self.close()
            return []

        differences = [part for part in first if any(play[part] != first[part] for play in plays)]
        advice = "the episodes of a group differ, so their mean reward is not a valid baseline, and runs are not reproducible"
        return (
            [{"code": "R407", "message": f"ignores its seed: {differences[0]} differed", "help": advice}]
            if differences
            else []
        )

    def trial(self, arguments: Json) -> Json:
        opening = self.reset(arguments, 1)
        try:
            state = without_ids(self.ask("state", {}))
        except InterfaceError:
            state = None

        replies: list[StepResult] = []
        for text in () if self.tools else TRIAL_TURNS:
            if not replies or not replies[-1].done:
                replies.append(self.turn(text, []))
        return {"the first observation": opening, "the replies to the same turns": replies, "its state": state}

    def ask(self, kind: str, data: Json) -> Any:
        from websockets.exceptions import ConnectionClosed

        try:
            self.socket.send(json.dumps({"type": kind, "data": data}))
        except ConnectionClosed:
            pass  # A server sends its reason before it disconnects.
        reply = json.loads(self.socket.recv())
        if reply["type"] != "error":
            return reply["data"]

        message = reply["data"].get("message")
        code = reply["data"].get("code")
        if code == "VALIDATION_ERROR":
            raise InvalidAction(f"{message}: {reply['data'].get('errors')}")
        if code == "CAPACITY_REACHED":
            raise InterfaceError(
                f"the server says: {message} `workers:` limits the sessions", reply["data"].get("max_sessions")
            )
        raise InterfaceError(f"the server says: {message}")

    def reset(self, arguments: Json, seed: int) -> str:
        from websockets.exceptions import ConnectionClosed

        data = {"seed": seed} | arguments
        self.transcript = Transcript(self.transcript.show)
        try:
            return self.transcript.text(self.ask("reset", data)["observation"])
        except ConnectionClosed:  # It was idle while the model trained.
            self.connect()
            return self.transcript.text(self.ask("reset", data)["observation"])

    def turn(self, text: str, calls: list[ToolCall]) -> StepResult:
        if not self.tools:
            return self.act({self.field: text})

        total = StepResult([])
        for call in calls:
            if total.done or all(call["name"] != schema["function"]["name"] for schema in self.tools):
                total.observations.append(
                    error("The episode has ended." if total.done else f"Tool {call['name']} not found.")
                )
                continue

            mcp = {"type": "call_tool", "tool_name": call["name"], "arguments": call["arguments"]}
            step = self.act(mcp if self.is_mcp else call["arguments"])
            total = StepResult(total.observations + step.observations, total.reward + step.reward, step.done)
        return total

    def act(self, action: Json) -> StepResult:
        try:
            reply = self.ask("step", action)
        except InvalidAction as raised:
            return StepResult([error(str(raised))])

        if self.is_mcp:
            reply |= {"observation": tool_result(reply["observation"])}
        return step_result(reply, self.transcript)

    def final_reward(self) -> float:
        return 0.0


def tool_result(observation: Json) -> str:
    result = observation.get("result")
    if observation.get("error"):
        return error(observation["error"]["message"])
    if isinstance(result, dict) and isinstance(result.get("content"), list):
        return "\n".join(map(content_text, result["content"]))
    return as_text(result)


def content_text(block: Json) -> str:
    """An MCP content block for the model: its text, its image, or a link's URI."""
    content = block.get("resource", block)
    if "text" in content:
        return str(content["text"])
    if block.get("type") == "resource_link":
        return str(block["uri"])

    media_type = content.get("mimeType") or block.get("type")
    if not str(media_type).startswith("image"):
        raise InterfaceError(f"a tool returned content of the type `{media_type}`; only text and images are supported")
    return encoded_image_text(base64.b64decode(content.get("data") or content["blob"]))


def without_ids(state: Any) -> Any:
    """A state without the ids and times that differ between equal games."""
    if not isinstance(state, dict):
        return state
    varies = re.compile(r"(^|_)(id|uuid|time|timestamp|at|elapsed)$")
    return {name: without_ids(value) for name, value in state.items() if not varies.search(name)}
