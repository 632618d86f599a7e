"""The HTTP server of one episode. It has no threads: further requests wait in the socket's backlog while one is answered."""

import contextlib
import json
import math
import secrets
import selectors
import socket
import struct
from http.server import BaseHTTPRequestHandler
from typing import Literal
from urllib.parse import unquote

from ..process.failures import EXHAUSTED
from ..process.protocol import Json
from .agent_address import listen
from .chat_api import ApiError, chunks, parse_json, read_request
from .protocol import ChatRequest
from .responses_api import ResponseStore, events

MAX_BODY_BYTES = 16 << 20
# Seconds for which a client may stall within a request.
READ_TIMEOUT = 10


class ChatServer:
    """A port and its key."""

    def __init__(self) -> None:
        self.socket = listen(backlog=1024)
        self.url = "http://{}:{}/v1".format(*self.socket.getsockname())
        self.key = "sk-" + secrets.token_hex(24)
        # Clients open connections before they need them, so one is read only when it has data.
        self.waiting = selectors.PollSelector()
        self.waiting.register(self.socket, selectors.EVENT_READ, self.socket)
        self.responses = ResponseStore()
        # The reason for which the first malformed or unsupported request was refused.
        self.rejection = ""

    def close(self) -> None:
        for key in list(self.waiting.get_map().values()):
            self.waiting.unregister(key.fd).data.close()

    def has_requests(self) -> bool:
        return bool(self.waiting.select(0))

    def accept(self, seconds: float) -> "Exchange | None":
        """The next request, if it comes in time and asks for a completion. Any other is answered here."""
        ready = [key.data for key, _ in self.waiting.select(seconds)]
        try:
            if ready == [self.socket]:
                connection = self.socket.accept()[0]
                self.waiting.register(connection, selectors.EVENT_READ, connection)
            if not (connections := [peer for peer in ready if peer is not self.socket]):
                return None
            exchange = Exchange(self.waiting.unregister(connections[0]).data, self)
        except OSError as error:
            if error.errno in EXHAUSTED:
                raise
            return None

        if exchange.wants_completion:
            return exchange
        exchange.close()
        return None


