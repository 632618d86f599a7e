"""Stalled, malformed and oversized requests get an error, and the server goes on serving its agent meanwhile.

Time passes only where this script advances the server's clock.
"""

import http.client
import json
import select
import socket
import sys
import threading
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[2] / "interpreter/workers"))
from src.episodes import http_listener
from src.episodes.chat_server import ChatServer
from src.episodes.deliveries import Deliveries

http_listener.MAX_TICK_SECONDS = 0
server = ChatServer()
BODY = json.dumps({"model": "policy", "max_tokens": 1, "messages": [{"role": "user", "content": "hello"}]})
STRANGER = "POST /v1/messages HTTP/1.1\r\n"
AGENT = f"{STRANGER}x-api-key: {server.key}\r\n"
VALID = f"{AGENT}Content-Length: {len(BODY)}\r\n\r\n{BODY}"


def connect(text, source="127.0.0.1"):
    client = socket.create_connection(server.socket.getsockname(), source_address=(source, 0))
    client.sendall(text.encode("latin-1"))
    return client


def has_response(client):
    return bool(select.select([client], [], [], 0)[0])


def read_status(client):
    response = http.client.HTTPResponse(client)
    response.begin()
    assert json.load(response)["error"]["message"]
    client.close()
    return response.status


def status(client):
    while not has_response(client):
        assert not server.accept(0.01)
    return read_status(client)


def assert_serves(client):
    with client:
        while not (exchange := server.accept(0.01)):
            assert not has_response(client)
        assert exchange.chat["messages"][0]["content"] == "hello"
        exchange.close()


def malformed_and_oversized():
    """No error waits for the body."""
    for text, expected in [
        ("\x16\x03\x01\xff\n", 400),
        ("GET /v1/models HTTP/2.0\r\n\r\n", 400),
        (STRANGER + "no colon\r\n", 400),
        ("a" * 40_000, 431),
        (STRANGER + "a: b\r\n" * 10_000, 431),
        (STRANGER + "Content-Length: 1000000000000\r\n\r\n", 401),
        (AGENT + "Content-Length: 1000000000000\r\n\r\n", 413),
        (AGENT + "Content-Length: -1\r\n\r\n", 400),
        (AGENT + "Transfer-Encoding: chunked\r\n\r\nffffffff\r\n", 413),
        (AGENT + "Transfer-Encoding: chunked\r\n\r\nxyz\r\n", 400),
        (AGENT + "Content-Length: 1\r\n\r\n\xff", 400),
    ]:
        assert status(connect(text)) == expected, text[:80]

    truncated = connect(VALID[:-1])
    truncated.shutdown(socket.SHUT_WR)
    assert status(truncated) == 400


def unusual_but_valid():
    chunks = "".join(f"{len(part):x};note\r\n{part}\r\n" for part in (BODY[:20], BODY[20:], ""))
    assert_serves(connect(f"{AGENT}Transfer-Encoding: chunked\r\n\r\n{chunks}"))

    client = connect(f"{AGENT}Expect: 100-continue\r\nContent-Length: {len(BODY)}\r\n\r\n")
    while not has_response(client):
        server.accept(0.01)
    assert client.recv(99).startswith(b"HTTP/1.1 100 ")
    client.sendall(BODY.encode())
    assert_serves(client)


def stalled():
    idle = connect("")
    clients = [connect(text) for text in ("PO", STRANGER, VALID[:-1])]
    assert_serves(connect(VALID))
    assert not any(map(has_response, clients))

    # A header that trickles in gains no time.
    server.listener.clock += http_listener.STALL_SECONDS - 1
    clients[1].sendall(b"a")
    assert_serves(connect(VALID))
    server.listener.clock += 2
    assert [status(client) for client in clients] == [408] * 3

    idle.sendall(VALID.encode())
    assert_serves(idle)


def crowded():
    """The connections of another address displace each other, and not the one that the agent has opened earlier."""
    idle = connect("")
    crowd = []
    for _ in range(http_listener.MAX_CONNECTIONS + 50):
        crowd.append(connect(STRANGER, "127.0.0.2"))
        server.accept(0)
        assert len(server.listener.arriving) <= http_listener.MAX_CONNECTIONS
    assert_serves(connect(VALID))
    idle.sendall(VALID.encode())
    assert_serves(idle)
    for client in crowd:
        client.close()


def while_the_model_samples():
    """The timer answers, while the main thread is blocked. A client that sends all of a large body first gets its error too."""
    statuses = []
    size = 20 << 20

    def send():
        statuses.extend(
            read_status(connect(f"{head}Content-Length: {size}\r\n\r\n" + "a" * size)) for head in (STRANGER, AGENT)
        )

    deliveries = Deliveries(server)
    deliveries.start_waiting()
    sender = threading.Thread(target=send)
    sender.start()
    while sender.is_alive():
        sender.join(0.05)
    deliveries.stop_waiting()
    assert statuses == [401, 413]


def queued_bodies():
    http_listener.MAX_WAITING_BYTES = 1000
    assert status(connect(f"{AGENT}Content-Length: 5000\r\n\r\n" + "a" * 2000)) == 413


malformed_and_oversized()
unusual_but_valid()
stalled()
if sys.platform == "linux":
    crowded()
while_the_model_samples()
queued_bodies()
