"""The HTTP server of one episode. It has no threads: further requests wait in the socket's backlog while one is answered."""

import contextlib
import json
import secrets
import selectors
import socket
from http.server import BaseHTTPRequestHandler
from urllib.parse import unquote

from adapters import Json
from chat_api import ApiError, chunks, parse_json, read_request

MAX_BODY_BYTES = 16 << 20
# Seconds for which a client may stall within a request.
READ_TIMEOUT = 10


class ChatServer:
    """A loopback port and its key."""

    def __init__(self) -> None:
        self.socket = socket.create_server(("127.0.0.1", 0), backlog=1024)
        self.url, self.key = f"http://127.0.0.1:{self.socket.getsockname()[1]}/v1", "sk-" + secrets.token_hex(24)
        # Clients open connections before they need them, so one is read only when it has data.
        self.waiting = selectors.PollSelector()
        self.waiting.register(self.socket, selectors.EVENT_READ, self.socket)

    def close(self) -> None:
        for key in list(self.waiting.get_map().values()):
            self.waiting.unregister(key.fd).data.close()

    def accept(self, seconds: float) -> "Exchange | None":
        """The next request, if it comes in time and asks for a completion. Any other is answered here."""
        ready = [key.data for key, _ in self.waiting.select(seconds)]
        try:
            if ready == [self.socket]:
                connection = self.socket.accept()[0]
                self.waiting.register(connection, selectors.EVENT_READ, connection)
            if not (connections := [own for own in ready if own is not self.socket]):
                return None
            exchange = Exchange(self.waiting.unregister(connections[0]).data, self.key)
        except OSError:
            return None
        if exchange.chat and not exchange.is_abandoned():
            return exchange
        exchange.close()
        return None


class Exchange(BaseHTTPRequestHandler):
    """A request whose response may come later."""

    protocol_version, timeout = "HTTP/1.1", READ_TIMEOUT

    def __init__(self, connection: socket.socket, key: str) -> None:
        self.request, self.key = connection, key
        self.body: Json = {}
        self.chat: Json = {}
        self.setup()
        self.handle_one_request()

    def complete(self, completion: Json) -> None:
        if self.body.get("stream"):
            events = [*map(json.dumps, chunks(completion, self.body.get("stream_options") or {})), "[DONE]"]
            self.respond(200, "".join(f"data: {event}\n\n" for event in events), "text/event-stream")
        else:
            self.respond(200, json.dumps(completion))

    def refuse(self, error: ApiError) -> None:
        self.respond(error.status, json.dumps(error.body))

    def is_abandoned(self) -> bool:
        """Whether the client has closed the connection, as it does at its timeout."""
        self.connection.settimeout(0)
        try:
            return not self.connection.recv(1, socket.MSG_PEEK)
        except OSError as error:
            return not isinstance(error, BlockingIOError)
        finally:
            self.connection.settimeout(READ_TIMEOUT)

    def close(self) -> None:
        self.finish()
        self.connection.close()

    def do_POST(self) -> None:
        try:
            self.route(self.read_body())
        except ApiError as error:
            self.refuse(error)

    do_GET = do_POST

    def route(self, body: bytes) -> None:
        if not secrets.compare_digest(self.headers.get("Authorization", "").encode(), f"Bearer {self.key}".encode()):
            raise ApiError("Incorrect API key: each episode has its own, in OPENAI_API_KEY.", code="invalid_api_key", status=401)
        model = {"id": "policy", "object": "model", "created": 0, "owned_by": "rlhf"}
        match self.command, [part for part in self.path.partition("?")[0].split("/") if part]:
            case "POST", ["v1", "chat", "completions"]:
                try:
                    self.body = parse_json(body)
                except ValueError as error:
                    raise ApiError(f"The body is not valid JSON: {error}.") from None
                self.chat = read_request(self.body)
            case "GET", ["v1", "models"]:
                self.respond(200, json.dumps({"object": "list", "data": [model]}))
            case "GET", ["v1", "models", *name]:
                self.respond(200, json.dumps(model | {"id": unquote("/".join(name))}))
            case _:
                hint = 'With the Agents SDK, call set_default_openai_api("chat_completions").'
                raise ApiError(f"Only POST /v1/chat/completions and GET /v1/models are served. {hint}", code="unknown_url", status=404)

    def read_body(self) -> bytes:
        """Reads all of the body, even one that is too large: a client that cannot finish sending sees no response."""
        body, is_chunked = bytearray(), "chunked" in self.headers.get("Transfer-Encoding", "").lower()
        try:
            while left := int(self.rfile.readline(80).split(b";")[0], 16) if is_chunked else int(self.headers.get("Content-Length", 0)):
                while left > 0 and (part := self.rfile.read(min(left, 1 << 20))):
                    left -= len(part)
                    body += part if len(body) <= MAX_BODY_BYTES else b""
                if not is_chunked:
                    break
                self.rfile.readline(2)
        except ValueError:
            raise ApiError("The length of the body is not a number.") from None
        if is_chunked:
            self.rfile.readline(2)
        if len(body) > MAX_BODY_BYTES:
            raise ApiError(f"The body exceeds {MAX_BODY_BYTES >> 20} MiB.", code="request_too_large", status=413)
        return bytes(body)

    def respond(self, status: int, text: str, kind: str = "application/json") -> None:
        with contextlib.suppress(OSError):
            self.send_response(status)
            for name, value in ("Content-Type", kind), ("Content-Length", str(len(text))), ("Connection", "close"):
                self.send_header(name, value)
            self.end_headers()
            self.wfile.write(text.encode())

    def send_error(self, code: int, message: str | None = None, explain: str | None = None) -> None:
        self.refuse(ApiError(message or "Malformed HTTP request.", status=code if code < 500 else 400))

    def log_message(self, *_: object) -> None:
        pass
