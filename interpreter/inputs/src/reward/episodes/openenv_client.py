"""A session on an OpenEnv server. Only `/ws` keeps an episode: `/reset` and `/step` make a new environment per request."""

import json
import os
import urllib.request
from typing import Any

from games import Game, Json, Outcome, as_text, error, outcome
from tool_schema import tool
from user_code import Wrong

# Seconds to connect, and bytes of an answer.
PATIENCE, LONGEST = 20, 16 << 20


class Invalid(Wrong):
    """An action that does not fit the server's schema."""


class Remote(Game):
    """An action with one text field gets each turn's text. A server of MCP tools offers those; any other action is a tool."""

    has_state = True

    def __init__(self, url: str, secrets: list[str]) -> None:
        self.url = url.rstrip("/")
        self.headers = {"Authorization": f"Bearer {os.environ[secrets[0]].strip()}"} if secrets else {}
        request = urllib.request.Request(f"{self.url}/schema")
        for header in self.headers.items():
            request.add_unredirected_header(*header)
        try:
            with urllib.request.urlopen(request, timeout=PATIENCE) as answer:
                action = json.loads(answer.read(LONGEST))["action"]
        except OSError as raised:
            raise Wrong(f"no OpenEnv server answers: {getattr(raised, 'reason', raised)}") from None
        except (ValueError, KeyError, TypeError):
            raise Wrong("`/schema` gives no schema of an OpenEnv server") from None
        self.connect()
        fields = {name: field for name, field in action.get("properties", {}).items() if name != "metadata"}
        needed = action.get("required") or list(fields)
        self.is_mcp = "tool_name" in fields
        if self.is_mcp:
            self.ask("reset", {})
            listed = self.ask("step", {"type": "list_tools"})["observation"]["tools"]
            self.tools = [tool(one["name"], one["description"], one["input_schema"]) for one in listed]
        elif len(needed) == 1 and fields[needed[0]].get("type") == "string" and "enum" not in fields[needed[0]]:
            self.tools, self.field = [], needed[0]
        else:
            self.tools = [tool("act", action.pop("description", "Takes an action."), action | {"properties": fields})]

    def connect(self) -> None:
        from websockets.sync.client import connect

        address = f"ws{self.url.removeprefix('http')}/ws"
        self.socket = connect(address, additional_headers=self.headers, open_timeout=PATIENCE, max_size=LONGEST)

    def ask(self, kind: str, data: Json) -> Any:
        from websockets.exceptions import ConnectionClosed

        try:
            self.socket.send(json.dumps({"type": kind, "data": data}))
        except ConnectionClosed:
            pass  # A server that hangs up says why first.
        answer = json.loads(self.socket.recv())
        if answer["type"] != "error":
            return answer["data"]
        message, code = answer["data"].get("message"), answer["data"].get("code")
        if code == "VALIDATION_ERROR":
            raise Invalid(f"{message}: {answer['data'].get('errors')}")
        raise Wrong(f"the server says: {message}" + (" `workers:` limits the sessions" if code == "CAPACITY_REACHED" else ""))

    def reset(self, arguments: Json, seed: int) -> str:
        from websockets.exceptions import ConnectionClosed

        data = {"seed": seed} | arguments
        try:
            return as_text(self.ask("reset", data)["observation"])
        except ConnectionClosed:  # It was idle while the model trained.
            self.connect()
            return as_text(self.ask("reset", data)["observation"])

    def turn(self, text: str, calls: list[Json]) -> Outcome:
        if not self.tools:
            return self.act({self.field: text})
        total = Outcome([])
        for call in calls:
            if total.done or all(call["name"] != one["function"]["name"] for one in self.tools):
                total.said.append(error("The episode has ended." if total.done else f"Tool {call['name']} not found."))
                continue
            mcp = {"type": "call_tool", "tool_name": call["name"], "arguments": call["arguments"]}
            one = self.act(mcp if self.is_mcp else call["arguments"])
            total = Outcome(total.said + one.said, total.reward + one.reward, one.done)
        return total

    def act(self, action: Json) -> Outcome:
        try:
            answer = self.ask("step", action)
        except Invalid as raised:
            return Outcome([error(str(raised))])
        return outcome(answer | {"observation": tool_result(answer["observation"])} if self.is_mcp else answer)

    def final_reward(self) -> float:
        return 0.0


def tool_result(observation: Json) -> str:
    result = observation.get("result")
    if observation.get("error"):
        return error(observation["error"]["message"])
    if isinstance(result, dict) and isinstance(result.get("content"), list):
        return "\n".join(part.get("text", "") for part in result["content"])
    return str(result)
