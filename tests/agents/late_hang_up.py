"""A client that hangs up just before its answer is written must not count as having read it."""

import http.client
import json
import sys
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[2] / "interpreter/workers"))
from src.episodes.chat_server import ChatServer

server = ChatServer()
client = http.client.HTTPConnection(*server.socket.getsockname())
body = json.dumps({"model": "policy", "messages": [{"role": "user", "content": "hello"}]})
client.request("POST", "/v1/chat/completions", body, {"Authorization": f"Bearer {server.key}"})

# The first call accepts the connection, and the second reads its request.
exchange = server.accept(60) or server.accept(60)
assert exchange.client_state() == "open"
client.close()
exchange.complete({"choices": []})
assert exchange.client_state() == "reset"
