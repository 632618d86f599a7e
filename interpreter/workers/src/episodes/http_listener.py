"""Receives HTTP requests without threads, and without waiting for any one client.

Anyone who can reach the port can connect. A connection is *admitted* once its headers have shown the episode's key.
Until then it holds little memory, and may be closed to make room. A connection carries one request.
"""

import contextlib
import json
import math
import re
import selectors
import socket
import time
from collections import Counter, deque
from collections.abc import Callable, Generator
from http import HTTPStatus

from ..process.failures import EXHAUSTED
from ..process.protocol import Json
from .agent_address import listen
from .chat_api import ApiError

MAX_HEAD_BYTES = 32 << 10
MAX_HEADERS = 100
MAX_BODY_BYTES = 16 << 20
# The size of all requests that wait for their turn.
MAX_WAITING_BYTES = 256 << 20
# The limit on admitted connections, and also that on the others. Further ones wait in the socket's backlog.
MAX_CONNECTIONS = 256
BACKLOG = 1024
READ_BYTES = 64 << 10
# Seconds that the headers may take, and for which a client may stall within a body.
STALL_SECONDS = 10
# A longer time between two polls counts as this much, since the clients may have been suspended with this process.
MAX_TICK_SECONDS = 1

REQUEST_LINE = re.compile(rb"([A-Z]+) (\S+) HTTP/1\.[01]\r?\n")
CHUNK_SIZE = re.compile(rb"([0-9A-Fa-f]{1,16})[ \t]*(;.*)?\r?\n")

# A step of parsing, which yields whenever it needs more bytes.
Parsing = Generator[None, None, None]


class HttpRequest:
    """A connection, and as much of its request as has arrived."""

    def __init__(self, connection: socket.socket, peer: str, check_key: "Callable[[HttpRequest], None]") -> None:
        self.connection = connection
        self.peer = peer
        self.method = ""
        # The segments of the path, without the query.
        self.path: list[str] = []
        # The values by the lower-case names.
        self.headers: dict[str, str] = {}
        self.body = bytearray()

        self.unparsed = bytearray()
        self.is_admitted = False
        # None once the request has been refused.
        self.parsing: Parsing | None = self.parse(check_key)
        # Clients open connections before they need them, so the time runs from the first byte.
        self.deadline = math.inf

    def parse(self, check_key: "Callable[[HttpRequest], None]") -> Parsing:
        yield from self.parse_head()
        check_key(self)
        self.is_admitted = True

        is_chunked = "chunked" in self.headers.get("transfer-encoding", "").lower()
        length = "0" if is_chunked else self.headers.get("content-length", "0")
        if not re.fullmatch("[0-9]{1,20}", length):
            raise ApiError("The length of the body is not a number.")
        if self.headers.get("expect", "").lower() == "100-continue" and int(length) <= MAX_BODY_BYTES:
            self.connection.send(b"HTTP/1.1 100 Continue\r\n\r\n")
        yield from self.parse_chunks() if is_chunked else self.parse_body(int(length))

    def parse_head(self) -> Parsing:
        line = yield from self.parse_line()
        if not (request_line := REQUEST_LINE.fullmatch(line)):
            raise ApiError("Malformed HTTP request.")
        self.method, target = (part.decode("latin-1") for part in request_line.groups())
        self.path = [segment for segment in target.partition("?")[0].split("/") if segment]

        size = len(line)
        while (line := (yield from self.parse_line())).strip():
            size += len(line)
            if size > MAX_HEAD_BYTES or len(self.headers) >= MAX_HEADERS:
                raise headers_too_large()
            name, colon, value = line.decode("latin-1").partition(":")
            if not colon:
                raise ApiError("Malformed HTTP request: a header has no colon.")
            self.headers.setdefault(name.lower(), value.strip())

    def parse_chunks(self) -> Parsing:
        while True:
            if not (size := CHUNK_SIZE.fullmatch((yield from self.parse_line()))):
                raise ApiError("The length of the body is not a number.")
            yield from self.parse_body(int(size[1], 16))
            yield from self.parse_line()
            if not int(size[1], 16):
                return

    def parse_body(self, size: int) -> Parsing:
        if len(self.body) + size > MAX_BODY_BYTES:
            raise ApiError(f"The body exceeds {MAX_BODY_BYTES >> 20} MiB.", code="request_too_large", status=413)
        while len(self.unparsed) < size:
            yield
        self.body += self.unparsed[:size]
        del self.unparsed[:size]

    def parse_line(self) -> Generator[None, None, bytes]:
        while not (end := self.unparsed.find(b"\n", 0, MAX_HEAD_BYTES) + 1):
            if len(self.unparsed) >= MAX_HEAD_BYTES:
                raise headers_too_large()
            yield
        line = bytes(self.unparsed[:end])
        del self.unparsed[:end]
        return line