class Exchange(BaseHTTPRequestHandler):
    """A request whose response may come later."""

    protocol_version = "HTTP/1.1"
    timeout = READ_TIMEOUT
    # Set if `wants_completion`.
    chat: ChatRequest

    def __init__(self, connection: socket.socket, owner: ChatServer) -> None:
        self.request = connection
        self.owner = owner
        # The body in the form of chat completions, and the original if it came through the Responses API.
        self.body: Json = {}
        self.responses_body: Json = {}
        self.has_headers = False
        self.is_reset = False
        self.wants_completion = False

        self.setup()
        self.handle_one_request()

    def complete(self, completion: Json) -> None:
        if self.responses_body:
            completion = self.owner.responses.response(self.responses_body, completion)
        if not self.body.get("stream"):
            text = json.dumps(completion)
        elif self.responses_body:
            text = "".join(f"event: {event['type']}\ndata: {json.dumps(event)}\n\n" for event in events(completion))
        else:
            parts = [*map(json.dumps, chunks(completion, self.body.get("stream_options") or {})), "[DONE]"]
            text = "".join(f"data: {part}\n\n" for part in parts)

        self.respond(200, text)
        with contextlib.suppress(OSError):
            self.connection.shutdown(socket.SHUT_WR)

    def keep_waiting(self) -> None:
        """Sends padding that a client ignores, which restarts its read timeout. The request can no longer be refused."""
        if self.client_state() != "open":
            return
        with contextlib.suppress(OSError):
            self.send_headers(200, {})
            self.wfile.write(b":\n" if self.body.get("stream") else b" ")

    def refuse(self, error: ApiError) -> None:
        self.respond(error.status, json.dumps(error.body))

    def seconds_waited(self) -> float:
        """The time from a request until its client closed the connection, if Linux tells it."""
        with contextlib.suppress(AttributeError, OSError, struct.error):
            info = self.connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 64)
            # `tcpi_last_data_recv` and `tcpi_last_ack_recv`, in milliseconds. Some sandboxes leave them 0.
            since_request, since_close = struct.unpack_from("II", info, 52)
            if since_request and not self.has_headers and self.client_state() == "closed":
                return float(since_request - since_close) / 1000
        return math.inf

    def client_state(self) -> Literal["open", "closed", "reset"]:
        """A client that closes its connection with unread data resets it."""
        self.is_reset = self.is_reset or bool(self.connection.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR))
        if self.is_reset:
            return "reset"

        self.connection.settimeout(0)
        try:
            return "open" if self.connection.recv(1, socket.MSG_PEEK) else "closed"
        except OSError as error:
            return "open" if isinstance(error, BlockingIOError) else "reset"
        finally:
            self.connection.settimeout(READ_TIMEOUT)

    def close(self) -> None:
        self.finish()
        self.connection.close()

    def do_POST(self) -> None:
        try:
            self.route(self.read_body())
        except ApiError as error:
            if self.command == "POST":
                self.owner.rejection = self.owner.rejection or error.body["error"]["message"] or ""
            self.refuse(error)

    do_GET = do_POST

    def route(self, body: bytes) -> None:
        if not secrets.compare_digest(
            self.headers.get("Authorization", "").encode(), f"Bearer {self.owner.key}".encode()
        ):
            raise ApiError(
                "Incorrect API key: each episode has its own, in OPENAI_API_KEY.", code="invalid_api_key", status=401
            )

        model = {"id": "policy", "object": "model", "created": 0, "owned_by": "rlhf"}
        match self.command, [part for part in self.path.partition("?")[0].split("/") if part]:
            case "POST", ["v1", "chat", "completions" as api] | ["v1", "responses" as api]:
                try:
                    self.body = parse_json(body)
                except ValueError as error:
                    raise ApiError(f"The body is not valid JSON: {error}.") from None
                if api == "responses":
                    self.responses_body = self.body
                    self.body = self.owner.responses.chat_body(self.body)
                self.chat = read_request(self.body)
                self.wants_completion = True
            case "GET", ["v1", "models"]:
                self.respond(200, json.dumps({"object": "list", "data": [model]}))
            case "GET", ["v1", "models", *name]:
                self.respond(200, json.dumps(model | {"id": unquote("/".join(name))}))
            case _:
                raise ApiError(
                    "Only POST /v1/chat/completions, POST /v1/responses and GET /v1/models are served.",
                    code="unknown_url",
                    status=404,
                )

    def read_body(self) -> bytes:
        """Reads all of the body, even one that is too large: a client that cannot finish sending sees no response."""
        body = bytearray()
        is_chunked = "chunked" in self.headers.get("Transfer-Encoding", "").lower()
        try:
            while remaining := self.read_chunk_size() if is_chunked else int(self.headers.get("Content-Length", 0)):
                while remaining > 0 and (part := self.rfile.read(min(remaining, 1 << 20))):
                    remaining -= len(part)
                    body += part if len(body) <= MAX_BODY_BYTES else b""
                if not is_chunked:
                    break
                self.rfile.readline(len(b"\r\n"))
        except ValueError:
            raise ApiError("The length of the body is not a number.") from None

        if is_chunked:
            self.rfile.readline(len(b"\r\n"))
        if len(body) > MAX_BODY_BYTES:
            raise ApiError(f"The body exceeds {MAX_BODY_BYTES >> 20} MiB.", code="request_too_large", status=413)
        return bytes(body)

    def read_chunk_size(self) -> int:
        return int(self.rfile.readline(80).split(b";")[0], 16)

    def respond(self, status: int, text: str) -> None:
        try:
            self.send_headers(status, {"Content-Length": str(len(text))})
            self.wfile.write(text.encode())
        except OSError:
            # A failed write clears the socket's error, by which `client_state` would know.
            self.is_reset = True

    def send_headers(self, status: int, headers: dict[str, str]) -> None:
        if not self.has_headers:
            self.has_headers = True
            kind = "text/event-stream" if status == 200 and self.body.get("stream") else "application/json"
            self.send_response(status)
            for name, value in (headers | {"Content-Type": kind, "Connection": "close"}).items():
                self.send_header(name, value)
            self.end_headers()

    def send_error(self, code: int, message: str | None = None, explain: str | None = None) -> None:
        self.refuse(ApiError(message or "Malformed HTTP request.", status=code if code < 500 else 400))

    def log_message(self, *_: object) -> None:
        pass
