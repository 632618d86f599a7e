"""OpenEnv environments on loopback; prints the port."""

import base64
import socket
import uuid

import uvicorn
from fastapi import FastAPI
from fastmcp import FastMCP
from fastmcp.utilities.types import Audio, File, Image
from mcp.types import ResourceLink
from openenv.core.env_server.http_server import create_fastapi_app
from openenv.core.env_server.interfaces import Environment
from openenv.core.env_server.mcp_environment import MCPEnvironment
from openenv.core.env_server.mcp_types import CallToolAction, CallToolObservation
from openenv.core.env_server.types import Action, Observation, State

PNG = base64.b64decode("iVBORw0KGgoAAAANSUhEUgAAAAEAAAABCAAAAAA6fptVAAAACklEQVR4nGNgAAAAAgABSK+kcQAAAABJRU5ErkJggg==")
RESULTS = {
    "image": Image(data=PNG),
    "audio": Audio(data=b"RIFF"),
    "resources": [File(data=b"five", format="txt"), ResourceLink(type="resource_link", name="sum", uri="sum:5")],
}


class Say(Action):
    message: str


class Sum(Action):
    a: int
    b: int


class Heard(Observation):
    text: str


class Counter(Environment):
    SUPPORTS_CONCURRENT_SESSIONS = True
    state = State()

    def reset(self, seed=None, answer=""):
        self.count = 0
        return Heard(text=f" ({answer})")

    def step(self, action):
        self.count += 1
        return Heard(text=f"step {self.count}", reward=0.5, done=self.count == 2)


class Unseeded(Counter):
    def step(self, action):
        return Heard(text=str(uuid.uuid4()))


class Tools(MCPEnvironment):
    SUPPORTS_CONCURRENT_SESSIONS = True
    state = State()
    result = None

    def __init__(self):
        server = FastMCP("tools")

        @server.tool
        def add(a: int, b: int):
            """Adds."""
            return self.result or a + b

        super().__init__(server)

    def reset(self, **arguments):
        return Observation()

    def _step_impl(self, action, **arguments):
        return Observation()


app = FastAPI()
app.mount("/text", create_fastapi_app(Counter, Say, Heard, max_concurrent_envs=4))
app.mount("/unseeded", create_fastapi_app(Unseeded, Say, Heard, max_concurrent_envs=1))
app.mount("/fields", create_fastapi_app(Counter, Sum, Heard, max_concurrent_envs=4))
app.mount("/mcp", create_fastapi_app(Tools, CallToolAction, CallToolObservation, max_concurrent_envs=4))
for name, result in RESULTS.items():
    tools = type(name, (Tools,), {"result": result})
    app.mount(f"/{name}", create_fastapi_app(tools, CallToolAction, CallToolObservation, max_concurrent_envs=4))
listener = socket.create_server(("127.0.0.1", 0))
print(listener.getsockname()[1], flush=True)
uvicorn.Server(uvicorn.Config(app, log_level="critical")).run([listener])