class HttpListener:
    """A port, with the requests that are arriving and those that are complete."""

    def __init__(
        self, check_key: Callable[[HttpRequest], None], error_body: Callable[[HttpRequest, ApiError], Json]
    ) -> None:
        """`check_key` raises an ApiError unless a request's headers have the key."""
        self.check_key = check_key
        self.error_body = error_body
        self.socket = listen(BACKLOG)
        self.socket.setblocking(False)
        self.selector = selectors.PollSelector()

        # Both are in the order of arrival.
        self.arriving: dict[socket.socket, HttpRequest] = {}
        self.complete: deque[HttpRequest] = deque()
        # The seconds for which this listener has been polled.
        self.clock = 0.0
        self.polled_at = time.monotonic()

    def poll(self, seconds: float) -> bool:
        """Waits for data at most so long, and reads what has come. Returns whether there was any."""
        has_room = len(self.admitted()) < MAX_CONNECTIONS
        if has_room and self.socket not in self.selector.get_map():
            self.selector.register(self.socket, selectors.EVENT_READ)
        elif not has_room and self.socket in self.selector.get_map():
            self.selector.unregister(self.socket)

        ready = [key.data for key, _ in self.selector.select(seconds)]
        now = time.monotonic()
        self.clock += min(now - self.polled_at, MAX_TICK_SECONDS)
        self.polled_at = now

        for request in filter(None, ready):
            self.read(request)
        if None in ready:
            self.accept()
        for request in [request for request in self.arriving.values() if request.deadline < self.clock]:
            if request.parsing:
                message = f"The request has stalled for {STALL_SECONDS} seconds."
                self.refuse(request, ApiError(message, code="request_timeout", status=408))
            else:
                self.drop(request)
        return bool(ready)

    def close(self) -> None:
        self.socket.close()
        for request in list(self.arriving.values()):
            self.drop(request)
        while self.complete:
            self.complete.pop().connection.close()

    def admitted(self) -> list[HttpRequest]:
        return [*self.complete, *(request for request in self.arriving.values() if request.is_admitted)]

    def accept(self) -> None:
        for _ in range(MAX_CONNECTIONS - len(self.admitted())):
            try:
                connection, (peer, _) = self.socket.accept()
            except OSError as error:
                if error.errno in EXHAUSTED and not isinstance(error, BlockingIOError):
                    # A connection without the key must not cost the episode its last file descriptor.
                    if not self.drop_one_unadmitted():
                        raise
                    continue
                return

            connection.setblocking(False)
            request = self.arriving[connection] = HttpRequest(connection, peer, self.check_key)
            self.selector.register(connection, selectors.EVENT_READ, request)
            self.read(request)
            if sum(not request.is_admitted for request in self.arriving.values()) > MAX_CONNECTIONS:
                self.drop_one_unadmitted()

    def drop_one_unadmitted(self) -> bool:
        """Closes the oldest connection of the address that has the most, so that one machine cannot displace another."""
        requests = [request for request in self.arriving.values() if not request.is_admitted]
        counts = Counter(request.peer for request in requests)
        if requests:
            self.drop(max(requests, key=lambda request: counts[request.peer]))
        return bool(requests)

    def read(self, request: HttpRequest) -> None:
        """Reads all that an admitted client has sent, and one block of any other."""
        try:
            while part := request.connection.recv(READ_BYTES):
                if request.parsing:
                    request.unparsed += part
                    next(request.parsing)
                    if request.is_admitted or request.deadline == math.inf:
                        request.deadline = self.clock + STALL_SECONDS
                if not request.is_admitted:
                    return
                if sum(len(other.body) + len(other.unparsed) for other in self.admitted()) > MAX_WAITING_BYTES:
                    message = f"The requests that wait for an answer exceed {MAX_WAITING_BYTES >> 20} MiB."
                    raise ApiError(message, code="request_too_large", status=413)

            if request.parsing and request.method:
                raise ApiError("The request is incomplete.")
            self.drop(request)
        except StopIteration:
            self.selector.unregister(request.connection)
            self.complete.append(self.arriving.pop(request.connection))
        except ApiError as error:
            self.refuse(request, error)
        except BlockingIOError:
            pass
        except OSError:
            self.drop(request)

    def refuse(self, request: HttpRequest, error: ApiError) -> None:
        """Responds at once, then discards the rest of the request: a client that cannot finish sending sees no response."""
        body = json.dumps(self.error_body(request, error)).encode()
        with contextlib.suppress(OSError):
            request.connection.send(response_head(error.status, "application/json", len(body)) + body)
            request.connection.shutdown(socket.SHUT_WR)

        request.parsing = None
        request.is_admitted = False
        request.body.clear()
        request.unparsed.clear()
        request.deadline = self.clock + STALL_SECONDS

    def drop(self, request: HttpRequest) -> None:
        self.selector.unregister(request.connection)
        del self.arriving[request.connection]
        request.connection.close()
        # The parser refers to its request, so that its memory would wait for a garbage collection.
        request.parsing = None


def response_head(status: int, content_type: str, length: int | None) -> bytes:
    """Without a length, the body ends with the connection."""
    lines = [f"HTTP/1.1 {status} {HTTPStatus(status).phrase}", f"Content-Type: {content_type}", "Connection: close"]
    if length is not None:
        lines.append(f"Content-Length: {length}")
    return "\r\n".join([*lines, "", ""]).encode()


def headers_too_large() -> ApiError:
    return ApiError(f"The headers exceed {MAX_HEAD_BYTES >> 10} KiB or {MAX_HEADERS} lines.", status=431)
